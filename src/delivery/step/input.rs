//! The input of a step: polls it, holds it back, finds its subscriptions, and says when the step has to end.

use std::{
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll, ready},
};

use tokio::time::Instant;

use super::{
    end_rule::{Awaited, EndRule, Standstill},
    hold_back::{HoldBack, StoppedShards},
    poll_scope::{self, StepScope},
    sources::Sources,
};
use crate::{
    delivery::{record::Delivery, shard_handle::ShardHandle},
    error::KinesisError,
    state::lifecycle::CloseCause,
    util::timer::Timer,
};

/// What a poll of a stream of deliveries returns.
pub(crate) type Polled<T, E> = Poll<Option<Result<Delivery<T>, E>>>;

/// What a step has to do with the subscriptions behind its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepRole {
    /// The step only collects items, and leaves the subscriptions to the steps behind it.
    Collects,
    /// The step has work to cancel or to announce, so it finds the subscriptions.
    Works,
    /// The step is `handle`, which also closes them.
    Handles,
}

/// The side of one step that faces its source. The step owns the source, and polls it only through this type.
pub(crate) struct StepInput {
    pub(crate) rule: EndRule,
    role: StepRole,
    hold_back: HoldBack,
    sources: Sources,
    has_ended: bool,
    standstill: Standstill,
    /// How often earlier steps had been polled with their last items, at the last check of the standstill.
    busy_polls: usize,
    timer: Timer,
}

impl StepInput {
    pub(crate) fn new(role: StepRole) -> Self {
        Self {
            rule: EndRule::default(),
            role,
            hold_back: HoldBack::default(),
            sources: Sources::new(role == StepRole::Handles),
            has_ended: false,
            standstill: Standstill::default(),
            busy_polls: 0,
            timer: Timer::default(),
        }
    }

    /// The list into which the step enters the shards that it stops.
    pub(crate) fn stopped(&self) -> &StoppedShards {
        &self.hold_back.stopped
    }

    /// Polls the source, and asks it to hold back if the step `is_full`.
    #[inline]
    pub(crate) fn poll<R>(
        &mut self,
        is_full: bool,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> R,
    ) -> R {
        if !is_full {
            self.hold_back.release();
        }
        let asks = (self.role != StepRole::Collects).then_some((self.sources.id, self.sources.is_handle));
        // Batches poll once for each record, and mostly have nothing to say.
        let has_message = asks.is_some() || is_full || !self.stopped().is_empty();
        let scope = has_message.then(|| StepScope::enter(asks, is_full.then_some(cx.waker()), &mut self.hold_back));
        let polled = poll(cx);
        drop(scope);
        if asks.is_some() && poll_scope::has_answers() {
            self.sources.take_answers();
        }
        polled
    }

    /// Like [`poll`](Self::poll), and notes the delivery or the end that comes.
    #[inline]
    pub(crate) fn poll_next<T, E>(
        &mut self,
        is_full: bool,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Polled<T, E>,
    ) -> Polled<T, E> {
        let next = self.poll(is_full, cx, poll);
        match &next {
            Poll::Ready(Some(Ok(delivery))) => self.note_item(delivery.handle()),
            Poll::Ready(None) => self.note_end(),
            Poll::Ready(Some(Err(_))) | Poll::Pending => {}
        }
        next
    }

    /// Notes that an item of this shard has come.
    #[inline]
    pub(crate) fn note_item(&mut self, shard: &ShardHandle) {
        self.sources.add(&shard.state.context);
        self.note_progress();
    }

    /// Notes that the step has finished an item.
    #[inline]
    pub(crate) fn note_progress(&mut self) {
        self.standstill.end();
    }

    /// Notes that the step gets no more items.
    pub(crate) fn note_end(&mut self) {
        self.has_ended = true;
        self.sources.note_end_of_input();
    }

