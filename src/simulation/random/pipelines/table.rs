//! A sink with transactions, as in `docs/exactly-once.md`: for each shard an epoch and a position.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use super::{
    item::{Item, shards},
    oracle::Place,
    world::{Failure, World},
};
use crate::{
    SinkClaim,
    position::{
        resume::{Elsewhere, ProgressStore, SinkFuture, SinkKey},
        sink::progress::{Note, Progress},
    },
    types::{id::ShardId, sink_position::SinkPosition},
    util::mutex::lock,
};

/// A stream and one of its shards.
type Key = (usize, ShardId);

/// The epoch and the progress of each shard.
pub(super) type Rows = BTreeMap<Key, (u64, Progress)>;

#[derive(Default)]
pub(super) struct Table(Mutex<Rows>);

impl Table {
    pub(super) fn rows(&self) -> Rows {
        lock(&self.0).clone()
    }

    pub(super) fn restore(&self, rows: Rows) {
        *lock(&self.0) = rows;
    }

    /// Stores the epoch, unless the row holds a higher one. Returns what the row then holds.
    pub(super) fn claim(&self, key: Key, epoch: u64) -> SinkClaim {
        let mut shards = lock(&self.0);
        let (held, progress) = shards.entry(key).or_default();
        *held = epoch.max(*held);
        SinkClaim { epoch: Some(*held), progress: progress.clone() }
    }

    /// Reads the row of a shard, which has to hold this epoch.
    pub(super) fn begin(&self, key: Key, epoch: u64) -> Result<Transaction, Failure> {
        let (_, stored) = lock(&self.0).get(&key).filter(|row| row.0 == epoch).ok_or(Failure::Overtaken)?.clone();
        Ok(Transaction { key, epoch, stored: stored.position })
    }
}

/// The rows of one stream, as `PostgresSink` reaches them.
pub(super) struct TableOf(pub(super) Arc<World>, pub(super) usize);

impl TableOf {
    fn call<T: Send + 'static>(
        &self,
        key: &SinkKey,
        act: impl FnOnce(&World, Key) -> T + Send + 'static,
    ) -> SinkFuture<'_, T> {
        let key = (self.1, key.shard.clone());
        Box::pin(async { Ok(self.0.call(Vec::new(), move |world| Ok(act(world, key))).await?) })
    }
}

impl ProgressStore for TableOf {
    fn claim<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim> {
        self.call(key, move |world, key| world.table.claim(key, epoch))
    }

    fn look<'a>(&'a self, key: &'a SinkKey, _: u64) -> SinkFuture<'a, SinkClaim> {
        self.claim(key, 0)
    }

    fn note<'a>(&'a self, key: &'a SinkKey, note: &'a Note) -> SinkFuture<'a, Option<Progress>> {
        let note = note.clone();
        self.call(key, move |world, key| {
            let mut shards = lock(&world.table.0);
            let (_, stored) = shards.get_mut(&key).filter(|row| row.0 == note.epoch)?;
            *stored = note.apply(stored)?;
            world.oracle().note(&format!("shard {} has {stored:?}", key.1));
            Some(stored.clone())
        })
    }

    fn elsewhere<'a>(&'a self, key: &'a SinkKey) -> SinkFuture<'a, Elsewhere> {
        self.call(key, |world, (stream, _)| {
            let of_stream = world.table.rows().into_iter().filter(|(key, _)| key.0 == stream);
            Elsewhere {
                began: of_stream.filter_map(|(_, row)| row.1.began).find(|began| *began > 0),
                ..Elsewhere::default()
            }
        })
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
        let Self { key, epoch, stored } = self;
        let shards = shards(&rows);
        let commit = move |world: &World| {
            let mut shards = lock(&world.table.0);
            let row = shards
                .get_mut(&key)
                .filter(|row| row.0 == epoch && row.1.position == stored)
                .ok_or(Failure::Overtaken)?;
            world.oracle().written(Place::Sink, &rows);
            if let Some(to) = to {
                world.oracle().note(&format!("the position is {to}"));
                row.1.position = Some(to);
            }
            Ok(())
        };
        world.call(shards, commit).await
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
