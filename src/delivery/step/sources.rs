//! How a step or a sink finds the subscriptions behind any stream: to cancel the calls that outlast their close (L9),
//! and for `handle` also to close them (B9).
//!
//! A delivery names its subscription, but an idle one has none and still holds leases. So the question also travels in
//! a thread-local, as a [request to flush](crate::util::flush) does. Behind a channel only the deliveries arrive.
//! A subscription answers the step that is nearest to it, and each step passes the answer on to the one that polls it.

use std::{
    cell::{Cell, RefCell},
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, Waker, ready},
};

use futures::{FutureExt, future::Fuse};
use tokio::time::{Duration, Instant};

use crate::{
    delivery::shard_handle::ShardHandle,
    error::{KinesisError, service::StoreError},
    state::{
        context::SubscriptionContext,
        lifecycle::{CloseCause, Lifecycle, input_end::AnnouncedEnd},
        progress::stage::StepId,
    },
    types::close_report::CloseReport,
};

thread_local! {
    static ASKER: Cell<Option<Asker>> = const { Cell::new(None) };
    static ANSWERS: RefCell<Vec<(StepId, Arc<SubscriptionContext>)>> = const { RefCell::new(Vec::new()) };
}

/// Who wants to know the subscriptions: a step, and the last one of those that are polling it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Asker {
    step: StepId,
    last_step: StepId,
    is_for_handle: bool,
}

/// The side of a subscription: whom it has answered last.
#[derive(Debug, Default)]
pub(crate) struct Introduction(Option<Asker>);

impl Introduction {
    /// Introduces the subscription to the steps that poll it, if those are new ones. Call this at each poll.
    #[inline]
    pub(crate) fn answer(&mut self, context: &Arc<SubscriptionContext>) {
        if let Some(asker) = ASKER.get().filter(|asker| self.0 != Some(*asker)) {
            self.0 = Some(asker);
            // The first item may be an error that carries a record (Z7).
            context.gauges.is_handled.fetch_or(asker.is_for_handle, Relaxed);
            ANSWERS.with_borrow_mut(|answers| answers.push((asker.step, Arc::clone(context))));
        }
    }

    /// Whether the `handle` that reads the subscription is polling its input right now.
    pub(crate) fn is_in_poll_of_handle(&self) -> bool {
        self.0.zip(ASKER.get()).is_some_and(|(known, asker)| asker.is_for_handle && asker.last_step == known.last_step)
    }
}

/// Asks the subscriptions that are polled until it is dropped.
pub(crate) struct Asking(Option<Asker>);

impl Drop for Asking {
    #[inline]
    fn drop(&mut self) {
        ASKER.set(self.0);
    }
}

/// `Sync`, as the streams are that keep one.
type Wait<T> = Pin<Box<dyn Future<Output = T> + Send + Sync>>;

enum Progress {
    Open(Wait<Arc<CloseReport>>),
    Over(Arc<CloseReport>),
}

struct Source {
    context: Arc<SubscriptionContext>,
    progress: Progress,
    /// Completes when the drain of a requested close ends.
    drain: Fuse<Wait<()>>,
    /// The step's polls reach the subscription. Otherwise its input may be a mere chunk of the deliveries.
    is_polled: bool,
    announced_end: Option<AnnouncedEnd>,
}

impl Source {
    fn new(context: &Arc<SubscriptionContext>) -> Self {
        let lifecycle = Arc::clone(&context.lifecycle);
        let progress = Progress::Open(Box::pin(async move { lifecycle.over().await }));
        let lifecycle = Arc::clone(&context.lifecycle);
        let drain: Wait<()> = Box::pin(async move { lifecycle.request_expires().await });
        Self { context: Arc::clone(context), progress, drain: drain.fuse(), is_polled: false, announced_end: None }
    }

