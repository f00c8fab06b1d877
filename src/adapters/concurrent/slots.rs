//! The `n` slots of a step: which shard may take one, and what waits for one (B10, B11).
//!
//! A shard gets its share by the rule of [`SharedLimitUsage`]. What comes beyond that waits in the shard's [`SlotQueue`], which
//! applies backpressure to that shard alone. A free slot goes to the waiting shard that holds the fewest.
//!
//! **The last free slot is kept for a shard that holds none.** Slots cannot be exceeded as bytes can, so this takes the
//! place of the even part. With fewer than eight slots that would cost more than an eighth, so a shard whose calls end
//! gets the last one too, while all others are idle.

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

/// A shard counts as idle once the step has had no item of it for this long.
const IDLE_AFTER: Duration = Duration::from_secs(30);

/// Names a shard for as long as it holds a slot, has an item waiting, or was the last one to [enter](Slots::register_shard).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShardIndex(usize);

struct ShardSlots<I> {
    shard: ShardHandle,
    held: usize,
    /// The latest record that has had a slot. Generations begin at 1, so the first value precedes every record.
    last_started: RecordId,
    queue: SlotQueue<I>,
    prefetch: Prefetch,
    watch: Option<WatchedCalls>,
}

/// The slots of one step, and the shards that hold or await one. `I` is what waits.
pub(super) struct Slots<I> {
    capacity: usize,
    taken: usize,
    /// How many shards hold a slot.
    holders: usize,
    shards: Vec<Option<ShardSlots<I>>>,
    vacant: Vec<ShardIndex>,
    by_serial: HashMap<usize, ShardIndex, RandomState>,
    /// The shard that entered last, with its serial number, and when it followed another one.
    last_shard: Option<(usize, ShardIndex)>,
    switched_at: Option<Instant>,
    has_completed_call: bool,
    /// The shards that have items waiting.
    turns: SlotTurns<ShardIndex>,
    /// The other shards that have items waiting: their next item may not start for now.
    suspended: Vec<ShardIndex>,
    /// How many items wait.
    waiting: usize,
    prefetch: Prefetch,
    /// The shard count of each subscription from which an item has come.
    shard_counts: Vec<ShardCount>,
    stopped: StoppedShards,
    reserved_slot: ReservedSlotDemand,
    /// The calls have a timeout, so the watchdog need not know of them.
    pub(super) has_timeout: bool,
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
            has_timeout: false,
        }
    }

    #[inline]
    pub(super) fn has_free(&self) -> bool {
        self.taken < self.capacity
    }

    /// How many items wait.
    #[inline]
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Whether all slots are taken, or a shard that has its share waits for another one.
    pub(super) fn is_saturated(&self) -> bool {
        !self.has_free() || !self.turns.is_empty()
    }

    /// The items that wait.
    pub(super) fn waiting_items(&self) -> impl Iterator<Item = &I> {
        self.shards.iter().flatten().flat_map(|shard| shard.queue.iter())
    }

    /// How many shards share the slots.
    #[inline]
    pub(super) fn shard_count(&self) -> usize {
        self.shard_counts.iter().map(ShardCount::get).sum::<usize>().max(self.by_serial.len())
    }

    /// Notes an item of this shard.
    #[inline]
    pub(super) fn register_shard(&mut self, shard: &ShardHandle) -> ShardIndex {
        self.cached_index(shard).unwrap_or_else(|| self.switch_to(shard))
    }

    /// The index of this shard, if it is the one that entered last.
    #[inline]
    pub(super) fn cached_index(&self, shard: &ShardHandle) -> Option<ShardIndex> {
        self.last_shard.filter(|(serial, _)| *serial == shard.key().shard).map(|(_, index)| index)
    }

    fn switch_to(&mut self, shard: &ShardHandle) -> ShardIndex {
        let serial = shard.key().shard;
        let index = self.by_serial.get(&serial).copied().unwrap_or_else(|| self.insert_shard(shard));
        if let Some((_, previous)) = self.last_shard.replace((serial, index)) {
            self.switched_at = Some(Instant::now());
            self.remove_if_idle(previous);
        }
        index
    }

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

    /// Forgets a shard that holds no slot and has nothing waiting.
    pub(super) fn remove_if_idle(&mut self, index: ShardIndex) {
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

    /// Whether the shard may take a slot now, whatever waits.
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

    /// Whether one shard holds all the slots that are taken, its calls end, and all other shards are idle.
    fn has_single_active_shard(&self) -> bool {
        self.holders == 1 && self.has_completed_call && self.switched_at.is_none_or(|at| at.elapsed() >= IDLE_AFTER)
    }

    /// Whether an item of any other shard waits.
    pub(super) fn has_other_waiters(&self, index: ShardIndex) -> bool {
        self.turns.iter().any(|waiting| waiting != index)
    }

    /// A quick part of [`allows`](Self::can_acquire), for the shard that entered last. False if it depends on other shards.
    #[inline]
    pub(super) fn can_acquire_fast_path(&self) -> bool {
        let own = self.last_shard.map_or(0, |(_, index)| self.held_by(index));
        if self.taken + 1 < self.capacity {
            SharedLimitUsage { own, total: self.taken, limit: self.capacity }.has_headroom()
        } else {
            own == 0 && self.has_free()
        }
    }

    /// Takes a slot for a record of this shard.
    #[inline]
    pub(super) fn acquire(&mut self, index: ShardIndex, record_id: RecordId) {
        let Some(shard) = &mut self.shards[index.0] else { return };
        self.turns.invalidate_cache();
        self.taken += 1;
        shard.held += 1;
        shard.last_started = shard.last_started.max(record_id);
        if shard.held == 1 {
            self.holders += 1;
            if !self.has_timeout {
                shard.watch = Some(WatchedCalls::new(&shard.shard));
            }
        }
    }

    /// Frees a slot of this shard, whose call has ended.
    #[inline]
    pub(super) fn release(&mut self, index: ShardIndex) {
        let Some(shard) = &mut self.shards[index.0] else { return };
        // Only a shard whose calls end would gain from another slot.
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
            self.remove_if_idle(index);
        } else if let Some(watch) = &shard.watch {
            watch.on_call_end();
        }
    }

    /// Takes the slot back that the call for this record has just freed, because its sink is overloaded.
    pub(super) fn reacquire(&mut self, record: &ShardHandle) -> ShardIndex {
        let index = self.register_shard(record);
        self.acquire(index, record.key().record_id);
        // More slots would not help, so no warning may advise them.
        self.reserved_slot = ReservedSlotDemand::Idle;
        index
    }

    /// Notes that the step can start nothing more. If it `is_held_back`, its items do not wait for a slot.
    pub(super) fn on_idle(&mut self, is_held_back: bool) {
        if is_held_back {
            self.reserved_slot = ReservedSlotDemand::Idle;
        } else if !self.has_free() {
            self.reserved_slot.on_demand(Instant::now);
        } else if self.capacity < WARN_BELOW_SLOTS {
            self.reserved_slot.on_slot_unused(!self.turns.is_empty(), Instant::now);
        }
    }

    /// The latest record of this shard that has had a slot since the shard was last idle.
    pub(super) fn last_started(&self, index: ShardIndex) -> Option<RecordKey> {
        let shard = self.shards[index.0].as_ref()?;
        Some(RecordKey { record_id: shard.last_started, ..shard.shard.key() })
    }

    /// Notes a new item of the source, and whether the subscription was asked to hold back.
    pub(super) fn record_arrival(&mut self, shard: &ShardHandle, is_held_back: bool) {
        let index = self.register_shard(shard);
        self.prefetch.record_arrival(1, is_held_back);
        if let Some(shard) = &mut self.shards[index.0] {
            shard.prefetch.record_arrival(1, is_held_back || shard.queue.has_backpressure());
        }
    }

    /// Lets an item wait for a slot.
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

    /// The shard that may take a slot next, and its first waiting item. The caller then has to [`pop`](Self::pop) that
    /// item or [`suspend`](Self::suspend) the shard.
    #[inline]
    pub(super) fn take_turn(&mut self) -> Option<(ShardIndex, &I)> {
        let index = self.turns.find_next(|index| self.shards[index.0].as_ref().map_or(0, |shard| shard.held))?;
        if !self.can_acquire(index) {
            return None;
        }
        self.turns.remove_next();
        Some((index, self.shards[index.0].as_ref()?.queue.peek()?))
    }

    /// Gives the shard whose turn it is no other turn until [`resume`](Self::resume).
    pub(super) fn suspend(&mut self, index: ShardIndex) {
        self.suspended.push(index);
    }

    /// Removes the first waiting item of the shard whose turn it is.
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

    /// Gives the suspended shards another turn.
    pub(super) fn resume(&mut self) {
        self.suspended.drain(..).for_each(|index| self.turns.push(index));
    }

    /// What the step does with its source while its calls are pending, and so many items wait `behind_keys`. While a
    /// slot is free, backpressure on each shard bounds what waits, so that one shard cannot stop the others.
    #[inline]
    pub(super) fn demand(&mut self, behind_keys: usize) -> SourceDemand {
        if self.has_free() || self.waiting + behind_keys < self.prefetch.target_items(Instant::now) {
            return SourceDemand::NewRecords;
        }
        // One shard has all slots. Its own items may always be ready for the next one, so another shard has to queue.
        if self.holders == 1 && self.shard_count() > 1 && self.turns.iter().all(|index| self.held_by(index) > 0) {
            return SourceDemand::NewRecords;
        }
        if self.prefetch.late_streak().min(self.waiting + behind_keys) < MAX_WAITING_ITEMS {
            SourceDemand::InFlightOnly
        } else {
            SourceDemand::Nothing
        }
    }

    /// Drops all items that wait.
    pub(super) fn clear(&mut self) {
        self.turns = SlotTurns::new();
        self.waiting = 0;
        self.suspended.clear();
        for shard in self.shards.iter_mut().flatten() {
            shard.queue = SlotQueue::new();
        }
    }
}

/// What a step takes from its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SourceDemand {
    NewRecords,
    /// The subscription holds back, and the steps in between finish what they have begun.
    InFlightOnly,
    Nothing,
}
