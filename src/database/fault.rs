//! What an error of a database means: pure.

use std::error::Error;

use crate::{
    adapters::calls::handler_error::{FailureClass, classify_error},
    database::blame::{Failed, Fault},
    delivery::step::Nack,
    position::resume::SinkError,
};

/// What an error of a [`SinkDatabase`](crate::SinkDatabase) means, and so what becomes of the batch.
///
/// Whatever its fault, a batch is halved if it fails twice in a row while `begin` and `lock` work.
///
/// Return `UNKNOWN` for an error that is not of the driver, so that a [`HandlerError`](crate::HandlerError) in it
/// decides. `unavailable` and `overloaded` also take precedence over `OUTAGE` and `SETUP`.
///
/// ```
/// use std::io::{Error, ErrorKind};
///
/// use kinesis_stream::DatabaseFault;
///
/// fn fault(error: &Error) -> DatabaseFault {
///     match error.kind() {
///         ErrorKind::InvalidData => DatabaseFault::BAD_ROW,
///         ErrorKind::Deadlock => DatabaseFault::CONFLICT,
///         ErrorKind::NotFound | ErrorKind::PermissionDenied => DatabaseFault::SETUP,
///         _ => DatabaseFault::OUTAGE,
///     }
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatabaseFault {
    pub(crate) fault: Fault,
    sqlstate: Option<[u8; 5]>,
}

impl DatabaseFault {
    /// The database refuses a row, and would do so again. The batch is halved until the record stands alone, which is
    /// then [rejected](crate::Delivery::reject).
    pub const BAD_ROW: Self = Self::of(Fault::Row);

    /// Another transaction was in the way, as in a deadlock. The batch is retried, and the sink writes less at once. No
    /// attempt is spent.
    pub const CONFLICT: Self = Self::of(Fault::Conflict);

    /// The batch exceeds a limit of size or time, such as MySQL's `max_allowed_packet`. It is halved, and no attempt is
    /// spent. If a single record keeps failing so, the write ends with [`Lasting`](crate::KinesisError::Lasting) after
    /// the [`patience`](crate::KinesisStream::patience).
    pub const TOO_LARGE: Self = Self::of(Fault::TooLarge);

    /// The database is unavailable. Delivery pauses, and the batch is retried. No attempt is spent.
    pub const OUTAGE: Self = Self::of(Fault::Outage);

    /// The schema or a permission does not fit the statements. The write ends with
    /// [`Invalid`](crate::KinesisError::Invalid). Once a transaction has succeeded, the batch is retried instead, and
    /// the write ends with [`Lasting`](crate::KinesisError::Lasting) after the
    /// [`patience`](crate::KinesisStream::patience).
    pub const SETUP: Self = Self::of(Fault::Setup);

    /// A record may be to blame, as for an error of your own or a foreign key whose parent may still come. The batch is
    /// halved, and a record that fails alone uses its [`max_attempts`](crate::KinesisStream::max_attempts).
    pub const UNKNOWN: Self = Self::of(Fault::Unknown);

    /// What an error of a PostgreSQL server means to `PostgresSink`, for use with another driver. This tells more cases
    /// apart than the constants do, such as a missing partition or a foreign key.
    ///
    /// `sqlstate` and `routine` are fields of the error. The latter names the function of the server that has raised
    /// it.
    #[must_use]
    pub fn of_postgres(sqlstate: &str, routine: Option<&str>) -> Self {
        Self { fault: of_code(sqlstate, routine.unwrap_or_default()), sqlstate: sqlstate.as_bytes().try_into().ok() }
    }

    pub(crate) const fn of(fault: Fault) -> Self {
        Self { fault, sqlstate: None }
    }

    /// The fault in a call that writes no rows of the user's, for which no record is to blame.
    pub(super) fn without_rows(self) -> Self {
        let fault = match self.fault {
            // With this SQLSTATE, a pooler says that its server is down.
            _ if self.sqlstate == Some(*b"08P01") => Fault::Outage,
            Fault::TooLarge => Fault::Outage,
            Fault::Unknown => Fault::Denied,
            fault if fault.may_be_of_row() => Fault::Setup,
            fault => fault,
        };
        Self { fault, ..self }
    }

