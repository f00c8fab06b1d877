//! Decides which batch a record goes into, and when a batch is ready. This is only bookkeeping: it reads the clock, but
//! never waits.
//!
//! **Per-shard batches fill concurrently,** each with its own deadline. If a batch closed whenever the shard changed,
//! many quiet shards would produce a batch for every small page. Batches are yielded in the order of their first
//! records, so a busy shard cannot starve a quiet shard.
//!
//! **A batch grows until it is taken,** even past its deadline. A full batch applies backpressure to its shard, so that
//! further records stay in their pages (B1).
//!
//! **A sink that stores positions receives whole records in shard order** (Z4). Its batches therefore end only between
//! two records, and also end at each change of key.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::batch::Batch;
use crate::{
    adapters::delivery_fn::{DeliveryFn, KeyHash},
    config::timing::ASSIGNMENT_RECHECK_INTERVAL,
    delivery::{
        Delivery,
        step::{
            Assignment, Buffered, CaughtPanic, FlushRequests, ResequenceStage, ShardHandle, StepEvent, StoppedShards,
        },
    },
};

/// The number of small batches ended by a change of key after which a warning is logged. A batch is small if it has at
/// most a tenth of the batch size.
const SMALL_GROUPS_WARN_THRESHOLD: u64 = 20;

/// Whether a batch may hold records of several shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Grouping {
    Mixed,
    /// Each batch holds records from one generation of one shard, so they all share a lease.
    ByShard,
}

/// A batch that has not been taken yet. It holds at least one record.
#[derive(Debug)]
struct WaitingBatch<T> {
    opened_at: Instant,
    /// The records. Their hold keeps a bounded read open until the batch is yielded.
    buffered: Buffered<Vec<Delivery<T>>>,
    key: Option<KeyHash>,
    weight: usize,
    /// Whether the batch accepts no more records.
    is_closed: bool,
}

impl<T> WaitingBatch<T> {
    fn first(&self) -> &Delivery<T> {
        &self.buffered.records[0]
    }

    fn len(&self) -> usize {
        self.buffered.records.len()
    }

    /// Returns a shard handle for each run of consecutive records from the same shard. A shard can appear more than
    /// once.
    fn shards(&self) -> impl Iterator<Item = &ShardHandle> {
        let runs = self.buffered.records.chunk_by(|one, next| one.handle().shares_shard(next.handle()));
        runs.map(|run| run[0].handle())
    }

    /// Closes the batch to further records, and applies backpressure to the shard of its first record until the batch
    /// is taken.
    fn close(&mut self, stopped: &StoppedShards) {
        self.is_closed = true;
        self.buffered.hold.stop_shard(self.buffered.records[0].handle(), stopped);
    }

    fn is_due(&self, max_wait: Duration, now: Instant) -> bool {
        self.is_closed || now - self.opened_at >= max_wait
    }

    fn is_flush_requested(&self, flush: FlushRequests) -> bool {
        flush.any() && self.shards().any(|shard| flush.includes(shard))
    }

    /// Returns whether the batch should be yielded early because something is waiting for its records:
    /// `max_buffered_bytes` is reached, a bounded read is about to end, or a shard is ending or being handed over.
    ///
    /// The shards are only checked if `max_wait` is long, because a short wait ends soon anyway.
    fn is_awaited(&self, max_wait: Duration) -> bool {
        self.buffered.hold.blocks_subscription()
            || max_wait > ASSIGNMENT_RECHECK_INTERVAL
                && self.shards().any(|shard| shard.assignment() != Assignment::Active)
    }
}

/// The state of the source stream, which determines whether an unfinished batch is yielded.
#[derive(Clone, Copy, Debug)]
pub(super) enum BatchSourceStatus {
    /// The source may have more records ready.
    Active,
    /// The source has no record ready. Holds the flush requests of subscriptions that are waiting for the outcomes of
    /// their deliveries.
    Idle(FlushRequests),
    Ended,
}

