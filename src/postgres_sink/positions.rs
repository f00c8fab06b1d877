//! The table of positions, and the statements on it.
//!
//! **A claim stores the epoch and a random name of the sink.** The name fences a second process with the same epoch,
//! which a lease store gives out if it loses a write.
//!
//! **The [marks](crate::position::sink::progress) follow that name in its column,** after a `;`. So the table needs no
//! other column, and 0.1.3 still reads the row. Its claim drops them.

use std::{sync::Arc, time::Duration};

use tokio_postgres::{Row, Transaction, types::Type};
use uuid::Uuid;

use crate::{
    error::{
        KinesisError,
        service::{StoreError, StoreErrorKind},
    },
    position::{
        resume::{Elsewhere, ProgressStore, SinkClaim, SinkFuture, SinkKey},
        sink::progress::{Note, Progress},
    },
    postgres::{
        address::Address,
        failure::{Failure, TableKind},
        table::{AS_WRITE, BE_DURABLE, Parameter, PooledTable},
    },
    types::sink_position::SinkPosition,
    util::cut::cut,
};

/// The version in the column `format`.
const FORMAT: i32 = 1;

const KIND: TableKind = TableKind {
    what: "table of positions",
    definition: include_str!("columns.sql"),
    connections: 8,
    if_missing: "the table was dropped while the sink ran: restore it, or a restart writes every record again",
    if_different: "the table has other columns or another key. If it holds the positions of a `resume_from` of your \
                   own, migrate it as docs/exactly-once.md shows",
    if_denied: "permission denied: the role needs SELECT, INSERT and UPDATE on the table, and to create it, CREATE on \
                its schema",
};

/// The row of a shard, if this sink has claimed it under this epoch. [`PositionTable::claimed`] binds the parameters.
const IS_CLAIMED: &str =
    "consumer = $1 AND stream = $2 AND shard = $3 AND epoch = $4 AND split_part(writer, ';', 1) = $5";

/// A setting that lasts as long as the transaction that has locked the row.
const IS_LOCKED: &str = "kinesis_stream.locked";

#[derive(Clone)]
pub(super) struct PositionTable {
    pub(super) table: PooledTable,
    writer: Arc<str>,
}

impl PositionTable {
    pub(super) fn new(address: Address, name: &str) -> Result<Self, KinesisError> {
        let mut table = PooledTable::new(&KIND, address, name)?;
        table.create_if_missing = true;
        Ok(Self { table, writer: Uuid::new_v4().simple().to_string().into() })
    }

    /// Creates the table if it is missing, and has the server check a claim without making it.
    pub(super) async fn check(&self) -> Result<(), StoreError> {
        let key = SinkKey { consumer: "".into(), stream: "".into(), arn: None, shard: "".into() };
        self.claim_as("EXPLAIN", &key, 0).await.map(drop)
    }

    /// What a row holds. There is none if it is of another stream or format.
    fn held(&self, key: &SinkKey, row: Option<&Row>) -> Result<SinkClaim, StoreError> {
        let Some(row) = row else {
            let problem = format!(
                "its `arn` is of a stream in another region or account, or its format is not {FORMAT}. Give that \
                 stream its own table, or use the version of kinesis-stream that wrote the row"
            );
            return Err(self.unreadable(key, &problem));
        };
        let held: i64 = row.try_get("epoch").map_err(|error| self.table.error(Failure::Column(error)))?;
        let progress = Progress::parse(self.position(key, row)?, self.text(row, "writer")?.unwrap_or_default());
        Ok(SinkClaim { epoch: Some(held.try_into().unwrap_or_default()), progress })
    }

