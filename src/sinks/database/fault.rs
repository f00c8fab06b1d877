//! Classifies database errors, with a table of error codes for each database, such as the SQLSTATEs of PostgreSQL. This
//! module does no I/O.

use std::error::Error;

use crate::{
    adapters::calls::handler_error::{FailureClass, classify_error},
    delivery::step::Nack,
    position::resume::SinkError,
    sinks::database::recovery::{DatabaseFailure, FaultKind},
};

/// The classification of a [`SinkDatabase`](crate::SinkDatabase) error, which determines what happens to the batch.
///
/// Regardless of the fault, a batch is halved if it fails twice in a row while `begin` and `lock` succeed.
///
/// Return `UNKNOWN` for an error that does not come from the driver, so that a [`HandlerError`](crate::HandlerError)
/// inside it determines the handling. A `HandlerError` created with `unavailable` or `overloaded` also takes precedence
/// over `OUTAGE` and `SETUP`.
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
    pub(crate) fault: FaultKind,
    sqlstate: Option<[u8; 5]>,
}

impl DatabaseFault {
    /// The database refuses a row, and would do so again. The batch is halved until the record is isolated, and the
    /// record is then [rejected](crate::Delivery::reject).
    pub const BAD_ROW: Self = Self::from_kind(FaultKind::BadRow);

    /// The transaction conflicted with another transaction, as in a deadlock. The batch is retried, and the sink
    /// reduces its concurrency and batch size. This does not count as an attempt.
    pub const CONFLICT: Self = Self::from_kind(FaultKind::Conflict);

    /// The batch exceeds a size or time limit, such as MySQL's `max_allowed_packet`. The batch is halved, and this does
    /// not count as an attempt. If a single record keeps failing this way, the write ends with
    /// [`Lasting`](crate::KinesisError::Lasting) once the [`patience`](crate::KinesisStream::patience) has elapsed.
    pub const TOO_LARGE: Self = Self::from_kind(FaultKind::TooLarge);

    /// The database is unavailable. Delivery pauses, and the batch is retried. This does not count as an attempt.
    pub const OUTAGE: Self = Self::from_kind(FaultKind::Outage);

    /// The schema or the permissions do not allow the statements. The write ends with
    /// [`Invalid`](crate::KinesisError::Invalid). If any transaction has already succeeded, the batch is retried
    /// instead, and the write ends with [`Lasting`](crate::KinesisError::Lasting) once the
    /// [`patience`](crate::KinesisStream::patience) has elapsed.
    pub const SETUP: Self = Self::from_kind(FaultKind::Setup);

    /// A record may have caused the error, as with an error from your own code, or a foreign key whose parent row may
    /// still arrive. The batch is halved, and the failures of a single record count towards its
    /// [`max_attempts`](crate::KinesisStream::max_attempts).
    pub const UNKNOWN: Self = Self::from_kind(FaultKind::Unknown);

    /// Classifies a PostgreSQL server error as `PostgresSink` does, for use with another driver.
    ///
    /// This distinguishes more cases than the constants do, such as a missing partition or a foreign key violation.
    ///
    /// `sqlstate` and `routine` are fields of the error. `routine` names the server function that raised it.
    #[must_use]
    pub fn of_postgres(sqlstate: &str, routine: Option<&str>) -> Self {
        Self {
            fault: classify_sqlstate(sqlstate, routine.unwrap_or_default()),
            sqlstate: sqlstate.as_bytes().try_into().ok(),
        }
    }

    pub(crate) const fn from_kind(fault: FaultKind) -> Self {
        Self { fault, sqlstate: None }
    }

    /// Adjusts the fault for a call that writes no user rows, such as `begin` or `lock`. No record can have caused such
    /// a failure, so faults that point at the batch are mapped to `Outage` (the database is unavailable), `Denied` (it
    /// refuses the login or all writes) or `Setup` (the schema or the permissions are wrong).
    pub(super) fn for_state_call(self) -> Self {
        let fault = match self.fault {
            // A connection pooler uses this SQLSTATE to report that its server is down.
            _ if self.sqlstate == Some(*b"08P01") => FaultKind::Outage,
            FaultKind::TooLarge => FaultKind::Outage,
            FaultKind::Unknown => FaultKind::Denied,
            fault if fault.may_be_row_error() => FaultKind::Setup,
            fault => fault,
        };
        Self { fault, ..self }
    }