#[derive(Debug)]
pub(super) struct BatchBuilder<T> {
    pub(super) size: usize,
    pub(super) max_wait: Duration,
    pub(super) grouping: Grouping,
    /// The maximum weight of a batch, and the user's function that weighs a delivery.
    pub(super) weight_limit: Option<(usize, DeliveryFn<T, usize>)>,
    /// The maximum number of open batches, and the user's function that returns a delivery's key.
    pub(super) group_by: Option<(usize, DeliveryFn<T, KeyHash>)>,
    /// The batches, ordered by the arrival of their first records, and therefore also by deadline.
    waiting: VecDeque<WaitingBatch<T>>,
    /// The index in `waiting` of the batch that received the most recent record. It may be stale once a batch is
    /// removed.
    last_index: usize,
    small_groups: u64,
    stopped: StoppedShards,
}

impl<T> BatchBuilder<T> {
    pub(super) fn new(size: usize, max_wait: Duration, grouping: Grouping, stopped: StoppedShards) -> Self {
        Self {
            size,
            max_wait,
            grouping,
            weight_limit: None,
            group_by: None,
            waiting: VecDeque::new(),
            last_index: 0,
            small_groups: 0,
            stopped,
        }
    }

    /// Adds a record or a part to its batch. Returns `true` if that closed a batch.
    #[inline]
    pub(super) fn add(&mut self, delivery: Delivery<T>) -> bool {
        // Fast path: most records follow another record from the same page, and need no key or weight.
        if !self.runs_user_code()
            && !delivery.is_redelivery()
            && let Some(waiting) = self.waiting.get_mut(self.last_index).filter(|waiting| waiting.len() + 1 < self.size)
            && let Some(last) = waiting.buffered.records.last()
            && !waiting.is_closed
            && last.handle().shares_generation(delivery.handle())
        {
            waiting.buffered.push(delivery);
            return false;
        }
        self.add_slow_path(delivery)
    }

    /// Adds a delivery after computing its key and weight and selecting its batch. Returns `true` if that closed a
    /// batch. If the user's key or weight function panics, the delivery is nacked instead.
    fn add_slow_path(&mut self, mut delivery: Delivery<T>) -> bool {
        let (key, weight) = match self.key_and_weight(&delivery) {
            Ok(measures) => measures,
            Err(panicked) => {
                panicked.nack(delivery);
                return false;
            }
        };
        if let Some([hash, _]) = key
            && delivery.stage() != ResequenceStage::SINK
        {
            delivery.mark_regrouped();
            delivery.mark_in_group((hash >> 32) as u32);
        }
        if delivery.is_probe_for_position_sink() {
            delivery.stop_probe();
            return false;
        }
        // These must not fail because of another record.
        if delivery.is_probe() || delivery.is_last_retry() {
            self.open_batch(&delivery, key, self.find_open_batch(&delivery, key));
            self.waiting[self.last_index].buffered.push(delivery);
            self.waiting[self.last_index].close(&self.stopped);
            return true;
        }
        let closed_other = self.select_batch(&delivery, key, 1, weight);
        self.waiting[self.last_index].buffered.push(delivery);
        self.add_weight(weight) || closed_other
    }

    /// Adds all parts of one record. Returns `true` if that closed a batch.
    ///
    /// For a sink that stores positions, the parts with the same key go into the same batch, even if they exceed its
    /// limits.
    pub(super) fn add_parts(&mut self, mut parts: Vec<Delivery<T>>) -> bool {
        if parts.first().is_none_or(|first| first.stage() != ResequenceStage::SINK) {
            return parts.into_iter().map(|part| self.add(part)).filter(|closed_batch| *closed_batch).count() > 0;
        }
        let mut groups = Vec::<(Option<KeyHash>, usize, Vec<_>)>::new();
        let measure = |(index, part)| self.key_and_weight(part).map_err(|panicked| (index, panicked));
        let measures = match parts.iter().enumerate().map(measure).collect::<Result<Vec<_>, _>>() {
            Ok(measures) => measures,
            Err((index, panicked)) => {
                panicked.nack(parts.remove(index));
                drop(Buffered::new(Batch::from_deliveries(parts)));
                return false;
            }
        };
        for (part, (key, weight)) in parts.into_iter().zip(measures) {
            match groups.iter_mut().rfind(|(group_key, ..)| *group_key == key) {
                Some((_, sum, group)) => {
                    *sum = sum.saturating_add(weight);
                    group.push(part);
                }
                None => groups.push((key, weight, vec![part])),
            }
        }
        let (spans_groups, mut closed_batch) = (groups.len() > 1, false);
        for (key, weight, mut group) in groups {
            group.iter_mut().filter(|_| spans_groups).for_each(Delivery::mark_regrouped);
            closed_batch |= self.select_batch(&group[0], key, group.len(), weight);
            for part in group {
                self.waiting[self.last_index].buffered.push(part);
            }
            closed_batch |= self.add_weight(weight);
        }
        closed_batch
    }

