//! The folds of one generation of one shard (A10).
//!
//! A fold keeps no payloads, so it cannot hold deliveries back as a resequencer does. Instead it divides the shard into
//! ranges: a fold that is due is *sealed* at its last record. Later records start the next fold, and earlier records
//! that are still upstream join the sealed fold. Once no such record is left, the fold is complete and its position is
//! exact.
//!
//! **A record cannot be removed from a fold.** If a record is redelivered after some of its parts were folded, the fold
//! is discarded and the shard is read again. If this happens repeatedly, each record gets a separate fold, which can be
//! discarded without a rewind.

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

/// A completed fold of records from one shard, as yielded by
/// [`fold_by_shard`](crate::DeliveryStreamExt::fold_by_shard).
#[derive(Debug)]
#[non_exhaustive]
pub struct Folded<A> {
    /// The value that the records were folded into.
    pub value: A,
    /// The records of the fold, which you have to settle through this set.
    pub acks: AckSet,
    /// The position of the fold: its shard, epoch and last record.
    ///
    /// No other fold under the same lease has this position, so you can use it to name a file. With
    /// [`resume_from`](crate::KinesisStream::resume_from), store it with the value. Write the folds of a shard in
    /// order, and do not write a fold that [is superseded](AckSet::is_superseded).
    pub position: SinkPosition,
}

/// The weight and the age at which a fold is sealed.
#[derive(Clone, Copy, Debug)]
pub(super) struct FoldLimits {
    pub(super) max_weight: usize,
    pub(super) max_wait: Duration,
}

/// A shard's open fold, and the sealed folds that precede it.
pub(super) struct ShardFolds<A> {
    pub(super) shard: ShardHandle,
    /// Set if the sink stores the positions of the folds.
    sink: Option<SinkId>,
    /// Whether each record gets a separate fold, because the shard's folds were discarded repeatedly.
    pub(super) is_per_record: bool,
    /// Whether a record was nacked because it caused a panic.
    pub(super) has_nacked: bool,
    /// The sealed folds, ordered by their last records.
    sealed: VecDeque<Fold<A>>,
    open: Option<Fold<A>>,
    /// The latest record in any fold that was yielded.
    last_yielded: Option<RecordId>,
    /// Counts the folds that ended at or before `last_yielded`, to give each of them a unique position. All generations
    /// share the counter, because a seek keeps the epoch.
    straggler_count: Arc<AtomicU64>,
    gap_watch: GapWatch,
    hold: FlowControlHold,
}

/// A value that is being accumulated, with the acks and the range of the records in it.
struct Fold<A> {
    value: A,
    acks: AckSet,
    weight: usize,
    first: RecordId,
    last: RecordId,
    /// When the fold was started. For a sealed fold, when it was sealed or last received a record.
    since: Instant,
}

/// Whether the oldest sealed fold can be yielded, has to wait for an earlier record, or has to be discarded.
enum FoldReadiness {
    /// The fold can be yielded. If the sink stores positions, this holds the end of the settled records that follow the
    /// fold, which its position also covers.
    Complete(Option<RecordPosition>),
    /// The fold has to wait for this unsettled record.
    Blocked(BlockingRecord),
    /// The fold can never be completed, so it is discarded and its shard is read again.
    MustDiscard,
}

impl<A> ShardFolds<A> {
    /// Creates the empty set of folds for the shard and generation of `first`, without adding that delivery. `sink` is
    /// set if a sink stores the positions of the folds, and `is_per_record` gives each record a separate fold.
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

    /// Returns when the open fold was started, or `None` if there is no open fold.
    pub(super) fn open_since(&self) -> Option<Instant> {
        self.open.as_ref().map(|fold| fold.since)
    }

    /// Returns whether the record belongs in the open fold, which is the case if it comes after all sealed folds and
    /// folds are not per record.
    fn goes_into_open_fold(&self, record_id: RecordId) -> bool {
        !self.is_per_record && self.sealed.back().is_none_or(|fold| fold.last < record_id)
    }

    /// Discards the fold for this record if that fold holds no records yet. Returns whether a fold was discarded.
    /// Called after `init` or `add` has panicked: an empty fold can be dropped alone, whereas a fold with other records
    /// forces the shard to be read again.
    pub(super) fn discard_empty(&mut self, record_id: RecordId) -> bool {
        if self.goes_into_open_fold(record_id) {
            return self.open.take_if(|fold| fold.acks.is_empty()).is_some();
        }
        let index = self.sealed.partition_point(|fold| fold.last < record_id);
        let is_empty = self.sealed.get(index).is_some_and(|fold| fold.last == record_id && fold.acks.is_empty());
        is_empty && self.sealed.remove(index).is_some()
    }

    /// Returns the fold that this record belongs in, and whether that fold is sealed. If a new fold is needed, `init`
    /// creates its value. A sealed fold has a fixed last record, and only accepts records up to that record, which
    /// arrive late.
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

    /// Adds a delivery to its fold, or rejects it if `add` fails. Returns `true` if the fold is sealed or newly opened,
    /// so that the caller has to schedule a check.
    ///
    /// If `init` or `add` panics, this returns the delivery with the panic. The fold's value may then be corrupted.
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

