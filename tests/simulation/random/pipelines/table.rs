//! A sink with transactions, as in `docs/exactly-once.md`: for each shard an epoch and a position.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use super::{
    item::{Item, RecordId, shards},
    oracle::Place,
    plan::Site,
    world::{Failure, World},
};
use crate::{
    SinkClaim,
    types::{id::ShardId, sink_position::SinkPosition},
    util::mutex::lock,
};

/// A stream and one of its shards.
type Key = (usize, ShardId);

#[derive(Clone, Default)]
pub(super) struct Rows {
    /// The epoch and the position of each shard, for the sinks by hand.
    shards: BTreeMap<Key, (u64, Option<SinkPosition>)>,
    /// The state of each stream and shard, for a `DatabaseSink`.
    pub(super) states: BTreeMap<[String; 2], String>,
}

#[derive(Default)]
pub(super) struct Table(pub(super) Mutex<Rows>);

impl Table {
    pub(super) fn rows(&self) -> Rows {
        lock(&self.0).clone()
    }

    pub(super) fn restore(&self, rows: Rows) {
        *lock(&self.0) = rows;
    }

    /// Deletes what the sinks by hand have stored of the shards of a stream.
    pub(super) fn delete_positions(&self, stream: usize) {
        lock(&self.0).shards.retain(|(other, _), _| *other != stream);
    }

    /// Stores the epoch, unless the row holds a higher one. Returns what the row then holds.
    pub(super) fn claim(&self, key: Key, epoch: u64) -> SinkClaim {
        let mut rows = lock(&self.0);
        let (held, position) = rows.shards.entry(key).or_default();
        *held = epoch.max(*held);
        SinkClaim::new(*held, position.clone())
    }

    /// Reads the row of a shard, which has to hold this epoch.
    pub(super) fn begin(&self, key: Key, epoch: u64) -> Result<Transaction, Failure> {
        let (_, stored) =
            lock(&self.0).shards.get(&key).filter(|row| row.0 == epoch).ok_or(Failure::Overtaken)?.clone();
        Ok(Transaction { key, epoch, stored })
    }
}

/// A transaction, which takes effect only if its row is still as it was read.
pub(super) struct Transaction {
    key: Key,
    epoch: u64,
    pub(super) stored: Option<SinkPosition>,
}

impl Transaction {
    /// Writes the rows, and moves the position if there is one.
    pub(super) async fn commit(
        self,
        world: &Arc<World>,
        rows: Vec<Item>,
        to: Option<SinkPosition>,
    ) -> Result<(), Failure> {
        commit_together(world, rows, vec![(self, to)]).await
    }
}

/// Writes the rows and moves the positions of several shards, or does nothing.
pub(super) async fn commit_together(
    world: &Arc<World>,
    rows: Vec<Item>,
    moves: Vec<(Transaction, Option<SinkPosition>)>,
) -> Result<(), Failure> {
    let (shards, tried) = (shards(&rows), rows.clone());
    let commit = move |world: &World| {
        let mut table = lock(&world.table.0);
        let is_unchanged = |Transaction { key, epoch, stored }: &Transaction| {
            table.shards.get(key).is_some_and(|row| row.0 == *epoch && row.1 == *stored)
        };
        if !moves.iter().all(|(transaction, _)| is_unchanged(transaction)) {
            return Err(Failure::Overtaken);
        }
        if world.is_bad_at(Site::Sink, &rows) {
            return Err(Failure::Bug);
        }
        world.oracle().written(Place::Sink, &rows);
        for (Transaction { key, epoch, .. }, to) in moves {
            let Some(to) = to else { continue };
            world.oracle().note(&format!("the position is {to}"));
            if world.plan.processes_chunks() {
                check_position(world, RecordId::new(key.0, to.extended_sequence_number()));
            }
            table.shards.insert(key, (epoch, Some(to)));
        }
        Ok(())
    };
    world.unless_timed_out(tried, world.call(shards, commit)).await
}

/// Checks that the sink has all rows up to a stored position, even if no restart resumes there (Z4).
fn check_position(world: &World, last: RecordId) {
    let covered = RecordId { index: 0, ..last }..=last;
    let missing = world.missing(u64::MAX);
    if let Some((item, _)) =
        missing.iter().find(|(item, place)| *place == Place::Sink && covered.contains(&item.record))
    {
        world.oracle().violate(format!("skipped: the position is at {last:?} without {item:?}"));
    }
}

/// Writes rows that lie before one position, unless the sink covers that.
pub(super) async fn write_upto(
    world: &Arc<World>,
    stream: usize,
    rows: Vec<Item>,
    to: SinkPosition,
) -> Result<(), Failure> {
    let transaction = world.table.begin((stream, to.shard().clone()), to.epoch())?;
    if transaction.stored.as_ref().is_some_and(|stored| stored.covers(&to)) {
        return Ok(());
    }
    transaction.commit(world, rows, Some(to)).await
}
