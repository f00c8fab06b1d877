//! The parts that `split_each` holds back while a later step is full or has stopped their shard (B10, B11).
//!
//! Each shard keeps its order, and the others pass a shard that is stopped.

use std::{
    collections::VecDeque,
    task::{Context, Poll, ready},
    vec,
};

use tokio::time::Instant;

use crate::{
    adapters::concurrent::prefetch::{self, Prefetch},
    config::timing::ASSIGNMENT_RECHECK,
    delivery::{
        Delivery,
        step::{
            Assignment, Buffered, MAX_WAITING_ITEMS, RecordId, ShardHandle, StepEvent, StoppedShards, nack_unstarted,
            poll_scope,
        },
    },
    util::timer::Timer,
};

/// The parts of one shard. There is at least one.
struct ShardParts<U> {
    /// The handle of the latest record.
    shard: ShardHandle,
    parts: Buffered<VecDeque<Delivery<U>>>,
    /// The latest record of which a part may have gone on.
    last_started: RecordId,
    /// An earlier step has yielded a record although the shard was held back. The parts of one record mostly share a
    /// key, so a keyed step runs calls in parallel only if it gets to see those of several records.
    has_late_record: bool,
}

impl<U> ShardParts<U> {
    /// At a close or a hand-over, nacks the records that no later step would start any more (B1). Passing them on would
    /// only keep the steps in between busy.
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

/// Dropping it nacks the parts.
pub(super) struct HeldParts<U> {
    /// In the order of their turns.
    shards: VecDeque<ShardParts<U>>,
    /// The parts that go on whatever later steps ask for.
    released: Buffered<VecDeque<Delivery<U>>>,
    len: usize,
    /// The input has ended, and its end follows the parts.
    pub(super) has_ended: bool,
    stopped: StoppedShards,
    /// Later steps no longer see that the steps before the split need time to yield again, so the lead is kept here.
    prefetch: Prefetch,
    /// The most stored bytes of the lead beyond one record, and how many parts of the latest size that allows.
    pub(super) max_prefetch_bytes: Option<usize>,
    max_prefetch_parts: usize,
    recheck_at: Option<Instant>,
    timer: Timer,
}

impl<U> Drop for HeldParts<U> {
    // A program that always ends amid the same record would make no progress, in silence. After the end of the input,
    // the step that gives up has warned.
    fn drop(&mut self) {
        if !self.has_ended
            && let Some(held) = self.shards.front()
        {
            held.shard.report(StepEvent::DroppedParts(self.len));
        }
    }
}

impl<U> HeldParts<U> {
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

    /// Takes the parts of a record that has come from the input. Returns them if they need not queue.
    pub(super) fn admit(&mut self, parts: Vec<Delivery<U>>) -> vec::IntoIter<Delivery<U>> {
        let Some(first) = parts.first() else { return parts.into_iter() };
        // A keyed step goes on with a key once the first part of a redelivery is done. Later records would overtake a
        // sibling that is still held here, so these parts go on together, behind what their shard holds (A9).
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

    fn is_held_back(&self, shard: &ShardHandle) -> bool {
        self.stopped.contains(shard) || poll_scope::is_shard_held_back(shard)
    }

    /// Holds the parts of a record.
    pub(super) fn push(&mut self, parts: vec::IntoIter<Delivery<U>>) {
        let Some(shard) = parts.as_slice().first().map(|first| first.handle().clone()) else { return };
        self.len += parts.len();
        // A download before the split may have a single slot, and so never yield late. With a lead of one record, it
        // still overlaps the work on the parts. The cap keeps a single large record from making the step overfull.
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

    /// Notes a part that the step yields, held or not.
    #[inline]
    pub(super) fn record_yield(&mut self) {
        self.prefetch.record_completion();
    }

    /// The next part that may go on. Without one, the task is woken once a later step wants one.
    pub(super) fn pop(&mut self, cx: &Context<'_>) -> Option<Delivery<U>> {
        if let Some(part) = self.released.records.pop_front() {
            self.len -= 1;
            return Some(part);
        }
        if poll_scope::poll_held_back(cx) {
            return None;
        }
        // A later step would nack the part of a paused shard, and all parts of its record would come again.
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

    /// Whether so few parts are ready to go on that the steps before the split have to begin new work now.
    pub(super) fn needs_refill(&mut self) -> bool {
        let prefetch = self.prefetch.target_items(Instant::now).min(self.max_prefetch_parts);
        if prefetch == 0 || !self.released.records.is_empty() || poll_scope::is_held_back() {
            return false;
        }
        let ready = self.shards.iter().filter(|held| !poll_scope::is_shard_held_back(&held.shard));
        ready.map(|held| held.parts.records.len()).sum::<usize>() <= prefetch
    }

    /// Whether the input has yielded so many parts although a later step is full that it is polled no more.
    pub(super) fn is_overfull(&self) -> bool {
        poll_scope::is_held_back() && self.prefetch.late_streak().min(self.len) >= MAX_WAITING_ITEMS
    }

    /// Lets the parts of these shards go on.
    pub(super) fn release(&mut self, predicate: impl Fn(&ShardHandle) -> bool) {
        self.shards.retain_mut(|held| {
            if predicate(&held.shard) {
                self.released.records.append(&mut held.parts.records);
            }
            !held.parts.records.is_empty()
        });
    }

    /// Gives up the parts of shards that are leaving. Later steps decide which of the begun records they finish (B1).
    pub(super) fn release_leaving(&mut self) {
        for held in &mut self.shards {
            self.len -= held.parts.records.len();
            held.nack_unstarted_if_draining();
            self.len += held.parts.records.len();
        }
        self.release(|shard| !shard.assignment().allows_new_work());
    }

    /// Lets all parts follow an error of the input, which has overtaken them.
    pub(super) fn release_after_error(&mut self) {
        self.shards.iter().for_each(|held| held.shard.mark_overtaken_by_error());
        self.release(|_| true);
    }

    /// Ready once it has checked for shards that are leaving.
    pub(super) fn poll_recheck(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let at = *self.recheck_at.get_or_insert_with(|| Instant::now() + ASSIGNMENT_RECHECK);
        ready!(self.timer.poll(at, cx));
        self.recheck_at = None;
        self.release_leaving();
        Poll::Ready(())
    }
}
