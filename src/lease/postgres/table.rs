//! The SQL statements on the lease table. Each statement runs in a separate transaction.

use std::{collections::BTreeMap, sync::Arc};

use tokio_postgres::{Row, types::Type};

use super::row::{self, COLUMNS, FORMAT, MAX_BIGINT, bigint, checkpoint_text};
use crate::{
    client::postgres::{
        address::Address,
        failure::{PostgresFailure, TableKind},
        table::{Parameter, PooledTable, StatementKind},
    },
    error::{KinesisError, service::StoreError},
    lease::{Endpoints, Lease, LeaseKey, Leases, QuietMark, Renewal, Seen, Take, Write, next_count::next_count},
    position::Checkpoint,
    types::id::ShardId,
};

const TABLE_KIND: TableKind = TableKind {
    label: "lease table",
    definition: include_str!("columns.sql"),
    default_pool_size: 4,
    missing_advice: "there is no such table: create it as the documentation of PostgresLeaseStore shows, or call \
                 create_if_missing()",
    schema_mismatch_advice: "the table has other columns or another key: give the leases a table as the documentation \
                   of PostgresLeaseStore shows",
    denied_advice: "permission denied: the role needs SELECT, INSERT, UPDATE and DELETE on the table, and to create \
                it, CREATE on its schema",
};

/// The condition that selects one row by its key. [`SqlTable::query_row`] binds these parameters.
const KEY_CONDITION: &str = "consumer = $1 AND stream = $2 AND shard = $3";

