//! Which batch a record goes into, and when a batch is done. Bookkeeping only: it reads the clock and waits for
//! nothing.
//!
//! **Batches by shard are filled in parallel,** each with a deadline. Closing a batch whenever the shard changes would
//! make one batch of each small page of many quiet shards. Batches go out in the order of their first records, so a
//! busy shard keeps no quiet one waiting.
//!
//! **A batch grows until it is taken,** also past its deadline. A full one applies backpressure to its shard, so that
//! the next records stay in their pages (B1).
//!
//! **A sink that stores positions gets whole records in their order** (Z4). So a batch for it ends between two records,
//! and at each change of key.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::batch::Batch;
use crate::{
    adapters::delivery_fn::{DeliveryFn, KeyHash},
    config::timing::ASSIGNMENT_RECHECK,
    delivery::{
        Delivery,
        step::{
            Assignment, Buffered, CaughtPanic, FlushRequests, ResequenceStage, ShardHandle, StepEvent, StoppedShards,
        },
    },
};

/// After this many small batches that a change of key has ended, a warning says so.
const SMALL_GROUPS_WARN_THRESHOLD: u64 = 20;

/// Whether a batch may hold records of several shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Grouping {
    Mixed,
    /// Records of one shard and one generation of it, so all under one lease.
    ByShard,
}

/// A batch that nobody has taken. It holds at least one record.
#[derive(Debug)]
struct WaitingBatch<T> {
    opened_at: Instant,
    /// A bounded read stays open until its last records are in a batch that was yielded.
    buffered: Buffered<Vec<Delivery<T>>>,
    key: Option<KeyHash>,
    weight: usize,
    /// The batch takes no more records.
    is_closed: bool,
}

impl<T> WaitingBatch<T> {
    fn first(&self) -> &Delivery<T> {
        &self.buffered.records[0]
    }

    fn len(&self) -> usize {
        self.buffered.records.len()
    }

    /// The shards of the batch: one handle for each run of records of a shard.
    fn shards(&self) -> impl Iterator<Item = &ShardHandle> {
        let runs = self.buffered.records.chunk_by(|one, next| one.handle().shares_shard(next.handle()));
        runs.map(|run| run[0].handle())
    }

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

    /// Whether a bound, a hand-over, the end of a shard or the end of the stream waits for its records.
    fn is_awaited(&self, max_wait: Duration) -> bool {
        self.buffered.hold.blocks_subscription()
            || max_wait > ASSIGNMENT_RECHECK && self.shards().any(|shard| shard.assignment() != Assignment::Active)
    }
}

/// What the source of the records does, which decides whether an unfinished batch goes out.
#[derive(Clone, Copy, Debug)]
pub(super) enum BatchSourceStatus {
    /// The source may have more records ready.
    Active,
    /// The source has no record now. The subscriptions that made these requests wait for the outcomes of their
    /// deliveries.
    Idle(FlushRequests),
    Ended,
}

/// The batches that are being filled, or wait to be taken.
#[derive(Debug)]
pub(super) struct BatchBuilder<T> {
    pub(super) size: usize,
    pub(super) max_wait: Duration,
    pub(super) grouping: Grouping,
    /// The most weight of a batch.
    pub(super) weight_limit: Option<(usize, DeliveryFn<T, usize>)>,
    /// The most open batches.
    pub(super) group_by: Option<(usize, DeliveryFn<T, KeyHash>)>,
    /// In the order of their first records, so also in the order in which they are due.
    waiting: VecDeque<WaitingBatch<T>>,
    /// The index of the batch that got the last record.
    last_index: usize,
    /// How many batches have ended small, at a change of key.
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

