//! Paces entries, so that a throttled shard receives them at the rate that it accepts. The logic is pure.
//!
//! A shard's first throttle creates a *lane* for it: a [`ShardWindow`], and a [`ShardBacklog`] of the entries that do
//! not fit into the window. Entries for other shards bypass the pacer.
//!
//! **A throttled entry keeps its slot in the window while it backs off.** Traffic to a full shard therefore pauses, and
//! the retry tests whether the shard has recovered, so a lane needs no timer.
//!
//! **A lane covers only the hashes between its lowest and highest throttled hash.** The result of a throttled entry has
//! no shard id, so the entry joins the lane of the nearest known shard. If that guess is wrong, the records that really
//! belong to that shard still bypass the lane.

use std::{collections::BTreeMap, ops::RangeInclusive};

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

/// Pacing of a shard ends after this long without a throttle. It is longer than any backoff.
const PACING_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// If a full shard throttles an entry on this attempt or a later attempt, the entry closes its lane while it backs off.
/// Otherwise a few keys, too few to fill the window, could starve it by using all quota as soon as it refills.
const STARVATION_THRESHOLD: u32 = 4;

/// Limits the rate of entries to each throttled shard, with one lane per shard.
#[derive(Debug)]
pub(super) struct Pacer<T> {
    map: LearnedShardMap,
    lanes: BTreeMap<ShardKey, PacingLane<T>>,
    /// When any shard last stored a record. A new lane uses this as the initial value for its own shard.
    last_stored_at: Option<Instant>,
}

/// The pacing state of one throttled shard.
#[derive(Debug)]
struct PacingLane<T> {
    hashes: RangeInclusive<u64>,
    throttled_at: Instant,
    window: ShardWindow,
    /// The total cost of the entries that hold a slot, in bytes.
    in_flight_cost: usize,
    exclusive_slots: usize,
    backlog: ShardBacklog<T>,
    /// The rate at which the shard's stored records release capacity in the sink.
    release_rate: Throughput,
}

impl<T> PacingLane<T> {
    /// Returns whether new entries must still go through this lane, because it was throttled recently or has a backlog.
    fn is_pacing(&self, now: Instant) -> bool {
        now < self.throttled_at + PACING_IDLE_TIMEOUT || self.backlog.oldest().is_some()
    }

    /// Returns whether the lane may send another entry: its window has capacity, and no entry holds an exclusive slot.
    fn is_open(&self) -> bool {
        self.in_flight_cost < self.window.size() && self.exclusive_slots == 0
    }
}

impl<T> Pacer<T> {
    pub(super) fn new() -> Self {
        Self { map: LearnedShardMap::default(), lanes: BTreeMap::new(), last_stored_at: None }
    }

    /// Returns whether no shard is being paced.
    pub(super) fn is_idle(&self) -> bool {
        self.lanes.is_empty()
    }

    /// Returns whether the entry's hash is covered by an active lane (the queue and send window of a throttled shard),
    /// so that the entry must go through that lane.
    pub(super) fn is_paced(&self, entry: &QueuedEntry<T>, now: Instant) -> bool {
        let covers = |lane: &PacingLane<T>| lane.hashes.contains(&entry.hash_prefix()) && lane.is_pacing(now);
        self.lanes.get(&self.map.nearest(entry.hash_prefix())).is_some_and(covers)
    }

    /// Adds an entry to the backlog of its lane, and creates the lane if necessary.
    pub(super) fn enqueue(&mut self, entry: QueuedEntry<T>, now: Instant) {
        self.ensure_lane(entry.hash_prefix(), now).backlog.push(entry, now);
    }

    /// Returns the lanes that may send now and have a backlog, each with its oldest entry.
    pub(super) fn open_lanes(&self) -> impl Iterator<Item = (ShardKey, &QueuedEntry<T>)> {
        let open = self.lanes.iter().filter(|(_, lane)| lane.is_open());
        open.filter_map(|(shard, lane)| Some((*shard, lane.backlog.oldest()?)))
    }

    /// Removes the next entry of a lane, if the lane is open and the entry `fits`. Call
    /// [`acquire_slot`](Self::acquire_slot) once the entry's size is final.
    pub(super) fn pop_if(&mut self, shard: ShardKey, fits: impl Fn(&QueuedEntry<T>) -> bool) -> Option<QueuedEntry<T>> {
        self.lanes.get_mut(&shard).filter(|lane| lane.is_open())?.backlog.pop_if(fits)
    }

