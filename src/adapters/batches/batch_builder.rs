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
    adapters::measure::{KeyHash, Measure},
    config::timing::ASSIGNMENT_RECHECK,
    delivery::{
        Delivery,
        step::{
            Assignment, Buffered, CaughtPanic, FlushRequests, ResequenceStage, ShardHandle, StepEvent, StoppedShards,
        },
    },
};

/// After this many small batches that a change of key has ended, a warning says so.
const SMALL_GROUPS: u64 = 20;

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
    since: Instant,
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
        self.is_closed || now - self.since >= max_wait
    }

    fn is_flushed(&self, flush: FlushRequests) -> bool {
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
pub(super) enum Supply {
    /// The source may have more records ready.
    Flowing,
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
    pub(super) weights: Option<(usize, Measure<T, usize>)>,
    /// The most open batches.
    pub(super) keys: Option<(usize, Measure<T, KeyHash>)>,
    /// In the order of their first records, so also in the order in which they are due.
    waiting: VecDeque<WaitingBatch<T>>,
    /// The index of the batch that got the last record.
    last: usize,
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
            weights: None,
            keys: None,
            waiting: VecDeque::new(),
            last: 0,
            small_groups: 0,
            stopped,
        }
    }

    /// Adds a record or a part. True if that closes a batch.
    #[inline]
    pub(super) fn add(&mut self, delivery: Delivery<T>) -> bool {
        // Most records follow one of their page, and nothing is measured.
        if !self.calls_the_user()
            && let Some(waiting) = self.waiting.get_mut(self.last).filter(|waiting| waiting.len() + 1 < self.size)
            && let Some(last) = waiting.buffered.records.last()
            && !waiting.is_closed
            && last.handle().shares_generation(delivery.handle())
        {
            waiting.buffered.push(delivery);
            return false;
        }
        self.add_measured(delivery)
    }

    fn add_measured(&mut self, mut delivery: Delivery<T>) -> bool {
        let (key, weight) = match self.measure(&delivery) {
            Ok(measures) => measures,
            Err(panicked) => {
                panicked.nack(delivery);
                return false;
            }
        };
        if key.is_some() && delivery.stage() != ResequenceStage::SINK {
            delivery.mark_regrouped();
        }
        let displaces = self.make_place(&delivery, key, 1, weight);
        self.waiting[self.last].buffered.push(delivery);
        self.weigh_in(weight) || displaces
    }

    /// Adds the parts of a record. For a sink that stores positions, they stay together as far as their keys allow.
    pub(super) fn add_parts(&mut self, mut parts: Vec<Delivery<T>>) -> bool {
        if parts.first().is_none_or(|first| first.stage() != ResequenceStage::SINK) {
            return parts.into_iter().map(|part| self.add(part)).filter(|closes| *closes).count() > 0;
        }
        let mut groups = Vec::<(Option<KeyHash>, usize, Vec<_>)>::new();
        let measure = |(at, part)| self.measure(part).map_err(|panicked| (at, panicked));
        let measures = match parts.iter().enumerate().map(measure).collect::<Result<Vec<_>, _>>() {
            Ok(measures) => measures,
            Err((at, panicked)) => {
                panicked.nack(parts.remove(at));
                drop(Buffered::new(Batch::of(parts)));
                return false;
            }
        };
        for (part, (key, weight)) in parts.into_iter().zip(measures) {
            match groups.iter_mut().rfind(|(own, ..)| *own == key) {
                Some((_, sum, group)) => {
                    *sum = sum.saturating_add(weight);
                    group.push(part);
                }
                None => groups.push((key, weight, vec![part])),
            }
        }
        let (is_cut, mut closes) = (groups.len() > 1, false);
        for (key, weight, mut group) in groups {
            group.iter_mut().filter(|_| is_cut).for_each(Delivery::mark_regrouped);
            closes |= self.make_place(&group[0], key, group.len(), weight);
            for part in group {
                self.waiting[self.last].buffered.push(part);
            }
            closes |= self.weigh_in(weight);
        }
        closes
    }

    fn measure(&self, delivery: &Delivery<T>) -> Result<(Option<KeyHash>, usize), CaughtPanic> {
        let weight = self.weights.as_ref().map_or(Ok(0), |(_, weigh)| weigh.of(delivery))?;
        let key = self.keys.as_ref().map(|(_, key)| key.of(delivery)).transpose()?;
        Ok((key, weight))
    }

    fn most_weight(&self) -> usize {
        self.weights.as_ref().map_or(usize::MAX, |(most, _)| *most)
    }

    /// Makes `last` the batch for this many deliveries, of which this is the first. True if that closes another one.
    fn make_place(&mut self, first: &Delivery<T>, key: Option<KeyHash>, len: usize, weight: usize) -> bool {
        let fits = |waiting: &WaitingBatch<T>| {
            waiting.key == key
                && waiting.len() + len <= self.size
                && weight <= self.most_weight().saturating_sub(waiting.weight)
                && (self.grouping == Grouping::Mixed || waiting.first().handle().shares_generation(first.handle()))
        };
        match self.place(first, key) {
            Some(at) if fits(&self.waiting[at]) => {
                self.last = at;
                false
            }
            place => self.begin(first, key, place),
        }
    }

    /// Begins a batch, and closes the one that it displaces. True if there is one.
    fn begin(&mut self, first: &Delivery<T>, key: Option<KeyHash>, place: Option<usize>) -> bool {
        if place.is_some_and(|at| self.waiting[at].key != key && self.waiting[at].len() <= self.size / 10) {
            self.small_groups += 1;
            if self.small_groups == SMALL_GROUPS {
                first.handle().report(StepEvent::SmallGroups);
            }
        }
        let displaced =
            place.or_else(|| self.oldest_at_the_bound()).inspect(|at| self.waiting[*at].close(&self.stopped));
        self.last = self.waiting.len();
        let mut buffered = Buffered::default();
        buffered.hold.keep_read_open(first.handle());
        self.waiting.push_back(WaitingBatch { since: Instant::now(), buffered, key, weight: 0, is_closed: false });
        displaced.is_some()
    }

    /// Adds weight to the batch that got the last record. True if it is full.
    fn weigh_in(&mut self, weight: usize) -> bool {
        let most = self.most_weight();
        let waiting = &mut self.waiting[self.last];
        waiting.weight = waiting.weight.saturating_add(weight);
        if waiting.len() >= self.size || waiting.weight >= most {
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
    pub(super) fn calls_the_user(&self) -> bool {
        self.weights.is_some() || self.keys.is_some()
    }

    /// The oldest open batch, if there is no room for another one.
    fn oldest_at_the_bound(&self) -> Option<usize> {
        let (most, _) = self.keys.as_ref()?;
        let mut open = self.waiting.iter().enumerate().filter(|(_, waiting)| !waiting.is_closed);
        let (at, oldest) = open.next().filter(|_| 1 + open.count() >= *most)?;
        oldest.first().handle().report(StepEvent::TooManyGroups(*most));
        Some(at)
    }

    /// Whether a closed batch can be taken. `is_free` gets the first record of a batch.
    pub(super) fn has_closed(&self, is_free: impl Fn(&Delivery<T>) -> bool) -> bool {
        self.waiting.iter().any(|waiting| waiting.is_closed && is_free(waiting.first()))
    }

    /// How many closed batches can be taken.
    pub(super) fn closed(&self, is_free: impl Fn(&Delivery<T>) -> bool) -> usize {
        self.waiting.iter().filter(|waiting| waiting.is_closed && is_free(waiting.first())).count()
    }

    /// The first free batch that is to go out now.
    pub(super) fn take(&mut self, supply: Supply, is_free: impl Fn(&Delivery<T>) -> bool) -> Option<Batch<T>> {
        let now = Instant::now();
        let goes = |waiting: &WaitingBatch<T>| match supply {
            Supply::Flowing => waiting.is_due(self.max_wait, now),
            Supply::Idle(flush) => {
                waiting.is_due(self.max_wait, now) || waiting.is_flushed(flush) || waiting.is_awaited(self.max_wait)
            }
            Supply::Ended => true,
        };
        let at = self.waiting.iter().position(|waiting| is_free(waiting.first()) && goes(waiting))?;
        self.waiting.remove(at).map(|mut waiting| Batch::of(waiting.buffered.take()))
    }

    /// When the first free batch is due. None if there is none, or if it waits without a limit.
    pub(super) fn due(&self, is_free: impl Fn(&Delivery<T>) -> bool) -> Option<Instant> {
        self.waiting.iter().find(|waiting| is_free(waiting.first()))?.since.checked_add(self.max_wait)
    }

    /// A shard of the batch that got the last record, or of a later one if that was taken.
    pub(super) fn last_shard(&self) -> Option<&ShardHandle> {
        self.waiting.get(self.last).map(|waiting| waiting.first().handle())
    }

    /// How many batches the builder holds.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Nacks the batches whose shard `which` chooses: no handler has seen them.
    pub(super) fn nack(&mut self, which: impl Fn(&ShardHandle) -> bool) {
        self.waiting.retain(|waiting| !which(waiting.first().handle()));
    }

    /// The index of the batch for this record. Records come in runs of one shard, so it tries the last one first.
    fn place(&self, delivery: &Delivery<T>, key: Option<KeyHash>) -> Option<usize> {
        let takes = |waiting: &WaitingBatch<T>| {
            !waiting.is_closed
                && (waiting.key == key || delivery.stage() == ResequenceStage::SINK)
                && (self.grouping == Grouping::Mixed || waiting.first().handle().shares_shard(delivery.handle()))
        };
        let last = Some(self.last).filter(|last| self.waiting.get(*last).is_some_and(takes));
        last.or_else(|| self.waiting.iter().position(takes))
    }
}
