//! What an error in a transaction means: pure.

use std::{error::Error, iter};

use tokio_postgres::{
    error::{DbError, Severity},
    types::WrongType,
};

use crate::{
    adapters::blame::{Failed, Fault},
    error::{
        chain::Chain,
        service::{StoreError, StoreErrorKind},
    },
};

/// The fault that a SQLSTATE stands for, in a statement of the user or in the commit. `routine` is the function of the
/// server that has raised it: unlike the message, its name is the same in each language.
fn of_code(code: &str, routine: &str) -> Fault {
    match (code, code.get(..2).unwrap_or_default()) {
        // Cancelled, idle in the transaction for too long, or out of disk, memory, locks or temporary files.
        ("57014" | "25P03" | "53100" | "53200" | "53400", _) => Fault::TooLarge,
        ("40001" | "40P01" | "55P03", _) => Fault::Conflict,
        ("21000", _) => Fault::KeyTwice,
        ("23505" | "23P01", _) => Fault::KeyTaken,
        ("23503", _) => Fault::Dangling,
        ("23514", _) if routine == "ExecFindPartition" => Fault::Unplaced,
        // A missing grant is no fault of a value. Row-level security and a malformed `tsquery` have these codes, too.
        ("42501" | "42601", _) if !routine.starts_with("aclcheck_error") => Fault::RowOrSetup,
        // The function went on after an error, whose code is lost. Extensions have one code for any error.
        ("25P02" | "XX000", _) => Fault::Unknown,
        // Parameters or a binary `COPY` that do not fit, and a sequence at its end. A pooler also reports an outage as
        // 08P01, but then the rollback fails.
        ("08P01" | "22P03" | "2200H", _) => Fault::Setup,
        // A read-only server, a refused login.
        ("25006", _) | (_, "28") => Fault::Denied,
        // An object in use, a prepared statement on another connection of a pooler.
        ("55006" | "26000" | "42P05", _) | (_, "08" | "40" | "53" | "57" | "58" | "72" | "XX") => Fault::Outage,
        // Cardinality, data, constraints, a view's check option, a value beyond a limit, `RAISE EXCEPTION`.
        (_, "21" | "22" | "23" | "44" | "54") | ("P0001", _) => Fault::Row,
        (_, "0A" | "25" | "2D" | "3D" | "3F" | "42" | "55") => Fault::Setup,
        _ => Fault::Unknown,
    }
}

/// The fault in an error that the client has found itself. It shows the kind of such an error only in the text.
fn of_client(error: &(dyn Error + 'static)) -> Option<Fault> {
    let text = error.to_string();
    if error.is::<WrongType>() || text.contains(" parameters but got ") || text.starts_with("invalid column `") {
        return Some(Fault::Setup);
    }
    matches!(&*text, "connection closed" | "error communicating with the server").then_some(Fault::Outage)
}

/// Judges an error of the user's function or of the commit. Any error may wrap that of the server.
pub(super) fn of_rows(error: &(dyn Error + 'static)) -> Failed {
    let chain = || iter::successors(Some(error), |error| (*error).source());
    let of_server = chain().find_map(|error| error.downcast_ref::<DbError>());
    let of_server = of_server.map(|error| of_code(error.code().code(), error.routine().unwrap_or_default()));
    let text = |error: &(dyn Error + 'static)| match error.downcast_ref::<DbError>() {
        // Its detail quotes the row (X3).
        Some(error) => format!("{} (SQLSTATE {})", error.message(), error.code().code()),
        None => error.to_string(),
    };
    let reason: Vec<_> = chain().map(text).filter(|text| text != "db error").collect();
    of_server.or_else(|| chain().find_map(of_client)).unwrap_or(Fault::Unknown).because(reason.join(": "))
}

/// Judges the error of a commit. Unless the server has refused it, it may have taken effect.
pub(super) fn of_commit(error: &tokio_postgres::Error) -> Failed {
    let is_refusal =
        |error: &DbError| error.parsed_severity() == Some(Severity::Error) && error.code().code() != "08P01";
    let failed = of_rows(error);
    if error.as_db_error().is_some_and(is_refusal) { failed } else { Failed { fault: Fault::Outage, ..failed } }
}

/// Judges an error of a connection, or of a statement on the table of positions.
pub(super) fn of_positions(error: &StoreError) -> Failed {
    let fault = match error.kind() {
        StoreErrorKind::Temporary if !error.needs_person() => Fault::Outage,
        StoreErrorKind::Temporary | StoreErrorKind::Credentials => Fault::Denied,
        StoreErrorKind::Unusable | StoreErrorKind::UnreadableRow => Fault::Setup,
    };
    fault.because(Chain(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z6
    #[test]
    fn a_code_tells_an_outage_from_a_bad_row_from_a_wrong_schema() {
        let table = [
            (Fault::Outage, "08006 26000 40003 42P05 53300 55006 57P01 57P03 58030 XX001"),
            (Fault::Conflict, "40001 40P01 55P03"),
            (Fault::TooLarge, "25P03 53100 53200 53400 57014"),
            (Fault::Row, "22001 22003 22021 22P02 23502 23514 44000 54000 P0001"),
            (Fault::KeyTwice, "21000"),
            (Fault::KeyTaken, "23505 23P01"),
            (Fault::Dangling, "23503"),
            (Fault::RowOrSetup, "42501 42601"),
            (Fault::Setup, "08P01 0A000 22P03 2200H 25001 3F000 42703 42804 42883 42P01 55000"),
            (Fault::Denied, "25006 28000 28P01"),
            (Fault::Unknown, "25P02 38000 P0002 U1234 X XX000"),
        ];
        for (fault, codes) in table {
            for code in codes.split(' ') {
                assert_eq!(of_code(code, ""), fault, "{code}");
            }
        }
        assert_eq!(of_code("23514", "ExecFindPartition"), Fault::Unplaced);
        assert_eq!(of_code("42501", "aclcheck_error_col"), Fault::Setup);
    }
}