    /// Whether the subscription runs, and the step stands between it and a `handle`.
    fn feeds_handle(&self) -> bool {
        self.is_polled && self.context.lifecycle.is_running() && self.context.gauges.is_handled.load(Relaxed)
    }

    fn poll_report(&mut self, cx: &mut Context<'_>) -> Option<Arc<CloseReport>> {
        if let Progress::Open(over) = &mut self.progress
            && let Poll::Ready(report) = over.poll_unpin(cx)
        {
            if matches!(self.context.lifecycle.cause(), Some(CloseCause::InputMovedOn)) {
                self.context.warn_of_dropped_subscription(report.given_back.iter().map(|shard| shard.deliveries).sum());
            }
            self.progress = Progress::Over(report);
        }
        if let Progress::Over(report) = &self.progress { Some(Arc::clone(report)) } else { None }
    }

    /// Warns if a drop has closed the subscription under the step, which cannot settle its records any more.
    fn warn_if_dropped(&self) {
        if let Some(&CloseCause::Dropped { unsettled }) = self.context.lifecycle.cause() {
            self.context.warn_of_dropped_subscription(unsettled);
        }
    }

    /// Whether the subscription has closed only because the input is done with it, and has left no call that hangs.
    fn is_used_up(&self) -> bool {
        let Progress::Over(report) = &self.progress else { return false };
        let is_dropped = matches!(self.context.lifecycle.cause(), Some(CloseCause::InputMovedOn));
        report.reached_stop || is_dropped && report.open.is_empty() && self.context.lifecycle.request().is_none()
    }

    /// Fails unless the subscription has ended with its work done and stored.
    fn outcome(&self, report: Arc<CloseReport>) -> Result<(), KinesisError> {
        if let Some(error) = self.context.ended_by.get() {
            return Err(error.clone());
        }
        if let Some(shard) = report.unsaved.first() {
            let source = StoreError::new("the checkpoint may not be stored, so the next start may repeat records");
            let (stream, shard) = (Arc::clone(&report.stream), Some(shard.clone()));
            return Err(KinesisError::Store { stream, shard, action: "closing", source });
        }
        if self.context.settings.must_reach_stop { KinesisError::if_incomplete(report) } else { Ok(()) }
    }
}

/// The subscriptions that one step or sink has found.
pub(crate) struct Sources {
    id: StepId,
    is_handle: bool,
    found: Vec<Source>,
    /// The input may be a channel that is still open, into which the program feeds further subscriptions.
    may_get_more: bool,
    /// The waker that the close of each subscription wakes.
    registered: Option<Waker>,
}

impl Sources {
    pub(crate) fn new() -> Self {
        Self { id: StepId::unique(), is_handle: false, found: Vec::new(), may_get_more: true, registered: None }
    }

    pub(crate) fn of_handle() -> Self {
        Self { is_handle: true, ..Self::new() }
    }

    /// Keep the result while polling the source, and [`collect`](Self::collect) afterwards.
    #[inline]
    pub(crate) fn ask(&self) -> Asking {
        let outer = ASKER.get();
        ASKER.set(Some(Asker {
            step: self.id,
            last_step: outer.map_or(self.id, |outer| outer.last_step),
            is_for_handle: self.is_handle || outer.is_some_and(|outer| outer.is_for_handle),
        }));
        Asking(outer)
    }

    /// Takes the answers that this thread has for it.
    #[inline]
    pub(crate) fn collect(&mut self) {
        if !ANSWERS.with_borrow(Vec::is_empty) {
            self.take_answers();
        }
    }

    #[cold]
    fn take_answers(&mut self) {
        let own: Vec<_> = ANSWERS.with_borrow_mut(|all| all.extract_if(.., |(step, _)| *step == self.id).collect());
        for (_, context) in own {
            self.may_get_more = false;
            self.add(&context);
            for source in &mut self.found {
                source.is_polled |= Arc::ptr_eq(&source.context, &context);
            }
            if let Some(outer) = ASKER.get() {
                ANSWERS.with_borrow_mut(|answers| answers.push((outer.step, context)));
            }
        }
    }

