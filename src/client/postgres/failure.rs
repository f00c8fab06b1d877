//! Diagnoses failures of connections and of the library's own statements, and suggests remedies.
//!
//! No message contains any part of the connection string, because in a malformed string any part may be the password.

use std::{error::Error as StdError, io};

use tokio_postgres::{Error, error::SqlState};

use super::name::TableName;
use crate::error::{
    chain::ErrorChain,
    service::{
        StoreError,
        StoreErrorKind::{self, Credentials, Temporary, Unusable},
    },
};
use crate::util::pool_wait::CallTimedOut;

const NO_DATABASE: &str = "there is no such database: create it, or correct the connection string";
const READ_ONLY: &str = "the server is read-only: connect to the primary, or list all hosts in the connection string";
const NO_PRIMARY: &str = "no host accepts writes: some are read-only, and the others cannot be reached";
const DISK_FULL: &str = "the disk of the server is full: free some space, or add more";
const NO_STANDBY: &str = "commits wait for a synchronous standby: restore the standby, or take it out of \
                          synchronous_standby_names";
const LOCKED: &str = "a row is locked, or the whole table: end the open transaction that holds the lock. If that is a \
                      commit that waits for a synchronous standby, restore the standby";
const TOO_MANY_CLIENTS: &str = "PgBouncer has too many clients: raise max_client_conn";
const TOO_MANY_CONNECTIONS: &str = "the server has too many connections: lower max_connections(), or use PgBouncer";
const STATEMENT_MODE: &str = "PgBouncer is in statement mode, which refuses the transaction that each write needs: set \
                              its pool_mode to transaction or session";
const CLIENT_WITHOUT_TLS: &str = "TLS needs a connector in tls(), or the cargo feature postgres-tls, with sslrootcert \
                                  if the system does not trust the server. To send the password and all data in plain \
                                  text, set sslmode=disable";
const SERVER_WITHOUT_TLS: &str = "the server offers no TLS: enable it, and set sslrootcert if the system does not \
                                  trust its certificate. To send the password and all data in plain text, set \
                                  sslmode=disable";
const AT_SIGN_IN_PATH: &str = "The database in the URL has an `@`, so it may be the end of a password, and no message \
                               of the server is shown: write `/` in a password as `%2F`, and `@` as `%40`";

/// The definition of a kind of table, and the advice in error messages that is specific to it.
#[derive(Debug)]
pub(crate) struct TableKind {
    /// How error messages refer to the table, such as `lease table`.
    pub(crate) label: &'static str,
    /// The SQL that follows `CREATE TABLE name`.
    pub(crate) definition: &'static str,
    pub(crate) default_pool_size: usize,
    pub(crate) missing_advice: &'static str,
    pub(crate) schema_mismatch_advice: &'static str,
    pub(crate) denied_advice: &'static str,
}

