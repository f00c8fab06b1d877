//! A table that the library manages, and statements on it that each run in a separate transaction.
//!
//! **A write is pipelined with its `BEGIN` and its `COMMIT`,** in one round trip. Its server-side timeouts are set
//! before it requests any lock, so the server ends any wait for a lock, and the write is never
//! [cancelled](super::pool).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::{join, join3};
use tokio_postgres::{
    Error, Row,
    error::SqlState,
    types::{ToSql, Type},
};

use super::{
    address::Address,
    connector::LoginConfig,
    failure::{PostgresFailure, TableKind},
    name::TableName,
    pool::{ConnectionGuard, Pool},
};
use crate::{
    error::{KinesisError, service::StoreError},
    util::pool_wait::timeout_with_pool_wait,
};

/// The timeout of a statement, including the wait for its connection.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of attempts for a statement that fails with a serialization failure. Such failures occur only if
/// the default isolation level is above `READ COMMITTED`.
const MAX_ATTEMPTS: u32 = 10;

/// An SQL expression that makes the current transaction's commit durable, by raising `synchronous_commit` from `off` to
/// `on`. Other values are kept: they are already durable, and `remote_apply` is stricter than `on`.
pub(crate) const ENSURE_DURABLE_SQL: &str =
    "CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END";

/// SQL expressions that set the server-side timeouts of a write. The lock timeout is below the default renewal
/// interval, so that the call fails with an error that names the cause before it is abandoned.
const SET_TIMEOUTS_SQL: &str = "set_config('lock_timeout', '2s', true), set_config('statement_timeout', '10s', true), \
                      set_config('idle_in_transaction_session_timeout', '2s', true)";

/// Whether a statement reads or writes. Only a write is wrapped in an explicit transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatementKind {
    Read,
    Write,
}

/// A parameter value and its type. With explicit types, a statement does not need to be prepared.
pub(crate) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// A table and its connection pool.
#[derive(Clone)]
pub(crate) struct PooledTable {
    kind: &'static TableKind,
    pub(crate) name: TableName,
    pub(crate) pool: Pool,
    pub(crate) create_if_missing: bool,
    /// Whether any statement has succeeded, which proves that the table existed. If the table is missing later, it was
    /// dropped on purpose, and is not recreated.
    has_existed: Arc<AtomicBool>,
    /// Whether a transaction has succeeded, which rules out a PgBouncer in statement mode.
    supports_transactions: Arc<AtomicBool>,
    /// See [`Address::hides_database`].
    hides_database: bool,
}

impl PooledTable {
    /// Creates a handle to the PostgreSQL table `name`, with a new connection pool. `kind` says whether it is a lease
    /// table or a sink's table of positions. This validates the name and the hosts, and does no I/O.
    pub(crate) fn new(kind: &'static TableKind, address: Address, name: &str) -> Result<Self, KinesisError> {
        let hides_database = address.hides_database;
        let (name, login) = (TableName::parse(kind.label, name)?, LoginConfig::new(address)?);
        Ok(Self {
            kind,
            name,
            pool: Pool::new(login, kind.default_pool_size),
            create_if_missing: false,
            has_existed: Arc::default(),
            supports_transactions: Arc::default(),
            hides_database,
        })
    }