    fn text<'a>(&self, row: &'a Row, column: &str) -> Result<Option<&'a str>, StoreError> {
        row.try_get(column).map_err(|error| self.table.error(Failure::Column(error)))
    }

    /// Stores a note, if the position is still as it was read. A transaction of this instance may come between.
    async fn store(&self, key: &SinkKey, note: &Note) -> Result<Option<Progress>, StoreError> {
        let (name, claimed) = (&self.table.name, self.claimed(key, note.epoch));
        let read = format!("SELECT epoch, position, writer FROM {name} WHERE {IS_CLAIMED} AND format = {FORMAT}");
        let write = format!(
            "UPDATE {name} SET position = $6, writer = $7 WHERE {IS_CLAIMED} AND position IS NOT DISTINCT FROM $8 \
             AND {AS_WRITE} RETURNING epoch"
        );
        loop {
            let Some(row) = self.table.query(&read, &claimed.parameters()).await?.pop() else { return Ok(None) };
            let Some(noted) = note.apply(&self.held(key, Some(&row))?.progress) else { return Ok(None) };
            let (position, before) = (noted.position.as_ref().map(ToString::to_string), self.text(&row, "position")?);
            let writer = format!("{}; {}", self.writer, noted.marks());
            let new: [Parameter<'_>; 3] = [(&position, Type::TEXT), (&writer, Type::TEXT), (&before, Type::TEXT)];
            if !self.table.query(&write, &[&claimed.parameters()[..], &new].concat()).await?.is_empty() {
                return Ok(Some(noted));
            }
        }
    }

    async fn claim_as(&self, verb: &str, key: &SinkKey, epoch: u64) -> Result<Vec<Row>, StoreError> {
        let claim = format!(
            "{verb} INSERT INTO {} AS held (consumer, stream, shard, format, epoch, writer, arn) \
             SELECT $1, $2, $3, {FORMAT}, $4, $5, $6 WHERE {AS_WRITE} \
             ON CONFLICT (consumer, stream, shard) DO UPDATE SET arn = $6, \
             epoch = greatest(held.epoch, $4), writer = CASE WHEN held.epoch > $4 THEN held.writer \
             ELSE concat($5, substring(held.writer FROM ';.*')) END \
             WHERE held.format = {FORMAT} AND (held.arn IS NULL OR held.arn = $6) RETURNING epoch, position, writer",
            self.table.name
        );
        let (claimed, arn) = (self.claimed(key, epoch), key.arn.as_deref());
        self.table.query(&claim, &[&claimed.parameters()[..], &[(&arn, Type::TEXT)]].concat()).await
    }

    /// Limits the transaction on the server, and locks the row. None unless the claim still holds.
    ///
    /// The limits are local, so that they work through PgBouncer. That for an idle transaction frees the row if this
    /// process is paused.
    pub(super) async fn lock(
        &self,
        transaction: &Transaction<'_>,
        (key, epoch): (&SinkKey, u64),
        timeout: Duration,
    ) -> Result<Option<Row>, tokio_postgres::Error> {
        let millis = timeout.as_millis();
        let lock = format!(
            "SELECT position FROM {} WHERE {IS_CLAIMED} AND format = {FORMAT} AND concat(\
             set_config('statement_timeout', '{millis}', true), set_config('lock_timeout', '{}', true), \
             set_config('idle_in_transaction_session_timeout', '{millis}', true), \
             set_config('{IS_LOCKED}', 'on', true), {BE_DURABLE}) IS NOT NULL FOR UPDATE",
            self.table.name,
            millis / 3,
        );
        transaction.query_typed_opt(&lock, &self.claimed(key, epoch).parameters()).await
    }

    /// Stores the position. If this is no longer the transaction that has locked the row, the statement fails with a
    /// division by zero. So the `COMMIT` that is sent with it commits nothing.
    pub(super) async fn advance(
        &self,
        transaction: &Transaction<'_>,
        key: &SinkKey,
        to: &SinkPosition,
    ) -> Result<(), tokio_postgres::Error> {
        let is_locked = format!("current_setting('{IS_LOCKED}', true) = 'on'");
        let advance = format!(
            "WITH moved AS (UPDATE {} SET position = $6 WHERE {IS_CLAIMED} AND {is_locked} RETURNING 1) \
             SELECT 1 / count(*) FROM moved",
            self.table.name
        );
        let (claimed, text) = (self.claimed(key, to.epoch()), to.to_string());
        let parameters = [&claimed.parameters()[..], &[(&text, Type::TEXT)]].concat();
        transaction.execute_typed(&advance, &parameters).await.map(drop)
    }

    /// Whether the transaction that has locked the row has ended. One that has failed has not.
    pub(super) async fn is_unlocked(transaction: &Transaction<'_>) -> bool {
        let is_open = format!("SELECT WHERE current_setting('{IS_LOCKED}', true) = 'on'");
        transaction.query_typed(&is_open, &[]).await.is_ok_and(|rows| rows.is_empty())
    }

    /// The position in a row.
    pub(super) fn position(&self, key: &SinkKey, row: &Row) -> Result<Option<SinkPosition>, StoreError> {
        match self.text(row, "position")?.map(str::parse::<SinkPosition>).transpose() {
            Ok(Some(other)) if *other.shard() != key.shard => {
                Err(self.unreadable(key, "its position is of another shard"))
            }
            position => position.map_err(|malformed| self.unreadable(key, &malformed.to_string())),
        }
    }

    fn unreadable(&self, SinkKey { consumer, stream, shard, .. }: &SinkKey, problem: &str) -> StoreError {
        let row = self.table.name.row(format!("{consumer}/{stream}/{shard}"));
        StoreError::new(format!("{row} cannot be read: {problem}")).with_kind(StoreErrorKind::Unusable)
    }

    fn claimed<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> Claimed<'a> {
        Claimed([&key.consumer, &key.stream, key.shard.as_str(), &self.writer], epoch.try_into().unwrap_or(i64::MAX))
    }
}