    pub(crate) fn note_end_of_input(&mut self) {
        self.may_get_more = false;
        self.found.iter().for_each(Source::warn_if_dropped);
    }

    /// Notes the subscription of a delivery.
    #[inline]
    pub(crate) fn note(&mut self, shard: &ShardHandle) {
        self.add(&shard.state.context);
    }

    #[inline]
    fn add(&mut self, context: &Arc<SubscriptionContext>) {
        if !self.found.iter().rev().any(|source| Arc::ptr_eq(&source.context, context)) {
            self.add_new(context);
        }
    }

    #[cold]
    fn add_new(&mut self, context: &Arc<SubscriptionContext>) {
        context.gauges.is_handled.fetch_or(self.is_handle, Relaxed);
        // A sink may outlive any number of subscriptions. Only `handle` needs their reports.
        if !self.is_handle {
            self.found.retain(|source| !source.context.lifecycle.is_over());
        }
        self.found.push(Source::new(context));
        self.registered = None;
    }

    #[inline]
    fn are_all_running(&self) -> bool {
        self.found.iter().all(|source| source.context.lifecycle.is_running())
    }

    /// Whether the drain of a requested close has run out, no delivery can be settled any more, and no channel may
    /// bring more. No call may be polled from then on: one that blocks its thread would put the end of the close off.
    #[inline]
    pub(crate) fn is_past_drain(&self) -> bool {
        if self.are_all_running() {
            return false;
        }
        let lifecycles = self.found.iter().map(|source| &*source.context.lifecycle);
        let mut requests = lifecycles.clone().filter_map(Lifecycle::request);
        requests.any(|request| request.until <= Instant::now() && (request.is_signal || !self.may_get_more))
            && !lifecycles.into_iter().any(Lifecycle::can_settle)
    }

    /// Ready once the caller has to cancel its work and end: the subscriptions have closed
    /// [past their drain](Self::is_past_drain), and it `has_calls`, or some step still held deliveries. Without a
    /// signal, an idle caller goes on, because another subscription may follow.
    pub(crate) fn poll_overdue(&mut self, has_calls: bool, cx: &mut Context<'_>) -> Poll<()> {
        let is_registered = self.registered.as_ref().is_some_and(|waker| waker.will_wake(cx.waker()));
        if is_registered && self.are_all_running() {
            return Poll::Pending;
        }
        self.registered = Some(cx.waker().clone());
        for source in &mut self.found {
            _ = source.drain.poll_unpin(cx);
            source.warn_if_dropped();
        }
        let reports = ready!(self.poll_reports(cx));
        if !self.is_past_drain() {
            return Poll::Pending;
        }
        // The subscription has warned of the deliveries that it has left in hand.
        if reports.iter().any(|report| !report.open.is_empty()) {
            return Poll::Ready(());
        }
        if !has_calls {
            // No report counts the deliveries of a shard that has left, and the call for one of them may hang.
            let mut requests = self.found.iter().filter_map(|source| source.context.lifecycle.request());
            return if requests.any(|request| request.is_signal) { Poll::Ready(()) } else { Poll::Pending };
        }
        if let Some(source) = self.found.last() {
            source.context.warn_of_cancelled_calls();
        }
        Poll::Ready(())
    }

    /// Begins to close the subscriptions, each with its drain.
    pub(crate) fn close(&self, cause: &CloseCause) {
        for Source { context, .. } in self.found.iter().filter(|source| source.context.lifecycle.is_running()) {
            context.close_because(cause);
        }
    }

    /// The running subscriptions that `handle` will close once this step has ended (B9).
    fn handled(&self) -> impl Iterator<Item = &SubscriptionContext> {
        let is_handled = |source: &&Source| {
            if self.is_handle { source.context.lifecycle.is_running() } else { source.feeds_handle() }
        };
        self.found.iter().filter(is_handled).map(|source| &*source.context)
    }