    /// This fault, or the one that a `HandlerError` in the error states.
    pub(crate) fn unless_answered(self, error: &(dyn Error + 'static)) -> Self {
        let may_be_default = self.fault == Fault::Unknown || self == Self::OUTAGE || self == Self::SETUP;
        // The write loop knows whether there are dead letters, and takes the rejection back if there are none.
        let fault = match classify_error(error, true).0 {
            // A function may reject at every error of its driver, and a real outage must cost no record.
            FailureClass::Nack(Nack::Reject) if self.fault == Fault::Unknown => Fault::Rejected,
            FailureClass::Nack(Nack::Unavailable) if may_be_default => Fault::Outage,
            FailureClass::Overloaded(retry_after) if may_be_default => Fault::Overloaded(retry_after),
            _ => self.fault,
        };
        Self { fault, ..self }
    }

    /// The failure with this error. Its text gets the SQLSTATE, by which the log knows what quotes a payload (X3).
    pub(super) fn with(self, error: SinkError) -> Failed {
        let failed = Failed { fault: self.fault, error };
        let Some(code) = self.sqlstate else { return failed };
        self.fault.because(format_args!("{} (SQLSTATE {})", failed.reason(), code.escape_ascii()))
    }
}

/// The fault of the user's function if the rollback has failed too. The function may have kept only the text of an
/// error of the connection.
pub(crate) fn without_connection(fault: Fault) -> Fault {
    let is_doubtful = matches!(fault, Fault::Unknown | Fault::Rejected | Fault::Panicked | Fault::Setup);
    if is_doubtful { Fault::Outage } else { fault }
}

/// Unlike the message of an error, the name of its routine is the same in each language.
fn of_code(code: &str, routine: &str) -> Fault {
    match (code, code.get(..2).unwrap_or_default()) {
        // Cancelled, idle or in the transaction for too long, or out of disk, memory, locks or temporary files.
        ("57014" | "25P03" | "25P04" | "53100" | "53200" | "53400", _) => Fault::TooLarge,
        ("40001" | "40P01" | "55P03", _) => Fault::Conflict,
        ("21000", _) => Fault::KeyTwice,
        ("23505" | "23P01", _) => Fault::KeyTaken,
        ("23503", _) => Fault::Dangling,
        ("23514", _) if routine == "ExecFindPartition" => Fault::Unplaced,
        // A missing grant is no fault of a value, but row-level security and `RAISE` have this code, too.
        ("42501", _) if matches!(routine, "ExecWithCheckOptions" | "exec_stmt_raise" | "") => Fault::RowOrSetup,
        // A malformed `tsquery` has the code of a malformed statement.
        ("42601", _) => Fault::RowOrSetup,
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

#[cfg(test)]
mod tests {
    use super::*;

    // Z6
    #[test]
    fn no_record_is_blamed_for_a_call_without_rows_or_a_lost_connection() {
        use Fault::{Conflict, Denied, Outage, Row, RowOrSetup, Setup, TooLarge, Unknown};
        let faults = [Outage, Conflict, TooLarge, Row, RowOrSetup, Unknown, Setup];
        let without_rows = |fault| DatabaseFault::of(fault).without_rows().fault;
        assert_eq!(faults.map(without_rows), [Outage, Conflict, Outage, Setup, Setup, Denied, Setup]);
        assert_eq!(faults.map(without_connection), [Outage, Conflict, TooLarge, Row, RowOrSetup, Outage, Outage]);
        let of_pooler = DatabaseFault::of_postgres("08P01", None);
        assert_eq!([of_pooler.fault, of_pooler.without_rows().fault], [Setup, Outage]);
    }

    // X3
    #[test]
    fn the_log_has_no_value_that_the_error_of_another_driver_quotes() {
        let table = [
            (DatabaseFault::of_postgres("22P02", None), r#"malformed array literal: "secret""#),
            (DatabaseFault::BAD_ROW, "1062 (23000): Duplicate entry 'secret' for key 'email'"),
            (DatabaseFault::BAD_ROW, "1366 (HY000): Incorrect integer value: 'secret' for column 'n' at row 1"),
        ];
        for (fault, text) in table {
            let reason = fault.with(text.into()).reason();
            assert!(reason.to_string().contains("secret") && !reason.redacted().contains("secret"), "{text}");
        }
    }

    // Z6
    #[test]
    fn a_code_tells_an_outage_from_a_bad_row_from_a_wrong_schema() {
        let table = [
            (Fault::Outage, "08006 26000 40003 42P05 53300 55006 57P01 57P03 58030 XX001"),
            (Fault::Conflict, "40001 40P01 55P03"),
            (Fault::TooLarge, "25P03 25P04 53100 53200 53400 57014"),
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
        for routine in ["aclcheck_error_col", "nextval_internal", "do_setval", "check_enable_rls"] {
            assert_eq!(of_code("42501", routine), Fault::Setup, "{routine}");
        }
        assert_eq!(of_code("42501", "ExecWithCheckOptions"), Fault::RowOrSetup);
    }

    // Z6
    #[test]
    fn a_rejection_yields_to_a_fault_that_the_database_has_recognized() {
        let table = [
            (DatabaseFault::UNKNOWN, Fault::Rejected),
            (DatabaseFault::OUTAGE, Fault::Outage),
            (DatabaseFault::SETUP, Fault::Setup),
            (DatabaseFault::of_postgres("XX000", None), Fault::Rejected),
            (DatabaseFault::of_postgres("57P01", None), Fault::Outage),
            (DatabaseFault::CONFLICT, Fault::Conflict),
            (DatabaseFault::TOO_LARGE, Fault::TooLarge),
        ];
        for (reported, expected) in table {
            assert_eq!(reported.unless_answered(&crate::HandlerError::reject("empty")).fault, expected);
            assert_eq!(reported.unless_answered(&std::io::Error::other("rejected")).fault, reported.fault);
        }
        assert_eq!(without_connection(Fault::Rejected), Fault::Outage);
    }
}
