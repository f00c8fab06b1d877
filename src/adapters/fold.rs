//! The `fold_by_shard` adapter, for very large batches. It folds each shard's records into one value, and collects
//! their ackers in one `AckSet` (A10).
//!
//! [`FoldByShard`] polls its source and runs the timer. `shard_folds` decides which fold a record goes into, and when a
//! fold is complete. [`fold_panics`] prevents a record that has caused a panic from corrupting further folds.

mod fold_panics;
pub(crate) mod shard_folds;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    pin::Pin,
    sync::{Arc, atomic::AtomicU64},
    task::{Context, Poll, ready},
};

use futures::Stream;
use pin_project::pin_project;
use tokio::time::{Duration, Instant};

use self::{
    fold_panics::{FoldPanics, PanicGuardAction},
    shard_folds::{FoldLimits, Folded, ShardFolds},
};
use crate::{
    config::{
        position_sink::PositionSink,
        timing::{FOLD_RECHECK_INTERVAL, FOLD_REPEAT_WINDOW},
    },
    delivery::{
        Delivery,
        step::{
            Assignment, FlushRequests, Generation, ResequenceStage, ShieldEnd, ShieldStart, SinkId, StepEvent, StepId,
            call_guarded, nack_before_sink, poll_scope,
        },
    },
    util::timer::Timer,
};

/// The stream returned by [`fold_by_shard`](crate::DeliveryStreamExt::fold_by_shard).
#[pin_project]
#[must_use = "streams do nothing unless polled"]
pub struct FoldByShard<S, A, I, F> {
    _shield_start: ShieldStart,
    // Declared first so that it is dropped first. Once the subscription is gone, dropping the open folds does not count
    // as a failure.
    #[pin]
    source: S,
    init: I,
    add: F,
    folds: FoldState<A>,
    timer: Timer,
    _shield_end: ShieldEnd,
}

/// The folds of all shards, and the state that decides when they are yielded.
struct FoldState<A> {
    limits: FoldLimits,
    step: StepId,
    panics: FoldPanics,
    sink: SinkId,
    /// Whether the folds feed a built-in sink, which stores their positions.
    is_builtin_sink: bool,
    shards: BTreeMap<Generation, ShardFolds<A>>,
    /// For each shard, by serial number: when a record that had already been folded was last redelivered, and whether
    /// that had also happened within `FOLD_REPEAT_WINDOW` before.
    recent_repeats: BTreeMap<usize, (Instant, bool)>,
    straggler_count: Arc<AtomicU64>,
    closed: VecDeque<Folded<A>>,
    recheck_at: Option<Instant>,
    /// When the source ended. `None` while it is open.
    source_ended_at: Option<Instant>,
}

impl<A> FoldState<A> {
    /// Adds a delivery to its shard's fold, using the user's `init` and `add` functions, and schedules the next check.
    ///
    /// The delivery is nacked or rejected instead if folding it would duplicate parts or break the shard's order, or if
    /// it causes a panic. A panic that may have corrupted a fold with other records also rewinds the shard.
    fn add<T, X: fmt::Display>(
        &mut self,
        delivery: Delivery<T>,
        mut init: impl FnMut(&Delivery<T>) -> A,
        mut add: impl FnMut(&mut A, &Delivery<T>) -> Result<usize, X>,
    ) {
        if delivery.is_probe() {
            return delivery.stop_probe();
        }
        let record = delivery.handle().key();
        let folds = self.shards.entry(delivery.handle().generation()).or_insert_with(|| {
            let stores_positions =
                self.is_builtin_sink || delivery.handle().settings().position_sink == PositionSink::User;
            let is_per_record = self.recent_repeats.get(&record.shard).is_some_and(|(_, is_frequent)| *is_frequent);
            delivery.handle().report(StepEvent::FoldWait(poll_scope::intended_wait(self.limits.max_wait)));
            ShardFolds::new(&delivery, stores_positions.then_some(self.sink), is_per_record, &self.straggler_count)
        });
        if folds.stores_positions() && delivery.take_repeat_flag() {
            let is_frequent = self.recent_repeats.contains_key(&record.shard);
            self.recent_repeats.insert(record.shard, (Instant::now(), is_frequent));
            if !folds.discard_or_rewind(record.record_id) {
                return delivery.nack_unseen();
            }
        }
        // This record may have passed the archive's resequencer before an earlier record was nacked here. Nack it too,
        // so that it does not overtake that record.
        if folds.has_nacked
            && delivery.stage() == ResequenceStage::SINK
            && folds
                .shard
                .first_gap(ResequenceStage::SINK)
                .is_ok_and(|gap| gap.is_some_and(|gap| gap.record_id < record.record_id))
        {
            return nack_before_sink(delivery, Delivery::nack_unseen);
        }
        match self.panics.action_for(&delivery) {
            None => {}
            Some(PanicGuardAction::Reject(reason)) => return delivery.reject(reason),
            Some(PanicGuardAction::TryInIsolation) => {
                // Seal the open fold so that the earlier records are written first. Otherwise the rewind for the next
                // panic would go back before this record, and repeat this record's panic.
                if !delivery.is_redelivery() {
                    folds.seal();
                }
                if let Err(panicked) = call_guarded(self.step, &delivery, || drop(add(&mut init(&delivery), &delivery)))
                {
                    folds.has_nacked = true;
                    return panicked.nack(delivery);
                }
            }
        }
        let Some(is_whole) = delivery.enter_fold(folds.stores_positions()) else { return delivery.nack_unseen() };
        let has_changed = match folds.add(delivery, (self.step, &self.limits), init, add) {
            Ok(has_changed) => has_changed,
            Err((delivery, panicked)) if !delivery.is_part() && folds.discard_empty(record.record_id) => {
                folds.has_nacked = true;
                return panicked.nack(delivery);
            }
            Err((delivery, panicked)) => {
                self.panics.record_panic(&delivery, panicked.reason);
                folds.shard.rewind();
                delivery.nack_unseen();
                true
            }
        };
        if has_changed {
            if is_whole && folds.has_sealed() {
                folds.close_completed(&mut self.closed, &self.limits, None);
            }
            let now = Instant::now();
            let due = now + FOLD_RECHECK_INTERVAL.min(self.limits.max_wait);
            self.recheck_at = Some(self.recheck_at.map_or(due, |at| at.min(due)));
        }
    }

