//! Manages the `n` slots of a step: decides which shard may take a slot, and queues the items that wait for a slot
//! (B10, B11).
//!
//! [`SharedLimitUsage`] determines each shard's share of the slots. Items beyond that share wait in the shard's
//! [`SlotQueue`], which applies backpressure to that shard alone. A free slot goes to the waiting shard that holds the
//! fewest slots.
//!
//! **The last free slot is reserved for a shard that holds no slot.** A byte limit can be exceeded to give each shard
//! an even share, but the number of slots cannot, so the reserved slot replaces that guarantee. With fewer than eight
//! slots, the reservation would cost more than an eighth of the throughput. So a shard whose calls complete also gets
//! the last slot while all other shards are idle.

use std::collections::HashMap;

use foldhash::fast::RandomState;
use tokio::time::{Duration, Instant};

use super::{
    prefetch::Prefetch,
    reserved_slot::{ReservedSlotDemand, WARN_BELOW_SLOTS},
    slot_queue::{ItemKind, SlotQueue},
    slot_turns::SlotTurns,
};
use crate::delivery::step::{
    MAX_WAITING_ITEMS, RecordId, RecordKey, ShardCount, ShardHandle, SharedLimitUsage, StepEvent, StoppedShards,
    WatchedCalls,
};

/// A shard counts as idle once the step has received no item from it for this long.
const IDLE_AFTER: Duration = Duration::from_secs(30);

/// Identifies a shard within [`Slots`]. The index is valid while the shard holds a slot, has an item waiting, or is the
/// most recently [registered](Slots::register_shard) shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShardIndex(usize);

struct ShardSlots<I> {
    shard: ShardHandle,
    held: usize,
    /// The latest record that has held a slot. Generations start at 1, so the initial value precedes every record.
    last_started: RecordId,
    queue: SlotQueue<I>,
    prefetch: Prefetch,
    watch: Option<WatchedCalls>,
}

/// The slots of one step, and the shards that hold or wait for a slot. `I` is the type of the waiting items.
pub(super) struct Slots<I> {
    capacity: usize,
    taken: usize,
    /// The number of shards that hold at least one slot.
    holders: usize,
    shards: Vec<Option<ShardSlots<I>>>,
    vacant: Vec<ShardIndex>,
    by_serial: HashMap<usize, ShardIndex, RandomState>,
    /// The serial number and index of the most recently registered shard.
    last_shard: Option<(usize, ShardIndex)>,
    /// When `last_shard` last changed from one shard to another.
    switched_at: Option<Instant>,
    has_completed_call: bool,
    /// The shards that have items waiting and are not suspended.
    turns: SlotTurns<ShardIndex>,
    /// The shards that have items waiting, but whose next item may not start for now.
    suspended: Vec<ShardIndex>,
    waiting: usize,
    prefetch: Prefetch,
    /// The shard count of each subscription that has delivered an item to the step.
    shard_counts: Vec<ShardCount>,
    stopped: StoppedShards,
    reserved_slot: ReservedSlotDemand,
    pub(super) timeout: TimeoutKind,
}

/// Whether the calls of a step have a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeoutKind {
    None,
    Default,
    /// The user has said how long a call may take, so the calls need not be registered with the watchdog.
    Chosen,
}

impl<I> Slots<I> {
    pub(super) fn new(capacity: usize, stopped: StoppedShards) -> Self {
        Self {
            capacity,
            taken: 0,
            holders: 0,
            shards: Vec::new(),
            vacant: Vec::new(),
            by_serial: HashMap::default(),
            last_shard: None,
            switched_at: None,
            has_completed_call: false,
            turns: SlotTurns::new(),
            suspended: Vec::new(),
            waiting: 0,
            prefetch: Prefetch::default(),
            shard_counts: Vec::new(),
            stopped,
            reserved_slot: ReservedSlotDemand::Idle,
            timeout: TimeoutKind::None,
        }
    }

    #[inline]
    pub(super) fn has_free(&self) -> bool {
        self.taken < self.capacity
    }

    #[inline]
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Returns whether the step is short of slots: all slots are taken, or a shard that has its share waits for another
    /// slot.
    pub(super) fn is_saturated(&self) -> bool {
        !self.has_free() || !self.turns.is_empty()
    }

