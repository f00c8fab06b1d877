//! Implements [`SinkDatabase`] for the table of positions.
//!
//! **A row's state is spread over several columns,** which release 0.1.3 also reads and writes.
//!
//! **The [marks](crate::position::sink::progress) follow the writer's name in the `writer` column,** after a `;`, so
//! the table needs no extra column. A claim by release 0.1.3 drops them.

use std::time::Duration;

use futures::future::join;
use tokio_postgres::{Row, Transaction, error::SqlState, types::Type};

use super::{
    faults,
    transaction::{LOCKED_SETTING, OpenTransaction, TRANSACTION_ENDED_MESSAGE, TransactionStage, keeps_connection},
};
use crate::{
    client::postgres::{
        address::Address,
        failure::{PostgresFailure, TableKind},
        table::{ENSURE_DURABLE_SQL, Parameter, PooledTable, StatementKind},
    },
    error::{KinesisError, chain::ErrorChain, service::StoreError},
    position::{
        resume::{OtherSinkRows, SinkFuture, SinkKey},
        sink::progress::SinkProgress,
    },
    sinks::database::{
        SinkDatabase,
        fault::{DatabaseFault, fault_after_failed_rollback},
        recovery::{DatabaseFailure, FaultKind},
        row_state::RowState,
        state_table::unreadable_row_error,
    },
    types::sink_position::SinkPosition,
    util::truncate::truncate,
};

/// The row format version, stored in the `format` column.
const FORMAT: i32 = 1;

const TABLE_KIND: TableKind = TableKind {
    label: "table of positions",
    definition: include_str!("columns.sql"),
    default_pool_size: 8,
    missing_advice: "the table was dropped while the sink ran: restore it, or a restart writes every record again",
    schema_mismatch_advice: "the table has other columns or another key. If it holds the positions of a `resume_from` \
                   of your own, migrate it as docs/formats.md shows",
    denied_advice: "permission denied: the role needs SELECT, INSERT and UPDATE on the table, and to create it, CREATE \
                on its schema",
};

/// The SQL condition that selects the row of a key. [`KeyValues`] binds its parameters.
const KEY_CONDITION: &str = "consumer = $1 AND stream = $2 AND shard = $3";

#[derive(Clone)]
pub(super) struct PositionTable {
    pub(super) table: PooledTable,
}

impl PositionTable {
    /// Creates a handle to the sink's table of positions, which is created at its first use if it is missing.
    pub(super) fn new(address: Address, name: &str) -> Result<Self, KinesisError> {
        let mut table = PooledTable::new(&TABLE_KIND, address, name)?;
        table.create_if_missing = true;
        Ok(Self { table })
    }

    /// Creates the table of positions if it is missing, and has the server check its columns, its key and the role's
    /// permissions. `write` runs this concurrently with its transactions, so that a wrong setup fails it early.
    pub(super) async fn check(&self) -> Result<(), DatabaseFailure> {
        let check = format!(
            "EXPLAIN INSERT INTO {} AS held (consumer, stream, shard, format, epoch) VALUES ('', '', '', {FORMAT}, 0) \
             ON CONFLICT (consumer, stream, shard) DO UPDATE \
             SET epoch = held.epoch, writer = held.writer, arn = held.arn, position = held.position",
            self.table.name
        );
        // Send this as a write, so that it also detects a PgBouncer in statement mode, which refuses only transactions.
        self.table.query(StatementKind::Write, &check, &[]).await.map(drop).map_err(faults::classify_store_error)
    }

    /// Summarises the rows other than that of `key`: the start time of another shard of the same consumer and stream,
    /// and up to five other consumers or streams that have a position for the same shard id.
    ///
    /// The reader requests this for a shard that the sink has not started. The shard may inherit the start time, and
    /// the other consumers appear in warnings.
    pub(super) fn read_other_rows<'a>(&'a self, key: &'a SinkKey) -> SinkFuture<'a, OtherSinkRows> {
        Box::pin(async move {
            let select = format!(
                "(SELECT writer, NULL AS holder FROM {0} WHERE consumer = $1 AND stream = $2 AND shard <> $3 \
                 AND writer ~ 'began/1 [1-9]' ORDER BY shard LIMIT 1) UNION ALL \
                 (SELECT writer, concat('consumer ', consumer, ' of stream ', stream) FROM {0} WHERE shard = $3 \
                 AND position IS NOT NULL AND (consumer, stream) <> ($1, $2) ORDER BY writer NULLS FIRST LIMIT 5)",
                self.table.name
            );
            let mut other_rows = OtherSinkRows::default();
            for row in self.table.query(StatementKind::Read, &select, &KeyValues::new(key).parameters()).await? {
                let writer = self.text_column(&row, "writer")?;
                match self.text_column(&row, "holder")? {
                    None => other_rows.started_at = SinkProgress::parse(None, writer.unwrap_or_default()).started_at,
                    Some(holder) => {
                        other_rows.other_consumers.push(truncate(holder).to_string());
                        other_rows.has_migrated_position |= writer.is_none();
                    }
                }
            }
            Ok(other_rows)
        })
    }

