//! Which records a fleet owes while it is moved around. It sees calls, deliveries and writes, and nothing of the
//! planner:
//!
//! - A record is owed once it is put, and again once a seek or a forced start to before it has returned, unless another
//!   instance held its shard or an ancestor meanwhile.
//! - No write passes an owed record, unless its writer was asked to move past that record.
//! - No move overwrites a row that a live peer holds, or that was just released for one.
//! - A child is not delivered while its parent owes a record, unless a move reached the parent and not the child.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use futures::FutureExt;
use tokio::time::{Duration, Instant};

use crate::{
    lease::{Held, Lease, LeaseKey, LeaseStore, Leases, MemoryLeaseStore, Renewal, Seen, StoreFuture, Take, Write},
    position::Checkpoint,
    util::mutex::lock,
};

/// Where a move leads.
#[derive(Clone, Debug)]
pub(super) enum Target {
    /// The first record that arrived at or after this time.
    Time(i64),
    Record(String, usize),
}

#[derive(Debug)]
struct Record {
    arrived_at: i64,
    /// From this tick on it has to be delivered and then settled. None if a move has passed it.
    owed_since: Option<u64>,
    /// The tick of its last delivery that was settled.
    done_at: u64,
}

#[derive(Debug, Default)]
struct Shard {
    parents: Vec<String>,
    born_at: u64,
    is_closed: bool,
    records: Vec<Record>,
    /// A move reached a parent and not this shard.
    may_overtake: bool,
}

#[derive(Debug, Default)]
struct Row {
    owner: Option<String>,
    wanted_by: Option<String>,
    written_at: Option<Instant>,
    epoch: u64,
    created: Option<i64>,
    /// The tick until which each instance held it.
    held_until: BTreeMap<String, u64>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct MoveOracle {
    tick: u64,
    /// When the stream was created, by the service's clock and as a tick, and how many had its name before.
    created: (i64, u64, usize),
    shards: BTreeMap<String, Shard>,
    rows: BTreeMap<String, Row>,
    /// The moves that each instance may still be storing.
    asked: BTreeMap<String, Vec<Target>>,
    pub(super) log: Vec<String>,
    pub(super) violations: Vec<String>,
    /// How many records moves have made owed again.
    pub(super) replays: usize,
}

impl Record {
    fn is_owed(&self) -> bool {
        self.owed_since.is_some_and(|since| self.done_at < since)
    }
}

impl Shard {
    /// The index at which the target lies, if it concerns this shard.
    fn index(&self, name: &str, target: &Target) -> Option<usize> {
        match target {
            Target::Time(time) => Some(self.records.partition_point(|record| record.arrived_at < *time)),
            Target::Record(shard, index) => (shard == name).then_some(*index),
        }
    }
}

impl MoveOracle {
    pub(super) fn tick(&mut self) -> u64 {
        self.tick += 1;
        self.tick
    }

    pub(super) fn create(&mut self, shards: &[&str], created: i64) {
        self.created = (created, self.tick(), self.created.2 + usize::from(!self.shards.is_empty()));
        self.shards = shards.iter().map(|shard| ((*shard).to_owned(), Shard::default())).collect();
    }

    pub(super) fn reshard(&mut self, parents: &[String], children: &[String]) {
        let born_at = self.tick();
        for parent in parents {
            self.shards.get_mut(parent).unwrap().is_closed = true;
        }
        let child = |name: &String| (name.clone(), Shard { parents: parents.to_vec(), born_at, ..Shard::default() });
        self.shards.extend(children.iter().map(child));
    }

    pub(super) fn put(&mut self, shard: &str, arrived_at: i64) {
        let owed_since = Some(self.tick());
        self.shards.get_mut(shard).unwrap().records.push(Record { arrived_at, owed_since, done_at: 0 });
    }

    pub(super) fn open_shards(&self) -> Vec<String> {
        self.shards.iter().filter(|(_, shard)| !shard.is_closed).map(|(name, _)| name.clone()).collect()
    }

    /// The sequence numbers of all records, each as a target.
    pub(super) fn records(&self) -> Vec<(String, Target)> {
        let apostrophes = "'".repeat(self.created.2);
        let indexes = self.shards.iter().flat_map(|(name, shard)| (0..shard.records.len()).map(move |n| (name, n)));
        indexes.map(|(name, n)| (format!("{name}{apostrophes}{n}"), Target::Record(name.clone(), n))).collect()
    }

    pub(super) fn owed(&self) -> Vec<String> {
        let records =
            self.shards.iter().flat_map(|(name, shard)| shard.records.iter().zip(0..).map(move |r| (name, r)));
        records.filter(|(_, (record, _))| record.is_owed()).map(|(name, (_, n))| format!("{name}{n}")).collect()
    }

