//! Holds entries back so that a throttled shard gets what it accepts. Pure.
//!
//! A shard gets a *lane* with its first throttle: a [`Window`], and a [`Backlog`] of the entries that do not fit into
//! it. Entries of other shards never come here.
//!
//! **A throttled entry keeps its slot in the window while it backs off.** So a full shard gets a pause, and the retry
//! is the probe: a lane needs no timer.
//!
//! **A lane covers only the hashes between those that were throttled.** A throttled entry has no shard id, so it goes
//! to the lane of the nearest known shard. If that is the wrong one, the records of that shard still pass.

use std::{collections::BTreeMap, mem, ops::RangeInclusive};

use tokio::time::{Duration, Instant};

use super::{
    backlog::Backlog,
    entry::{QueuedEntry, Slot},
    window::{QUOTA_PERIOD, Throughput, Window},
};
use crate::{
    publishing::shard_map::{ShardKey, ShardMap},
    types::id::ShardId,
};

/// Pacing ends after this long without a throttle. It is longer than any backoff.
const CALM: Duration = Duration::from_secs(15);

/// An entry that a full shard throttles in this attempt or a later one closes its lane while it backs off. Otherwise a
/// few keys, too few to fill the window, can take all quota as it arrives.
const STARVING_ATTEMPTS: u32 = 4;

/// See the module.
#[derive(Debug)]
pub(super) struct Pacer<T> {
    map: ShardMap,
    lanes: BTreeMap<ShardKey, Lane<T>>,
    /// When any shard last stored a record. A new lane takes it for that of its own.
    progress: Option<Instant>,
}

#[derive(Debug)]
struct Lane<T> {
    hashes: RangeInclusive<u64>,
    throttled_at: Instant,
    window: Window,
    /// The cost of all slots.
    under_way: usize,
    exclusive_slots: usize,
    backlog: Backlog<T>,
    /// The room in the sink that stored records gave back.
    freed: Throughput,
}

impl<T> Lane<T> {
    fn is_pacing(&self, now: Instant) -> bool {
        now < self.throttled_at + CALM || self.backlog.oldest().is_some()
    }

    fn is_open(&self) -> bool {
        self.under_way < self.window.size() && self.exclusive_slots == 0
    }
}

impl<T> Pacer<T> {
    pub(super) fn new() -> Self {
        Self { map: ShardMap::default(), lanes: BTreeMap::new(), progress: None }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.lanes.is_empty()
    }

    /// Whether an entry has to go through a lane.
    pub(super) fn paces(&self, entry: &QueuedEntry<T>, now: Instant) -> bool {
        let covers = |lane: &Lane<T>| lane.hashes.contains(&entry.hash()) && lane.is_pacing(now);
        self.lanes.get(&self.map.nearest(entry.hash())).is_some_and(covers)
    }

    /// Lets an entry wait for its turn.
    pub(super) fn hold(&mut self, entry: QueuedEntry<T>, now: Instant) {
        self.lane(entry.hash(), now).backlog.push(entry, now);
    }

    /// The lanes that can send now, each with its oldest entry.
    pub(super) fn open(&self) -> impl Iterator<Item = (ShardKey, &QueuedEntry<T>)> {
        let open = self.lanes.iter().filter(|(_, lane)| lane.is_open());
        open.filter_map(|(shard, lane)| Some((*shard, lane.backlog.oldest()?)))
    }

    /// The next entry of a lane, if the window is open and the entry fits. Call [`occupy`](Self::occupy) once its size
    /// is final.
    pub(super) fn pop_if(&mut self, shard: ShardKey, fits: impl Fn(&QueuedEntry<T>) -> bool) -> Option<QueuedEntry<T>> {
        self.lanes.get_mut(&shard).filter(|lane| lane.is_open())?.backlog.pop_if(fits)
    }

    /// Gives an entry a slot in the window of a lane.
    pub(super) fn occupy(&mut self, shard: ShardKey, entry: &mut QueuedEntry<T>) {
        if let Some(lane) = self.lanes.get_mut(&shard) {
            lane.under_way += entry.cost();
            entry.set_slot(Some(Slot { shard, cost: entry.cost(), is_exclusive: false }));
        }
    }

    /// Takes back the slot of an entry, if it has one.
    #[inline]
    pub(super) fn vacate(&mut self, entry: &mut QueuedEntry<T>) {
        let Some(Slot { shard, cost, is_exclusive }) = entry.slot() else { return };
        entry.set_slot(None);
        if let Some(lane) = self.lanes.get_mut(&shard) {
            lane.under_way -= cost;
            lane.exclusive_slots -= usize::from(is_exclusive);
        }
    }

