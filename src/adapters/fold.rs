//! Long batches: the records of each shard are folded into one value, and their ackers into one set (A10).
//!
//! [`FoldByShard`] polls its source and keeps the time. `shard_folds` decides which fold a record goes into, and when a
//! fold is complete. [`fold_panics`] keeps a record that has panicked from spoiling further folds.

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
        timing::{FOLD_RECHECK, FOLD_REPEAT_WINDOW},
    },
    delivery::{
        Delivery,
        step::{
            Assignment, FlushRequests, ResequenceStage, SinkId, StepEvent, StepId, call_guarded, nack_before_sink,
            poll_scope,
        },
    },
    util::timer::Timer,
};

/// The stream of [`fold_by_shard`](crate::DeliveryStreamExt::fold_by_shard).
#[pin_project]
#[must_use = "streams do nothing unless polled"]
pub struct FoldByShard<S, A, I, F> {
    // The first field, so it is dropped first: open folds are no failure once the subscription is gone.
    #[pin]
    source: S,
    init: I,
    add: F,
    folds: FoldState<A>,
    timer: Timer,
}

/// The serial number and the generation of a shard.
type FoldKey = (usize, u64);

struct FoldState<A> {
    limits: FoldLimits,
    step: StepId,
    panics: FoldPanics,
    sink: SinkId,
    /// The folds belong to a sink of the library.
    is_builtin_sink: bool,
    shards: BTreeMap<FoldKey, ShardFolds<A>>,
    /// By the serial number of the shard: when a record last came again, and whether one had shortly before.
    recent_repeats: BTreeMap<usize, (Instant, bool)>,
    straggler_count: Arc<AtomicU64>,
    closed: VecDeque<Folded<A>>,
    recheck_at: Option<Instant>,
    /// When the source has ended.
    source_ended_at: Option<Instant>,
}

impl<A> FoldState<A> {
    fn add<T, X: fmt::Display>(
        &mut self,
        delivery: Delivery<T>,
        mut init: impl FnMut(&Delivery<T>) -> A,
        mut add: impl FnMut(&mut A, &Delivery<T>) -> Result<usize, X>,
    ) {
        let record = delivery.handle().key();
        let folds = self.shards.entry((record.shard, record.record_id.generation())).or_insert_with(|| {
            let stores_positions =
                self.is_builtin_sink || delivery.handle().settings().position_sink == PositionSink::User;
            let is_per_record = self.recent_repeats.get(&record.shard).is_some_and(|(_, is_frequent)| *is_frequent);
            delivery.handle().report(StepEvent::FoldWait(poll_scope::intended_wait(self.limits.max_wait)));
            ShardFolds::new(&delivery, stores_positions.then_some(self.sink), is_per_record, &self.straggler_count)
        });
        if folds.stores_positions() && delivery.take_repeat_flag() {
            let is_frequent = self.recent_repeats.contains_key(&record.shard);
            self.recent_repeats.insert(record.shard, (Instant::now(), is_frequent));
            if !folds.discard(record.record_id) {
                return delivery.nack_unseen();
            }
        }
        // The record may have passed the resequencer of the archive before an earlier one was nacked here.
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
                // The records before it are written first, so that the next panic does not repeat this one.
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
            let due = now + FOLD_RECHECK.min(self.limits.max_wait);
            self.recheck_at = Some(self.recheck_at.map_or(due, |at| at.min(due)));
        }
    }

    /// Seals the folds that are due, closes those that are complete, and sets the time of the next check.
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
                    // The shards whose turn it is need the memory of this fold.
                    || self.is_builtin_sink && folds.shard.awaits_turn()
            };
            if folds.open_since().is_some_and(is_due) {
                folds.seal();
            }
            folds.close_completed(&mut self.closed, &self.limits, self.source_ended_at);
            folds.shard.assignment() != Assignment::Revoked
        });
        let deadlines = self.shards.values().filter_map(|folds| folds.open_since()?.checked_add(max_wait));
        self.recheck_at = (self.len() > 0).then(|| deadlines.fold(now + FOLD_RECHECK, Instant::min));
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
        Self { source, init, add, folds, timer: Timer::default() }
    }

    /// For a sink of the library, which stores the positions.
    #[cfg(feature = "object-store")]
    pub(crate) fn for_builtin_sink(mut self) -> Self {
        self.folds.is_builtin_sink = true;
        self
    }

    /// The weight at which a fold closes, in the unit that `add` returns: 64 MiB by default. The record that reaches it
    /// still goes in, with all its parts.
    pub fn max_weight(mut self, weight: usize) -> Self {
        self.folds.limits.max_weight = weight;
        self
    }

    /// How long after its first record a fold closes: 1 minute by default.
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
        // A busy shard may fill one fold after another, so that the source is never pending.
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
        Poll::Ready(folds.closed.pop_front().map(Ok))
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