    /// The index of a record, if it is of the present stream.
    fn index(&self, shard: &str, number: &str) -> Option<usize> {
        number.strip_prefix(shard)?.strip_prefix(&"'".repeat(self.created.2))?.parse().ok()
    }

    /// An instance begins a move. Returns the tick.
    pub(super) fn asks(&mut self, owner: &str, target: Target) -> u64 {
        self.log.push(format!("{owner} moves to {target:?}"));
        self.asked.entry(owner.to_owned()).or_default().push(target);
        self.tick()
    }

    /// The last move of an instance has ended, and the tip was here at the latest.
    pub(super) fn ended(&mut self, owner: &str, tip: i64) {
        if let Some(Target::Time(time)) = self.asked.get_mut(owner).and_then(|asked| asked.last_mut()) {
            *time = tip.min(*time);
        }
    }

    /// The last move of an instance, which it began at `begun`, has succeeded. The instance started at `started`.
    pub(super) fn moved(&mut self, owner: &str, started: u64, begun: u64) {
        let asked = self.asked.get_mut(owner).unwrap();
        let target = asked.last().unwrap().clone();
        self.log.push(format!("{owner} has moved to {target:?}"));
        // It may not have noticed yet that the stream is another one.
        if started < self.created.1 {
            return;
        }
        if let Target::Time(_) = target {
            *asked = vec![target.clone()];
        }
        let reached: BTreeMap<_, _> =
            self.shards.keys().map(|name| (name.clone(), self.reaches(name, owner, begun))).collect();
        let moved = |name: &String| reached[name] && self.shards[name].index(name, &target).is_some();
        let below_moved: Vec<_> = self.shards.values().map(|shard| shard.parents.iter().any(moved)).collect();
        for ((name, shard), is_below_moved) in self.shards.iter_mut().zip(below_moved) {
            shard.may_overtake |= is_below_moved && !reached[name];
            let Some(from) = shard.index(name, &target).filter(|_| reached[name]) else { continue };
            shard.may_overtake &= !is_below_moved;
            for record in shard.records.iter_mut().skip(from) {
                self.replays += usize::from(!record.is_owed());
                record.owed_since = record.owed_since.max(Some(begun));
            }
        }
    }

    fn reaches(&self, name: &str, owner: &str, begun: u64) -> bool {
        let is_peers = |row: &Row| {
            let earlier = row.held_until.iter().filter(|(_, until)| **until > begun).map(|(holder, _)| holder);
            earlier.chain(&row.owner).chain(&row.wanted_by).any(|holder| holder != owner)
        };
        let shard = &self.shards[name];
        shard.born_at < begun
            && !self.rows.get(name).is_some_and(is_peers)
            && shard.parents.iter().all(|parent| self.reaches(parent, owner, begun))
    }

    /// Notes a delivery by an instance that started at `started`. Returns the tick.
    pub(super) fn delivered(&mut self, shard: &str, number: &str, epoch: u64, started: u64) -> u64 {
        let is_current = self.rows.get(shard).is_some_and(|row| row.epoch == epoch) && started > self.created.1;
        let model = self.shards.get(shard).filter(|model| is_current && !model.may_overtake);
        for parent in model.iter().flat_map(|model| &model.parents) {
            if let Some(owed) = self.shards[parent].records.iter().position(Record::is_owed) {
                self.violations.push(format!("{number}, epoch {epoch}, comes before {parent}{owed}"));
            }
        }
        self.tick()
    }

    pub(super) fn settled(&mut self, shard: &str, number: &str, delivered_at: u64) {
        if let Some(index) = self.index(shard, number) {
            let record = &mut self.shards.get_mut(shard).unwrap().records[index];
            record.done_at = record.done_at.max(delivered_at);
        }
    }

    fn changes_hands(&mut self, shard: &str, owner: Option<&str>) -> &mut Row {
        let tick = self.tick();
        let row = self.rows.entry(shard.to_owned()).or_default();
        row.held_until.extend(row.owner.take().map(|holder| (holder, tick)));
        row.held_until.extend(row.wanted_by.take_if(|_| owner.is_some()).map(|asker| (asker, tick)));
        (row.owner, row.written_at) = (owner.map(ToOwned::to_owned), Some(Instant::now()));
        row
    }

    /// Checks a take that replaces the checkpoint.
    fn overwrites(&mut self, name: &str, owner: &str) {
        let Some(row) = self.rows.get(name) else { return };
        let (peer, lasts) = if row.owner.is_some() { (&row.owner, 10) } else { (&row.wanted_by, 6) };
        let is_live = row.written_at.is_some_and(|at| at.elapsed() < Duration::from_secs(lasts));
        if let Some(peer) = peer.as_ref().filter(|peer| is_live && *peer != owner) {
            self.violations.push(format!("{owner} overwrites {name} of {peer}"));
        }
    }