    /// Reserves the entry's cost in the window of the shard's lane, which limits the bytes in flight to a throttled
    /// shard. The entry holds this slot while it is in flight or backing off.
    pub(super) fn acquire_slot(&mut self, shard: ShardKey, entry: &mut QueuedEntry<T>) {
        if let Some(lane) = self.lanes.get_mut(&shard) {
            lane.in_flight_cost += entry.quota_cost();
            entry.set_slot(Some(WindowSlot { shard, cost: entry.quota_cost(), is_exclusive: false }));
        }
    }

    /// Releases the entry's slot, if it holds a slot: its share of the bytes that may be in flight to a throttled
    /// shard.
    #[inline]
    pub(super) fn release_slot(&mut self, entry: &mut QueuedEntry<T>) {
        let Some(WindowSlot { shard, cost, is_exclusive }) = entry.slot() else { return };
        entry.set_slot(None);
        if let Some(lane) = self.lanes.get_mut(&shard) {
            lane.in_flight_cost -= cost;
            lane.exclusive_slots -= usize::from(is_exclusive);
        }
    }

    /// Records that the shard with the id `shard` stored an entry, and returns that shard's key. This teaches the pacer
    /// which hashes the shard owns, and lets a throttled shard receive more.
    #[inline]
    pub(super) fn on_stored(&mut self, entry: &QueuedEntry<T>, shard: &[u8], now: Instant) -> ShardKey {
        let shard = self.map.learn(entry.hash_prefix(), shard);
        self.last_stored_at = Some(now);
        if !self.lanes.is_empty() {
            self.widen_window(entry, shard, now);
        }
        shard
    }

    /// Credits a stored entry to the release rate of the shard that stored it, and to the window of the lane (the
    /// pacing state of a throttled shard) that sent it. The rate determines how much the sink admits for that shard,
    /// and the window how much may be in flight to it.
    fn widen_window(&mut self, entry: &QueuedEntry<T>, shard: ShardKey, now: Instant) {
        if let Some(lane) = self.lanes.get_mut(&shard) {
            lane.release_rate.add(entry.reserved_bytes(), now);
        }
        if let Some(lane) = self.sending_lane(entry, shard) {
            lane.window.widen(entry.quota_cost(), now);
            lane.backlog.last_stored_at = Some(now);
        }
    }

    /// Records that an entry was throttled, and narrows the window of its shard's lane, which limits the bytes in
    /// flight to that shard. If a full shard keeps throttling the entry, the lane sends nothing else during the entry's
    /// backoff, so that other entries cannot starve it.
    ///
    /// Returns `true` if the shard is only full, rather than refusing everything: it stored other records within the
    /// last two seconds. The caller then does not increase the backoff, unless `max_attempts` is set.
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

    /// Removes and returns the entries whose delivery timeout has passed while they waited for a throttled shard, and
    /// stops pacing the shards that no longer need it.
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

    /// Returns how many bytes of the sink's capacity each throttled shard is expected to release within `period`.
    /// Shards whose rate has not been measured for long enough are omitted.
    pub(super) fn capacities(&self, period: Duration, now: Instant) -> impl Iterator<Item = (ShardKey, usize)> {
        self.lanes.iter().filter_map(move |(shard, lane)| Some((*shard, lane.release_rate.expected_in(period, now)?)))
    }

    /// Returns the shard that owns `hash`, if earlier responses have shown it.
    pub(super) fn shard_of(&self, hash: u64) -> Option<ShardId> {
        self.map.owner(hash)
    }

    /// Removes and returns the matching entries from all backlogs.
    pub(super) fn remove(&mut self, matches: impl Fn(&QueuedEntry<T>) -> bool) -> Vec<QueuedEntry<T>> {
        self.lanes.values_mut().flat_map(|lane| lane.backlog.remove(&matches)).collect()
    }

    /// Returns the lane to which the result of an entry for `shard` is attributed, if that lane covers the entry's
    /// hash.
    ///
    /// The lane of the entry's slot takes precedence, because after a split the parent's lane still sends its backlog.
    fn sending_lane(&mut self, entry: &QueuedEntry<T>, shard: ShardKey) -> Option<&mut PacingLane<T>> {
        let lane = self.lanes.get_mut(&entry.slot().map_or(shard, |slot| slot.shard));
        lane.filter(|lane| lane.hashes.contains(&entry.hash_prefix()))
    }

    /// Returns the lane (the pacing state of a throttled shard) of the shard nearest to `hash`, after creating it if
    /// necessary and extending it to cover `hash`. The nearest known shard is a guess, because the result of a
    /// throttled entry has no shard id.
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
