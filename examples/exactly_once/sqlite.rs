//! The sink in a SQLite file that all workers open.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use kinesis_stream::{Batch, Delivery, ShardId, SinkPosition};
use rusqlite::{Connection, OptionalExtension};
use tokio::task::block_in_place;

use crate::{
    Failure,
    sink::{Counts, Place, ROWS, Statements, missing, overtaken},
};

/// `events` has no unique key, so that a repeated event shows.
const SCHEMA: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    CREATE TABLE IF NOT EXISTS events (shard TEXT NOT NULL, event TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS positions (shard TEXT PRIMARY KEY, epoch INTEGER NOT NULL, position TEXT);";

pub(crate) const STATEMENTS: Statements = Statements {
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
    pub(crate) fn open(place: &Place) -> Result<Self, Failure> {
        let connection = Connection::open(&place.database)?;
        connection.busy_timeout(PATIENCE)?;
        connection.execute_batch(SCHEMA)?;
        Ok(Self { connection: Mutex::new(connection), statements: STATEMENTS })
    }

    /// Runs one step on the connection, which blocks the thread.
    fn step<T>(&self, step: impl FnOnce(&Connection) -> Result<T, Failure>) -> Result<T, Failure> {
        block_in_place(|| step(&self.connection.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    pub(crate) fn claim(&self, shard: &ShardId, epoch: i64) -> Result<(i64, Option<String>), Failure> {
        let read = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1)?));
        // `query_row` would stop at the row, and hide that the commit after it failed.
        self.step(|connection| Ok(connection.query_one(self.statements.claim, (shard.as_str(), epoch), read)?))
    }

    pub(crate) fn write(&self, batch: &Batch, first: &Delivery, to: Option<&SinkPosition>) -> Result<(), Failure> {
        self.step(|connection| {
            connection.execute_batch(self.statements.begin)?;
            let written = self.transaction(connection, batch, first, to);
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
        let Some(position) = position else { return Err(overtaken(first)) };
        let mut insert = connection.prepare_cached(self.statements.insert)?;
        let events = missing(batch, position)?;
        for event in &events {
            insert.execute((shard, event))?;
        }
        // An earlier transaction may have taken effect without an answer. The position never moves back.
        if let Some(to) = to.filter(|_| !events.is_empty()) {
            connection.execute(self.statements.advance, (shard, epoch, to.to_string()))?;
        }
        connection.execute_batch(self.statements.commit)?;
        Ok(())
    }

    pub(crate) fn count(&self) -> Result<Counts, Failure> {
        let count = "SELECT count(*), count(DISTINCT event) FROM events";
        let read = |row: &rusqlite::Row<'_>| Ok(Counts { events: row.get(0)?, distinct: row.get(1)? });
        self.step(|connection| Ok(connection.query_row(count, (), read)?))
    }

    pub(crate) fn rows(&self) -> Result<Vec<String>, Failure> {
        self.step(|connection| {
            let mut rows = connection.prepare(ROWS)?;
            let rows = rows.query_map((), |row| row.get(0))?;
            Ok(rows.collect::<Result<_, _>>()?)
        })
    }
}