/// The kind of a failure, and a message with its cause and remedy.
type Diagnosis = (StoreErrorKind, &'static str);

#[derive(Debug)]
pub(crate) enum PostgresFailure {
    /// The user's password function failed or timed out.
    Password(Box<dyn StdError + Send + Sync>),
    /// The TLS root certificates cannot be used, for the given reason.
    TlsRoots(String),
    Connect(Error),
    /// Some hosts are read-only, and the others cannot be reached.
    NoPrimary,
    /// An earlier commit from this pool is still waiting for a synchronous standby.
    NoStandby,
    /// The pool is closed, or a task that opens a connection panicked or was cancelled.
    Pool(Box<dyn StdError + Send + Sync>),
    Statement(Error),
    Timeout(CallTimedOut),
    /// A column that the library reads is null, or has an unexpected type.
    Column(Error),
}

impl PostgresFailure {
    pub(crate) fn has_sql_state(&self, codes: &[SqlState]) -> bool {
        matches!(self, Self::Statement(error) if error.code().is_some_and(|code| codes.contains(code)))
    }

    /// Returns whether a connection was refused because the server, the role, the database or PgBouncer has reached its
    /// connection limit.
    pub(super) fn is_too_many_connections(&self) -> bool {
        matches!(self.login_diagnosis(), Some((_, TOO_MANY_CONNECTIONS | TOO_MANY_CLIENTS)))
    }

    /// Diagnoses a failure to connect. Returns `None` for any other failure, and if the cause is not recognised.
    fn login_diagnosis(&self) -> Option<Diagnosis> {
        let Self::Connect(error) = self else { return None };
        diagnose_login(error.code().map_or("", SqlState::code), &ErrorChain(error).to_string())
    }

    /// Converts this failure to a `StoreError` that names the table, the cause and the remedy.
    ///
    /// With `hides_database`, the database name may be part of a password, so server messages that could contain it are
    /// omitted.
    pub(super) fn into_store_error(self, name: &TableName, table: &TableKind, hides_database: bool) -> StoreError {
        let store_error = |(kind, message): (_, &str)| {
            let error = StoreError::new(format!("PostgreSQL table {name}: {message}")).with_kind(kind);
            error.with_may_persist([READ_ONLY, DISK_FULL].iter().any(|lasting| message.starts_with(lasting)))
        };
        let refused = |(kind, message): Diagnosis, error: Error, may_show_password: bool| {
            if !may_show_password {
                return store_error((kind, message)).caused_by(error);
            }
            let hinted = store_error((kind, &format!("{message}. {AT_SIGN_IN_PATH}")));
            if error.as_db_error().is_some() { hinted } else { hinted.caused_by(error) }
        };
        let unreachable = "cannot connect: check that the server runs, the connection string, and the settings of TLS";
        match (self.login_diagnosis(), self) {
            (diagnosis, Self::Connect(error)) => {
                refused(diagnosis.unwrap_or((Temporary, unreachable)), error, hides_database)
            }
            (_, Self::Statement(error)) => {
                let diagnosis = error
                    .as_db_error()
                    .and_then(|db_error| diagnose_statement(db_error.code().code(), db_error.message(), table));
                // Behind PgBouncer, a statement can fail with a login error, which may name the database.
                let names_database =
                    error.as_db_error().is_some_and(|db_error| db_error.message().contains("database"));
                refused(diagnosis.unwrap_or((Temporary, "a statement failed")), error, hides_database && names_database)
            }
            (_, Self::Password(error)) => {
                store_error((Credentials, "the password function failed")).caused_by(io::Error::other(error))
            }
            (_, Self::Pool(error)) => {
                store_error((Temporary, "no connection is available")).caused_by(io::Error::other(error))
            }
            (_, Self::TlsRoots(problem)) => store_error((Unusable, &problem)),
            (_, Self::NoPrimary) => store_error((Temporary, NO_PRIMARY)),
            (_, Self::NoStandby) => store_error((Temporary, NO_STANDBY)),
            (_, Self::Timeout(timed_out)) => {
                let advice = Some(timed_out.advice()).filter(|advice| !advice.is_empty());
                let advice = advice.unwrap_or(": check the network, the load, and locks on the table");
                store_error((Temporary, &format!("no response in {:?}{advice}", timed_out.limit)))
            }
            (_, Self::Column(error)) => store_error((Unusable, table.schema_mismatch_advice)).caused_by(error),
        }
    }
}

/// Selects the failure to report after all hosts have failed. A failure that needs an operator ranks first, followed by
/// a temporary failure with a known cause.
pub(super) fn most_informative(failures: Vec<PostgresFailure>) -> PostgresFailure {
    let rank = |failure: &PostgresFailure| failure.login_diagnosis().map(|(kind, _)| kind != Temporary);
    let is_read_only = |failure: &PostgresFailure| failure.login_diagnosis() == Some((Temporary, READ_ONLY));
    let are_all_read_only = failures.iter().all(is_read_only);
    // A read-only standby next to a primary that is down is an outage, which needs no operator. So report a read-only
    // server only if all hosts are read-only.
    let best = failures.into_iter().max_by_key(rank);
    best.filter(|failure| are_all_read_only || !is_read_only(failure)).unwrap_or(PostgresFailure::NoPrimary)
}

/// Returns whether a failed login might succeed with TLS switched on, if it was off, or the reverse. The connector then
/// tries the fallback that `sslmode` allows, if any.
pub(super) fn is_tls_negotiation_error(error: &Error) -> bool {
    let text = ErrorChain(error).to_string();
    error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
        || ["TLS handshake", "SSL required"].iter().any(|phrase| text.contains(phrase))
}

/// Diagnoses a failed login from its SQLSTATE `code` and its message. Returns `None` if the cause is not recognised.
///
/// The message is needed because PgBouncer uses one code for all refusals, and client-side errors have an empty code.
fn diagnose_login(code: &str, text: &str) -> Option<Diagnosis> {
    let contains_any = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    let needs_tls = "the server refuses a connection without TLS: set sslmode=require, and enable the cargo feature \
                     postgres-tls. To also verify the server, set sslmode=verify-full and sslrootcert instead. If it \
                     is not meant to demand TLS, add this host to pg_hba.conf";
    let wrong_password = "the server refuses the login: check user, password and the password function, if any";
    Some(match code {
        "28000" if contains_any(&["no encryption", "SSL off", "insecure"]) => (Unusable, needs_tls),
        "28000" => (Credentials, "the server refuses the login: check user, password and pg_hba.conf"),
        "28P01" => (Credentials, wrong_password),
        "3D000" => (Unusable, NO_DATABASE),
        "42501" => (Unusable, "permission denied: the role needs CONNECT on the database"),
        "53300" => (Temporary, TOO_MANY_CONNECTIONS),
        "08P01" if contains_any(&["SSL required"]) => (Unusable, needs_tls),
        "08P01" if contains_any(&["authentication failed", "no such user", "login rejected"]) => {
            (Credentials, wrong_password)
        }
        "08P01" if contains_any(&["no such database"]) => (Unusable, NO_DATABASE),
        "08P01" if contains_any(&["unsupported startup parameter"]) => {
            (Unusable, "PgBouncer refuses a parameter of the connection string: remove `options`")
        }
        "08P01" if contains_any(&["max_client_conn"]) => (Temporary, TOO_MANY_CLIENTS),
        "" if contains_any(&["password missing"]) => {
            (Credentials, "the server demands a password: put it into the connection string, or call password()")
        }
        "" if contains_any(&["no TLS implementation"]) => (Unusable, CLIENT_WITHOUT_TLS),
        "" if contains_any(&["does not support TLS"]) => (Unusable, SERVER_WITHOUT_TLS),
        "" if contains_any(&["did not use channel binding"]) => (
            Unusable,
            "channel_binding=require needs TLS and a login with scram-sha-256: enable both, or remove the option",
        ),
        "" if contains_any(&["weak sslmode"]) => {
            (Unusable, "sslnegotiation=direct needs sslmode=require or a stricter mode")
        }
        "" if contains_any(&["unsupported authentication method", "unsupported SASL mechanism"]) => {
            (Unusable, "the server demands a kind of login that is not supported: allow scram-sha-256 in pg_hba.conf")
        }
        "" if contains_any(&["certificate", "invalid dns name"]) => (Unusable, diagnose_certificate(text)),
        "" if contains_any(&["does not allow writes"]) => (Temporary, READ_ONLY),
        _ => return None,
    })
}

/// Returns the cause and the remedy for a rejected certificate, based on the error message from rustls.
fn diagnose_certificate(text: &str) -> &'static str {
    let reasons = [
        ("Revoked", "root.crl revokes the certificate of the server: give the server a new one"),
        ("UnsupportedCertVersion", "the certificate of the server has X.509 version 1: issue it again with version 3"),
        ("CaUsedAsEndEntity", "the certificate of the server is marked as an authority: issue it again with CA:FALSE"),
        (
            "not valid for name",
            "the certificate does not name the host: correct the host, or use sslmode=verify-ca with sslrootcert. A \
             wildcard or an IP address counts only as a subject alternative name",
        ),
        (
            "invalid dns name",
            "the host is neither a DNS name nor an IP address, and TLS needs one: give the address of the server as \
             the host, with sslmode=verify-ca and sslrootcert",
        ),
    ];
    let other = "a certificate is not accepted: check the host name, and set sslrootcert or the roots of tls(). \
                 Without sslmode, every server that is not local is verified";
    reasons.into_iter().find(|(phrase, _)| text.contains(phrase)).map_or(other, |(_, reason)| reason)
}

