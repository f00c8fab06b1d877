//! What an error in a transaction means: pure.

use std::{error::Error, iter};

use tokio_postgres::{
    error::{DbError, Severity},
    types::WrongType,
};

use crate::{
    database::{
        fault::DatabaseFault,
        recovery::{DatabaseFailure, FaultKind},
    },
    error::service::{StoreError, StoreErrorKind},
};

/// The fault in an error that the client has found itself. It shows the kind of such an error only in the text.
fn client_fault(error: &(dyn Error + 'static)) -> Option<FaultKind> {
    let text = error.to_string();
    if error.is::<WrongType>() || text.contains(" parameters but got ") || text.starts_with("invalid column `") {
        return Some(FaultKind::Setup);
    }
    matches!(&*text, "connection closed" | "error communicating with the server").then_some(FaultKind::Outage)
}

/// Judges an error of the user's function or of the commit. Any error may wrap that of the server.
pub(super) fn classify_row_error(error: &(dyn Error + 'static)) -> DatabaseFailure {
    let chain = || iter::successors(Some(error), |error| (*error).source());
    let server_fault = chain().find_map(|error| error.downcast_ref::<DbError>());
    let server_fault = server_fault.map(|error| DatabaseFault::of_postgres(error.code().code(), error.routine()));
    let text = |error: &(dyn Error + 'static)| match error.downcast_ref::<DbError>() {
        // Its detail quotes the row (X3).
        Some(error) => format!("{} (SQLSTATE {})", error.message(), error.code().code()),
        None => error.to_string(),
    };
    let reason: Vec<_> = chain().map(text).filter(|text| text != "db error").collect();
    let fault = server_fault
        .unwrap_or_else(|| DatabaseFault::from_kind(chain().find_map(client_fault).unwrap_or(FaultKind::Unknown)));
    // Here `SETUP` is no default for unknown errors, so no answer of the function overrides it.
    let fault = if fault == DatabaseFault::SETUP { fault } else { fault.refine_by_handler_error(error) };
    fault.fault.with_reason(reason.join(": "))
}

/// Judges the error of a commit. Unless the server has refused it, it may have taken effect.
pub(super) fn classify_commit_error(error: &tokio_postgres::Error) -> DatabaseFailure {
    let is_refusal =
        |error: &DbError| error.parsed_severity() == Some(Severity::Error) && error.code().code() != "08P01";
    let failed = classify_row_error(error);
    if error.as_db_error().is_some_and(is_refusal) {
        failed
    } else {
        DatabaseFailure { fault: FaultKind::Outage, ..failed }
    }
}

/// Judges an error of a connection, or of a statement on the table of positions.
pub(super) fn classify_store_error(error: StoreError) -> DatabaseFailure {
    let fault = match error.kind() {
        StoreErrorKind::Temporary if !error.may_need_operator() => FaultKind::Outage,
        StoreErrorKind::Temporary | StoreErrorKind::Credentials => FaultKind::Denied,
        StoreErrorKind::Unusable | StoreErrorKind::UnreadableRow => FaultKind::Setup,
    };
    DatabaseFailure { fault, error: error.into() }
}