    /// Discards the fold that holds an earlier attempt of this record, and returns `true`, if that fold has no other
    /// records. Otherwise rewinds the shard and returns `false`. Called when a record that was already folded is
    /// redelivered, because a record cannot be removed from a fold. After `false`, the caller nacks the delivery, which
    /// is read again from the checkpoint.
    pub(super) fn discard_or_rewind(&mut self, record_id: RecordId) -> bool {
        let holds_only_record = |fold: &Fold<A>| (fold.first, fold.last) == (record_id, record_id);
        let sealed = self.sealed.iter().position(holds_only_record).and_then(|index| self.sealed.remove(index));
        let Some(fold) = sealed.or_else(|| self.open.take_if(|fold| holds_only_record(fold))) else {
            self.shard.rewind();
            return false;
        };
        fold.acks.discard();
        true
    }

    /// Seals the open fold, if any, so that later records start a new fold.
    pub(super) fn seal(&mut self) {
        self.sealed.extend(self.open.take().map(|fold| Fold { since: Instant::now(), ..fold }));
    }

    /// Moves the complete folds from the front of the sealed queue to `closed`, and updates the shard's backpressure.
    /// If a fold can never be completed, this discards all folds and rewinds the shard.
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
                FoldReadiness::Blocked(blocker) => {
                    self.report_blocked(&blocker, now);
                    break;
                }
                FoldReadiness::MustDiscard => {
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

    /// Decides whether a sealed fold can be yielded, based on the first unsettled record that its position would pass,
    /// and on how long the fold has waited for that record. The fold is `Blocked` while it has to keep waiting, and
    /// `FoldReadiness::MustDiscard` if it can never be completed, so that it has to be discarded and its shard read
    /// again.
    fn readiness(&self, fold: &Fold<A>, source_ended_at: Option<Instant>, now: Instant) -> FoldReadiness {
        let (stores_positions, redelivers) = (self.sink.is_some(), self.shard.assignment().allows_delivery());
        let decide = |blocker: &BlockingRecord, wait| {
            let record = match blocker.stage {
                None if blocker.sink == self.sink && blocker.record_id <= fold.last => {
                    FoldPredecessor::InFoldOfSameAdapter
                }
                None => FoldPredecessor::InOtherAckSet,
                Some(_) if !blocker.is_nacked => FoldPredecessor::InFlight,
                Some(_) if redelivers => FoldPredecessor::AwaitingRedelivery,
                Some(_) => FoldPredecessor::Abandoned,
            };
            decide_fold(stores_positions, record, wait)
        };
        let passes = |blocker: &BlockingRecord| decide(blocker, FoldWait::WithinGracePeriod) == FoldDecision::Complete;
        let Ok(limit) = self.shard.position_limit(passes) else { return FoldReadiness::MustDiscard };
        let Some(blocker) = limit.blocker_for(fold.last) else {
            return FoldReadiness::Complete(self.sink.and(limit.last));
        };
        let wait = match source_ended_at {
            Some(since) if now - since >= wait_after_input_end(&self.shard) => FoldWait::FinalTimeout,
            None if now - fold.since < STRAGGLER_WAIT => FoldWait::WithinGracePeriod,
            _ => FoldWait::StragglerTimeout,
        };
        match decide(&blocker, wait) {
            FoldDecision::Complete => FoldReadiness::Complete(None),
            FoldDecision::Wait => FoldReadiness::Blocked(blocker),
            FoldDecision::Discard => FoldReadiness::MustDiscard,
        }
    }

    /// Reports that the oldest sealed fold cannot be yielded before the earlier record `blocker` is folded or settled.
    /// This applies only if the sink stores positions: the sink is registered as waiting and, if that record is still
    /// upstream, the wait is reported to the watchdog.
    fn report_blocked(&mut self, blocker: &BlockingRecord, now: Instant) {
        if let Some(sink) = self.sink {
            self.shard.register_waiting_sink(sink);
            if blocker.stage.is_some_and(|stage| stage < ResequenceStage::SINK) {
                self.gap_watch.report_wait(&self.shard, blocker, now);
            }
        }
    }

    /// Returns whether so many sealed folds have piled up that the shard should stop delivering. That is the case at
    /// `max_in_flight` folds, or when the folds together hold `max_in_flight` items and twice `max_weight`.
    fn needs_backpressure(&self, limits: &FoldLimits) -> bool {
        let max_in_flight = self.shard.settings().max_in_flight;
        let (weight, items) = self
            .sealed
            .iter()
            .fold((0_usize, 0), |(weight, items), fold| (weight.saturating_add(fold.weight), items + fold.acks.len()));
        self.sealed.len() >= max_in_flight || items >= max_in_flight && weight / 2 >= limits.max_weight
    }

    /// Converts a complete fold into its result, with a position that extends to `end` if that is later. Returns `None`
    /// if all records of the fold were rejected.
    fn finish(&mut self, Fold { value, mut acks, .. }: Fold<A>, end: Option<RecordPosition>) -> Option<Folded<A>> {
        let (epoch, (record_id, number)) = acks.extend_end(end)?;
        let ordinal = if self.last_yielded < Some(record_id) {
            self.last_yielded = Some(record_id);
            record_id.ordinal()
        } else {
            // An earlier fold may have ended at the same record, so take a unique ordinal from the counter. No
            // generation has ordinals this low.
            self.straggler_count.fetch_add(1, Relaxed) + 1
        };
        let position = SinkPosition::for_delivery(self.shard.id().clone(), epoch, ordinal, number);
        Some(Folded { value, acks, position })
    }
}