    /// Seals the folds that are due, closes the sealed folds that are complete, and sets the time of the next check.
    /// `flush` holds the flush requests of the current poll, which make the folds of the requesting subscriptions due.
    /// A sealed fold takes no later records, but still accepts earlier records that are upstream. A closed fold is
    /// ready to be yielded.
    fn recheck(&mut self, flush: Option<FlushRequests>, now: Instant) {
        let max_wait = self.limits.max_wait;
        self.recent_repeats.retain(|_, (at, _)| now - *at < FOLD_REPEAT_WINDOW);
        self.shards.retain(|(shard, _), folds| {
            folds.is_per_record &= self.recent_repeats.contains_key(shard);
            let is_flushed = flush.is_some_and(|flush| flush.includes(&folds.shard));
            let is_due = |since| {
                is_flushed
                    || self.source_ended_at.is_some()
                    || now - since >= max_wait
                    || folds.shard.assignment() != Assignment::Active
                    // Other shards have their turn to read, and need the memory that this fold holds.
                    || self.is_builtin_sink && folds.shard.awaits_turn()
            };
            if folds.open_since().is_some_and(is_due) {
                folds.seal();
            }
            folds.close_completed(&mut self.closed, &self.limits, self.source_ended_at);
            folds.shard.assignment() != Assignment::Revoked
        });
        let deadlines = self.shards.values().filter_map(|folds| folds.open_since()?.checked_add(max_wait));
        self.recheck_at = (self.len() > 0).then(|| deadlines.fold(now + FOLD_RECHECK_INTERVAL, Instant::min));
    }

    fn len(&self) -> usize {
        self.shards.values().map(ShardFolds::len).sum()
    }
}

impl<S, A, I, F> FoldByShard<S, A, I, F> {
    pub(super) fn new(source: S, init: I, add: F) -> Self {
        let folds = FoldState {
            limits: FoldLimits { max_weight: 64 << 20, max_wait: Duration::from_mins(1) },
            step: StepId::unique(),
            panics: FoldPanics::default(),
            sink: SinkId::unique(),
            is_builtin_sink: false,
            shards: BTreeMap::new(),
            recent_repeats: BTreeMap::new(),
            straggler_count: Arc::default(),
            closed: VecDeque::new(),
            recheck_at: None,
            source_ended_at: None,
        };
        Self { source, init, add, folds, timer: Timer::default(), _shield_start: ShieldStart, _shield_end: ShieldEnd }
    }

    #[cfg(feature = "object-store")]
    pub(crate) fn for_builtin_sink(mut self) -> Self {
        self.folds.is_builtin_sink = true;
        self
    }

    /// Sets the weight at which a fold closes, in the unit that `add` returns. The default is 64 MiB. The record that
    /// reaches the limit is still included, with all its parts.
    pub fn max_weight(mut self, weight: usize) -> Self {
        self.folds.limits.max_weight = weight;
        self
    }

    /// Sets how long after its first record a fold closes. The default is 1 minute.
    pub fn max_wait(mut self, wait: Duration) -> Self {
        self.folds.limits.max_wait = wait;
        self
    }
}

impl<S, T, E, A, I, F, X> Stream for FoldByShard<S, A, I, F>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    I: FnMut(&Delivery<T>) -> A,
    F: FnMut(&mut A, &Delivery<T>) -> Result<usize, X>,
    X: fmt::Display,
{
    type Item = Result<Folded<A>, E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut this = self.project();
        let (folds, flush) = (this.folds, FlushRequests::from_now());
        // Check the deadlines up front: a busy shard may fill one fold after another, so that the source is never
        // pending.
        if folds.recheck_at.is_some_and(|at| at <= Instant::now()) {
            folds.recheck(None, Instant::now());
        }
        while folds.closed.is_empty() {
            let item =
                if folds.source_ended_at.is_none() { this.source.as_mut().poll_next(cx)? } else { Poll::Pending };
            if let Poll::Ready(Some(delivery)) = item {
                folds.add(delivery, &mut *this.init, &mut *this.add);
                continue;
            }
            let now = Instant::now();
            folds.source_ended_at = folds.source_ended_at.or(item.is_ready().then_some(now));
            if item.is_ready() || flush.any() || folds.recheck_at.is_some_and(|at| at <= now) {
                folds.recheck(Some(flush), now);
            }
            match folds.recheck_at {
                _ if !folds.closed.is_empty() => {}
                Some(at) => ready!(this.timer.poll(at, cx)),
                None if folds.source_ended_at.is_some() => break,
                None => return Poll::Pending,
            }
        }
        let mut fold = folds.closed.pop_front();
        if let Some(fold) = fold.as_mut().filter(|_| !folds.is_builtin_sink) {
            fold.acks.hand_to_user();
        }
        Poll::Ready(fold.map(Ok))
    }
}

impl<S: fmt::Debug, A, I, F> fmt::Debug for FoldByShard<S, A, I, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FoldByShard")
            .field("source", &self.source)
            .field("open", &self.folds.len())
            .finish_non_exhaustive()
    }
}