    pub(super) fn waiting_items(&self) -> impl Iterator<Item = &I> {
        self.shards.iter().flatten().flat_map(|shard| shard.queue.iter())
    }

    /// Returns the number of shards that share the slots: all shards of the known subscriptions, and at least the
    /// registered shards.
    #[inline]
    pub(super) fn shard_count(&self) -> usize {
        self.shard_counts.iter().map(ShardCount::get).sum::<usize>().max(self.by_serial.len())
    }

    #[inline]
    pub(super) fn register_shard(&mut self, shard: &ShardHandle) -> ShardIndex {
        self.cached_index(shard).unwrap_or_else(|| self.switch_to(shard))
    }

    #[inline]
    pub(super) fn cached_index(&self, shard: &ShardHandle) -> Option<ShardIndex> {
        self.last_shard.filter(|(serial, _)| *serial == shard.key().shard).map(|(_, index)| index)
    }

    /// Makes `shard` the most recently registered shard, inserting it if necessary, and returns its index. Removes the
    /// previous shard if it holds no slot and has no waiting items. This is the slow path of `register_shard`, for an
    /// item that is from a different shard than the previous item.
    fn switch_to(&mut self, shard: &ShardHandle) -> ShardIndex {
        let serial = shard.key().shard;
        let index = self.by_serial.get(&serial).copied().unwrap_or_else(|| self.insert_shard(shard));
        if let Some((_, previous)) = self.last_shard.replace((serial, index)) {
            self.switched_at = Some(Instant::now());
            self.remove_if_unused(previous);
        }
        index
    }

    /// Creates the entry that tracks a new shard's slots and waiting items, in a vacant index if possible. Also starts
    /// tracking the shard count of the shard's subscription, from which each shard's share of the slots is computed.
    fn insert_shard(&mut self, shard: &ShardHandle) -> ShardIndex {
        if !self.shard_counts.iter().any(|known| known.ptr_eq(shard.shard_count())) {
            self.shard_counts.retain(|known| known.get() > 0);
            self.shard_counts.push(shard.shard_count().clone());
        }
        let index = self.vacant.pop().unwrap_or_else(|| {
            self.shards.push(None);
            ShardIndex(self.shards.len() - 1)
        });
        let queue = SlotQueue::new();
        self.shards[index.0] = Some(ShardSlots {
            shard: shard.clone(),
            held: 0,
            last_started: RecordId::first_in(0),
            queue,
            prefetch: Prefetch::default(),
            watch: None,
        });
        self.by_serial.insert(shard.key().shard, index);
        index
    }

    /// Removes the slot bookkeeping of a shard that holds no slot and has no waiting items, so that its index can be
    /// reused. The most recently registered shard is kept, because its index is cached for the next item.
    pub(super) fn remove_if_unused(&mut self, index: ShardIndex) {
        if self.last_shard.is_some_and(|(_, last)| last == index) {
            return;
        }
        if let Some(idle) = self.shards[index.0].take_if(|shard| shard.held == 0 && shard.queue.is_empty()) {
            self.by_serial.remove(&idle.shard.key().shard);
            self.vacant.push(index);
        }
    }

    #[inline]
    fn held_by(&self, index: ShardIndex) -> usize {
        self.shards[index.0].as_ref().map_or(0, |shard| shard.held)
    }

    /// Returns whether the shard may take a slot now, given its share and the last free slot, which is reserved for a
    /// shard that holds no slot. Ignores waiting items.
    #[inline]
    pub(super) fn can_acquire(&self, index: ShardIndex) -> bool {
        if !self.has_free() {
            return false;
        }
        let own = self.held_by(index);
        if !(SharedLimitUsage { own, total: self.taken, limit: self.capacity }).allows_more(|| self.shard_count()) {
            return false;
        }
        let is_last = self.taken + 1 == self.capacity;
        !is_last || own == 0 || self.holders >= self.shard_count() || self.has_single_active_shard()
    }

    /// Returns whether one shard holds all taken slots, at least one call has completed, and all other shards are idle.
    /// That shard may then take the reserved slot.
    fn has_single_active_shard(&self) -> bool {
        self.holders == 1 && self.has_completed_call && self.switched_at.is_none_or(|at| at.elapsed() >= IDLE_AFTER)
    }

