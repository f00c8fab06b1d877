//! The subscriptions behind the input of a step, and how far their close has come: to cancel the calls that outlast it
//! (L9), and for `handle` also to begin it (B9).
//!
//! A step finds a subscription in the [scope](poll_scope) of a poll. Behind a channel, only a delivery names it.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, Waker, ready},
};

use futures::{FutureExt, future::Fuse};
use tokio::time::Instant;

use super::poll_scope;
use crate::{
    error::{KinesisError, service::StoreError},
    state::{
        context::SubscriptionContext,
        lifecycle::{CloseCause, Lifecycle, input_end::AnnouncedEnd},
        progress::stage::StepId,
    },
    types::close_report::CloseReport,
};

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
pub(super) struct Sources {
    pub(super) id: StepId,
    pub(super) is_handle: bool,
    found: Vec<Source>,
    /// The input may be a channel that is still open, into which the program feeds further subscriptions.
    pub(super) may_get_more: bool,
    /// The waker that the close of each subscription wakes.
    registered: Option<Waker>,
}

impl Sources {
    pub(super) fn new(is_handle: bool) -> Self {
        Self { id: StepId::unique(), is_handle, found: Vec::new(), may_get_more: true, registered: None }
    }

    /// Adds the subscriptions that have answered a poll of the step.
    #[cold]
    pub(super) fn take_answers(&mut self) {
        for context in poll_scope::take_answers(self.id) {
            self.may_get_more = false;
            self.add(&context);
            for source in &mut self.found {
                source.is_polled |= Arc::ptr_eq(&source.context, &context);
            }
        }
    }

    pub(super) fn note_end_of_input(&mut self) {
        self.may_get_more = false;
        self.found.iter().for_each(Source::warn_if_dropped);
    }

    #[inline]
    pub(super) fn add(&mut self, context: &Arc<SubscriptionContext>) {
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
    /// bring more.
    #[inline]
    pub(super) fn is_past_drain(&self) -> bool {
        if self.are_all_running() {
            return false;
        }
        let lifecycles = self.found.iter().map(|source| &*source.context.lifecycle);
        let mut requests = lifecycles.clone().filter_map(Lifecycle::request);
        requests.any(|request| request.until <= Instant::now() && (request.is_signal || !self.may_get_more))
            && !lifecycles.into_iter().any(Lifecycle::can_settle)
    }

    /// Ready once the subscriptions have closed past their drain, and the step `has_calls` or some step still held
    /// deliveries. Without a signal, an idle step goes on, because another subscription may follow.
    pub(super) fn poll_overdue(&mut self, has_calls: bool, cx: &mut Context<'_>) -> Poll<()> {
        let is_registered = self.registered.as_ref().is_some_and(|waker| waker.will_wake(cx.waker()));
        // This is the usual case, and spares each idle poll the locks.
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

    pub(super) fn all(&self) -> impl Iterator<Item = &SubscriptionContext> {
        self.found.iter().map(|source| &*source.context)
    }

    /// The running subscriptions that `handle` will close once this step has ended (B9).
    pub(super) fn handled(&self) -> impl Iterator<Item = &SubscriptionContext> {
        let is_handled = |source: &&Source| {
            if self.is_handle { source.context.lifecycle.is_running() } else { source.feeds_handle() }
        };
        self.found.iter().filter(is_handled).map(|source| &*source.context)
    }

    pub(super) fn announce_end(&mut self, items: usize) {
        for source in self.found.iter_mut().filter(|source| !self.is_handle && source.feeds_handle()) {
            source.announced_end = Some(AnnouncedEnd::new(&source.context.gauges.input_end, items));
        }
    }

    /// Whether the input may go on to another subscription, now that all known ones have closed.
    pub(super) fn may_be_followed(&self) -> bool {
        self.found.iter().all(Source::is_used_up)
    }

    /// The close reports of the subscriptions, once all have closed.
    pub(super) fn poll_reports(&mut self, cx: &mut Context<'_>) -> Poll<Vec<Arc<CloseReport>>> {
        let reports: Option<_> = self.found.iter_mut().map(|source| source.poll_report(cx)).collect();
        reports.map_or(Poll::Pending, Poll::Ready)
    }

    /// The first failure of one of them, once all have closed.
    pub(super) fn poll_outcome(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), KinesisError>> {
        let reports = ready!(self.poll_reports(cx));
        Poll::Ready(self.found.iter().zip(reports).try_for_each(|(source, report)| source.outcome(report)))
    }
}