impl ProgressStore for PositionTable {
    fn claim<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim> {
        Box::pin(async move { Ok(self.held(key, self.claim_as("", key, epoch).await?.first())?) })
    }

    fn look<'a>(&'a self, key: &'a SinkKey, _: u64) -> SinkFuture<'a, SinkClaim> {
        Box::pin(async move {
            let look = format!(
                "SELECT epoch, position, writer, format = {FORMAT} AND (arn IS NULL OR arn = $4) AS fits FROM {} \
                 WHERE consumer = $1 AND stream = $2 AND shard = $3",
                self.table.name
            );
            let (claimed, arn) = (self.claimed(key, 0), key.arn.as_deref());
            let rows = self.table.query(&look, &[&claimed.parameters()[..3], &[(&arn, Type::TEXT)]].concat()).await?;
            let Some(row) = rows.first() else { return Ok(SinkClaim::new(0, None)) };
            Ok(self.held(key, Some(row).filter(|row| matches!(row.try_get("fits"), Ok(true))))?)
        })
    }

    fn note<'a>(&'a self, key: &'a SinkKey, note: &'a Note) -> SinkFuture<'a, Option<Progress>> {
        Box::pin(async move { Ok(self.store(key, note).await?) })
    }

    fn elsewhere<'a>(&'a self, key: &'a SinkKey) -> SinkFuture<'a, Elsewhere> {
        Box::pin(async move {
            let others = format!(
                "(SELECT writer, NULL AS holder FROM {0} WHERE consumer = $1 AND stream = $2 AND shard <> $3 \
                 AND writer ~ 'began/1 [1-9]' ORDER BY shard LIMIT 1) UNION ALL \
                 (SELECT writer, concat('consumer ', consumer, ' of stream ', stream) FROM {0} WHERE shard = $3 \
                 AND position IS NOT NULL AND (consumer, stream) <> ($1, $2) ORDER BY writer NULLS FIRST LIMIT 5)",
                self.table.name
            );
            let mut elsewhere = Elsewhere::default();
            for row in self.table.query(&others, &self.claimed(key, 0).parameters()[..3]).await? {
                let writer = self.text(&row, "writer")?;
                match self.text(&row, "holder")? {
                    None => elsewhere.began = Progress::parse(None, writer.unwrap_or_default()).began,
                    Some(holder) => {
                        elsewhere.holders.push(cut(holder).to_string());
                        elsewhere.has_migrated |= writer.is_none();
                    }
                }
            }
            Ok(elsewhere)
        })
    }
}

/// The values of [`IS_CLAIMED`].
struct Claimed<'a>([&'a str; 4], i64);

impl Claimed<'_> {
    fn parameters(&self) -> [Parameter<'_>; 5] {
        let Self([consumer, stream, shard, writer], epoch) = self;
        [(consumer, Type::TEXT), (stream, Type::TEXT), (shard, Type::TEXT), (epoch, Type::INT8), (writer, Type::TEXT)]
    }
}
