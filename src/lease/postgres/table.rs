//! The statements on the table. Each is a separate transaction.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio_postgres::{Row, error::SqlState, types::Type};

use super::{
    failure::Failure,
    name::TableName,
    pool::{Parameter, Pool},
    row::{self, COLUMNS, DEFINITION, FORMAT, MOST, bigint, checkpoint_text},
};
use crate::{
    error::service::StoreError,
    lease::{Lease, LeaseKey, Leases, QuietMark, Renewal, Seen, Take, Write, next_count::next_count},
    position::Checkpoint,
    types::id::ShardId,
};

/// The row of a key. [`SqlTable::on_row`] binds these parameters.
const IS_ROW: &str = "consumer = $1 AND stream = $2 AND shard = $3";

/// A condition that always holds, and limits the wait for a locked row in this transaction alone. The limit is below
/// the default renewal interval, so an error names the cause. It also works through PgBouncer, which may drop a
/// cancellation.
const LIMIT_WAIT: &str = "set_config('lock_timeout', '2s', true) IS NOT NULL";

/// A write other than a take.
#[derive(Clone, Copy, Debug)]
pub(super) enum RowChange<'a> {
    Renew(&'a Renewal),
    Release,
    WantedBy(Option<&'a str>),
    Delete,
}

/// A table and the connections to it.
#[derive(Clone)]
pub(super) struct SqlTable {
    pub(super) name: TableName,
    pub(super) pool: Pool,
    pub(super) create_if_missing: bool,
    /// A statement has succeeded, so the table exists. If it is missing later, someone dropped it on purpose.
    existed: Arc<AtomicBool>,
}

impl SqlTable {
    pub(super) fn new(name: TableName, pool: Pool) -> Self {
        Self { name, pool, create_if_missing: false, existed: Arc::default() }
    }

    /// The rows of each of these streams, in their order.
    pub(super) async fn read(&self, consumer: &str, streams: &[Arc<str>]) -> Result<Vec<Leases>, StoreError> {
        let names: Vec<&str> = streams.iter().map(AsRef::as_ref).collect();
        let select = format!("SELECT {COLUMNS} FROM {} WHERE consumer = $1 AND stream = ANY($2)", self.name);
        let rows = self.query(&select, &[(&consumer, Type::TEXT), (&names, Type::TEXT_ARRAY)]).await?;
        let (consumer, mut by_stream) = (Arc::<str>::from(consumer), BTreeMap::<&str, Leases>::new());
        for row in &rows {
            let stream = self.text(row, "stream")?;
            let key = LeaseKey::new(Arc::clone(&consumer), stream, self.text(row, "shard")?);
            let lease = row::lease(&self.name, &key, row);
            by_stream.entry(stream).or_default().push(key, lease);
        }
        Ok(names.iter().map(|stream| by_stream.get(stream).cloned().unwrap_or_default()).collect())
    }

    pub(super) async fn consumers(&self) -> Result<Vec<(String, String)>, StoreError> {
        let rows =
            self.query(&format!("SELECT DISTINCT consumer, stream FROM {} ORDER BY 1, 2", self.name), &[]).await?;
        rows.iter().map(|row| Ok((self.text(row, "consumer")?.into(), self.text(row, "stream")?.into()))).collect()
    }

    pub(super) async fn find(&self, key: &LeaseKey) -> Result<Option<Lease>, StoreError> {
        let row = self.on_row(&format!("SELECT {COLUMNS} FROM {} WHERE {IS_ROW}", self.name), key, &[]).await?;
        row.map(|row| row::lease(&self.name, key, &row)).transpose()
    }

    /// See [`LeaseStore::take`](crate::LeaseStore::take).
    pub(super) async fn take(&self, take: &Take) -> Result<Write<Lease>, StoreError> {
        let (table, key, seen) = (&self.name, &take.key, take.seen.unwrap_or(Seen::new(0, 0)));
        let epoch = next_count(table.row(key), "epoch", take.epoch_before(seen.epoch), MOST - 1)?;
        let statement = if take.seen.is_none() {
            format!(
                "INSERT INTO {table} (consumer, stream, shard, format, counter, owner, epoch, checkpoint, parents, \
                 stream_created, ttl_millis, weight) SELECT $1, $2, $3, {FORMAT}, 1, $6, $7, $8, $9, $10, $11, $12 \
                 WHERE {LIMIT_WAIT} ON CONFLICT (consumer, stream, shard) DO NOTHING RETURNING {COLUMNS}"
            )
        } else {
            self.update(
                "owner = $6, epoch = $7, checkpoint = CASE WHEN $13 THEN $8 ELSE coalesce(checkpoint, $8) END, \
                 parents = $9, stream_created = $10, ttl_millis = $11, weight = $12, wanted_by = NULL, \
                 quiet = CASE WHEN $13 THEN NULL ELSE quiet END",
            )
        };
        let since = take.since.map(|since| checkpoint_text(&Checkpoint::Since(since))).transpose()?;
        let parents: Vec<&str> = take.parents.iter().map(ShardId::as_str).collect();
        let values: [Parameter<'_>; 8] = [
            (&&*take.owner, Type::TEXT),
            (&bigint(epoch), Type::INT8),
            (&since, Type::TEXT),
            (&parents, Type::TEXT_ARRAY),
            (&take.stream_created, Type::INT8),
            (&take.ttl.map(|ttl| bigint(ttl.as_millis())), Type::INT8),
            (&take.weight.map(bigint), Type::INT8),
            (&take.forget_checkpoint, Type::BOOL),
        ];
        Ok(match self.if_seen(&statement, key, seen, &values).await? {
            Write::Applied(row) => Write::Applied(row::lease(table, key, &row)?),
            Write::Refused(row) => Write::Refused(row),
        })
    }

    /// Changes a row if it is as seen.
    pub(super) async fn write(&self, key: &LeaseKey, seen: Seen, change: RowChange<'_>) -> Result<Write, StoreError> {
        let written = match change {
            RowChange::Renew(renewal) => {
                let statement = self.update(
                    "checkpoint = coalesce($6, checkpoint), quiet = coalesce($7, quiet), \
                     weight = coalesce($8, weight), wanted_by = CASE WHEN $9 THEN NULL ELSE wanted_by END",
                );
                let values: [Parameter<'_>; 4] = [
                    (&renewal.checkpoint.as_ref().map(checkpoint_text).transpose()?, Type::TEXT),
                    (&renewal.quiet.as_ref().map(QuietMark::as_str), Type::TEXT),
                    (&renewal.weight.map(bigint), Type::INT8),
                    (&renewal.ends_shard(), Type::BOOL),
                ];
                self.if_seen(&statement, key, seen, &values).await
            }
            RowChange::Release => self.if_seen(&self.update("owner = NULL"), key, seen, &[]).await,
            RowChange::WantedBy(by) => {
                self.if_seen(&self.update("wanted_by = $6"), key, seen, &[(&by, Type::TEXT)]).await
            }
            RowChange::Delete => self.if_seen(&as_seen(&format!("DELETE FROM {}", self.name)), key, seen, &[]).await,
        };
        Ok(match written? {
            Write::Applied(_) => Write::Applied(()),
            Write::Refused(row) => Write::Refused(row),
        })
    }

    /// The statement that makes these assignments in a row that is as seen, and increases its counter.
    fn update(&self, assignments: &str) -> String {
        as_seen(&format!("UPDATE {} SET counter = counter + 1, {assignments}", self.name))
    }

    /// Runs a write that returns its row if it was applied. `$4` and `$5` are epoch and counter, and the values follow.
    async fn if_seen(
        &self,
        statement: &str,
        key: &LeaseKey,
        seen: Seen,
        values: &[Parameter<'_>],
    ) -> Result<Write<Row>, StoreError> {
        let seen: [Parameter<'_>; 2] = [(&bigint(seen.epoch), Type::INT8), (&bigint(seen.counter), Type::INT8)];
        Ok(match self.on_row(statement, key, &[&seen, values].concat()).await? {
            Some(row) => Write::Applied(row),
            // A second statement: the snapshot of the write lacks the concurrent write that it waited for.
            None => Write::Refused(self.find(key).await?),
        })
    }

    /// Runs a statement whose first three parameters are the key.
    async fn on_row(&self, sql: &str, key: &LeaseKey, more: &[Parameter<'_>]) -> Result<Option<Row>, StoreError> {
        let key: [Parameter<'_>; 3] =
            [(&&*key.consumer, Type::TEXT), (&&*key.stream, Type::TEXT), (&key.shard.as_str(), Type::TEXT)];
        Ok(self.query(sql, &[&key, more].concat()).await?.pop())
    }

    /// Runs a statement. If the table is missing and may be created, creates it and runs the statement again.
    async fn query(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, StoreError> {
        let mut rows = self.pool.query(sql, parameters).await;
        if rows.as_ref().is_err_and(|failure| failure.is(&[SqlState::UNDEFINED_TABLE]))
            && self.create_if_missing
            && !self.existed.load(Ordering::Relaxed)
        {
            self.create().await.map_err(|failure| failure.on(&self.name))?;
            rows = self.pool.query(sql, parameters).await;
        }
        let rows = rows.map_err(|failure| failure.on(&self.name))?;
        self.existed.store(true, Ordering::Relaxed);
        Ok(rows)
    }

    async fn create(&self) -> Result<(), Failure> {
        tracing::info!(table = %self.name, "creating the lease table");
        // `IF NOT EXISTS` does not cover a table that another instance creates at the same time.
        let exists = [SqlState::UNIQUE_VIOLATION, SqlState::DUPLICATE_TABLE, SqlState::DUPLICATE_OBJECT];
        match self.pool.query(&format!("CREATE TABLE IF NOT EXISTS {} {DEFINITION}", self.name), &[]).await {
            Err(failure) if !failure.is(&exists) => Err(failure),
            _ => Ok(()),
        }
    }

    /// A column of the key.
    fn text<'a>(&self, row: &'a Row, column: &str) -> Result<&'a str, StoreError> {
        row.try_get(column).map_err(|error| Failure::Key(error).on(&self.name))
    }
}

/// Makes a write conditional on the row being as seen, and of this format.
fn as_seen(write: &str) -> String {
    let is_as_seen = format!("epoch = $4 AND counter = $5 AND format = {FORMAT}");
    format!("{write} WHERE {IS_ROW} AND {is_as_seen} AND {LIMIT_WAIT} RETURNING {COLUMNS}")
}