    /// Calls the user's key and weight functions. The key is `None` without `group_by`, and the weight is 0 without a
    /// weight limit.
    fn key_and_weight(&self, delivery: &Delivery<T>) -> Result<(Option<KeyHash>, usize), CaughtPanic> {
        let weight = self.weight_limit.as_ref().map_or(Ok(0), |(_, weigh)| weigh.call(delivery))?;
        let key = self.group_by.as_ref().map(|(_, key)| key.call(delivery)).transpose()?;
        Ok((key, weight))
    }

    fn max_weight(&self) -> usize {
        self.weight_limit.as_ref().map_or(usize::MAX, |(limit, _)| *limit)
    }

    /// Points `last_index` at a batch that can take `len` deliveries with this `key` and total `weight`, and opens a
    /// new batch if necessary. `first` is the first of these deliveries. Returns `true` if that closed another batch.
    fn select_batch(&mut self, first: &Delivery<T>, key: Option<KeyHash>, len: usize, weight: usize) -> bool {
        let fits = |waiting: &WaitingBatch<T>| {
            waiting.key == key
                && waiting.len() + len <= self.size
                && weight <= self.max_weight().saturating_sub(waiting.weight)
                && (self.grouping == Grouping::Mixed || waiting.first().handle().shares_generation(first.handle()))
        };
        match self.find_open_batch(first, key) {
            Some(index) if fits(&self.waiting[index]) => {
                self.last_index = index;
                false
            }
            candidate => self.open_batch(first, key, candidate),
        }
    }

    /// Opens a new batch for `first`. Closes `candidate`, the open batch that could not take the record, or else the
    /// oldest open batch if `max_groups` is reached. Returns `true` if a batch was closed.
    fn open_batch(&mut self, first: &Delivery<T>, key: Option<KeyHash>, candidate: Option<usize>) -> bool {
        if candidate.is_some_and(|index| self.waiting[index].key != key && self.waiting[index].len() <= self.size / 10)
        {
            self.small_groups += 1;
            if self.small_groups == SMALL_GROUPS_WARN_THRESHOLD {
                first.handle().report(StepEvent::SmallGroups);
            }
        }
        let displaced =
            candidate.or_else(|| self.batch_to_evict()).inspect(|index| self.waiting[*index].close(&self.stopped));
        self.last_index = self.waiting.len();
        let mut buffered = Buffered::default();
        buffered.hold.keep_read_open(first.handle());
        self.waiting.push_back(WaitingBatch { opened_at: Instant::now(), buffered, key, weight: 0, is_closed: false });
        displaced.is_some()
    }

    /// Adds `weight` to the batch at `last_index`, and closes that batch if it has reached its size or weight limit.
    /// Returns whether the batch is closed.
    fn add_weight(&mut self, weight: usize) -> bool {
        let max_weight = self.max_weight();
        let waiting = &mut self.waiting[self.last_index];
        waiting.weight = waiting.weight.saturating_add(weight);
        if waiting.len() >= self.size || waiting.weight >= max_weight {
            waiting.close(&self.stopped);
        }
        waiting.is_closed
    }

    /// Lets the shard with this serial number deliver up to its bounds although it has full batches. Used while the
    /// sink waits for earlier records that are held elsewhere (Z4).
    pub(super) fn lift_backpressure(&mut self, shard: usize) {
        for waiting in self.waiting.iter_mut().filter(|waiting| waiting.first().handle().key().shard == shard) {
            waiting.buffered.hold.lift_backpressure();
        }
    }

    /// Returns whether adding a record calls a key or weight function of the user, which may take arbitrarily long.
    pub(super) fn runs_user_code(&self) -> bool {
        self.weight_limit.is_some() || self.group_by.is_some()
    }

