//! The folds of one generation of one shard (A10).
//!
//! A fold has no place for payloads, so it cannot hold deliveries back as a resequencer does. It cuts the shard
//! instead: a fold that is due is *sealed* at its last record. Later records begin the next fold, and earlier ones that
//! are still under way join the sealed one. It is complete once none of those is left, and then its position is exact.
//!
//! **What a fold has taken, it cannot nack.** If a record comes again after some of its parts went in, the fold is
//! discarded and the shard read again. If that repeats, each record gets its own fold, which can be discarded alone.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use tokio::time::{Duration, Instant};

use crate::{
    config::timing::STRAGGLER_WAIT,
    delivery::{
        AckSet, Delivery,
        step::{
            BlockingRecord, CaughtPanic, FlowControlHold, GapWatch, RecordId, RecordPosition, ResequenceStage,
            ShardHandle, SinkId, StepId, call_guarded, wait_after_input_end,
        },
    },
    position::sink::coverage::{FoldDecision, FoldPredecessor, FoldWait, decide_fold},
    types::sink_position::SinkPosition,
};

/// The result of [`fold_by_shard`](crate::DeliveryStreamExt::fold_by_shard) for some records of one shard.
#[derive(Debug)]
#[non_exhaustive]
pub struct Folded<A> {
    /// What the records were folded into.
    pub value: A,
    /// The duty to settle the records of the fold.
    pub acks: AckSet,
    /// The shard, the epoch and the last record. No other fold of the lease has it, so it can name a file. With
    /// [`resume_from`](crate::KinesisStream::resume_from), store it with the value. Write the folds of a shard in
    /// order, and none that [is superseded](AckSet::is_superseded).
    pub position: SinkPosition,
}

/// When a fold is due.
#[derive(Clone, Copy, Debug)]
pub(super) struct FoldLimits {
    pub(super) max_weight: usize,
    pub(super) max_wait: Duration,
}

/// The open fold of a shard, and the sealed ones before it.
pub(super) struct ShardFolds<A> {
    pub(super) shard: ShardHandle,
    /// Set if the sink stores the positions of the folds.
    sink: Option<SinkId>,
    /// Each record has its own fold.
    pub(super) is_per_record: bool,
    /// A record was nacked for a panic.
    pub(super) has_nacked: bool,
    /// In the order of their last records.
    sealed: VecDeque<Fold<A>>,
    open: Option<Fold<A>>,
    /// The last record of the folds that were yielded.
    last_yielded: Option<RecordId>,
    /// How many folds had only earlier records. All generations count together, because a seek keeps the epoch.
    straggler_count: Arc<AtomicU64>,
    gap_watch: GapWatch,
    hold: FlowControlHold,
}

struct Fold<A> {
    value: A,
    acks: AckSet,
    weight: usize,
    first: RecordId,
    last: RecordId,
    /// When the fold began. For a sealed fold: when it was sealed, or last got a record.
    since: Instant,
}

/// What becomes of the first sealed fold.
enum FoldReadiness {
    /// With the end of the settled records behind it, if the sink stores its position.
    Complete(Option<RecordPosition>),
    Blocked(BlockingRecord),
    Invalid,
}

impl<A> ShardFolds<A> {
    pub(super) fn new<T>(
        first: &Delivery<T>,
        sink: Option<SinkId>,
        is_per_record: bool,
        straggler_count: &Arc<AtomicU64>,
    ) -> Self {
        Self {
            shard: first.handle().clone(),
            sink,
            is_per_record,
            has_nacked: false,
            sealed: VecDeque::new(),
            open: None,
            last_yielded: None,
            straggler_count: Arc::clone(straggler_count),
            gap_watch: GapWatch::default(),
            hold: FlowControlHold::default(),
        }
    }

    pub(super) fn stores_positions(&self) -> bool {
        self.sink.is_some()
    }

    pub(super) fn len(&self) -> usize {
        self.sealed.len() + usize::from(self.open.is_some())
    }

    pub(super) fn has_sealed(&self) -> bool {
        !self.sealed.is_empty()
    }

    /// When the open fold began.
    pub(super) fn open_since(&self) -> Option<Instant> {
        self.open.as_ref().map(|fold| fold.since)
    }

