//! Buffers the parts of `split_each` while a downstream step is full or has stopped their shard (B10, B11).
//!
//! Each shard's parts stay in order, and other shards can overtake a stopped shard.

use std::{
    collections::VecDeque,
    task::{Context, Poll, ready},
    vec,
};

use tokio::time::Instant;

use crate::{
    adapters::concurrent::prefetch::{self, Prefetch},
    config::timing::ASSIGNMENT_RECHECK_INTERVAL,
    delivery::{
        Delivery,
        step::{
            Assignment, Buffered, MAX_WAITING_ITEMS, RecordId, ShardHandle, StepEvent, StoppedShards, nack_unstarted,
            poll_scope,
        },
    },
    util::timer::Timer,
};

/// The held parts of one shard. Never empty.
struct ShardParts<U> {
    /// The shard handle of the latest record.
    shard: ShardHandle,
    parts: Buffered<VecDeque<Delivery<U>>>,
    /// The latest record of which a part may already have been yielded.
    last_started: RecordId,
    /// Whether an upstream step has yielded another record although the shard was held back. If so, busy keys
    /// downstream do not stop these parts: the parts of one record usually share a key, so a keyed step runs calls
    /// concurrently only if it receives parts of several records.
    has_late_record: bool,
}

impl<U> ShardParts<U> {
    /// During a close or a hand-over, nacks the parts of records that have not started, because no downstream step
    /// would start them any more (B1). Yielding them would only keep the steps in between busy.
    fn nack_unstarted_if_draining(&mut self) {
        if self.shard.assignment() != Assignment::Draining || !self.shard.can_settle() {
            return;
        }
        for part in self.parts.take() {
            if part.handle().key().record_id <= self.last_started {
                self.parts.records.push_back(part);
            } else {
                nack_unstarted(part);
            }
        }
    }
}

/// The parts that `split_each` holds back, grouped by shard. Dropping this nacks the parts.
pub(super) struct HeldParts<U> {
    /// The shards with held parts, in round-robin order.
    shards: VecDeque<ShardParts<U>>,
    /// The parts that are yielded regardless of downstream backpressure.
    released: Buffered<VecDeque<Delivery<U>>>,
    len: usize,
    /// Whether the input has ended. The end is passed on after the held parts.
    pub(super) has_ended: bool,
    stopped: StoppedShards,
    /// The prefetch target. It is tracked here because the split hides from downstream steps that the upstream steps
    /// need time to yield again.
    prefetch: Prefetch,
    /// The maximum prefetch, in bytes as stored in the stream. The parts of one record may exceed this limit.
    pub(super) max_prefetch_bytes: Option<usize>,
    /// `max_prefetch_bytes` as a number of parts, at the size of the latest parts. At least the number of parts in the
    /// latest record.
    max_prefetch_parts: usize,
    recheck_at: Option<Instant>,
    timer: Timer,
}

impl<U> Drop for HeldParts<U> {
    // Warn, because a program that always ends in the middle of the same record would silently make no progress. After
    // the end of the input, the step that gives up has already warned.
    fn drop(&mut self) {
        if !self.has_ended
            && let Some(held) = self.shards.front()
        {
            held.shard.report(StepEvent::DroppedParts(self.len));
        }
    }
}