    /// Adds a record or a part. True if that closes a batch.
    #[inline]
    pub(super) fn add(&mut self, delivery: Delivery<T>) -> bool {
        // Most records follow one of their page, and nothing is measured.
        if !self.runs_user_code()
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

    fn add_slow_path(&mut self, mut delivery: Delivery<T>) -> bool {
        let (key, weight) = match self.key_and_weight(&delivery) {
            Ok(measures) => measures,
            Err(panicked) => {
                panicked.nack(delivery);
                return false;
            }
        };
        if key.is_some() && delivery.stage() != ResequenceStage::SINK {
            delivery.mark_regrouped();
        }
        let closed_other = self.select_batch(&delivery, key, 1, weight);
        self.waiting[self.last_index].buffered.push(delivery);
        self.add_weight(weight) || closed_other
    }

    /// Adds the parts of a record. For a sink that stores positions, they stay together as far as their keys allow.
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

    fn key_and_weight(&self, delivery: &Delivery<T>) -> Result<(Option<KeyHash>, usize), CaughtPanic> {
        let weight = self.weight_limit.as_ref().map_or(Ok(0), |(_, weigh)| weigh.call(delivery))?;
        let key = self.group_by.as_ref().map(|(_, key)| key.call(delivery)).transpose()?;
        Ok((key, weight))
    }

    fn max_weight(&self) -> usize {
        self.weight_limit.as_ref().map_or(usize::MAX, |(limit, _)| *limit)
    }

    /// Makes `last` the batch for this many deliveries, of which this is the first. True if that closes another one.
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

    /// Begins a batch, and closes the one that it displaces. True if there is one.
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

    /// Adds weight to the batch that got the last record. True if it is full.
    fn add_weight(&mut self, weight: usize) -> bool {
        let max_weight = self.max_weight();
        let waiting = &mut self.waiting[self.last_index];
        waiting.weight = waiting.weight.saturating_add(weight);
        if waiting.len() >= self.size || waiting.weight >= max_weight {
            waiting.close(&self.stopped);
        }
        waiting.is_closed
    }

    /// Lets a shard deliver up to its bounds although it has full batches: the sink waits for something else (Z4).
    pub(super) fn lift_backpressure(&mut self, shard: usize) {
        for waiting in self.waiting.iter_mut().filter(|waiting| waiting.first().handle().key().shard == shard) {
            waiting.buffered.hold.lift_backpressure();
        }
    }

    /// Whether adding a record runs code of the user, which may take any time.
    pub(super) fn runs_user_code(&self) -> bool {
        self.weight_limit.is_some() || self.group_by.is_some()
    }

    /// The oldest open batch, if there is no room for another one.
    fn batch_to_evict(&self) -> Option<usize> {
        let (max_groups, _) = self.group_by.as_ref()?;
        let mut open = self.waiting.iter().enumerate().filter(|(_, waiting)| !waiting.is_closed);
        let (index, oldest) = open.next().filter(|_| 1 + open.count() >= *max_groups)?;
        oldest.first().handle().report(StepEvent::TooManyGroups(*max_groups));
        Some(index)
    }

    /// Whether a closed batch can be taken. `is_free` gets the first record of a batch.
    pub(super) fn has_closed(&self, is_free: impl Fn(&Delivery<T>) -> bool) -> bool {
        self.waiting.iter().any(|waiting| waiting.is_closed && is_free(waiting.first()))
    }

    /// How many closed batches can be taken.
    pub(super) fn closed_count(&self, is_free: impl Fn(&Delivery<T>) -> bool) -> usize {
        self.waiting.iter().filter(|waiting| waiting.is_closed && is_free(waiting.first())).count()
    }

    /// The first free batch that is to go out now.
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

    /// When the first free batch is due. None if there is none, or if it waits without a limit.
    pub(super) fn next_deadline(&self, is_free: impl Fn(&Delivery<T>) -> bool) -> Option<Instant> {
        self.waiting.iter().find(|waiting| is_free(waiting.first()))?.opened_at.checked_add(self.max_wait)
    }

    /// A shard of the batch that got the last record, or of a later one if that was taken.
    pub(super) fn last_shard(&self) -> Option<&ShardHandle> {
        self.waiting.get(self.last_index).map(|waiting| waiting.first().handle())
    }

    /// How many batches the builder holds.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Nacks the batches whose shard `which` chooses: no handler has seen them.
    pub(super) fn nack_matching(&mut self, predicate: impl Fn(&ShardHandle) -> bool) {
        self.waiting.retain(|waiting| !predicate(waiting.first().handle()));
    }

    /// The index of the batch for this record. Records come in runs of one shard, so it tries the last one first.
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