    fn goes_into_open_fold(&self, record_id: RecordId) -> bool {
        !self.is_per_record && self.sealed.back().is_none_or(|fold| fold.last < record_id)
    }

    /// Discards the fold for this record if it holds nothing yet. False if there is no such fold.
    pub(super) fn discard_empty(&mut self, record_id: RecordId) -> bool {
        if self.goes_into_open_fold(record_id) {
            return self.open.take_if(|fold| fold.acks.is_empty()).is_some();
        }
        let index = self.sealed.partition_point(|fold| fold.last < record_id);
        let is_empty = self.sealed.get(index).is_some_and(|fold| fold.last == record_id && fold.acks.is_empty());
        is_empty && self.sealed.remove(index).is_some()
    }

    /// The fold for this record, and whether it is sealed. `init` makes the value of a new one.
    fn fold_for(&mut self, record_id: RecordId, init: impl FnOnce() -> A) -> (&mut Fold<A>, bool) {
        let sink = self.sink.unwrap_or_default();
        let new = || {
            let (value, acks) = (init(), AckSet::for_sink(sink));
            Fold { value, acks, weight: 0, first: record_id, last: record_id, since: Instant::now() }
        };
        if self.goes_into_open_fold(record_id) {
            return (self.open.get_or_insert_with(new), false);
        }
        let index = self.sealed.partition_point(|fold| fold.last < record_id);
        if self.is_per_record && self.sealed.get(index).is_none_or(|fold| fold.last != record_id) {
            self.sealed.insert(index, new());
        }
        self.sealed[index].since = Instant::now();
        (&mut self.sealed[index], true)
    }

    /// Adds a delivery to its fold. Returns whether that is a sealed one, or has just begun.
    ///
    /// If a function of the `step` panics, this returns the delivery. The fold may then be spoilt.
    pub(super) fn add<T, X: std::fmt::Display>(
        &mut self,
        delivery: Delivery<T>,
        (step, limits): (StepId, &FoldLimits),
        init: impl FnOnce(&Delivery<T>) -> A,
        add: impl FnOnce(&mut A, &Delivery<T>) -> Result<usize, X>,
    ) -> Result<bool, (Delivery<T>, CaughtPanic)> {
        let (record_id, has_open) = (delivery.handle().key().record_id, self.open.is_some());
        let folds = &mut *self;
        let added = call_guarded(step, &delivery, || {
            let (fold, is_sealed) = Self::fold_for(folds, record_id, || init(&delivery));
            let weight = add(&mut fold.value, &delivery);
            (fold, is_sealed, weight)
        });
        let (fold, is_sealed, weight) = match added {
            Ok(added) => added,
            Err(panicked) => return Err((delivery, panicked)),
        };
        match weight {
            Ok(weight) => {
                fold.weight = fold.weight.saturating_add(weight);
                (fold.first, fold.last) = (fold.first.min(record_id), fold.last.max(record_id));
                fold.acks.insert(delivery);
            }
            Err(reason) => delivery.reject(reason),
        }
        let is_full = !is_sealed && fold.weight >= limits.max_weight;
        if is_full {
            self.seal();
        }
        Ok(is_sealed || is_full || !has_open)
    }

    /// Discards the fold that holds an earlier attempt of this record. False if it has other records, too, so that the
    /// shard is read again.
    pub(super) fn discard(&mut self, record_id: RecordId) -> bool {
        let holds_only_record = |fold: &Fold<A>| (fold.first, fold.last) == (record_id, record_id);
        let sealed = self.sealed.iter().position(holds_only_record).and_then(|index| self.sealed.remove(index));
        let Some(fold) = sealed.or_else(|| self.open.take_if(|fold| holds_only_record(fold))) else {
            self.shard.rewind();
            return false;
        };
        fold.acks.discard();
        true
    }

    pub(super) fn seal(&mut self) {
        self.sealed.extend(self.open.take().map(|fold| Fold { since: Instant::now(), ..fold }));
    }