    /// Returns the index of the oldest open batch if `max_groups` batches are already open, and logs a warning in that
    /// case. The caller closes that batch, so that it is yielded early and a further `group_by` key can open a batch.
    /// Returns `None` if another batch may be opened.
    fn batch_to_evict(&self) -> Option<usize> {
        let (max_groups, _) = self.group_by.as_ref()?;
        let mut open = self.waiting.iter().enumerate().filter(|(_, waiting)| !waiting.is_closed);
        let (index, oldest) = open.next().filter(|_| 1 + open.count() >= *max_groups)?;
        oldest.first().handle().report(StepEvent::TooManyGroups(*max_groups));
        Some(index)
    }

    /// Returns whether any closed batch can be taken. `is_free` receives the first record of a batch, and returns
    /// whether the caller can accept that batch.
    pub(super) fn has_closed_batch(&self, is_free: impl Fn(&Delivery<T>) -> bool) -> bool {
        self.waiting.iter().any(|waiting| waiting.is_closed && is_free(waiting.first()))
    }

    pub(super) fn closed_count(&self, is_free: impl Fn(&Delivery<T>) -> bool) -> usize {
        self.waiting.iter().filter(|waiting| waiting.is_closed && is_free(waiting.first())).count()
    }

    pub(super) fn take_ready(
        &mut self,
        source_status: BatchSourceStatus,
        is_free: impl Fn(&Delivery<T>) -> bool,
    ) -> Option<Batch<T>> {
        let now = Instant::now();
        let is_ready = |waiting: &WaitingBatch<T>| match source_status {
            BatchSourceStatus::Active => waiting.is_due(self.max_wait, now),
            BatchSourceStatus::Idle(flush) => {
                waiting.is_due(self.max_wait, now)
                    || waiting.is_flush_requested(flush)
                    || waiting.is_awaited(self.max_wait)
            }
            BatchSourceStatus::Ended => true,
        };
        let index = self.waiting.iter().position(|waiting| is_free(waiting.first()) && is_ready(waiting))?;
        self.waiting.remove(index).map(|mut waiting| Batch::from_deliveries(waiting.buffered.take()))
    }

    /// Returns the deadline of the oldest batch whose first record satisfies `is_free`. Returns `None` if there is no
    /// such batch, or if `max_wait` is so long that the deadline overflows.
    pub(super) fn next_deadline(&self, is_free: impl Fn(&Delivery<T>) -> bool) -> Option<Instant> {
        self.waiting.iter().find(|waiting| is_free(waiting.first()))?.opened_at.checked_add(self.max_wait)
    }

    /// Returns the shard of the first record in the batch at `last_index`. That is the batch that received the most
    /// recent record, or a later batch if a batch has been taken since.
    pub(super) fn last_shard(&self) -> Option<&ShardHandle> {
        self.waiting.get(self.last_index).map(|waiting| waiting.first().handle())
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Drops the batches whose first record's shard satisfies `predicate`. That nacks their records without using an
    /// attempt, since no handler has seen them.
    pub(super) fn nack_matching(&mut self, predicate: impl Fn(&ShardHandle) -> bool) {
        self.waiting.retain(|waiting| !predicate(waiting.first().handle()));
    }

    /// Returns the index of the open batch that this delivery belongs to, ignoring size and weight. Records arrive in
    /// runs from the same shard, so the most recently used batch is tried first.
    ///
    /// For a sink that stores positions, an open batch matches whatever its key, so that the caller closes it when the
    /// key changes.
    fn find_open_batch(&self, delivery: &Delivery<T>, key: Option<KeyHash>) -> Option<usize> {
        let accepts = |waiting: &WaitingBatch<T>| {
            !waiting.is_closed
                && (waiting.key == key || delivery.stage() == ResequenceStage::SINK)
                && (self.grouping == Grouping::Mixed || waiting.first().handle().shares_shard(delivery.handle()))
        };
        let last = Some(self.last_index).filter(|last| self.waiting.get(*last).is_some_and(accepts));
        last.or_else(|| self.waiting.iter().position(accepts))
    }
}