    fn renewed(&mut self, held: &Held) {
        self.rows.get_mut(held.key.shard.as_str()).unwrap().written_at = Some(Instant::now());
    }

    /// Checks a write.
    fn wrote(&mut self, name: &str, owner: &str, checkpoint: &Checkpoint) {
        let row = self.rows.get_mut(name).unwrap();
        self.log.push(format!("{name}, epoch {}: {checkpoint}, by {owner}", row.epoch));
        row.wanted_by.take_if(|_| checkpoint.is_end());
        let Some(shard) = self.shards.get(name).filter(|_| row.created == Some(self.created.0)) else { return };
        let upto = match checkpoint {
            Checkpoint::Since(time) => shard.index(name, &Target::Time(*time)),
            Checkpoint::At(number) => self.index(name, number.as_str()),
            Checkpoint::After(last) => self.index(name, last.sequence_number().as_str()).map(|index| index + 1),
            Checkpoint::ShardEnd => Some(if shard.is_closed { shard.records.len() } else { usize::MAX }),
        };
        let passed = self.asked.get(owner).into_iter().flatten().filter_map(|target| shard.index(name, target)).max();
        let records = &mut self.shards.get_mut(name).unwrap().records;
        records.iter_mut().take(passed.unwrap_or(0)).for_each(|record| record.owed_since = None);
        let owed = records.iter().position(Record::is_owed).unwrap_or(records.len());
        if upto > Some(owed) {
            self.violations.push(format!("{owner} stores {checkpoint} for {name}, and {owed} is owed"));
        }
    }
}

/// A lease table that shows its writes to the oracle.
#[derive(Debug)]
pub(super) struct ObservedTable(pub(super) MemoryLeaseStore, pub(super) Arc<Mutex<MoveOracle>>);

impl ObservedTable {
    fn show<'a, T: Send + 'a>(
        &'a self,
        write: StoreFuture<'a, Write<T>>,
        show: impl FnOnce(&mut MoveOracle, &T) + Send + 'a,
    ) -> StoreFuture<'a, Write<T>> {
        let shown = write.inspect(move |answer| {
            if let Ok(Write::Applied(applied)) = answer {
                show(&mut lock(&self.1), applied);
            }
        });
        shown.boxed()
    }
}

impl LeaseStore for ObservedTable {
    fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases> {
        self.0.read_leases(consumer, stream)
    }

    fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>> {
        self.show(self.0.take(take), |oracle, lease| {
            if take.since.is_some() {
                oracle.overwrites(take.key.shard.as_str(), &take.owner);
            }
            let row = oracle.changes_hands(take.key.shard.as_str(), Some(&take.owner));
            (row.epoch, row.created) = (lease.epoch, lease.stream_created);
            oracle.log.push(format!("{} is taken by {}, of {:?}", take.key.shard, take.owner, take.stream_created));
            if take.since.is_some() {
                oracle.wrote(take.key.shard.as_str(), &take.owner, lease.checkpoint.as_ref().unwrap());
            }
        })
    }

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        self.show(self.0.renew_with(held, renewal), |oracle, ()| {
            // The next reader opens at the time of a mark.
            let until = renewal.quiet.as_ref().map(|mark| mark.as_str().split(' ').nth(2).unwrap().parse().unwrap());
            oracle.renewed(held);
            if let Some(place) = renewal.checkpoint.clone().or(until.map(Checkpoint::Since)) {
                oracle.wrote(held.key.shard.as_str(), &held.owner, &place);
            }
        })
    }

    fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        self.show(self.0.release(held), |oracle, ()| {
            oracle.log.push(format!("{} is released by {}", held.key.shard, held.owner));
            oracle.changes_hands(held.key.shard.as_str(), None);
        })
    }

    fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write> {
        self.show(self.0.ask(key, seen, by), |oracle, ()| {
            oracle.rows.get_mut(key.shard.as_str()).unwrap().wanted_by = Some(by.to_owned());
        })
    }

    fn withdraw_ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        self.show(self.0.withdraw_ask(key, seen), |oracle, ()| {
            // A move may have left the shard to the asker just before.
            let tick = oracle.tick();
            let row = oracle.rows.get_mut(key.shard.as_str()).unwrap();
            row.held_until.extend(row.wanted_by.take().map(|asker| (asker, tick)));
        })
    }

    fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        self.show(self.0.delete(key, seen), |oracle, ()| {
            // An instance that finds the stream recreated also deletes the rows that it holds itself.
            oracle.log.push(format!("{} is deleted", key.shard));
            oracle.changes_hands(key.shard.as_str(), None);
        })
    }
}
