//! The input of a step: polls it, holds it back, finds its subscriptions, and says when the step has to end.
//!
//! A step finds a subscription in the [scope](poll_scope) of a poll. Behind a channel, only a delivery names it.

use std::{
    mem,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, Waker, ready},
};

use futures::FutureExt;
use tokio::time::{Duration, Instant};

use super::{
    buffered::OpenReadGuard,
    drain_policy::{DrainPolicy, DrainWait, NoProgressTimer, SlowDrainWarning},
    hold_back::{HoldBack, StoppedShards},
    poll_scope::{self, StepRole},
    source_subscription::SourceSubscription,
    watched_calls::WatchedChunkCall,
};
use crate::{
    delivery::{record::Delivery, shard_handle::ShardHandle},
    error::KinesisError,
    state::{
        context::SubscriptionContext,
        lifecycle::{CloseCause, input_end::InputEndGuard},
        progress::stage::StepId,
        waiting_shards::ShardWait,
        watchdog::chunk_calls::CallLimit,
    },
    util::timer::Timer,
};

/// What a poll of a stream of deliveries returns.
pub(crate) type DeliveryPoll<T, E> = Poll<Option<Result<Delivery<T>, E>>>;

/// The side of one step that faces its source. The step owns the source, and polls it through this type.
pub(crate) struct StepInput {
    pub(crate) role: StepRole,
    pub(crate) drain_policy: DrainPolicy,
    id: StepId,
    hold_back: HoldBack,
    sources: Vec<SourceSubscription>,
    /// The input may be a channel that is still open, into which the program feeds further subscriptions.
    pub(crate) may_be_channel: bool,
    pub(crate) has_ended: bool,
    /// The most items that may still come, by the length that the input has stated.
    max_remaining: usize,
    /// The waker that the close of each source wakes.
    close_waker: Option<Waker>,
    pub(crate) no_progress: NoProgressTimer,
    pub(crate) slow_drain: SlowDrainWarning,
    timer: Timer,
}

impl StepInput {
    pub(crate) fn new(role: StepRole) -> Self {
        Self {
            role,
            drain_policy: DrainPolicy::default(),
            id: StepId::unique(),
            hold_back: HoldBack::default(),
            sources: Vec::new(),
            may_be_channel: true,
            has_ended: false,
            max_remaining: usize::MAX,
            close_waker: None,
            no_progress: NoProgressTimer::default(),
            slow_drain: SlowDrainWarning::Inactive,
            timer: Timer::default(),
        }
    }

    /// Notes the most items that the input will yield, if it states that.
    pub(crate) fn set_length(&mut self, length: Option<usize>) {
        self.drain_policy.has_known_length = length.is_some();
        self.max_remaining = length.unwrap_or(usize::MAX);
    }

    /// The list into which the step enters the shards that it stops.
    pub(crate) fn stopped_shards(&self) -> &StoppedShards {
        &self.hold_back.stopped
    }

