//! Holds entries back so that a throttled shard gets what it accepts. Pure.
//!
//! A shard gets a *lane* with its first throttle: a [`ShardWindow`], and a [`ShardBacklog`] of the entries that do not fit into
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
    entry::{QueuedEntry, WindowSlot},
    shard_backlog::ShardBacklog,
    shard_window::{QUOTA_PERIOD, ShardWindow, Throughput},
};
use crate::{
    publishing::shard_map::{LearnedShardMap, ShardKey},
    types::id::ShardId,
};

/// Pacing ends after this long without a throttle. It is longer than any backoff.
const PACING_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// An entry that a full shard throttles in this attempt or a later one closes its lane while it backs off. Otherwise a
/// few keys, too few to fill the window, can take all quota as it arrives.
const STARVATION_THRESHOLD: u32 = 4;

/// See the module.
#[derive(Debug)]
pub(super) struct Pacer<T> {
    map: LearnedShardMap,
    lanes: BTreeMap<ShardKey, PacingLane<T>>,
    /// When any shard last stored a record. A new lane takes it for that of its own.
    last_stored_at: Option<Instant>,
}

#[derive(Debug)]
struct PacingLane<T> {
    hashes: RangeInclusive<u64>,
    throttled_at: Instant,
    window: ShardWindow,
    /// The cost of all slots.
    in_flight_cost: usize,
    exclusive_slots: usize,
    backlog: ShardBacklog<T>,
    /// The room in the sink that stored records gave back.
    release_rate: Throughput,
}

impl<T> PacingLane<T> {
    fn is_pacing(&self, now: Instant) -> bool {
        now < self.throttled_at + PACING_IDLE_TIMEOUT || self.backlog.oldest().is_some()
    }

    fn is_open(&self) -> bool {
        self.in_flight_cost < self.window.size() && self.exclusive_slots == 0
    }
}

impl<T> Pacer<T> {
    pub(super) fn new() -> Self {
        Self { map: LearnedShardMap::default(), lanes: BTreeMap::new(), last_stored_at: None }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.lanes.is_empty()
    }

    /// Whether an entry has to go through a lane.
    pub(super) fn is_paced(&self, entry: &QueuedEntry<T>, now: Instant) -> bool {
        let covers = |lane: &PacingLane<T>| lane.hashes.contains(&entry.hash_prefix()) && lane.is_pacing(now);
        self.lanes.get(&self.map.nearest(entry.hash_prefix())).is_some_and(covers)
    }

    /// Lets an entry wait for its turn.
    pub(super) fn enqueue(&mut self, entry: QueuedEntry<T>, now: Instant) {
        self.ensure_lane(entry.hash_prefix(), now).backlog.push(entry, now);
    }

    /// The lanes that can send now, each with its oldest entry.
    pub(super) fn open_lanes(&self) -> impl Iterator<Item = (ShardKey, &QueuedEntry<T>)> {
        let open = self.lanes.iter().filter(|(_, lane)| lane.is_open());
        open.filter_map(|(shard, lane)| Some((*shard, lane.backlog.oldest()?)))
    }

    /// The next entry of a lane, if the window is open and the entry fits. Call [`occupy`](Self::acquire_slot) once its size
    /// is final.
    pub(super) fn pop_if(&mut self, shard: ShardKey, fits: impl Fn(&QueuedEntry<T>) -> bool) -> Option<QueuedEntry<T>> {
        self.lanes.get_mut(&shard).filter(|lane| lane.is_open())?.backlog.pop_if(fits)
    }

    /// Gives an entry a slot in the window of a lane.
    pub(super) fn acquire_slot(&mut self, shard: ShardKey, entry: &mut QueuedEntry<T>) {
        if let Some(lane) = self.lanes.get_mut(&shard) {
            lane.in_flight_cost += entry.quota_cost();
            entry.set_slot(Some(WindowSlot { shard, cost: entry.quota_cost(), is_exclusive: false }));
        }
    }