    /// Notes which shard stored an entry, and returns its key.
    #[inline]
    pub(super) fn stored(&mut self, entry: &QueuedEntry<T>, shard: &[u8], now: Instant) -> ShardKey {
        let shard = self.map.learn(entry.hash(), shard);
        self.progress = Some(now);
        if !self.lanes.is_empty() {
            self.widen(entry, shard, now);
        }
        shard
    }

    fn widen(&mut self, entry: &QueuedEntry<T>, shard: ShardKey, now: Instant) {
        if let Some(lane) = self.lanes.get_mut(&shard) {
            lane.freed.add(entry.room(), now);
        }
        if let Some(lane) = self.sender_of(entry, shard) {
            lane.window.widen(entry.cost(), now);
            lane.backlog.progress = Some(now);
        }
    }

    /// Notes that an entry was throttled. Returns whether its shard is merely full: it has stored others lately.
    pub(super) fn throttled(&mut self, entry: &mut QueuedEntry<T>, now: Instant) -> bool {
        self.lane(entry.hash(), now).throttled_at = now;
        let Some(lane) = self.sender_of(entry, self.map.nearest(entry.hash())) else { return false };
        lane.window.narrow(entry.cost(), now);
        let is_full = lane.backlog.progress.is_some_and(|progress| now < progress + 2 * QUOTA_PERIOD);
        if is_full
            && entry.attempts >= STARVING_ATTEMPTS
            && let Some(slot) = entry.slot()
        {
            entry.set_slot(Some(Slot { is_exclusive: true, ..slot }));
            lane.exclusive_slots += 1;
        }
        is_full
    }

    /// Ends the lanes that are no longer needed, and removes the entries whose delivery timeout is over.
    pub(super) fn pass(&mut self, timeout: Duration, now: Instant) -> Vec<QueuedEntry<T>> {
        let mut expired = Vec::new();
        self.lanes.retain(|_, lane| {
            while let Some(entry) = lane.backlog.pop_expired(timeout, now) {
                expired.push(entry);
            }
            lane.under_way > 0 || lane.is_pacing(now)
        });
        expired
    }

    pub(super) fn backlogs(&self) -> impl Iterator<Item = &Backlog<T>> {
        self.lanes.values().map(|lane| &lane.backlog)
    }

    /// The room in the sink that each throttled shard frees in this time.
    pub(super) fn capacities(&self, time: Duration, now: Instant) -> impl Iterator<Item = (ShardKey, usize)> {
        self.lanes.iter().filter_map(move |(shard, lane)| Some((*shard, lane.freed.within(time, now)?)))
    }

    pub(super) fn shard_of(&self, hash: u64) -> Option<ShardId> {
        self.map.owner(hash)
    }

    /// Removes such entries from the backlogs.
    pub(super) fn remove(&mut self, matches: impl Fn(&QueuedEntry<T>) -> bool) -> Vec<QueuedEntry<T>> {
        self.lanes.values_mut().flat_map(|lane| lane.backlog.remove(&matches)).collect()
    }

    /// Removes all lanes, and returns their entries.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = QueuedEntry<T>> {
        mem::take(&mut self.lanes).into_values().flat_map(|lane| lane.backlog.into_entries())
    }

    /// The lane that the result of an entry of this shard counts for. After a split, that of the parent still sends its
    /// backlog.
    fn sender_of(&mut self, entry: &QueuedEntry<T>, shard: ShardKey) -> Option<&mut Lane<T>> {
        let lane = self.lanes.get_mut(&entry.slot().map_or(shard, |slot| slot.shard));
        lane.filter(|lane| lane.hashes.contains(&entry.hash()))
    }

    /// The lane for a hash, which covers it from now on.
    fn lane(&mut self, hash: u64, now: Instant) -> &mut Lane<T> {
        let lane = self.lanes.entry(self.map.nearest(hash)).or_insert_with(|| Lane {
            hashes: hash..=hash,
            throttled_at: now,
            window: Window::new(now),
            under_way: 0,
            exclusive_slots: 0,
            backlog: Backlog::new(self.progress),
            freed: Throughput::new(now),
        });
        lane.hashes = hash.min(*lane.hashes.start())..=hash.max(*lane.hashes.end());
        lane
    }
}