    /// Runs a statement. If the table is missing and may be created, creates it and runs the statement again.
    pub(crate) async fn query(
        &self,
        kind: StatementKind,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, StoreError> {
        // Read the flag before the statement runs: a concurrent statement may create the table and succeed meanwhile.
        let may_create = self.create_if_missing && !self.has_existed.load(Ordering::Relaxed);
        let mut rows = self.run(kind, sql, parameters).await;
        if may_create && rows.as_ref().is_err_and(|failure| failure.has_sql_state(&[SqlState::UNDEFINED_TABLE])) {
            self.create().await.map_err(|failure| self.store_error(failure))?;
            rows = self.run(kind, sql, parameters).await;
        }
        let rows = rows.map_err(|failure| self.store_error(failure))?;
        self.has_existed.store(true, Ordering::Relaxed);
        Ok(rows)
    }

    /// Returns the hosts and their ports, or `None` if they may contain part of a misparsed password.
    pub(crate) fn endpoint(&self) -> Option<String> {
        let endpoint = self.pool.endpoint();
        (!self.hides_database && !endpoint.contains('@')).then_some(endpoint)
    }

    /// Converts `failure` to a `StoreError` that names this table.
    pub(crate) fn store_error(&self, failure: PostgresFailure) -> StoreError {
        failure.into_store_error(&self.name, self.kind, self.hides_database)
    }

    /// Creates the table. Succeeds if the table already exists, or if another instance creates it concurrently.
    async fn create(&self) -> Result<(), PostgresFailure> {
        tracing::info!(table = %self.name, "creating the {}", self.kind.label);
        // `IF NOT EXISTS` still fails with these codes if another instance creates the table at the same time.
        let exists = [SqlState::UNIQUE_VIOLATION, SqlState::DUPLICATE_TABLE, SqlState::DUPLICATE_OBJECT];
        match self
            .run(
                StatementKind::Write,
                &format!("CREATE TABLE IF NOT EXISTS {} {}", self.name, self.kind.definition),
                &[],
            )
            .await
        {
            Err(failure) if !failure.has_sql_state(&exists) => Err(failure),
            _ => Ok(()),
        }
    }

    /// Checks that the server accepts transactions, by sending an empty transaction. Does nothing after the first
    /// success.
    ///
    /// PgBouncer in statement mode refuses a write only after it has forwarded the `COMMIT`. Without this check, a
    /// failed start would leave leases behind that the next start has to wait for.
    async fn check_transaction_support(&self, connection: &mut ConnectionGuard) -> Result<(), Error> {
        if !self.supports_transactions.load(Ordering::Relaxed) {
            let client = connection.client();
            let (opened, ended) = join(client.batch_execute("BEGIN"), client.batch_execute("ROLLBACK")).await;
            opened.and(ended)?;
            self.supports_transactions.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Runs one statement on a pooled connection, within [`STATEMENT_TIMEOUT`], and retries it after a serialization
    /// failure. If the statement fails, the connection is closed instead of being reused.
    async fn run(
        &self,
        kind: StatementKind,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, PostgresFailure> {
        let run = async {
            let mut connection = self.pool.acquire().await?;
            if kind == StatementKind::Write
                && let Err(error) = self.check_transaction_support(&mut connection).await
            {
                connection.release(false);
                return Err(PostgresFailure::Statement(error));
            }
            let mut rows = send(&mut connection, kind, sql, parameters).await;
            for _ in 1..MAX_ATTEMPTS {
                if !rows.as_ref().is_err_and(|error| error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE)) {
                    break;
                }
                rows = send(&mut connection, kind, sql, parameters).await;
            }
            connection.release(rows.is_ok());
            rows.map_err(PostgresFailure::Statement)
        };
        timeout_with_pool_wait(STATEMENT_TIMEOUT, run).await.map_err(PostgresFailure::Timeout)?
    }
}

/// Sends one statement, and returns its rows. A write is pipelined with `BEGIN`, the timeout and durability settings,
/// and `COMMIT`, in a single round trip.
async fn send(
    connection: &mut ConnectionGuard,
    kind: StatementKind,
    sql: &str,
    parameters: &[Parameter<'_>],
) -> Result<Vec<Row>, Error> {
    if kind == StatementKind::Read {
        return connection.client().query_typed(sql, parameters).await;
    }
    let commit = connection.begin_commit();
    let client = connection.client();
    let statement = client.query_typed(sql, parameters);
    let begin = format!("BEGIN; SELECT {SET_TIMEOUTS_SQL}, {ENSURE_DURABLE_SQL}");
    // If the statement fails, the server treats the `COMMIT` as a rollback.
    let (opened, rows, committed) = join3(client.batch_execute(&begin), statement, client.batch_execute(&commit)).await;
    opened?;
    let rows = rows?;
    committed?;
    Ok(rows)
}