    /// Takes back the slot of an entry, if it has one.
    #[inline]
    pub(super) fn release_slot(&mut self, entry: &mut QueuedEntry<T>) {
        let Some(WindowSlot { shard, cost, is_exclusive }) = entry.slot() else { return };
        entry.set_slot(None);
        if let Some(lane) = self.lanes.get_mut(&shard) {
            lane.in_flight_cost -= cost;
            lane.exclusive_slots -= usize::from(is_exclusive);
        }
    }

    /// Notes which shard stored an entry, and returns its key.
    #[inline]
    pub(super) fn on_stored(&mut self, entry: &QueuedEntry<T>, shard: &[u8], now: Instant) -> ShardKey {
        let shard = self.map.learn(entry.hash_prefix(), shard);
        self.last_stored_at = Some(now);
        if !self.lanes.is_empty() {
            self.widen_window(entry, shard, now);
        }
        shard
    }

    fn widen_window(&mut self, entry: &QueuedEntry<T>, shard: ShardKey, now: Instant) {
        if let Some(lane) = self.lanes.get_mut(&shard) {
            lane.release_rate.add(entry.reserved_bytes(), now);
        }
        if let Some(lane) = self.sending_lane(entry, shard) {
            lane.window.widen(entry.quota_cost(), now);
            lane.backlog.last_stored_at = Some(now);
        }
    }

    /// Notes that an entry was throttled. Returns whether its shard is merely full: it has stored others lately.
    pub(super) fn on_throttled(&mut self, entry: &mut QueuedEntry<T>, now: Instant) -> bool {
        self.ensure_lane(entry.hash_prefix(), now).throttled_at = now;
        let Some(lane) = self.sending_lane(entry, self.map.nearest(entry.hash_prefix())) else { return false };
        lane.window.narrow(entry.quota_cost(), now);
        let is_full = lane.backlog.last_stored_at.is_some_and(|stored_at| now < stored_at + 2 * QUOTA_PERIOD);
        if is_full
            && entry.attempts >= STARVATION_THRESHOLD
            && let Some(slot) = entry.slot()
        {
            entry.set_slot(Some(WindowSlot { is_exclusive: true, ..slot }));
            lane.exclusive_slots += 1;
        }
        is_full
    }

    /// Ends the lanes that are no longer needed, and removes the entries whose delivery timeout is over.
    pub(super) fn handle_timeouts(&mut self, timeout: Duration, now: Instant) -> Vec<QueuedEntry<T>> {
        let mut expired = Vec::new();
        self.lanes.retain(|_, lane| {
            while let Some(entry) = lane.backlog.pop_expired(timeout, now) {
                expired.push(entry);
            }
            lane.in_flight_cost > 0 || lane.is_pacing(now)
        });
        expired
    }

    pub(super) fn backlogs(&self) -> impl Iterator<Item = &ShardBacklog<T>> {
        self.lanes.values().map(|lane| &lane.backlog)
    }

    /// The room in the sink that each throttled shard frees in this time.
    pub(super) fn capacities(&self, period: Duration, now: Instant) -> impl Iterator<Item = (ShardKey, usize)> {
        self.lanes.iter().filter_map(move |(shard, lane)| Some((*shard, lane.release_rate.expected_in(period, now)?)))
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
    fn sending_lane(&mut self, entry: &QueuedEntry<T>, shard: ShardKey) -> Option<&mut PacingLane<T>> {
        let lane = self.lanes.get_mut(&entry.slot().map_or(shard, |slot| slot.shard));
        lane.filter(|lane| lane.hashes.contains(&entry.hash_prefix()))
    }

    /// The lane for a hash, which covers it from now on.
    fn ensure_lane(&mut self, hash: u64, now: Instant) -> &mut PacingLane<T> {
        let lane = self.lanes.entry(self.map.nearest(hash)).or_insert_with(|| PacingLane {
            hashes: hash..=hash,
            throttled_at: now,
            window: ShardWindow::new(now),
            in_flight_cost: 0,
            exclusive_slots: 0,
            backlog: ShardBacklog::new(self.last_stored_at),
            release_rate: Throughput::new(now),
        });
        lane.hashes = hash.min(*lane.hashes.start())..=hash.max(*lane.hashes.end());
        lane
    }
}
