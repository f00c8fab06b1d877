//! One stream: records arrive, and shards split and merge.

use std::{collections::BTreeMap, sync::Arc};

use kinesis_stream_seeds::Rng;

use super::item::{RECORDS_OF_A_STREAM, RecordId};
use crate::{
    Checkpoint, DeadLetter, ExtendedSequenceNumber, ShardId,
    simulation::model::{clock::Clock, kinesis::Kinesis},
};

pub(super) struct Content {
    pub(super) kinesis: Arc<Kinesis>,
    stream: usize,
    /// The open shards, each with the number of its user records.
    open: BTreeMap<u64, u64>,
    shards: u64,
    /// The parents of each child.
    lineage: BTreeMap<u64, Vec<u64>>,
    /// The last user record of each shard of the first stream.
    last: BTreeMap<u64, ExtendedSequenceNumber>,
    /// The index of the first record of each shard.
    first: u64,
    /// How many dead letters were collected.
    collected: usize,
}

/// The id of the shard with this number. Sequence numbers begin with it, and in the text of a position they have no
/// dot.
fn shard_id(shard: u64) -> String {
    format!("{shard}-")
}

impl Content {
    pub(super) fn new(stream: usize, clock: &Clock, rng: &mut Rng) -> Self {
        let shards = 1 + rng.below(2);
        let kinesis = Arc::new(Kinesis::under(clock.clone(), &["1-", "2-"][..usize::try_from(shards).unwrap()]));
        if rng.one_in(2) {
            kinesis.name_children();
        }
        let open = (1..=shards).map(|shard| (shard, 0)).collect();
        Self { kinesis, stream, open, shards, lineage: BTreeMap::new(), last: BTreeMap::new(), first: 0, collected: 0 }
    }

    /// Deletes the stream, and creates one with a single shard.
    pub(super) fn recreate(&mut self) {
        self.kinesis.recreate(&["1-"]);
        self.first += RECORDS_OF_A_STREAM;
        self.shards = 1;
        self.open = [(1, self.first)].into();
        self.lineage.clear();
    }

    /// The lease rows of a consumer that has read all there is: each shard, its parents and its checkpoint.
    pub(super) fn all_read(&self) -> Vec<(ShardId, Vec<ShardId>, Checkpoint)> {
        let id = |shard: &u64| ShardId::from(shard_id(*shard).as_str());
        let row = |shard| {
            let parents = self.lineage.get(&shard).into_iter().flatten().map(id).collect();
            let checkpoint = match self.open.get(&shard) {
                Some(_) => self.last.get(&shard).cloned().map_or(Checkpoint::Since(0), Checkpoint::After),
                None => Checkpoint::ShardEnd,
            };
            (id(&shard), parents, checkpoint)
        };
        (1..=self.shards).map(row).collect()
    }

    pub(super) fn open_shards(&self) -> Vec<u64> {
        self.open.keys().copied().collect()
    }

    pub(super) fn is_empty(&self, shard: u64) -> bool {
        self.open[&shard] == self.first
    }

    /// Puts one record, which is an aggregated one if it has several user records. Returns these.
    pub(super) fn put(&mut self, shard: u64, user_records: usize, rng: &mut Rng) -> Vec<RecordId> {
        match user_records {
            1 => self.kinesis.put_keys(&shard_id(shard), rng.pick::<&str>(&["a", "b", "c", "."])),
            _ => self.kinesis.put_aggregate(&shard_id(shard), user_records),
        }
        let count = self.open.get_mut(&shard).unwrap();
        let before = std::mem::replace(count, *count + user_records as u64);
        self.last.insert(shard, ExtendedSequenceNumber::new(format!("{shard}-{before}"), *count - before - 1));
        (before..*count).map(|index| RecordId { stream: self.stream, shard, index }).collect()
    }

    /// Splits a shard, or merges two. Returns what it did.
    pub(super) fn reshard(&mut self, rng: &mut Rng) -> String {
        let open = self.open_shards();
        self.close(open[rng.index(open.len())], rng)
    }

    /// Splits this shard, or merges it with another. Returns what it did.
    pub(super) fn close(&mut self, shard: u64, rng: &mut Rng) -> String {
        let mut open = self.open_shards();
        let mut parents = vec![open.swap_remove(open.iter().position(|open| *open == shard).unwrap())];
        let mut children = vec![self.shards + 1];
        if open.len() > 1 || open.len() == 1 && rng.one_in(2) {
            parents.push(*rng.pick(&open));
            self.kinesis.merge([&shard_id(parents[0]), &shard_id(parents[1])], &shard_id(children[0]));
        } else {
            children.push(self.shards + 2);
            self.kinesis.split(&shard_id(parents[0]), [&shard_id(children[0]), &shard_id(children[1])]);
        }
        self.shards += children.len() as u64;
        self.open.retain(|shard, _| !parents.contains(shard));
        self.open.extend(children.iter().map(|child| (*child, self.first)));
        self.lineage.extend(children.iter().map(|child| (*child, parents.clone())));
        format!("shards {parents:?} of stream {} become {children:?}", self.stream)
    }

    /// The records of the dead letters that were written since the last call, and their reasons.
    pub(super) fn collect_letters(&mut self) -> Vec<(RecordId, String)> {
        let written = self.kinesis.written().split_off(self.collected);
        self.collected += written.len();
        let letters = written.into_iter().map(|written| DeadLetter::parse(&written.key, written.data).unwrap());
        let record = |letter: &DeadLetter| RecordId::new(self.stream, &letter.record().extended_sequence_number());
        letters.map(|letter| (record(&letter), letter.reason().to_owned())).collect()
    }
}