    /// Polls the source with `f`, and asks it to hold back if the step `is_full`. The step notes an item or the end.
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
        // The drop of the whole `Option` would cost each record a call.
        _ = hold_back_guard.map(drop);
        drop(poller_guard);
        if discovers && poll_scope::has_discovered() {
            self.add_discovered_sources();
        }
        polled
    }

    /// Notes that an item of this shard has come.
    #[inline]
    pub(crate) fn on_item(&mut self, shard: &ShardHandle) {
        self.no_progress.reset();
        self.max_remaining = self.max_remaining.saturating_sub(1);
        if !self.sources.iter().rev().any(|source| Arc::ptr_eq(&source.context, &shard.state.context)) {
            self.add_source(&shard.state.context, false);
        }
    }

    /// Notes that the step gets no more items.
    pub(crate) fn on_end(&mut self) {
        self.has_ended = true;
        self.may_be_channel = false;
        self.sources.iter().for_each(SourceSubscription::warn_if_dropped);
    }

    /// For the last step of a pipeline: counts a poll that has begun at this time, and ends now.
    pub(crate) fn record_busy_since(&self, started_at: Instant) {
        let nanos = u64::try_from(started_at.elapsed().as_nanos()).unwrap_or_default();
        for context in self.contexts() {
            context.gauges.busy_nanos.fetch_add(nanos, Relaxed);
        }
    }

    /// Notes whether the step lacks a slot from now on. Call this whenever the step waits.
    #[inline]
    pub(crate) fn set_saturated(&mut self, is_saturated: bool) {
        for source in self.sources.iter_mut().filter(|source| source.saturation.is_some() != is_saturated) {
            source.saturation = is_saturated.then(|| source.context.gauges.saturation.start());
        }
    }

    /// For a step that cannot see the shards of its items: says whether the bounded reads have to stay open (B6).
    pub(crate) fn keep_reads_open(&mut self, is_needed: bool) {
        for source in &mut self.sources {
            source.open_read = if is_needed { OpenReadGuard::for_subscription(&source.context) } else { None };
        }
    }

    /// Tells the watchdog whether a call for a chunk runs (L10). Pass `None` between two calls.
    pub(crate) fn watch_chunk_call(&mut self, call: Option<CallLimit>) {
        for source in self.sources.iter_mut().filter(|source| source.chunk_call.is_some() != call.is_some()) {
            source.chunk_call = call.map(|limit| WatchedChunkCall::start(&source.context, limit));
        }
    }

    /// The `drain_timeout` of a close or a hand-over that waits for outcomes. The next shard that begins to drain or is
    /// blocked wakes the caller (B16).
    pub(crate) fn poll_drain(&mut self, cx: &Context<'_>) -> Option<Duration> {
        for source in &mut self.sources {
            source.listen_for_waiting_shards(cx);
        }
        let draining = self
            .contexts()
            .find(|context| context.pipeline.waiting_shards.has_draining() && !context.lifecycle.is_over());
        draining.map(|context| context.settings.drain_timeout)
    }

    /// Whether a shard may be at its bound or its end, and wait for its records to be settled (B16).
    pub(crate) fn may_have_blocked_shards(&self) -> bool {
        self.contexts().any(|context| context.pipeline.waiting_shards.may_have_blocked())
    }

    /// The blocked shards that may be waiting for a chunk of this many items.
    pub(crate) fn shard_waits(&self, chunk_len: usize, now: Instant) -> Vec<ShardWait> {
        self.contexts().flat_map(|context| context.pipeline.waiting_shards.waiting_for_chunk(chunk_len, now)).collect()
    }

    /// For `process_chunks`: how long it waits for its calls once its input has ended, or `has_failed`. None if it
    /// waits without a limit.
    pub(crate) fn final_chunks_timeout(&self, has_failed: bool) -> Option<Duration> {
        let drain = self.contexts().map(|context| context.settings.drain_timeout).max()?;
        if has_failed {
            let can_settle = self.contexts().any(|context| context.lifecycle.can_settle());
            return self.drain_policy.progress_timeout(DrainWait::BatchesAfterError { can_settle }, drain, false);
        }
        let is_requested = self.contexts().any(|context| context.lifecycle.close_request().is_some());
        let is_running = self.contexts().any(|context| context.lifecycle.is_running());
        // A requested close has a deadline of its own.
        if is_requested && !is_running {
            return None;
        }
        let is_bounded = self.contexts().any(|context| context.settings.stop_at.is_some());
        self.drain_policy.progress_timeout(DrainWait::Batches { is_bounded }, drain, false)
    }

    /// Closes the subscriptions behind a channel after an error of the input. The step cannot hold them back, so they
    /// would take the error for handled, and settle the record that it carries (Z7).
    pub(crate) fn close_behind_channel(&self) {
        for source in self.sources.iter().filter(|source| !source.is_polled && source.context.lifecycle.is_running()) {
            source.context.close_because(&CloseCause::InputFailed);
        }
    }

    pub(crate) fn warn_of_cancelled_calls(&self) {
        if let Some(source) = self.sources.last() {
            source.context.warn_of_cancelled_calls();
        }
    }

    /// Whether a record was settled that only its error carries (A7).
    pub(crate) fn has_skipped_record(&self) -> bool {
        self.contexts().any(|context| context.pipeline.has_skipped_a_record.load(Relaxed))
    }

    #[cold]
    fn add_discovered_sources(&mut self) {
        for context in poll_scope::take_discovered(self.id) {
            self.may_be_channel = false;
            match self.sources.iter_mut().find(|source| Arc::ptr_eq(&source.context, &context)) {
                Some(known) => known.is_polled = true,
                None => self.add_source(&context, true),
            }
        }
    }

    #[cold]
    fn add_source(&mut self, context: &Arc<SubscriptionContext>, is_polled: bool) {
        // A sink may outlive any number of subscriptions. Only `handle` needs their reports.
        if self.role == StepRole::Handle {
            context.pipeline.ends_in_handle.store(true, Relaxed);
        } else {
            self.sources.retain(|source| !source.context.lifecycle.is_over());
        }
        if self.role == StepRole::ProcessChunks {
            context.pipeline.ends_in_process_chunks.store(true, Relaxed);
        }
        self.sources.push(SourceSubscription::new(context, is_polled));
        self.close_waker = None;
    }

    fn contexts(&self) -> impl Iterator<Item = &SubscriptionContext> {
        self.sources.iter().map(|source| &*source.context)
    }

    /// The running subscriptions that `handle` will close once this step has ended (B9).
    fn contexts_feeding_handle(&self) -> impl Iterator<Item = &SubscriptionContext> {
        let feeds_handle = |source: &&SourceSubscription| {
            if self.role == StepRole::Handle { source.context.lifecycle.is_running() } else { source.feeds_handle() }
        };
        self.sources.iter().filter(feeds_handle).map(|source| &*source.context)
    }

    /// Whether a subscription still feeds `handle` through this step, and no earlier step has announced an end.
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        !self.has_ended && self.contexts_feeding_handle().any(|context| !context.pipeline.input_end.is_announced())
    }

    /// Whether an error has overtaken parts that `split_each` held back.
    pub(crate) fn has_overtaken_parts(&self) -> bool {
        self.contexts().any(|context| context.pipeline.has_overtaken_parts.load(Relaxed))
    }

    /// Whether a function fails for every record (B3), after an end of the input that may be a request to stop.
    pub(crate) fn is_stopping_in_outage(&self) -> bool {
        let must_retry = self.drain_policy.has_known_length && self.role != StepRole::Handle;
        !must_retry
            && !self.is_open()
            && self.contexts_feeding_handle().any(|context| context.breaker.fails_every_record())
    }

    /// Tells the later steps up to `handle` that the input has ended, and how many items this step still has.
    pub(crate) fn announce_end(&mut self, items: usize) {
        for source in self.sources.iter_mut().filter(|source| self.role != StepRole::Handle && source.feeds_handle()) {
            source.announced_end = Some(InputEndGuard::new(&source.context.pipeline.input_end, items));
        }
    }

    /// Whether a `handle` is polling this step, and so would notice an announcement at once.
    pub(crate) fn is_polled_by_handle(&self) -> bool {
        poll_scope::is_polled_by_handle() && self.contexts_feeding_handle().next().is_some()
    }

    /// Warns of the items that the step has given back because a record before them cannot be redelivered any more.
    pub(crate) fn warn_of_blocked_items(&self, left: usize) {
        if let Some(context) = self.contexts_feeding_handle().next() {
            tracing::warn!(
                stream = %context.stream, consumer = %context.consumer, left,
                "items are left behind a failed record of their key: the input has ended, so only the next start can \
                 deliver that record again. To retry within a fixed range, use `stop_at`"
            );
        }
    }

    /// Ready once a step whose input is not [open](Self::is_open) has made no progress for as long as its rule allows.
    /// The step then has to give up its `items`, and a warning has said so (B9).
    pub(crate) fn poll_progress_timeout(
        &mut self,
        mut wait: DrainWait,
        items: usize,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        // Without a drain, no `handle` waits for the step, or a close has begun, which has a deadline of its own.
        let Some(drain) = self.contexts_feeding_handle().map(|context| context.settings.drain_timeout).max() else {
            return Poll::Pending;
        };
        self.announce_end(items);
        let polls = self
            .contexts_feeding_handle()
            .map(|context| context.pipeline.input_end.busy_polls())
            .fold(0, usize::wrapping_add);
        let is_unwatched = mem::replace(&mut self.no_progress.busy_polls, polls) == polls;
        // No earlier step has been polled with items since the last check, so only `handle` is left to end the wait.
        if wait == DrainWait::EarlierStep && is_unwatched && self.role == StepRole::Handle {
            wait = DrainWait::Combinator;
        }
        let has_max_attempts =
            self.contexts_feeding_handle().all(|context| context.settings.retries.max_attempts.is_some());
        let limit = self.drain_policy.progress_timeout(wait, drain, has_max_attempts);
        while let Some(at) = self.no_progress.check(limit, Instant::now()) {
            if self.role == StepRole::Handle && self.slow_drain.take_if_due(drain, Instant::now()) {
                self.warn_of_slow_drain(items, drain);
            }
            ready!(self.timer.poll(at, cx));
        }
        // The warning also counts the items of the earlier steps, which are given up with these.
        self.announce_end(0);
        if let Some((context, left)) = self.remaining_items(items) {
            tracing::warn!(
                stream = %context.stream, consumer = %context.consumer, left, waited = ?limit.unwrap_or(drain),
                "the drain ran out: the input has ended, and no item has been finished for this long. Calls are \
                 cancelled, and the next start delivers the items that are left. If calls take so long, raise \
                 `drain_timeout`"
            );
        }
        Poll::Ready(())
    }

    fn warn_of_slow_drain(&self, items: usize, drain: Duration) {
        let Some((context, left)) = self.remaining_items(items) else { return };
        // An input that has reached its stated length has not ended at a request to stop.
        let is_complete = self.drain_policy.has_known_length && self.max_remaining <= left - items;
        if !is_complete {
            tracing::warn!(
                stream = %context.stream, consumer = %context.consumer, left, waited = ?drain,
                "`handle` is still finishing its items: a step such as `take_until` has ended the input, which sets \
                 no deadline. If the program is to stop within `drain_timeout`, use `close_on` instead"
            );
        }
    }

    /// The `items` of this step plus those of the earlier steps, and the subscription that has most of them.
    fn remaining_items(&self, items: usize) -> Option<(&SubscriptionContext, usize)> {
        self.contexts_feeding_handle()
            .map(|context| (context, items + context.pipeline.input_end.pending_items()))
            .max_by_key(|(_, left)| *left)
    }

    /// Whether the drain of a requested close has run out, no delivery can be settled any more, and no channel may
    /// bring more. No call may be polled from then on: one that blocks its thread would put the end of the close off.
    #[inline]
    pub(crate) fn is_drain_expired(&self) -> bool {
        if self.contexts().all(|context| context.lifecycle.is_running()) {
            return false;
        }
        let mut requests = self.contexts().filter_map(|context| context.lifecycle.close_request());
        requests.any(|request| request.deadline <= Instant::now() && (request.is_signal || !self.may_be_channel))
            && !self.contexts().any(|context| context.lifecycle.can_settle())
    }

    /// Ready once the step has to cancel its work and end (L9): the subscriptions have closed
    /// [past their drain](Self::is_drain_expired), and it `has_calls`, or some step still held deliveries. Without a
    /// signal, an idle step goes on, because another subscription may follow.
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
        if self.poll_sources_closed(cx).is_pending() || !self.is_drain_expired() {
            return Poll::Pending;
        }
        // The subscription has warned of the deliveries that it has left in hand.
        if self.sources.iter().filter_map(SourceSubscription::report).any(|report| !report.open.is_empty()) {
            return Poll::Ready(());
        }
        if !has_calls {
            // No report counts the deliveries of a shard that has left, and the call for one of them may hang.
            let mut requests = self.contexts().filter_map(|context| context.lifecycle.close_request());
            return if requests.any(|request| request.is_signal) { Poll::Ready(()) } else { Poll::Pending };
        }
        self.warn_of_cancelled_calls();
        Poll::Ready(())
    }

    /// Ready once all subscriptions are over.
    fn poll_sources_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let all_closed = self.sources.iter_mut().all(|source| source.poll_closed(cx).is_ready());
        if all_closed { Poll::Ready(()) } else { Poll::Pending }
    }

    /// For `handle`: ready once all subscriptions have closed, and no other one can follow. If the input `has_failed`,
    /// this begins their close.
    pub(crate) fn poll_closed(&mut self, has_failed: bool, cx: &mut Context<'_>) -> Poll<()> {
        if has_failed {
            self.close(&CloseCause::InputFailed);
        }
        ready!(self.poll_sources_closed(cx));
        if !has_failed && self.sources.iter().all(SourceSubscription::is_exhausted) {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }

    /// For `handle`: closes the subscriptions before it drops its pipeline. That drop acknowledges nothing.
    pub(crate) fn abandon(&mut self) {
        // A panic may have kept the last poll from taking its answers.
        self.add_discovered_sources();
        self.on_end();
        self.set_saturated(false);
        self.hold_back.release();
        self.contexts().for_each(|context| context.pipeline.abandonment.abandon_all());
        self.close(&CloseCause::HandleEnded);
    }

    fn close(&self, cause: &CloseCause) {
        for context in self.contexts().filter(|context| context.lifecycle.is_running()) {
            context.close_because(cause);
        }
    }

    /// For `handle`: the first failure of a subscription, once all have closed.
    pub(crate) fn poll_outcome(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), KinesisError>> {
        self.poll_sources_closed(cx).map(|()| self.sources.iter().try_for_each(SourceSubscription::outcome))
    }
}
