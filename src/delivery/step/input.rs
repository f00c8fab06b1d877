//! `StepInput` polls a step's source, requests hold-backs, discovers the subscriptions behind the source, and decides
//! when the step must end.
//!
//! A step discovers a subscription through the [poll scope](poll_scope). The scope does not cross a channel, so behind
//! a channel the step discovers a subscription only from its deliveries.

mod progress_timeout;

use std::{
    mem,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, Waker, ready},
};

use futures::FutureExt;
use tokio::time::{Duration, Instant};

use super::{
    drain_policy::{DrainPolicy, DrainWait, NoProgressTimer, SlowDrainWarning},
    hold_back::{HoldBack, StoppedShards},
    poll_scope::{self, StepRole},
    source_subscription::SourceSubscription,
    watched_calls::WatchedChunkCall,
};
use crate::{
    delivery::{open_read::OpenReadGuard, record::Delivery, shard_handle::ShardHandle},
    engine::state::{
        context::{SubscriptionContext, pipeline_state::EndingNeeds},
        lifecycle::CloseCause,
        progress::stage::StepId,
        waiting_shards::ShardWait,
        watchdog::chunk_calls::CallLimit,
    },
    error::KinesisError,
    util::timer::Timer,
};

pub(crate) type DeliveryPoll<T, E> = Poll<Option<Result<Delivery<T>, E>>>;

/// The input side of a step. The step owns its source, and polls it through this type.
pub(crate) struct StepInput {
    role: StepRole,
    pub(crate) drain_policy: DrainPolicy,
    id: StepId,
    /// Set if the step ends the pipeline, and returns the outcome of its sources (B6, B9).
    ending: Option<EndingNeeds>,
    hold_back: HoldBack,
    sources: Vec<SourceSubscription>,
    /// Whether the input may be a channel that is still open, into which the program could feed further subscriptions.
    pub(crate) may_be_channel: bool,
    pub(crate) has_ended: bool,
    failed_at: Option<Instant>,
    /// The maximum number of items that may still arrive, based on the input's size hint.
    max_remaining: usize,
    /// The waker that is registered to be woken when any source closes.
    close_waker: Option<Waker>,
    pub(crate) no_progress: NoProgressTimer,
    slow_drain: SlowDrainWarning,
    timer: Timer,
}

impl StepInput {
    /// No subscription has been discovered yet, so the input may still turn out to be a channel.
    pub(crate) fn new(role: StepRole) -> Self {
        Self {
            role,
            drain_policy: DrainPolicy::default(),
            id: StepId::unique(),
            ending: None,
            hold_back: HoldBack::default(),
            sources: Vec::new(),
            may_be_channel: true,
            has_ended: false,
            failed_at: None,
            max_remaining: usize::MAX,
            close_waker: None,
            no_progress: NoProgressTimer::default(),
            slow_drain: SlowDrainWarning::Inactive,
            timer: Timer::default(),
        }
    }

    /// Creates the input of a step that ends the pipeline, and returns the result of
    /// [`poll_outcome`](Self::poll_outcome). A bounded read then ends its stream without that error.
    pub(crate) fn for_ending(needs: EndingNeeds) -> Self {
        Self { ending: Some(needs), ..Self::new(if needs.closes_sources { StepRole::Closer } else { StepRole::Last }) }
    }

    #[inline]
    pub(crate) fn is_ending(&self) -> bool {
        self.ending.is_some()
    }

    fn closes_sources(&self) -> bool {
        self.role == StepRole::Closer
    }

    /// Sets the maximum number of items that the input will yield, which is the upper bound of its `size_hint`, or
    /// `None` if unknown.
    pub(crate) fn with_length(mut self, length: Option<usize>) -> Self {
        self.drain_policy.has_known_length = length.is_some();
        self.max_remaining = length.unwrap_or(usize::MAX);
        self
    }

    pub(crate) fn stopped_shards(&self) -> &StoppedShards {
        &self.hold_back.stopped
    }