    #[inline]
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether a subscription still feeds `handle` through this step, and no earlier step has announced an end.
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        !self.has_ended && self.sources.handled().any(|context| !context.gauges.input_end.is_announced())
    }

    /// Whether the input may be a channel, which would not hold back.
    pub(crate) fn may_be_channel(&self) -> bool {
        self.sources.may_get_more
    }

    /// Whether an error has overtaken parts that `split_each` held back.
    pub(crate) fn has_overtaken_parts(&self) -> bool {
        self.sources.all().any(|context| context.gauges.has_overtaken_parts.load(Relaxed))
    }

    /// Whether a function fails for every record (B3), after an end of the input that may be a request to stop.
    pub(crate) fn is_stopping_in_outage(&self) -> bool {
        !self.rule.has_length && !self.is_open() && self.sources.handled().any(|context| context.sink.fails_all())
    }

    /// Tells the later steps up to `handle` that the input has ended, and how many items this step still has.
    pub(crate) fn announce_end(&mut self, items: usize) {
        self.sources.announce_end(items);
    }

    /// Whether a `handle` is polling this step, and so would notice an announcement at once.
    pub(crate) fn is_heard(&self) -> bool {
        poll_scope::is_polled_by_handle() && self.sources.handled().next().is_some()
    }

    /// Warns of the items that the step has given back because a record before them cannot be redelivered any more.
    pub(crate) fn warn_of_blocked_items(&self, left: usize) {
        if let Some(context) = self.sources.handled().next() {
            context.warn_of_blocked_items(left);
        }
    }

    /// Whether the drain of a close has run out. No call may be polled from then on: one that blocks its thread would
    /// put the end of the close off.
    #[inline]
    pub(crate) fn is_past_drain(&self) -> bool {
        self.sources.is_past_drain()
    }

    /// Ready once the step has outlasted a close, so that it has to cancel its calls and end (L9).
    pub(crate) fn poll_overdue(&mut self, has_calls: bool, cx: &mut Context<'_>) -> Poll<()> {
        self.sources.poll_overdue(has_calls, cx)
    }

    /// Ready once a step whose input is not [open](Self::is_open) has made no progress for as long as its rule allows.
    /// The step then has to give up its `items`, and a warning has said so (B9).
    pub(crate) fn poll_standstill(&mut self, mut awaited: Awaited, items: usize, cx: &mut Context<'_>) -> Poll<()> {
        // Otherwise no `handle` waits for the step, or a close has begun, which has a deadline of its own.
        let drains = self.sources.handled().map(|context| context.settings.drain_timeout);
        let Some(drain) = drains.max() else { return Poll::Pending };
        self.announce_end(items);
        let ends = self.sources.handled().map(|context| &context.gauges.input_end);
        let busy_polls = ends.map(|end| end.busy_polls()).fold(0, usize::wrapping_add);
        // No earlier step has been polled with items since the last check, so only `handle` is left to end the wait.
        if awaited == Awaited::EarlierStep && self.role == StepRole::Handles && busy_polls == self.busy_polls {
            awaited = Awaited::Combinator;
        }
        self.busy_polls = busy_polls;
        let has_max_attempts = self.sources.handled().all(|context| context.settings.retries.max_attempts.is_some());
        let limit = self.rule.limit(awaited, drain, has_max_attempts);
        while let Some(at) = self.standstill.check(limit, Instant::now()) {
            ready!(self.timer.poll(at, cx));
        }
        // The warning also counts the items of the earlier steps, which are given up with these.
        self.announce_end(0);
        if let Some(context) = self.sources.handled().max_by_key(|context| context.gauges.input_end.items()) {
            context.warn_of_unfinished_items(items + context.gauges.input_end.items(), limit.unwrap_or(drain));
        }
        Poll::Ready(())
    }

    /// For `handle`: ready once all subscriptions have closed, and no other one can follow. If the input `has_failed`,
    /// this begins their close.
    pub(crate) fn poll_closed(&mut self, has_failed: bool, cx: &mut Context<'_>) -> Poll<()> {
        if has_failed {
            self.close(&CloseCause::InputFailed);
        }
        ready!(self.sources.poll_reports(cx));
        if !has_failed && self.sources.may_be_followed() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// For `handle`: closes the subscriptions, because it is about to drop its pipeline. That drop acknowledges nothing.
    pub(crate) fn abandon(&mut self) {
        // A panic may have kept the last poll from taking its answers.
        self.sources.take_answers();
        self.note_end();
        self.hold_back.release();
        self.sources.all().for_each(|context| context.gauges.abandonment.abandon_all());
        self.close(&CloseCause::HandleEnded);
    }

    fn close(&self, cause: &CloseCause) {
        for context in self.sources.all().filter(|context| context.lifecycle.is_running()) {
            context.close_because(cause);
        }
    }

    /// For `handle`: the first failure of a subscription, once all have closed.
    pub(crate) fn poll_outcome(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), KinesisError>> {
        self.sources.poll_outcome(cx)
    }
}
