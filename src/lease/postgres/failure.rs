//! Why a statement failed, and what to do. No text here holds a part of the connection string: in a malformed one, any
//! part may be the password.

use std::{error::Error as _, time::Duration};

use deadpool_postgres::PoolError;
use tokio_postgres::{Error, error::SqlState};

use super::name::TableName;
use crate::error::{
    KinesisError,
    service::{StoreError, StoreErrorKind},
};

const OTHER_COLUMNS: &str = "the table has other columns or another key: give the leases a table as the documentation \
                             of PostgresLeaseStore shows";

#[derive(Debug)]
pub(super) enum Failure {
    Connect(Error),
    Pool(PoolError),
    Statement(Error),
    Timeout(Duration),
    /// A column of the key is null, or no text.
    Key(Error),
}

impl Failure {
    /// Whether the server refused the statement with one of these codes.
    pub(super) fn is(&self, codes: &[SqlState]) -> bool {
        matches!(self, Self::Statement(error) if error.code().is_some_and(|code| codes.contains(code)))
    }

    /// The error of a call on this table.
    pub(super) fn on(self, table: &TableName) -> StoreError {
        let said = |what: &str| StoreError::new(format!("PostgreSQL table {table}: {what}"));
        let (error, otherwise) = match self {
            Self::Connect(error) => {
                (error, "cannot connect: check that the server runs, the connection string, and the settings of TLS")
            }
            Self::Statement(error) => (error, "a statement failed"),
            Self::Pool(error) => return said("no connection is available").caused_by(error),
            Self::Timeout(limit) => {
                return said(&format!("no response in {limit:?}: check the network, the load, and locks on the table"));
            }
            Self::Key(error) => return said(OTHER_COLUMNS).with_kind(StoreErrorKind::Unusable).caused_by(error),
        };
        let (kind, what) = error.code().and_then(diagnose).unwrap_or((StoreErrorKind::Temporary, otherwise));
        said(what).with_kind(kind).caused_by(error)
    }
}

/// What a code of the server means, if a person has to act.
fn diagnose(code: &SqlState) -> Option<(StoreErrorKind, &'static str)> {
    use StoreErrorKind::{Credentials, Temporary, Unusable};
    Some(match code.code() {
        "28000" | "28P01" => (Credentials, "the server refuses the login: check user, password and pg_hba.conf"),
        "3D000" => (Unusable, "there is no such database: create it, or correct the connection string"),
        "3F000" => (Unusable, "there is no such schema: create it"),
        "42P01" => (
            Unusable,
            "there is no such table: create it as the documentation of PostgresLeaseStore shows, or call \
             create_if_missing()",
        ),
        "42501" => (
            Unusable,
            "permission denied: the role needs SELECT, INSERT, UPDATE and DELETE on the table, and to create it, \
             CREATE on its schema",
        ),
        "22021" | "22P05" => (Unusable, "the name of a consumer, stream or owner has a character that it cannot store"),
        "25006" => (Temporary, "the server is read-only: connect to the primary"),
        "55P03" => (Temporary, "a row is locked: end the open transaction that has changed it"),
        "53300" => (Temporary, "the server has too many connections: lower max_connections(), or use PgBouncer"),
        code if code.starts_with("42") || code.starts_with("23") => (Unusable, OTHER_COLUMNS),
        _ => return None,
    })
}

/// A connection string cannot be parsed.
pub(super) fn malformed(error: &Error) -> KinesisError {
    // This cause names a known option. The others quote the string.
    let cause = error.source().map(ToString::to_string).filter(|cause| cause.starts_with("invalid value for option"));
    let cause = cause.unwrap_or_else(|| "malformed, or with an unknown option".to_owned());
    KinesisError::invalid(
        "PostgreSQL connection",
        format!(
            "{cause}; expected postgres://user:password@host:port/database, percent-encoded, or key=value pairs; \
             sslmode is disable, prefer or require"
        ),
    )
}
