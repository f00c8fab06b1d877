//! A table of the library, and statements on it that are a transaction each.
//!
//! **A write is sent together with its `BEGIN` and its `COMMIT`,** in one round trip. Its limits then hold before it
//! asks for any lock, so it ends by itself, and is never [cancelled](super::pool).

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

/// The limit of a statement, with the wait for its connection.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a statement is tried that conflicts with another one. That needs a default isolation level above
/// `READ COMMITTED`.
const MAX_ATTEMPTS: u32 = 10;

/// An expression that makes the commit of this transaction durable. Every other value of the setting is durable
/// already, and `remote_apply` is stricter than `on`.
pub(crate) const ENSURE_DURABLE_SQL: &str =
    "CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END";

/// The limits of a write. The wait for a lock is below the default renewal interval, so an error names the cause.
const SET_TIMEOUTS_SQL: &str = "set_config('lock_timeout', '2s', true), set_config('statement_timeout', '10s', true), \
                      set_config('idle_in_transaction_session_timeout', '2s', true)";

/// What a statement does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatementKind {
    Read,
    Write,
}

/// A value and its type. With types, a statement needs no preparation.
pub(crate) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// A table and the connections to it.
#[derive(Clone)]
pub(crate) struct PooledTable {
    kind: &'static TableKind,
    pub(crate) name: TableName,
    pub(crate) pool: Pool,
    pub(crate) create_if_missing: bool,
    /// A statement has succeeded, so the table exists. If it is missing later, someone dropped it on purpose.
    has_existed: Arc<AtomicBool>,
    /// A transaction has been admitted, so no PgBouncer in statement mode is in the way.
    supports_transactions: Arc<AtomicBool>,
    /// See [`Address::hides_database`].
    hides_database: bool,
}

impl PooledTable {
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
        // Read first: a concurrent statement may create the table and succeed meanwhile.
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

    /// The hosts and their ports. None if a part of the password may have been read as one of them.
    pub(crate) fn endpoint(&self) -> Option<String> {
        let endpoint = self.pool.endpoint();
        (!self.hides_database && !endpoint.contains('@')).then_some(endpoint)
    }

    /// The error of a call on this table.
    pub(crate) fn store_error(&self, failure: PostgresFailure) -> StoreError {
        failure.into_store_error(&self.name, self.kind, self.hides_database)
    }

    async fn create(&self) -> Result<(), PostgresFailure> {
        tracing::info!(table = %self.name, "creating the {}", self.kind.label);
        // `IF NOT EXISTS` does not cover a table that another instance creates at the same time.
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

    /// Sends an empty transaction, until one has succeeded. PgBouncer in statement mode refuses a write only after it
    /// has forwarded the `COMMIT`, so a start that fails would leave leases that the next one has to wait for.
    async fn check_transaction_support(&self, connection: &mut ConnectionGuard) -> Result<(), Error> {
        if !self.supports_transactions.load(Ordering::Relaxed) {
            let client = connection.client();
            let (opened, ended) = join(client.batch_execute("BEGIN"), client.batch_execute("ROLLBACK")).await;
            opened.and(ended)?;
            self.supports_transactions.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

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
    // After a failure, the `COMMIT` rolls back.
    let (opened, rows, committed) = join3(client.batch_execute(&begin), statement, client.batch_execute(&commit)).await;
    opened?;
    let rows = rows?;
    committed?;
    Ok(rows)
}