    /// Reads a nullable text column from `row`.
    fn text_column<'a>(&self, row: &'a Row, column: &str) -> Result<Option<&'a str>, StoreError> {
        row.try_get(column).map_err(|error| self.table.store_error(PostgresFailure::Column(error)))
    }

    /// Decodes a row of the table into a `RowState`. Fails if its format version is not supported, or if its position
    /// is malformed.
    fn decode_state(&self, key: &SinkKey, row: &Row) -> Result<RowState, DatabaseFailure> {
        let (column, text) =
            (|error| self.classify_failure(PostgresFailure::Column(error)), |name| self.text_column(row, name));
        if row.try_get::<_, i32>("format").map_err(column)? != FORMAT {
            let problem = format!("its format is not {FORMAT}: use the version of kinesis-stream that wrote the row");
            return Err(unreadable_row_error(key, &problem));
        }
        let [writer, arn, position] =
            ["writer", "arn", "position"].map(|name| text(name).map_err(faults::classify_store_error));
        let (writer, position) = (writer?, position?.map(str::parse::<SinkPosition>).transpose());
        let position = position.map_err(|malformed| unreadable_row_error(key, &malformed.to_string()))?;
        Ok(RowState {
            epoch: row.try_get::<_, i64>("epoch").map_err(column)?.try_into().unwrap_or_default(),
            writer: writer.and_then(|writer| writer.split(';').next()).map(Into::into),
            arn: arn?.map(Into::into),
            progress: SinkProgress::parse(position, writer.unwrap_or_default()),
            marker: None,
        })
    }

    /// Writes the shard's epoch, writer and position, which `store` has saved in `stage`, to its locked row in the
    /// table of positions.
    ///
    /// If the transaction that locked the row has ended, the statement deliberately fails with a division by zero, so
    /// that the `COMMIT` that is pipelined with it commits nothing.
    async fn write_state(
        &self,
        transaction: &Transaction<'_>,
        stage: &TransactionStage,
    ) -> Result<(), tokio_postgres::Error> {
        let TransactionStage::Stored(key, stored) = stage else {
            // There is no state to write, but this bare `SELECT` still fails if the user's function has ignored an
            // error.
            return transaction.batch_execute("SELECT").await;
        };
        let RowState { epoch, writer, arn, progress, .. } = &**stored;
        let update = format!(
            "WITH moved AS (UPDATE {} SET epoch = $4, writer = $5, arn = $6, position = $7 WHERE {KEY_CONDITION} \
             AND current_setting('{LOCKED_SETTING}', true) = 'on' RETURNING 1) SELECT 1 / count(*) FROM moved",
            self.table.name
        );
        let (epoch, marks) = (i64::try_from(*epoch).unwrap_or(i64::MAX), progress.encode_marks());
        let writer = if marks.is_empty() {
            writer.clone()
        } else {
            Some(format!("{}; {marks}", writer.as_deref().unwrap_or("")))
        };
        let (key, position) = (KeyValues::new(key), progress.position.as_ref().map(ToString::to_string));
        let columns: [Parameter<'_>; 4] =
            [(&epoch, Type::INT8), (&writer, Type::TEXT), (arn, Type::TEXT), (&position, Type::TEXT)];
        transaction.execute_typed(&update, &[&key.parameters()[..], &columns].concat()).await.map(drop)
    }

    /// Classifies an error from `write_state`. Such an error is often caused by the user's function, which may have
    /// ended the transaction, ignored an error, or changed the role or the `search_path`.
    fn classify_write_error(&self, error: tokio_postgres::Error) -> DatabaseFailure {
        match faults::classify_row_error(&error).fault {
            _ if error.code() == Some(&SqlState::DIVISION_BY_ZERO) => {
                FaultKind::NotAtomic.with_reason(TRANSACTION_ENDED_MESSAGE)
            }
            FaultKind::Unknown => FaultKind::Unknown
                .with_reason("the function of the sink has ignored an error of the server, or has not finished a COPY"),
            FaultKind::Setup | FaultKind::RowOrSetup => FaultKind::Setup.with_reason(format_args!(
                "the position cannot be stored, as if its function had changed the role or search_path; restore them, \
                 or name the schema of the table of positions: {}",
                ErrorChain(&error)
            )),
            _ => self.classify_failure(PostgresFailure::Statement(error)),
        }
    }

    /// Classifies a failure of the connection, or of one of the sink's own statements.
    fn classify_failure(&self, failure: PostgresFailure) -> DatabaseFailure {
        // A lock timeout is not a conflict here: a locked position row belongs to a paused instance, so lowering the
        // sink's concurrency would not help.
        let is_conflict =
            failure.has_sql_state(&[SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED]);
        let failed = faults::classify_store_error(self.table.store_error(failure));
        if is_conflict { DatabaseFailure { fault: FaultKind::Conflict, ..failed } } else { failed }
    }
}

impl SinkDatabase for PositionTable {
    type Transaction = OpenTransaction;
    type Error = DatabaseFailure;