/// Diagnoses a failed statement from its SQLSTATE `code` and its message. Returns `None` unless the cause is recognised
/// as a problem that an operator may have to fix.
fn diagnose_statement(code: &str, text: &str, table: &TableKind) -> Option<Diagnosis> {
    Some(match code {
        "08P01" if text.contains("statement pooling mode") => (Unusable, STATEMENT_MODE),
        "3F000" => (Unusable, "there is no such schema: create it"),
        "42P01" => (Unusable, table.missing_advice),
        "42501" => (Unusable, table.denied_advice),
        "22021" | "22P05" => (Unusable, "the name of a consumer, stream or owner has a character that it cannot store"),
        "25006" => (Temporary, READ_ONLY),
        "53100" => (Temporary, DISK_FULL),
        "55P03" => (Temporary, LOCKED),
        code if code.starts_with("42") || code.starts_with("23") => (Unusable, table.schema_mismatch_advice),
        // PgBouncer logs in to the server only when a statement needs it, so this may be a login error.
        code => return diagnose_login(code, ""),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    // X2
    #[test]
    fn statement_mode_is_told_from_an_outage_behind_pgbouncer() {
        let kind = TableKind {
            label: "",
            definition: "",
            default_pool_size: 1,
            missing_advice: "",
            schema_mismatch_advice: "",
            denied_advice: "",
        };
        let table = [
            ("transaction blocks not allowed in statement pooling mode", Some((Unusable, STATEMENT_MODE))),
            ("server conn crashed?", None),
            ("query_wait_timeout", None),
        ];
        for (text, expected) in table {
            assert_eq!(diagnose_statement("08P01", text, &kind), expected, "{text}");
        }
    }

    // X2
    #[test]
    fn a_refused_login_names_its_cause_and_the_setting() {
        let entry = r#"no pg_hba.conf entry for host "127.0.0.1", user "u", database "d""#;
        let table = [
            ("28000", &*format!("{entry}, no encryption"), Some((Unusable, "postgres-tls"))),
            ("28000", &format!("{entry}, SSL off"), Some((Unusable, "sslmode=require"))),
            ("28000", &format!("{entry}, SSL encryption"), Some((Credentials, "pg_hba.conf"))),
            ("28P01", "password authentication failed", Some((Credentials, "password"))),
            ("08P01", "SASL authentication failed", Some((Credentials, "password"))),
            ("08P01", "password authentication failed", Some((Credentials, "password"))),
            ("08P01", "SSL required", Some((Unusable, "postgres-tls"))),
            ("08P01", "no such database: d", Some((Unusable, "no such database"))),
            ("08P01", "no more connections allowed (max_client_conn)", Some((Temporary, "max_client_conn"))),
            ("08P01", "pgbouncer cannot connect to server", None),
            ("57P03", "the database system is starting up", None),
            ("", "invalid configuration: password missing", Some((Credentials, "password()"))),
            ("", "error performing TLS handshake: invalid peer certificate: Expired", Some((Unusable, "roots"))),
            ("", "error performing TLS handshake: connection reset by peer", None),
            ("", "error connecting to server: database does not allow writes", Some((Temporary, "primary"))),
        ];
        for (code, text, expected) in table {
            let found = diagnose_login(code, text);
            assert_eq!(found.map(|(kind, _)| kind), expected.map(|(kind, _)| kind), "{text}");
            assert!(found.zip(expected).is_none_or(|((_, said), (_, part))| said.contains(part)), "{text}: {found:?}");
        }
    }
}