    /// Runs `f`, which polls the source, within this step's poll scope, and adds any subscriptions that the poll
    /// discovers.
    ///
    /// If the step `is_full`, the scope requests a hold-back: upstream steps keep running their calls, but start no new
    /// work. The caller must report the result with `on_item` or `on_end`.
    #[inline]
    pub(crate) fn poll<R>(&mut self, is_full: bool, cx: &mut Context<'_>, f: impl FnOnce(&mut Context<'_>) -> R) -> R {
        if !is_full {
            self.hold_back.release();
        }
        let discovers = self.role != StepRole::Collector;
        let poller_guard = discovers.then(|| poll_scope::enter_step(self.id, self.role));
        let holds_back = is_full || !self.stopped_shards().is_empty();
        let hold_back_guard =
            holds_back.then(|| poll_scope::hold_back(&mut self.hold_back, is_full.then_some(cx.waker())));
        let polled = f(cx);
        // Dropping the whole `Option` would cost a function call for each record.
        _ = hold_back_guard.map(drop);
        drop(poller_guard);
        if discovers && poll_scope::has_discovered() && self.add_discovered_sources() && self.role == StepRole::Last {
            // An earlier step whose input has already ended starts its timeout only now that it knows of this step.
            cx.waker().wake_by_ref();
        }
        polled
    }

    /// Records that an item from `shard` has arrived, which counts as progress.
    #[inline]
    pub(crate) fn on_item(&mut self, shard: &ShardHandle) {
        self.no_progress.reset();
        self.count_items(shard, 1);
    }

    /// Counts items from `shard`, and adds the shard's subscription to the sources if it is new.
    #[inline]
    pub(crate) fn count_items(&mut self, shard: &ShardHandle, count: usize) {
        self.max_remaining = self.max_remaining.saturating_sub(count);
        let context = &shard.state.context;
        if !self.sources.iter().rev().any(|source| Arc::ptr_eq(&source.context, context) && source.has_items) {
            self.on_first_item(context);
        }
    }

    #[cold]
    fn on_first_item(&mut self, context: &Arc<SubscriptionContext>) {
        let is_origin = |source: &SourceSubscription| Arc::ptr_eq(&source.context, context);
        if !self.sources.iter().any(is_origin) {
            self.add_source(context, false);
        }
        self.sources.iter_mut().for_each(|source| source.has_items |= is_origin(source));
        self.update_impatience();
    }

    /// Records that the input has yielded an error, which starts the [deadline](Self::poll_deadlines) of the calls.
    pub(crate) fn on_error(&mut self) {
        self.failed_at.get_or_insert_with(Instant::now);
    }

    pub(crate) fn on_end(&mut self) {
        self.has_ended = true;
        self.may_be_channel = false;
        self.sources.iter().for_each(SourceSubscription::warn_if_dropped);
    }

    /// Adds the time since `started_at`, when the current poll started, to each subscription's busy time. Called by the
    /// last step of a pipeline.
    pub(crate) fn record_busy_since(&self, started_at: Instant) {
        let nanos = u64::try_from(started_at.elapsed().as_nanos()).unwrap_or_default();
        for context in self.contexts() {
            context.gauges.busy_nanos.fetch_add(nanos, Relaxed);
        }
    }

    /// Starts or stops measuring the time in which the step has no free slot. Call this whenever the step is about to
    /// wait. The time is reported as the `saturated_time` statistic.
    #[inline]
    pub(crate) fn set_saturated(&mut self, is_saturated: bool) {
        for source in self.sources.iter_mut().filter(|source| source.saturation.is_some() != is_saturated) {
            source.saturation = is_saturated.then(|| source.context.gauges.saturation.start());
        }
    }

    /// Sets whether all bounded reads among the sources must stay open (B6). Used by steps that cannot see which shards
    /// their items belong to. A step that writes chunks sets this during a call, so that the read does not end before
    /// the call can nack its records.
    pub(crate) fn keep_reads_open(&mut self, is_needed: bool) {
        for source in &mut self.sources {
            source.open_read = if is_needed { OpenReadGuard::for_subscription(&source.context) } else { None };
        }
    }

    /// Reports to the watchdog whether a call for a chunk is running, and with which limit (L10). Pass `None` between
    /// two calls.
    pub(crate) fn watch_chunk_call(&mut self, call: Option<CallLimit>) {
        for source in self.sources.iter_mut().filter(|source| source.chunk_call.is_some() != call.is_some()) {
            source.chunk_call = call.map(|limit| WatchedChunkCall::start(&source.context, limit));
        }
    }

    /// Returns the `drain_timeout` of a subscription in which a close or a hand-over is waiting for outcomes, or `None`
    /// if no shard is draining. Steps that work on chunks use this to flush early, or to nack rows that wait for a
    /// retry.
    ///
    /// Also registers the caller to be woken when the next shard starts to drain or becomes blocked (B16).
    pub(crate) fn poll_drain(&mut self, cx: &Context<'_>) -> Option<Duration> {
        for source in &mut self.sources {
            source.listen_for_waiting_shards(cx);
        }
        let draining = self
            .contexts()
            .find(|context| context.pipeline.waiting_shards.has_draining() && !context.lifecycle.is_over());
        draining.map(|context| context.settings.drain_timeout)
    }

    /// Forgets the subscriptions of an input that has ended, so that the step does not keep their settings alive. These
    /// can own the user's values, such as the sender of a channel in a dead-letter function.
    pub(crate) fn release_sources(&mut self) {
        self.sources.clear();
    }

    /// Returns `true` if a shard may be blocked, meaning that it has reached its bound or its end and is waiting for
    /// its records to be settled (B16).
    pub(crate) fn may_have_blocked_shards(&self) -> bool {
        self.contexts().any(|context| context.pipeline.waiting_shards.may_have_blocked())
    }

    /// Returns the blocked shards that may be waiting for an open chunk of `chunk_len` items.
    pub(crate) fn shard_waits(&self, chunk_len: usize, now: Instant) -> Vec<ShardWait> {
        self.contexts().flat_map(|context| context.pipeline.waiting_shards.waiting_for_chunk(chunk_len, now)).collect()
    }

    /// Closes the subscriptions behind a channel after the input has yielded an error. Otherwise the task that feeds
    /// the channel would outlive the step, until its next item.
    pub(crate) fn close_behind_channel(&self) {
        for source in self.sources.iter().filter(|source| !source.is_polled && source.context.lifecycle.is_running()) {
            source.context.close_because(&CloseCause::InputFailed);
        }
    }

    /// Adds the subscriptions that registered with this step in the poll scope to `sources`, and marks them as polled.
    /// Since the step's polls reach a subscription, the input is not a channel. Returns whether any of them is new.
    #[cold]
    fn add_discovered_sources(&mut self) -> bool {
        let mut is_any_new = false;
        for context in poll_scope::take_discovered(self.id) {
            self.may_be_channel = false;
            if let Some(known) = self.sources.iter_mut().find(|source| Arc::ptr_eq(&source.context, &context)) {
                known.is_polled = true;
            } else {
                self.add_source(&context, true);
                is_any_new = true;
            }
        }
        is_any_new
    }

    /// Adds a subscription to `sources`, the subscriptions behind this step's input.
    ///
    /// `is_polled` is `true` if the step's polls reach the subscription, and `false` if it was discovered from a
    /// delivery.
    #[cold]
    fn add_source(&mut self, context: &Arc<SubscriptionContext>, is_polled: bool) {
        // A sink may outlive any number of subscriptions, so remove closed subscriptions from the list, unless
        // the step has to report their failure. A step that closes them needs all their reports.
        if !self.closes_sources() {
            let mut has_failure = false;
            self.sources.retain(|source| {
                // Only the first failure is returned, but any job that has failed can end the step.
                let mut is_reported = || {
                    source.context.job_outcome().is_err()
                        || source.outcome().is_err() && !mem::replace(&mut has_failure, true)
                };
                !source.context.lifecycle.is_over() || self.ending.is_some() && is_reported()
            });
        }
        let mut source = SourceSubscription::new(context, is_polled);
        if let Some(needs) = self.ending {
            context.pipeline.add_ending(needs);
            source.reporting = Some(context.job.add_reporting_step());
            context.job.is_counted.fetch_or(self.drain_policy.has_known_length, Relaxed);
        }
        self.sources.push(source);
        self.update_impatience();
        self.close_waker = None;
    }

    fn contexts(&self) -> impl Iterator<Item = &SubscriptionContext> {
        self.sources.iter().map(|source| &*source.context)
    }

    /// Returns `true` if an error has overtaken parts that `split_each` was holding back.
    pub(crate) fn has_overtaken_parts(&self) -> bool {
        self.contexts().any(|context| context.pipeline.has_overtaken_parts.load(Relaxed))
    }

    /// Returns `Ready` once the step must cancel its calls and end: the drain of a close has run out, the time after an
    /// [error](Self::on_error) is up, or it [makes no progress](Self::poll_progress_timeout) in its `wait`.
    pub(crate) fn poll_deadlines(
        &mut self,
        wait: Option<DrainWait>,
        has_calls: bool,
        items: Option<usize>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        if self.poll_drain_expired(has_calls, cx).is_ready() {
            return Poll::Ready(());
        }
        let Some(failed_at) = self.failed_at else {
            if wait.is_none() {
                self.no_progress.reset();
            }
            return wait.map_or(Poll::Pending, |wait| self.poll_progress_timeout(wait, items, cx));
        };
        // No warning is logged in addition to the error.
        let Some(drain) = self.contexts().map(|context| context.settings.drain_timeout).max() else {
            return Poll::Pending;
        };
        if !self.contexts().any(|context| context.lifecycle.can_settle()) {
            return Poll::Ready(());
        }
        self.timer.poll(failed_at + drain, cx)
    }

    /// Returns `true` if the drain of a requested close has timed out, no delivery can be settled any more, and no
    /// channel may supply more deliveries. After a signal, channels are ignored.
    ///
    /// No call may be polled from then on, because a call that blocks its thread would delay the end of the close.
    #[inline]
    pub(crate) fn is_drain_expired(&self) -> bool {
        if self.contexts().all(|context| context.lifecycle.is_running()) {
            return false;
        }
        let mut requests = self.contexts().filter_map(|context| context.lifecycle.close_request());
        requests.any(|request| request.deadline <= Instant::now() && (request.is_signal || !self.may_be_channel))
            && !self.contexts().any(|context| context.lifecycle.can_settle())
    }

    /// Returns `Ready` once the step must cancel its work and end, because a close has run out of time for its drain
    /// (L9).
    ///
    /// This is the case when all subscriptions have closed [past their drain](Self::is_drain_expired), and this step
    /// `has_calls` running, some step still held deliveries, or a signal requested the close. Otherwise the idle step
    /// continues, because another subscription may follow. The step also ends for a
    /// [failed job](Self::poll_failed_job_beside_service).
    pub(crate) fn poll_drain_expired(&mut self, has_calls: bool, cx: &mut Context<'_>) -> Poll<()> {
        let is_registered = self.close_waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker()));
        if is_registered && self.contexts().all(|context| context.lifecycle.is_running()) {
            return Poll::Pending;
        }
        self.close_waker = Some(cx.waker().clone());
        for source in &mut self.sources {
            _ = source.drain_expiry.poll_unpin(cx);
            source.warn_if_dropped();
        }
        if self.poll_failed_job_beside_service(cx) {
            return Poll::Ready(());
        }
        if self.poll_sources_closed(cx).is_pending() || !self.is_drain_expired() {
            return Poll::Pending;
        }
        // The subscription has already logged a warning about the deliveries that were still in flight.
        if self.sources.iter().filter_map(SourceSubscription::report).any(|report| !report.open.is_empty()) {
            return Poll::Ready(());
        }
        if !has_calls {
            // Close reports omit the deliveries of shards that have already left this instance, and a call for such a
            // delivery may hang.
            let mut requests = self.contexts().filter_map(|context| context.lifecycle.close_request());
            return if requests.any(|request| request.is_signal) { Poll::Ready(()) } else { Poll::Pending };
        }
        self.sources.last().inspect(|source| source.context.warn_of_cancelled_calls());
        Poll::Ready(())
    }

    fn poll_sources_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let all_closed = self.sources.iter_mut().all(|source| source.poll_closed(cx).is_ready());
        if all_closed { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns `Ready` once all subscriptions have closed and no further subscription can follow. If the input
    /// `has_failed`, this also starts closing them. Used by `handle`.
    pub(crate) fn poll_closed(&mut self, has_failed: bool, cx: &mut Context<'_>) -> Poll<()> {
        if has_failed {
            self.close(&CloseCause::InputFailed);
        }
        ready!(self.poll_sources_closed(cx));
        if !has_failed && self.sources.iter().all(SourceSubscription::allows_next_subscription) {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }

    /// Takes the input out of an ending's pipeline that is about to be dropped, and closes the subscriptions if the
    /// ending does so.
    pub(crate) fn abandon(&mut self) -> Self {
        // A panic may have kept the last poll from collecting the subscriptions that it discovered.
        self.add_discovered_sources();
        self.on_end();
        self.set_saturated(false);
        self.keep_reads_open(false);
        self.watch_chunk_call(None);
        self.hold_back.release();
        if self.closes_sources() {
            self.close(&CloseCause::HandleEnded);
        }
        mem::replace(self, Self::new(self.role))
    }

    fn close(&self, cause: &CloseCause) {
        for context in self.contexts().filter(|context| context.lifecycle.is_running()) {
            context.close_because(cause);
        }
    }

    /// Returns whether the step knows its subscriptions, and all of them are bounded reads.
    pub(crate) fn reads_only_ranges(&self) -> bool {
        !self.sources.is_empty() && self.contexts().all(|context| context.settings.must_reach_stop)
    }

    /// Returns `true` if the last step of a pipeline must end, because a job among its sources has failed while a
    /// subscription without an end keeps its input open. Other jobs are left to finish.
    pub(crate) fn poll_failed_job_beside_service(&mut self, cx: &mut Context<'_>) -> bool {
        let is_service = |context: &SubscriptionContext| context.lifecycle.is_running() && !context.is_job();
        self.is_ending()
            && self.contexts().any(is_service)
            && self.sources.iter_mut().any(|source| {
                !source.context.lifecycle.is_running()
                    && source.poll_closed(cx).is_ready()
                    && source.context.job_outcome().is_err()
            })
    }

    /// Returns whether a bounded read among the sources has failed, and only its stream can tell the program so.
    pub(crate) fn has_unreported_outcome(&self) -> bool {
        self.contexts().any(|context| !context.job.has_reporting_step() && context.job_outcome().is_err())
    }

    /// Notes whether the last step of a pipeline ends with an error of its input or its calls, and returns `result`.
    pub(crate) fn end_with<E>(&self, result: Result<(), E>) -> Result<(), E> {
        self.contexts().for_each(|context| _ = context.job.has_step_failed.fetch_or(result.is_err(), Relaxed));
        result
    }

    /// Waits until the sources have closed, and returns the first failure among them. Call this after dropping the
    /// source: a subscription that still runs then was only lent to the step, and is ignored.
    pub(crate) fn poll_outcome(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), KinesisError>> {
        let (closes_sources, is_ending) = (self.closes_sources(), self.is_ending());
        for source in &mut self.sources {
            if source.context.lifecycle.is_running() {
                source.context.job.is_counted.store(false, Relaxed);
            // The program may settle what it has kept only after the step has returned.
            } else if closes_sources || is_ending && source.context.is_job() || !source.awaits_program() {
                ready!(source.poll_closed(cx));
            }
        }
        Poll::Ready(self.sources.iter().try_for_each(SourceSubscription::outcome))
    }
}