    /// Returns the fault that a `HandlerError` inside `error` specifies, if it may override this fault. Otherwise
    /// returns this fault.
    ///
    /// A rejection overrides only `Unknown`. `unavailable` and `overloaded` also override `OUTAGE` and `SETUP`, which
    /// an implementation may return as its catch-all.
    pub(crate) fn refine_by_handler_error(self, error: &(dyn Error + 'static)) -> Self {
        let may_be_default = self.fault == FaultKind::Unknown || self == Self::OUTAGE || self == Self::SETUP;
        let fault = match classify_error(error).0 {
            // Only `Unknown` can become a rejection. The user's function may reject on every driver error, and a real
            // outage must not reject any record.
            FailureClass::Nack(Nack::Reject) if self.fault == FaultKind::Unknown => FaultKind::Rejected,
            FailureClass::Nack(Nack::Unavailable) if may_be_default => FaultKind::Outage,
            FailureClass::Overloaded(retry_after) if may_be_default => FaultKind::Overloaded(retry_after),
            _ => self.fault,
        };
        Self { fault, ..self }
    }

    /// Combines this fault with `error`. The SQLSTATE, if any, is appended to the message, because log redaction uses
    /// it to recognize messages that quote a payload (X3).
    pub(super) fn into_failure(self, error: SinkError) -> DatabaseFailure {
        let failure = DatabaseFailure { fault: self.fault, error };
        let Some(code) = self.sqlstate else { return failure };
        self.fault.with_reason(format_args!("{} (SQLSTATE {})", failure.reason(), code.escape_ascii()))
    }
}

/// Reclassifies a failure of the user's function after the rollback has failed too.
///
/// An ambiguous fault becomes `Outage`, because the function may have kept only the message of a connection error. The
/// failed rollback suggests a lost connection, so the batch is retried and no record is blamed.
pub(crate) fn fault_after_failed_rollback(fault: FaultKind) -> FaultKind {
    let is_ambiguous =
        matches!(fault, FaultKind::Unknown | FaultKind::Rejected | FaultKind::Panicked | FaultKind::Setup);
    if is_ambiguous { FaultKind::Outage } else { fault }
}

/// Maps a PostgreSQL SQLSTATE to a fault. Where a code is ambiguous, the name of the `routine` that raised the error
/// decides. Unlike the message, that name does not depend on the server's language.
fn classify_sqlstate(code: &str, routine: &str) -> FaultKind {
    match (code, code.get(..2).unwrap_or_default()) {
        // A cancelled statement, an idle or transaction timeout, or no more disk, memory, locks or temporary file
        // space.
        ("57014" | "25P03" | "25P04" | "53100" | "53200" | "53400", _) => FaultKind::TooLarge,
        ("40001" | "40P01" | "55P03", _) => FaultKind::Conflict,
        ("21000", _) => FaultKind::RepeatedKey,
        ("23505" | "23P01", _) => FaultKind::UniqueViolation,
        ("23503", _) => FaultKind::ForeignKeyViolation,
        ("23514", _) if routine == "ExecFindPartition" => FaultKind::NoPartition,
        // A missing grant does not depend on the row, but row-level security and `RAISE` use the same code.
        ("42501", _) if matches!(routine, "ExecWithCheckOptions" | "exec_stmt_raise" | "") => FaultKind::RowOrSetup,
        // A malformed `tsquery` value has the same code as a syntax error in the statement.
        ("42601", _) => FaultKind::RowOrSetup,
        // 25P02: the user's function continued after an error, whose code is lost. XX000: extensions use this code for
        // any error.
        ("25P02" | "XX000", _) => FaultKind::Unknown,
        // Mismatched parameters or binary `COPY` data, or an exhausted sequence. A pooler also reports an outage as
        // 08P01, but in that case the rollback fails too.
        ("08P01" | "22P03" | "2200H", _) => FaultKind::Setup,
        // A read-only server or a refused login.
        ("25006", _) | (_, "28") => FaultKind::Denied,
        // 55006: an object is in use. 26000 and 42P05: a prepared statement is on another connection of a pooler.
        ("55006" | "26000" | "42P05", _) | (_, "08" | "40" | "53" | "57" | "58" | "72" | "XX") => FaultKind::Outage,
        // A cardinality violation, invalid data, a constraint, a view's check option, an exceeded limit, or
        // `RAISE EXCEPTION`.
        (_, "21" | "22" | "23" | "44" | "54") | ("P0001", _) => FaultKind::BadRow,
        (_, "0A" | "25" | "2D" | "3D" | "3F" | "42" | "55") => FaultKind::Setup,
        _ => FaultKind::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adapters::calls::handler_error::HandlerError;

    // Z6
    #[test]
    fn no_record_is_blamed_for_a_call_without_rows_or_a_lost_connection() {
        use FaultKind::{BadRow, Conflict, Denied, Outage, RowOrSetup, Setup, TooLarge, Unknown};
        let faults = [Outage, Conflict, TooLarge, BadRow, RowOrSetup, Unknown, Setup];
        let without_rows = |fault| DatabaseFault::from_kind(fault).for_state_call().fault;
        assert_eq!(faults.map(without_rows), [Outage, Conflict, Outage, Setup, Setup, Denied, Setup]);
        assert_eq!(
            faults.map(fault_after_failed_rollback),
            [Outage, Conflict, TooLarge, BadRow, RowOrSetup, Outage, Outage]
        );
        let of_pooler = DatabaseFault::of_postgres("08P01", None);
        assert_eq!([of_pooler.fault, of_pooler.for_state_call().fault], [Setup, Outage]);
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
            let reason = fault.into_failure(text.into()).reason();
            assert!(reason.to_string().contains("secret") && !reason.redacted().contains("secret"), "{text}");
        }
    }

    // Z6
    #[test]
    fn a_code_tells_an_outage_from_a_bad_row_from_a_wrong_schema() {
        let table = [
            (FaultKind::Outage, "08006 26000 40003 42P05 53300 55006 57P01 57P03 58030 XX001"),
            (FaultKind::Conflict, "40001 40P01 55P03"),
            (FaultKind::TooLarge, "25P03 25P04 53100 53200 53400 57014"),
            (FaultKind::BadRow, "22001 22003 22021 22P02 23502 23514 44000 54000 P0001"),
            (FaultKind::RepeatedKey, "21000"),
            (FaultKind::UniqueViolation, "23505 23P01"),
            (FaultKind::ForeignKeyViolation, "23503"),
            (FaultKind::RowOrSetup, "42501 42601"),
            (FaultKind::Setup, "08P01 0A000 22P03 2200H 25001 3F000 42703 42804 42883 42P01 55000"),
            (FaultKind::Denied, "25006 28000 28P01"),
            (FaultKind::Unknown, "25P02 38000 P0002 U1234 X XX000"),
        ];
        for (fault, codes) in table {
            for code in codes.split(' ') {
                assert_eq!(classify_sqlstate(code, ""), fault, "{code}");
            }
        }
        assert_eq!(classify_sqlstate("23514", "ExecFindPartition"), FaultKind::NoPartition);
        for routine in ["aclcheck_error_col", "nextval_internal", "do_setval", "check_enable_rls"] {
            assert_eq!(classify_sqlstate("42501", routine), FaultKind::Setup, "{routine}");
        }
        assert_eq!(classify_sqlstate("42501", "ExecWithCheckOptions"), FaultKind::RowOrSetup);
    }

    // Z6
    #[test]
    fn a_rejection_yields_to_a_fault_that_the_database_has_recognized() {
        let table = [
            (DatabaseFault::UNKNOWN, FaultKind::Rejected),
            (DatabaseFault::OUTAGE, FaultKind::Outage),
            (DatabaseFault::SETUP, FaultKind::Setup),
            (DatabaseFault::of_postgres("XX000", None), FaultKind::Rejected),
            (DatabaseFault::of_postgres("57P01", None), FaultKind::Outage),
            (DatabaseFault::CONFLICT, FaultKind::Conflict),
            (DatabaseFault::TOO_LARGE, FaultKind::TooLarge),
        ];
        for (reported, expected) in table {
            assert_eq!(reported.refine_by_handler_error(&HandlerError::reject("empty")).fault, expected);
            assert_eq!(reported.refine_by_handler_error(&std::io::Error::other("rejected")).fault, reported.fault);
        }
        assert_eq!(fault_after_failed_rollback(FaultKind::Rejected), FaultKind::Outage);
    }
}