    /// Inserts a row with epoch 0 for `key` into the table of positions, unless the row exists.
    async fn create(&self, key: &SinkKey) -> Result<(), DatabaseFailure> {
        let create = format!(
            "INSERT INTO {} (consumer, stream, shard, format, epoch) SELECT $1, $2, $3, {FORMAT}, 0 \
             ON CONFLICT (consumer, stream, shard) DO NOTHING",
            self.table.name
        );
        self.table
            .query(StatementKind::Write, &create, &KeyValues::new(key).parameters())
            .await
            .map(drop)
            .map_err(faults::classify_store_error)
    }

    /// Acquires a connection. `BEGIN` is sent later, together with the first statement.
    async fn begin(&self, timeout: Duration) -> Result<OpenTransaction, DatabaseFailure> {
        let connection = self.table.pool.acquire().await.map_err(|failure| self.classify_failure(failure))?;
        Ok(OpenTransaction { connection, timeout, stage: TransactionStage::New, is_reusable: true })
    }

    /// Locks the row of `key` in the table of positions, and returns its encoded state, or `None` if the row does not
    /// exist.
    ///
    /// The same statement sets the server-side timeouts. They are local to the transaction, so that they work through
    /// PgBouncer. The idle timeout releases the row if this process is paused.
    async fn lock(&self, open: &mut OpenTransaction, key: &SinkKey) -> Result<Option<String>, DatabaseFailure> {
        let (millis, failure) =
            (open.timeout.as_millis(), |error| self.classify_failure(PostgresFailure::Statement(error)));
        let lock = format!(
            "SELECT format, epoch, writer, arn, position FROM {} WHERE {KEY_CONDITION} AND concat(\
             set_config('statement_timeout', '{millis}', true), set_config('lock_timeout', '{}', true), \
             set_config('idle_in_transaction_session_timeout', '{millis}', true), \
             set_config('{LOCKED_SETTING}', 'on', true), {ENSURE_DURABLE_SQL}) IS NOT NULL FOR UPDATE",
            self.table.name,
            millis / 3,
        );
        let ((transaction, begin), values) = (open.ensure_begun().await.map_err(failure)?, KeyValues::new(key));
        let (opened, row) = join(begin, transaction.query_typed_opt(&lock, &values.parameters())).await;
        let row = opened.and(row).map_err(failure)?;
        open.stage = TransactionStage::Locked;
        row.map(|row| Ok(self.decode_state(key, &row)?.to_json())).transpose()
    }

    /// Saves `state` in the open transaction. It is sent to the server together with the `COMMIT`.
    async fn store(&self, open: &mut OpenTransaction, key: &SinkKey, state: &str) -> Result<(), DatabaseFailure> {
        let state = RowState::parse(state, key).map_err(|problem| unreadable_row_error(key, &problem))?;
        open.stage = TransactionStage::Stored(key.clone(), Box::new(state));
        Ok(())
    }

    /// Writes the saved state and commits, in one round trip. If the write fails, the `COMMIT` rolls back.
    async fn commit(&self, open: OpenTransaction) -> Result<(), DatabaseFailure> {
        let OpenTransaction { mut connection, stage, .. } = open;
        let commit = connection.begin_commit();
        let (transaction, _) =
            connection.transaction().await.map_err(|error| self.classify_failure(PostgresFailure::Statement(error)))?;
        let committed = match join(self.write_state(transaction, &stage), transaction.batch_execute(&commit)).await {
            (Ok(()), committed) => committed.map_err(|error| faults::classify_commit_error(&error)),
            (Err(error), Ok(())) => Err(self.classify_write_error(error)),
            (Err(error), Err(_)) => {
                let DatabaseFailure { fault, error } = self.classify_write_error(error);
                Err(DatabaseFailure { fault: fault_after_failed_rollback(fault), error })
            }
        };
        connection.release(committed.as_ref().err().is_none_or(|failure| keeps_connection(failure.fault)));
        committed
    }

    async fn rollback(&self, open: OpenTransaction) -> Result<(), DatabaseFailure> {
        open.roll_back().await.map_err(|error| self.classify_failure(PostgresFailure::Statement(error)))
    }

    fn fault(&self, error: &DatabaseFailure) -> DatabaseFault {
        DatabaseFault::from_kind(error.fault)
    }
}

/// The parameter values for [`KEY_CONDITION`].
struct KeyValues<'a>([&'a str; 3]);

impl<'a> KeyValues<'a> {
    fn new(key: &'a SinkKey) -> Self {
        Self([key.consumer(), key.stream(), key.shard()])
    }

    fn parameters(&self) -> [Parameter<'_>; 3] {
        self.0.each_ref().map(|value| (value as _, Type::TEXT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z6
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs PostgreSQL"]
    async fn the_table_keeps_the_contract() {
        let url = std::env::var("EXACTLY_ONCE_POSTGRES").expect(".ci/with-postgres starts a server");
        let table = || PositionTable::new(Address::parse(&url).unwrap(), "contract_positions").unwrap();
        table().check().await.unwrap();
        crate::contract::run_database(table(), table()).await;
    }
}
