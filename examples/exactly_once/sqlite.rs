//! The sink in a SQLite file that all workers open: the protocol of `docs/exactly-once.md`, by hand.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use kinesis_stream::{Batch, Delivery, ShardId, SinkClaim, SinkPosition};
use kinesis_stream_support::programs::Failure;
use rusqlite::{Connection, OptionalExtension};
use tokio::task::block_in_place;

/// `events` has no unique key, so that a repeated event shows. The file is of one consumer and one stream: otherwise
/// these belong into the key of `positions`.
const SCHEMA: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    CREATE TABLE IF NOT EXISTS events (shard TEXT NOT NULL, event TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS positions (shard TEXT PRIMARY KEY, epoch INTEGER NOT NULL, position TEXT);";

/// The statements of the recipe.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Statements {
    /// Stores the epoch of a shard, unless the row holds a higher one. Returns the epoch and the position of the row.
    pub(crate) claim: &'static str,
    pub(crate) begin: &'static str,
    /// Returns the position, if the row holds the epoch. Nobody else changes the row until the transaction ends.
    pub(crate) lock: &'static str,
    pub(crate) insert: &'static str,
    pub(crate) advance: &'static str,
    pub(crate) commit: &'static str,
}

const STATEMENTS: Statements = Statements {
    claim: "INSERT INTO positions (shard, epoch) VALUES (?1, ?2)
            ON CONFLICT (shard) DO UPDATE SET epoch = max(epoch, excluded.epoch) RETURNING epoch, position",
    // It waits for the write lock, so it sees what others wrote before.
    begin: "BEGIN IMMEDIATE",
    lock: "SELECT position FROM positions WHERE shard = ?1 AND epoch = ?2",
    insert: "INSERT INTO events (shard, event) VALUES (?1, ?2)",
    advance: "UPDATE positions SET epoch = ?2, position = ?3 WHERE shard = ?1",
    commit: "COMMIT",
};

/// How long a call waits for the lock. A worker that is paused in a transaction holds it until it goes on or dies.
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Sqlite {
    connection: Mutex<Connection>,
    pub(crate) statements: Statements,
}

impl Sqlite {
    pub(crate) fn open(file: &str) -> Result<Self, Failure> {
        let connection = Connection::open(file)?;
        connection.busy_timeout(PATIENCE)?;
        connection.execute_batch(SCHEMA)?;
        Ok(Self { connection: Mutex::new(connection), statements: STATEMENTS })
    }

    /// Runs one step on the connection, which blocks the thread.
    fn step<T>(&self, step: impl FnOnce(&Connection) -> Result<T, Failure>) -> Result<T, Failure> {
        block_in_place(|| step(&self.connection.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    /// Claims a shard under this epoch: `resume_from` calls it.
    pub(crate) fn claim(&self, shard: &ShardId, epoch: u64) -> Result<SinkClaim, Failure> {
        let key = (shard.as_str(), i64::try_from(epoch)?);
        let read = |row: &rusqlite::Row<'_>| Ok((row.get::<_, i64>(0)?, row.get(1)?));
        // `query_row` would stop at the row, and hide that the commit after it failed.
        let (held, position) = self.step(|connection| Ok(connection.query_one(self.statements.claim, key, read)?))?;
        Ok(SinkClaim::new(held.try_into()?, parsed(position)?))
    }

    /// Writes a batch of one shard in one transaction. An error if another worker has the shard by now.
    pub(crate) fn write(&self, batch: &Batch) -> Result<(), Failure> {
        let Some(first) = batch.iter().next() else { return Ok(()) };
        // A batch may have no position, for example if it holds only a part of a record. It must be written anyway.
        let to = batch.sink_positions().pop();
        self.step(|connection| {
            connection.execute_batch(self.statements.begin)?;
            let written = self.transaction(connection, batch, first, to.as_ref());
            if written.is_err() && !connection.is_autocommit() {
                connection.execute_batch("ROLLBACK")?;
            }
            written
        })
    }

    fn transaction(
        &self,
        connection: &Connection,
        batch: &Batch,
        first: &Delivery,
        to: Option<&SinkPosition>,
    ) -> Result<(), Failure> {
        let (shard, epoch) = (first.shard().as_str(), i64::try_from(first.epoch())?);
        let position = connection.query_row(self.statements.lock, (shard, epoch), |row| row.get(0)).optional()?;
        let position = parsed(position.ok_or_else(|| format!("another worker has shard {shard}"))?)?;
        let mut insert = connection.prepare_cached(self.statements.insert)?;
        let events: Vec<_> = batch.not_in_sink(position.as_ref()).collect();
        for event in &events {
            insert.execute((shard, str::from_utf8(event.payload())?))?;
        }
        // An earlier transaction may have taken effect without an answer. The position never moves back.
        if let Some(to) = to.filter(|_| !events.is_empty()) {
            connection.execute(self.statements.advance, (shard, epoch, to.to_string()))?;
        }
        connection.execute_batch(self.statements.commit)?;
        Ok(())
    }
}

fn parsed(position: Option<String>) -> Result<Option<SinkPosition>, Failure> {
    Ok(position.map(|position| position.parse()).transpose()?)
}