    /// Tells the later steps up to `handle` that the input has ended, and how many items this step still has.
    pub(crate) fn announce_end(&mut self, items: usize) {
        for source in self.found.iter_mut().filter(|source| !self.is_handle && source.feeds_handle()) {
            source.announced_end = Some(AnnouncedEnd::new(&source.context.gauges.input_end, items));
        }
    }

    /// Whether a `handle` is polling this step, and so would notice an announcement at once.
    pub(crate) fn is_heard(&self) -> bool {
        ASKER.get().is_some_and(|asker| asker.is_for_handle) && self.handled().next().is_some()
    }

    /// Whether a subscription still feeds the pipeline, for all that earlier steps have announced.
    #[inline]
    pub(crate) fn has_open_input(&self) -> bool {
        self.handled().any(|context| !context.gauges.input_end.is_announced())
    }

    /// Changes for as long as an earlier step is working on its last items.
    pub(crate) fn busy_polls(&self) -> usize {
        self.handled().map(|context| context.gauges.input_end.busy_polls()).fold(0, usize::wrapping_add)
    }

    /// How long the step may go without progress after the end of its input. None if no `handle` waits for the step,
    /// or if a close has begun, which has a deadline of its own.
    pub(crate) fn drain_timeout(&self) -> Option<Duration> {
        self.handled().map(|context| context.settings.drain_timeout).max()
    }

    pub(crate) fn have_max_attempts(&self) -> bool {
        self.handled().all(|context| context.settings.retries.max_attempts.is_some())
    }

    /// Warns that the step gives up its `own` items, and with them those of the steps before it.
    pub(crate) fn warn_of_unfinished_items(&mut self, own: usize, waited: Duration) {
        self.announce_end(0);
        if let Some(context) = self.handled().max_by_key(|context| context.gauges.input_end.items()) {
            context.warn_of_unfinished_items(own + context.gauges.input_end.items(), waited);
        }
    }

    /// Whether a function fails for every record (B3).
    pub(crate) fn have_outage(&self) -> bool {
        self.handled().any(|context| context.sink.fails_all())
    }

    /// Warns of the items that the step has given back because a record before them cannot be redelivered any more.
    pub(crate) fn warn_of_blocked_items(&self, left: usize) {
        if let Some(context) = self.handled().next() {
            context.warn_of_blocked_items(left);
        }
    }

    /// Whether an error has overtaken parts that `split_each` held back.
    pub(crate) fn has_overtaken_parts(&self) -> bool {
        self.found.iter().any(|source| source.context.gauges.has_overtaken_parts.load(Relaxed))
    }

    /// Closes the subscriptions, because their pipeline is about to be dropped. What the pipeline holds is not
    /// acknowledged by that.
    pub(crate) fn abandon(&self) {
        for source in &self.found {
            source.warn_if_dropped();
            source.context.gauges.abandonment.abandon_all();
        }
        self.close(&CloseCause::HandleEnded);
    }

    /// Whether the input may go on to another subscription, now that all known ones have closed.
    pub(crate) fn may_be_followed(&self) -> bool {
        self.found.iter().all(Source::is_used_up)
    }

    /// The close reports of the subscriptions, once all have closed.
    pub(crate) fn poll_reports(&mut self, cx: &mut Context<'_>) -> Poll<Vec<Arc<CloseReport>>> {
        let reports: Option<_> = self.found.iter_mut().map(|source| source.poll_report(cx)).collect();
        reports.map_or(Poll::Pending, Poll::Ready)
    }

    /// The first failure of one of them, once all have closed.
    pub(crate) fn poll_outcome(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), KinesisError>> {
        let reports = self.poll_reports(cx);
        reports.map(|reports| self.found.iter().zip(reports).try_for_each(|(source, report)| source.outcome(report)))
    }
}
