//! Finds the SQLSTATE or the client's failure in the error of a transaction. The logic is pure. What each SQLSTATE
//! means is decided in [`database::fault`](crate::sinks::database::fault).

use std::{error::Error, iter};

use tokio_postgres::{
    error::{DbError, Severity},
    types::WrongType,
};

use crate::{
    error::service::{StoreError, StoreErrorKind},
    sinks::database::{
        fault::DatabaseFault,
        recovery::{DatabaseFailure, FaultKind},
    },
};

/// Classifies an error that the client detected, rather than the server. Returns `None` if it is not recognised.
///
/// `tokio-postgres` exposes the kind of most such errors only in their message, so this matches on the text.
fn client_fault(error: &(dyn Error + 'static)) -> Option<FaultKind> {
    let text = error.to_string();
    if error.is::<WrongType>() || text.contains(" parameters but got ") || text.starts_with("invalid column `") {
        return Some(FaultKind::Setup);
    }
    matches!(&*text, "connection closed" | "error communicating with the server").then_some(FaultKind::Outage)
}

/// Classifies an error from the user's function or from the commit, which decides whether the sink halves the batch,
/// retries it or pauses. The server's error may be anywhere in the error's source chain.
pub(super) fn classify_row_error(error: &(dyn Error + 'static)) -> DatabaseFailure {
    let chain = || iter::successors(Some(error), |error| (*error).source());
    let server_fault = chain().find_map(|error| error.downcast_ref::<DbError>());
    let server_fault = server_fault.map(|error| DatabaseFault::of_postgres(error.code().code(), error.routine()));
    let text = |error: &(dyn Error + 'static)| match error.downcast_ref::<DbError>() {
        // Omit the error's detail, because it quotes the row (X3).
        Some(error) => format!("{} (SQLSTATE {})", error.message(), error.code().code()),
        None => error.to_string(),
    };
    let reason: Vec<_> = chain().map(text).filter(|text| text != "db error").collect();
    let fault = server_fault
        .unwrap_or_else(|| DatabaseFault::from_kind(chain().find_map(client_fault).unwrap_or(FaultKind::Unknown)));
    // `SETUP` is a definite diagnosis here, not a default for unknown errors, so a `HandlerError` must not override it.
    let fault = if fault == DatabaseFault::SETUP { fault } else { fault.refine_by_handler_error(error) };
    fault.fault.with_reason(reason.join(": "))
}

/// Classifies the error of a commit. Unless the server explicitly refused the commit, it may have taken effect, so the
/// error counts as an outage.
pub(super) fn classify_commit_error(error: &tokio_postgres::Error) -> DatabaseFailure {
    let is_refusal =
        |error: &DbError| error.parsed_severity() == Some(Severity::Error) && error.code().code() != "08P01";
    let failure = classify_row_error(error);
    if error.as_db_error().is_some_and(is_refusal) {
        failure
    } else {
        DatabaseFailure { fault: FaultKind::Outage, ..failure }
    }
}

/// Classifies an error from a connection, or from a statement on the table of positions: as an outage, as a refusal
/// that may need an operator (`FaultKind::Denied`), or as a wrong setup. No record is at fault in any of these cases.
pub(super) fn classify_store_error(error: StoreError) -> DatabaseFailure {
    let fault = match error.kind() {
        StoreErrorKind::Temporary if !error.may_need_operator() => FaultKind::Outage,
        StoreErrorKind::Temporary | StoreErrorKind::Credentials => FaultKind::Denied,
        StoreErrorKind::Unusable | StoreErrorKind::UnreadableRow => FaultKind::Setup,
    };
    DatabaseFailure { fault, error: error.into() }
}
