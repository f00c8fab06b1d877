//! Ends a step that makes no progress after a combinator such as `take_until` has ended its input (B9).

use std::{
    mem,
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll, ready},
};

use futures::Stream;
use tokio::time::{Duration, Instant};

use super::{DrainWait, SourceSubscription, StepId, StepInput, SubscriptionContext, poll_scope};

impl StepInput {
    /// Tells the earlier steps which of them may give up on their items, and end early (B9).
    ///
    /// A closure may read another subscription on the side, and would take a part of its items for all of them. Its
    /// steps are created after the ending, so such steps may give up only once an item has shown that they feed it.
    pub(super) fn update_impatience(&mut self) {
        let is_job = self.drain_policy.has_known_length || self.is_bounded();
        let is_impatient = self.ending.is_some_and(|needs| needs.takes_deliveries && (needs.closes_sources || !is_job));
        for source in &mut self.sources {
            let before = if source.has_items { StepId::MAX } else { self.id };
            source.impatience = is_impatient.then(|| source.context.pipeline.let_steps_give_up(before));
        }
    }

    fn is_bounded(&self) -> bool {
        self.contexts().any(|context| context.settings.stop_at.is_some())
    }

    /// Returns the subscriptions for whose items the step has a progress timeout (B9).
    fn timed_contexts(&self) -> impl Iterator<Item = &SubscriptionContext> {
        let is_timed = |source: &&SourceSubscription| {
            let lifecycle = &source.context.lifecycle;
            // A requested close enforces its own deadline, and a step that closes its sources ends with them.
            self.ending.map_or_else(
                || source.feeds_ending(self.id),
                |needs| lifecycle.is_running() || !needs.closes_sources && lifecycle.close_request().is_none(),
            )
        };
        self.sources.iter().filter(is_timed).map(|source| &*source.context)
    }

    /// Returns `true` unless the input has ended, or an earlier step has announced that for each running subscription.
    #[inline]
    fn is_open(&self) -> bool {
        let mut running = self.sources.iter().filter(|source| source.context.lifecycle.is_running()).peekable();
        let is_announced = |source: &SourceSubscription| source.context.pipeline.input_end.is_announced();
        !self.has_ended && (running.peek().is_none() || !running.all(is_announced))
    }

    /// Returns what a step that writes batches or chunks waits for, or `None` unless it `is_busy` with its last items.
    pub(crate) fn wait_for_batches(&self, is_busy: bool, source: &impl Stream) -> Option<DrainWait> {
        // An earlier step may announce its end although more follows, as in a `chain`. The size hint then has no bound.
        let is_finite = || self.has_ended || source.size_hint().1.is_some();
        (is_busy && is_finite()).then(|| DrainWait::Batches { is_bounded: self.is_bounded() })
    }

    /// Announces to the downstream steps that this step's input has ended and that the step still has
    /// this many `items`. The downstream steps then start their drain timeouts, although their own input has not ended
    /// yet.
    pub(crate) fn announce_end(&mut self, items: usize) {
        for source in self.sources.iter_mut().filter(|source| self.ending.is_none() && source.feeds_ending(self.id)) {
            source.announced_end = Some(source.context.pipeline.input_end.announce(items));
        }
    }

    /// Returns `true` if `handle` is currently polling this step, and would therefore see an
    /// [announcement](Self::announce_end) immediately.
    pub(crate) fn is_polled_by_closer(&self) -> bool {
        poll_scope::is_polled_by_closer() && self.timed_contexts().next().is_some()
    }

    /// Logs a warning that the step has nacked `left` items, because an earlier record with the same key cannot be
    /// redelivered after the end of the input.
    pub(crate) fn warn_of_blocked_items(&self, left: usize) {
        if let Some(context) = self.timed_contexts().next() {
            tracing::warn!(
                stream = %context.stream, consumer = %context.consumer, left,
                "items are left behind a failed record of their key: the input has ended, so only the next start can \
                 deliver that record again. To retry within a fixed range, use `stop_at`"
            );
        }
    }

    /// Returns `Ready` once a step whose input is not [open](Self::is_open) has made no progress for the timeout that
    /// its drain policy sets for `wait`.
    ///
    /// The step must then abandon its items, whose number it passes if it knows it. This method logs a warning about
    /// them (B9).
    pub(crate) fn poll_progress_timeout(
        &mut self,
        mut wait: DrainWait,
        items: Option<usize>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        if self.is_open() {
            self.slow_drain.reset();
            return Poll::Pending;
        }
        let Some(drain) = self.timed_contexts().map(|context| context.settings.drain_timeout).max() else {
            return Poll::Pending;
        };
        self.announce_end(items.unwrap_or(0));
        let polls =
            self.timed_contexts().map(|context| context.pipeline.input_end.busy_polls()).fold(0, usize::wrapping_add);
        let is_unwatched = mem::replace(&mut self.no_progress.busy_polls, polls) == polls;
        // No upstream step has been polled with items since the last check, so no upstream timeout is running and
        // the ending must end the wait.
        if wait == DrainWait::BusyUpstreamStep && is_unwatched && self.is_ending() {
            wait = DrainWait::Combinator;
        }
        let has_max_attempts = self.timed_contexts().all(|context| context.settings.retries.max_attempts.is_some());
        let limit = self.drain_policy.progress_timeout(wait, drain, has_max_attempts);
        while let Some(at) = self.no_progress.check(limit, Instant::now()) {
            if self.is_ending() && self.slow_drain.take_if_due(drain, Instant::now()) {
                self.warn_of_slow_drain(items, drain);
            }
            ready!(self.timer.poll(at, cx));
        }
        self.contexts().for_each(|context| context.job.has_cancelled_calls.store(true, Relaxed));
        // The warning also counts the items of upstream steps, which are abandoned too. Withdraw this step's items from
        // the announced total, so that they are counted only once.
        self.announce_end(0);
        if let Some((context, upstream)) = self.upstream_items() {
            let left = items.map(|items| items + upstream);
            tracing::warn!(
                stream = %context.stream, consumer = %context.consumer, left, waited = ?limit.unwrap_or(drain),
                "the drain ran out: the input has ended, and no item has been finished for this long. Calls are \
                 cancelled, and the next start delivers the items that are left. If calls take so long, raise \
                 `drain_timeout`"
            );
        }
        Poll::Ready(())
    }

    /// Logs a warning that the pipeline is still finishing its items although its input ended `drain` ago. `items` is
    /// the number of items in this step.
    fn warn_of_slow_drain(&self, items: Option<usize>, drain: Duration) {
        let Some((context, upstream)) = self.upstream_items() else { return };
        // An input that has reached its known length was not ended by a request to stop, so it needs no warning.
        let is_complete = self.drain_policy.has_known_length && self.max_remaining <= upstream;
        if !is_complete && context.lifecycle.is_running() {
            let left = items.map(|items| items + upstream);
            tracing::warn!(
                stream = %context.stream, consumer = %context.consumer, left, waited = ?drain,
                "the pipeline is still finishing its items: a step such as `take_until` has ended the input, which \
                 sets no deadline. If the program is to stop within `drain_timeout`, use `close_on` instead"
            );
        }
    }

    /// Returns the subscription of which the upstream steps have announced the most items, and their number.
    fn upstream_items(&self) -> Option<(&SubscriptionContext, usize)> {
        let counts = self.timed_contexts().map(|context| (context, context.pipeline.input_end.pending_items()));
        counts.max_by_key(|(_, items)| *items)
    }
}