    /// Moves the sealed folds that are complete to `closed`. `ended` is when the source has ended.
    pub(super) fn close_completed(
        &mut self,
        closed: &mut VecDeque<Folded<A>>,
        limits: &FoldLimits,
        source_ended_at: Option<Instant>,
    ) {
        let now = Instant::now();
        while let Some(fold) = self.sealed.front() {
            match self.readiness(fold, source_ended_at, now) {
                FoldReadiness::Complete(end) => {
                    closed.extend(self.sealed.pop_front().and_then(|fold| self.finish(fold, end)));
                }
                FoldReadiness::Blocked(obstacle) => {
                    self.report_blocked(&obstacle, now);
                    break;
                }
                FoldReadiness::Invalid => {
                    self.shard.rewind();
                    (self.sealed, self.open) = (VecDeque::new(), None);
                }
            }
        }
        if self.needs_backpressure(limits) {
            self.hold.apply_backpressure(&self.shard);
        } else {
            self.hold.lift_backpressure();
        }
    }

    fn readiness(&self, fold: &Fold<A>, source_ended_at: Option<Instant>, now: Instant) -> FoldReadiness {
        let (stores_positions, redelivers) = (self.sink.is_some(), self.shard.assignment().allows_delivery());
        let decide = |obstacle: &BlockingRecord, waited| {
            let record = match obstacle.stage {
                None if obstacle.sink == self.sink && obstacle.record_id <= fold.last => FoldPredecessor::InOwnSet,
                None => FoldPredecessor::InOtherSet,
                Some(_) if !obstacle.is_nacked => FoldPredecessor::InFlight,
                Some(_) if redelivers => FoldPredecessor::AwaitingRedelivery,
                Some(_) => FoldPredecessor::Abandoned,
            };
            decide_fold(stores_positions, record, waited)
        };
        let passes =
            |obstacle: &BlockingRecord| decide(obstacle, FoldWait::WithinGracePeriod) == FoldDecision::Complete;
        let Ok(reach) = self.shard.reach(passes) else { return FoldReadiness::Invalid };
        let Some(obstacle) = reach.blocker_for(fold.last) else {
            return FoldReadiness::Complete(self.sink.and(reach.last));
        };
        let waited = match source_ended_at {
            Some(since) if now - since >= wait_after_input_end(&self.shard) => FoldWait::FinalTimeout,
            None if now - fold.since < STRAGGLER_WAIT => FoldWait::WithinGracePeriod,
            _ => FoldWait::StragglerTimeout,
        };
        match decide(&obstacle, waited) {
            FoldDecision::Complete => FoldReadiness::Complete(None),
            FoldDecision::Wait => FoldReadiness::Blocked(obstacle),
            FoldDecision::Discard => FoldReadiness::Invalid,
        }
    }

    fn report_blocked(&mut self, obstacle: &BlockingRecord, now: Instant) {
        if let Some(sink) = self.sink {
            self.shard.register_waiting_sink(sink);
            if obstacle.stage.is_some_and(|stage| stage < ResequenceStage::SINK) {
                self.gap_watch.report_wait(&self.shard, obstacle, now);
            }
        }
    }

    /// Whether the sealed folds hold two folds' weight, and more than a resequencer would.
    fn needs_backpressure(&self, limits: &FoldLimits) -> bool {
        let max_in_flight = self.shard.settings().max_in_flight;
        let (weight, items) = self
            .sealed
            .iter()
            .fold((0_usize, 0), |(weight, items), fold| (weight.saturating_add(fold.weight), items + fold.acks.len()));
        self.sealed.len() >= max_in_flight || items >= max_in_flight && weight / 2 >= limits.max_weight
    }

    /// Turns a fold into its result. None if all its records were rejected.
    fn finish(&mut self, Fold { value, mut acks, .. }: Fold<A>, end: Option<RecordPosition>) -> Option<Folded<A>> {
        let (epoch, (record_id, number)) = acks.extend_end(end)?;
        let ordinal = if self.last_yielded < Some(record_id) {
            self.last_yielded = Some(record_id);
            record_id.ordinal()
        } else {
            // The last record of this fold may have ended an earlier fold. No generation has ordinals this low.
            self.straggler_count.fetch_add(1, Relaxed) + 1
        };
        let position = SinkPosition::for_delivery(self.shard.id().clone(), epoch, ordinal, number);
        Some(Folded { value, acks, position })
    }
}