    /// A cheap, conservative form of [`can_acquire`](Self::can_acquire) for the most recently registered shard. Returns
    /// `false` if the result would depend on other shards.
    #[inline]
    pub(super) fn can_acquire_fast_path(&self) -> bool {
        let own = self.last_shard.map_or(0, |(_, index)| self.held_by(index));
        if self.taken + 1 < self.capacity {
            SharedLimitUsage { own, total: self.taken, limit: self.capacity }.has_headroom()
        } else {
            own == 0 && self.has_free()
        }
    }

    /// Takes a slot for a record of the shard at `index`. Unless the user has chosen a timeout, the shard's first slot
    /// also registers them with the watchdog.
    #[inline]
    pub(super) fn acquire(&mut self, index: ShardIndex, record_id: RecordId) {
        let Some(shard) = &mut self.shards[index.0] else { return };
        self.turns.invalidate_cache();
        self.taken += 1;
        shard.held += 1;
        if !record_id.is_probe() {
            shard.last_started = shard.last_started.max(record_id);
        }
        if shard.held == 1 {
            self.holders += 1;
            if self.timeout != TimeoutKind::Chosen {
                shard.watch = Some(WatchedCalls::new(&shard.shard, self.timeout == TimeoutKind::Default));
            }
        }
    }

    /// Frees a slot of the shard at `index` after a call has ended.
    #[inline]
    pub(super) fn release(&mut self, index: ShardIndex) {
        let Some(shard) = &mut self.shards[index.0] else { return };
        // Warn about the reserved slot here, because only a shard whose calls complete would gain from another slot.
        if self.taken < self.capacity && self.reserved_slot.should_warn(Instant::now) && !shard.queue.is_empty() {
            shard.shard.report(StepEvent::SlotWithheld(self.capacity));
        }
        self.turns.invalidate_cache();
        self.taken -= 1;
        self.has_completed_call = true;
        self.prefetch.record_completion();
        shard.held -= 1;
        shard.prefetch.record_completion();
        if shard.held == 0 {
            shard.watch = None;
            self.holders -= 1;
            self.remove_if_unused(index);
        } else if let Some(watch) = &shard.watch {
            watch.on_call_end();
        }
    }

    /// Takes back the slot that the call for `record` has just freed, because the sink is overloaded and the record
    /// keeps its slot during the backoff.
    pub(super) fn reacquire(&mut self, record: &ShardHandle) -> ShardIndex {
        let index = self.register_shard(record);
        self.acquire(index, record.key().record_id);
        // More slots would not help an overloaded sink, so suppress the warning that recommends them.
        self.reserved_slot = ReservedSlotDemand::Idle;
        index
    }

    /// Updates the state of the warning that items wait although the last slot, which is reserved for other shards, is
    /// free. Called when the step cannot start anything more. If the step `is_held_back`, its items are waiting for a
    /// downstream step rather than for a slot.
    pub(super) fn on_idle(&mut self, is_held_back: bool) {
        if is_held_back {
            self.reserved_slot = ReservedSlotDemand::Idle;
        } else if !self.has_free() {
            self.reserved_slot.on_demand(Instant::now);
        } else if self.capacity < WARN_BELOW_SLOTS {
            self.reserved_slot.on_slot_unused(!self.turns.is_empty(), Instant::now);
        }
    }

    /// Returns the shard's latest record that has held a slot. [`remove_if_unused`](Self::remove_if_unused) discards
    /// this value with the shard's entry.
    pub(super) fn last_started(&self, index: ShardIndex) -> Option<RecordKey> {
        let shard = self.shards[index.0].as_ref()?;
        Some(RecordKey { record_id: shard.last_started, ..shard.shard.key() })
    }

    /// Records a new item from the source in the prefetch counters of the step and of the item's shard. `is_held_back`
    /// means that the item arrived although the subscription was requested to hold back. The counters decide how many
    /// items the step keeps waiting for a slot.
    pub(super) fn record_arrival(&mut self, shard: &ShardHandle, is_held_back: bool) {
        let index = self.register_shard(shard);
        self.prefetch.record_arrival(1, is_held_back);
        if let Some(shard) = &mut self.shards[index.0] {
            shard.prefetch.record_arrival(1, is_held_back || shard.queue.has_backpressure());
        }
    }