impl<U> HeldParts<U> {
    /// Creates the empty buffer in which `split_each` holds parts while downstream steps cannot accept them.
    pub(super) fn new(stopped: StoppedShards) -> Self {
        Self {
            shards: VecDeque::new(),
            released: Buffered::default(),
            len: 0,
            has_ended: false,
            stopped,
            prefetch: Prefetch::default(),
            max_prefetch_bytes: None,
            max_prefetch_parts: usize::MAX,
            recheck_at: None,
            timer: Timer::default(),
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Accepts the parts of a record from the input. Returns the parts if they can bypass the queue. Otherwise stores
    /// them and returns an empty iterator.
    pub(super) fn admit(&mut self, parts: Vec<Delivery<U>>) -> vec::IntoIter<Delivery<U>> {
        let Some(first) = parts.first() else { return parts.into_iter() };
        // A keyed step resumes a key once the first part of a redelivery is done, so later records would overtake a
        // sibling that is still held here. So release all these parts together, after the parts that are held for their
        // shard (A9).
        if first.is_redelivery() {
            self.release(|shard| shard.shares_shard(first.handle()));
            self.len += parts.len();
            self.released.records.extend(parts);
            return vec::IntoIter::default();
        }
        if !self.is_held_back(first.handle()) {
            self.prefetch.reset_late_streak();
        }
        if self.len == 0 && self.prefetch.target_items(Instant::now) == 0 {
            return parts.into_iter();
        }
        self.push(parts.into_iter());
        vec::IntoIter::default()
    }

    /// Returns whether this step or a downstream step has stopped `shard`, or a downstream step is full.
    fn is_held_back(&self, shard: &ShardHandle) -> bool {
        self.stopped.contains(shard) || poll_scope::is_shard_held_back(shard)
    }

    /// Holds the parts of one record. Applies backpressure to their shard if it then has more held parts than the
    /// prefetch target.
    pub(super) fn push(&mut self, parts: vec::IntoIter<Delivery<U>>) {
        let Some(shard) = parts.as_slice().first().map(|first| first.handle().clone()) else { return };
        self.len += parts.len();
        // Always count the parts as late. A download before the split may have a single slot and so never yield late,
        // but with a prefetch of one record it still overlaps with the work on the parts. Counting at most `MAX_ITEMS`
        // parts keeps a single large record from triggering `is_overfull`.
        self.prefetch.record_arrival(parts.len().min(prefetch::MAX_ITEMS), true);
        if let Some(bytes) = self.max_prefetch_bytes {
            self.max_prefetch_parts = (bytes / parts.as_slice()[0].bytes().max(1)).max(parts.len());
        }
        let known = self.shards.iter().position(|held| held.shard.shares_generation(&shard));
        let is_late = known.is_some() && self.is_held_back(&shard);
        let index = known.unwrap_or_else(|| {
            self.shards.push_back(ShardParts {
                shard: shard.clone(),
                parts: Buffered::default(),
                last_started: shard.key().record_id,
                has_late_record: false,
            });
            self.shards.len() - 1
        });
        let held = &mut self.shards[index];
        held.has_late_record |= is_late;
        held.parts.records.extend(parts);
        held.parts.hold.keep_read_open(&shard);
        if held.parts.records.len() > self.prefetch.target_items(Instant::now).min(self.max_prefetch_parts) {
            held.parts.hold.stop_shard(&shard, &self.stopped);
        }
        if held.shard.key().precedes(&shard.key()) {
            held.shard = shard;
        }
    }

    /// Counts a yielded part towards the prefetch rate, whether or not the part was held.
    #[inline]
    pub(super) fn record_yield(&mut self) {
        self.prefetch.record_completion();
    }

    /// Removes the next part that may be yielded, starting with the released parts. If downstream steps hold all parts
    /// back, returns `None` and registers the task to be woken once they accept a part.
    pub(super) fn pop(&mut self, cx: &Context<'_>) -> Option<Delivery<U>> {
        if let Some(part) = self.released.records.pop_front() {
            self.len -= 1;
            return Some(part);
        }
        if poll_scope::poll_held_back(cx) {
            return None;
        }
        // Skip a paused shard too: a downstream step would nack its part, and all parts of the record would be
        // redelivered.
        let can_yield = |held: &ShardParts<U>| {
            !poll_scope::poll_stopped(&held.shard, held.has_late_record, cx) && !held.shard.is_suspended()
        };
        let turn = self.shards.iter().position(can_yield)?;
        self.shards.rotate_left(turn);
        let ShardParts { parts, last_started, .. } = &mut self.shards[0];
        let part = parts.records.pop_front()?;
        *last_started = part.handle().key().record_id.max(*last_started);
        self.len -= 1;
        if parts.records.is_empty() {
            self.shards.pop_front();
        } else if parts.records.len() <= self.prefetch.target_items(Instant::now).min(self.max_prefetch_parts) {
            parts.hold.lift_backpressure();
        }
        Some(part)
    }

    /// Returns whether so few parts are ready to be yielded that the upstream steps have to start new work now. If so,
    /// `split_each` polls its source before it yields another held part.
    pub(super) fn needs_refill(&mut self) -> bool {
        let prefetch = self.prefetch.target_items(Instant::now).min(self.max_prefetch_parts);
        if prefetch == 0 || !self.released.records.is_empty() || poll_scope::is_held_back() {
            return false;
        }
        let ready = self.shards.iter().filter(|held| !poll_scope::is_shard_held_back(&held.shard));
        ready.map(|held| held.parts.records.len()).sum::<usize>() <= prefetch
    }

    /// Returns whether to stop polling the input, because it has yielded `MAX_WAITING_ITEMS` parts while a downstream
    /// step is full.
    pub(super) fn is_overfull(&self) -> bool {
        poll_scope::is_held_back() && self.prefetch.late_streak().min(self.len) >= MAX_WAITING_ITEMS
    }

    /// Releases the parts of the shards that match `predicate`, so that they are yielded regardless of downstream
    /// backpressure. Releasing does not settle or drop a part: it moves the part to the queue that `pop` empties first.
    pub(super) fn release(&mut self, predicate: impl Fn(&ShardHandle) -> bool) {
        self.shards.retain_mut(|held| {
            if predicate(&held.shard) {
                self.released.records.append(&mut held.parts.records);
            }
            !held.parts.records.is_empty()
        });
    }

    /// Stops holding the parts of shards that are leaving. During a drain, nacks the records that have not started. The
    /// remaining parts are released, and downstream steps decide which of the started records to finish (B1).
    pub(super) fn release_leaving(&mut self) {
        for held in &mut self.shards {
            self.len -= held.parts.records.len();
            held.nack_unstarted_if_draining();
            self.len += held.parts.records.len();
        }
        self.release(|shard| !shard.assignment().allows_new_work());
    }

    /// Releases all parts after an error of the input, and records that the error has overtaken them.
    pub(super) fn release_after_error(&mut self) {
        self.shards.iter().for_each(|held| held.shard.mark_overtaken_by_error());
        self.release(|_| true);
    }

    /// Waits for the recheck timer, then releases the held parts of shards that are leaving and returns `Ready`. The
    /// timer is needed because `split_each` is not notified when a shard leaves.
    pub(super) fn poll_recheck(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let at = *self.recheck_at.get_or_insert_with(|| Instant::now() + ASSIGNMENT_RECHECK_INTERVAL);
        ready!(self.timer.poll(at, cx));
        self.recheck_at = None;
        self.release_leaving();
        Poll::Ready(())
    }
}