/// Any write other than a take. `Renew` and `Release` carry the holder's owner ID, which the row must match.
#[derive(Clone, Copy, Debug)]
pub(super) enum RowChange<'a> {
    Renew(&'a str, &'a Renewal),
    Release(&'a str),
    /// Requests a hand-over to this instance ID, or withdraws the request if it is `None`.
    WantedBy(Option<&'a str>),
    Delete,
}

#[derive(Clone)]
pub(super) struct SqlTable(pub(super) PooledTable);

impl SqlTable {
    pub(super) fn new(address: Address, name: &str) -> Result<Self, KinesisError> {
        PooledTable::new(&TABLE_KIND, address, name).map(Self)
    }

    /// Reads the lease rows of `consumer` in one query, and returns one `Leases` for each of `streams`, in the same
    /// order. Also reports the table's endpoint to the calling subscription, for its logs.
    pub(super) async fn read(&self, consumer: &str, streams: &[Arc<str>]) -> Result<Vec<Leases>, StoreError> {
        if let Some((endpoints, endpoint)) = Endpoints::current().zip(self.0.endpoint()) {
            endpoints.store.get_or_init(|| endpoint);
        }
        let names: Vec<&str> = streams.iter().map(AsRef::as_ref).collect();
        let select = format!("SELECT {COLUMNS} FROM {} WHERE consumer = $1 AND stream = ANY($2)", self.0.name);
        let rows =
            self.0.query(StatementKind::Read, &select, &[(&consumer, Type::TEXT), (&names, Type::TEXT_ARRAY)]).await?;
        let (consumer, mut by_stream) = (Arc::<str>::from(consumer), BTreeMap::<&str, Leases>::new());
        for row in &rows {
            let stream = self.key_column(row, "stream")?;
            let key = LeaseKey::new(Arc::clone(&consumer), stream, self.key_column(row, "shard")?);
            let lease = row::decode_lease(&self.0.name, &key, row);
            by_stream.entry(stream).or_default().push(key, lease);
        }
        Ok(names.iter().map(|stream| by_stream.get(stream).cloned().unwrap_or_default()).collect())
    }

    /// Returns every pair of consumer and stream that has a row in the lease table, in sorted order.
    pub(super) async fn consumers(&self) -> Result<Vec<(String, String)>, StoreError> {
        let rows = self
            .0
            .query(
                StatementKind::Read,
                &format!("SELECT DISTINCT consumer, stream FROM {} ORDER BY 1, 2", self.0.name),
                &[],
            )
            .await?;
        rows.iter()
            .map(|row| Ok((self.key_column(row, "consumer")?.into(), self.key_column(row, "stream")?.into())))
            .collect()
    }

    /// Reads the current lease row for `key`, or returns `None` if there is no row.
    pub(super) async fn get_lease(&self, key: &LeaseKey) -> Result<Option<Lease>, StoreError> {
        let row = self
            .query_row(
                StatementKind::Read,
                &format!("SELECT {COLUMNS} FROM {} WHERE {KEY_CONDITION}", self.0.name),
                key,
                &[],
            )
            .await?;
        row.map(|row| row::decode_lease(&self.0.name, key, &row)).transpose()
    }

    /// Implements [`LeaseStore::take`](crate::LeaseStore::take): makes `take.owner` the holder with a higher epoch, if
    /// the row has not changed since it was read. Uses an `INSERT` if no row was seen, and a conditional `UPDATE`
    /// otherwise.
    pub(super) async fn take(&self, take: &Take) -> Result<Write<Lease>, StoreError> {
        let (table, key, seen) = (&self.0.name, &take.key, take.seen.unwrap_or(Seen::new(0, 0)));
        let epoch = next_count(table.row_label(key), "epoch", take.epoch_before(seen.epoch), MAX_BIGINT - 1)?;
        let statement = if take.seen.is_none() {
            format!(
                "INSERT INTO {table} (consumer, stream, shard, format, counter, owner, epoch, checkpoint, parents, \
                 stream_created, ttl_millis, weight) SELECT $1, $2, $3, {FORMAT}, 1, $6, $7, $8, $9, $10, $11, $12 \
                 ON CONFLICT (consumer, stream, shard) DO NOTHING RETURNING {COLUMNS}"
            )
        } else {
            self.update_statement(
                "owner = $6, epoch = $7, checkpoint = CASE WHEN $13 THEN $8 ELSE coalesce(checkpoint, $8) END, \
                 parents = $9, stream_created = $10, ttl_millis = $11, weight = $12, wanted_by = NULL, \
                 quiet = CASE WHEN $13 THEN NULL ELSE quiet END",
                "true",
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
        Ok(match self.write_if_unchanged(&statement, key, seen, &values).await? {
            Write::Applied(row) => Write::Applied(row::decode_lease(table, key, &row)?),
            Write::Refused(row) => Write::Refused(row),
        })
    }

    /// Applies `change` (a renewal, a release, a hand-over request or its withdrawal, or a delete) to the lease row, if
    /// the row still has the epoch and counter in `seen`. A refusal contains the current row.
    pub(super) async fn write(&self, key: &LeaseKey, seen: Seen, change: RowChange<'_>) -> Result<Write, StoreError> {
        let (statement, values): (_, &[Parameter<'_>]) = match &change {
            RowChange::Renew(owner, renewal) => (
                self.update_statement(
                    "checkpoint = coalesce($6, checkpoint), quiet = coalesce($7, quiet), \
                     weight = coalesce($8, weight), wanted_by = CASE WHEN $9 THEN NULL ELSE wanted_by END",
                    "owner = $10",
                ),
                &[
                    (&renewal.checkpoint.as_ref().map(checkpoint_text).transpose()?, Type::TEXT),
                    (&renewal.quiet.as_ref().map(QuietMark::as_str), Type::TEXT),
                    (&renewal.weight.map(bigint), Type::INT8),
                    (&renewal.ends_shard(), Type::BOOL),
                    (owner, Type::TEXT),
                ],
            ),
            RowChange::Release(owner) => (self.update_statement("owner = NULL", "owner = $6"), &[(owner, Type::TEXT)]),
            RowChange::WantedBy(by) => (self.update_statement("wanted_by = $6", "true"), &[(by, Type::TEXT)]),
            RowChange::Delete => (conditional_statement(&format!("DELETE FROM {}", self.0.name), "true"), &[]),
        };
        Ok(match self.write_if_unchanged(&statement, key, seen, values).await? {
            Write::Applied(_) => Write::Applied(()),
            Write::Refused(row) => Write::Refused(row),
        })
    }

    /// Builds an `UPDATE` that applies `assignments` and increases the counter, if the row has the expected epoch and
    /// counter and satisfies `condition`.
    fn update_statement(&self, assignments: &str, condition: &str) -> String {
        conditional_statement(&format!("UPDATE {} SET counter = counter + 1, {assignments}", self.0.name), condition)
    }

    /// Runs `statement`, a conditional write that returns the row if it was applied. If it returns no row, reads the
    /// current row for the refusal.
    ///
    /// `$1` to `$3` are bound to `key`, `$4` and `$5` to the epoch and counter in `seen`, and the following parameters
    /// to `values`.
    async fn write_if_unchanged(
        &self,
        statement: &str,
        key: &LeaseKey,
        seen: Seen,
        values: &[Parameter<'_>],
    ) -> Result<Write<Row>, StoreError> {
        let seen: [Parameter<'_>; 2] = [(&bigint(seen.epoch), Type::INT8), (&bigint(seen.counter), Type::INT8)];
        Ok(match self.query_row(StatementKind::Write, statement, key, &[&seen, values].concat()).await? {
            Some(row) => Write::Applied(row),
            // Read the row in a second statement. If the write waited for a concurrent write, its snapshot does not
            // include that write's changes.
            None => Write::Refused(self.get_lease(key).await?),
        })
    }

    /// Runs `sql` with `key` bound to `$1` to `$3`, followed by `extra_parameters`. Returns the resulting row, if any.
    async fn query_row(
        &self,
        kind: StatementKind,
        sql: &str,
        key: &LeaseKey,
        extra_parameters: &[Parameter<'_>],
    ) -> Result<Option<Row>, StoreError> {
        let key: [Parameter<'_>; 3] =
            [(&&*key.consumer, Type::TEXT), (&&*key.stream, Type::TEXT), (&key.shard.as_str(), Type::TEXT)];
        Ok(self.0.query(kind, sql, &[&key, extra_parameters].concat()).await?.pop())
    }

    /// Reads one of the text columns that make up the row's key.
    fn key_column<'a>(&self, row: &'a Row, column: &str) -> Result<&'a str, StoreError> {
        row.try_get(column).map_err(|error| self.0.store_error(PostgresFailure::Column(error)))
    }
}

/// Completes the `UPDATE` or `DELETE` in `write` with `WHERE` and `RETURNING` clauses. The row must have the key `$1`
/// to `$3`, the epoch `$4`, the counter `$5` and the supported format version, and must satisfy `condition`.
fn conditional_statement(write: &str, condition: &str) -> String {
    let is_as_seen = format!("epoch = $4 AND counter = $5 AND format = {FORMAT} AND {condition}");
    format!("{write} WHERE {KEY_CONDITION} AND {is_as_seen} RETURNING {COLUMNS}")
}