    /// Queues an item for a slot, and applies backpressure to its shard if too many items are waiting.
    #[inline]
    pub(super) fn push(&mut self, index: ShardIndex, item: I, kind: ItemKind) {
        let Some(shard) = &mut self.shards[index.0] else { return };
        if shard.queue.is_empty() {
            self.turns.push(index);
        }
        self.waiting += 1;
        self.reserved_slot.on_demand(Instant::now);
        shard.queue.push(item, kind);
        self.update_backpressure(index);
    }

    /// Returns the shard that gets the next slot and its first waiting item, or `None` if no waiting shard may take a
    /// slot now.
    ///
    /// This removes the shard from the rotation, so the caller must then either [`pop`](Self::pop) the item or
    /// [`suspend`](Self::suspend) the shard.
    #[inline]
    pub(super) fn take_turn(&mut self) -> Option<(ShardIndex, &I)> {
        let index = self.turns.find_next(|index| self.shards[index.0].as_ref().map_or(0, |shard| shard.held))?;
        if !self.can_acquire(index) {
            return None;
        }
        self.turns.remove_next();
        Some((index, self.shards[index.0].as_ref()?.queue.peek()?))
    }

    /// Keeps the shard that [`take_turn`](Self::take_turn) has returned out of the rotation until
    /// [`resume`](Self::resume) is called.
    pub(super) fn suspend(&mut self, index: ShardIndex) {
        self.suspended.push(index);
    }

    /// Removes the first waiting item of the shard that [`take_turn`](Self::take_turn) has returned. The shard rejoins
    /// the rotation if it has more items.
    #[inline]
    pub(super) fn pop(&mut self, index: ShardIndex) -> Option<I> {
        let shard = self.shards[index.0].as_mut()?;
        let item = shard.queue.pop()?;
        if shard.queue.is_empty() {
            shard.prefetch.reset_late_streak();
        } else {
            self.turns.push(index);
        }
        self.waiting -= 1;
        if self.waiting == 0 {
            self.prefetch.reset_late_streak();
        }
        self.update_backpressure(index);
        Some(item)
    }

    fn update_backpressure(&mut self, index: ShardIndex) {
        let Some(shard) = &mut self.shards[index.0] else { return };
        shard
            .queue
            .update_backpressure(&shard.shard, &self.stopped, shard.held, || shard.prefetch.target_items(Instant::now));
    }

    pub(super) fn has_suspended(&self) -> bool {
        !self.suspended.is_empty()
    }

    pub(super) fn resume(&mut self) {
        self.suspended.drain(..).for_each(|index| self.turns.push(index));
    }

    /// Returns how much the step should take from its source while its calls are pending. `behind_keys` is the number
    /// of items that wait for their key.
    ///
    /// While a slot is free, the step always takes new records, so that one shard cannot block the others. Per-shard
    /// backpressure then bounds the waiting items.
    #[inline]
    pub(super) fn demand(&mut self, behind_keys: usize) -> SourceDemand {
        if self.has_free() || self.waiting + behind_keys < self.prefetch.target_items(Instant::now) {
            return SourceDemand::NewRecords;
        }
        // One shard holds all slots, and may always have an item ready for the next free slot. Keep taking records, so
        // that another shard can join the queue.
        if self.holders == 1 && self.shard_count() > 1 && self.turns.iter().all(|index| self.held_by(index) > 0) {
            return SourceDemand::NewRecords;
        }
        if self.prefetch.late_streak().min(self.waiting + behind_keys) < MAX_WAITING_ITEMS {
            SourceDemand::InFlightOnly
        } else {
            SourceDemand::Nothing
        }
    }

    /// Drops all items that wait for a slot, which nacks their deliveries. The taken slots are not affected.
    pub(super) fn clear(&mut self) {
        self.turns = SlotTurns::new();
        self.waiting = 0;
        self.suspended.clear();
        for shard in self.shards.iter_mut().flatten() {
            shard.queue = SlotQueue::new();
        }
    }
}

/// How much a step takes from its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SourceDemand {
    /// The source is polled normally.
    NewRecords,
    /// The subscription holds back, and the steps in between only finish the work that they have started.
    InFlightOnly,
    /// The source is not polled, because too many items have arrived despite the request to hold back.
    Nothing,
}
