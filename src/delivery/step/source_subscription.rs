//! Tracks one subscription behind a step's input, and the progress of its close (B9, L9).

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, ready},
};

use futures::{
    FutureExt,
    future::{Fuse, MaybeDone, maybe_done},
    task::AtomicWaker,
};

use super::{poll_scope, watched_calls::WatchedChunkCall};
use crate::{
    delivery::open_read::OpenReadGuard,
    engine::state::{context::SubscriptionContext, lifecycle::CloseCause, progress::stage::StepId},
    error::{KinesisError, service::StoreError},
    types::close_report::CloseReport,
    util::{count_guard::CountGuard, stopwatch::StopwatchGuard},
};

/// A boxed future that is `Sync`, because the streams that store it are `Sync`.
type SyncBoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send + Sync>>;

pub(super) struct SourceSubscription {
    pub(super) context: Arc<SubscriptionContext>,
    report: MaybeDone<SyncBoxFuture<Arc<CloseReport>>>,
    /// Completes when the drain of a requested close reaches its deadline.
    pub(super) drain_expiry: Fuse<SyncBoxFuture<()>>,
    /// Whether the step's polls reach the subscription. If not, the step's input may be only a subset of the
    /// subscription's deliveries.
    pub(super) is_polled: bool,
    pub(super) has_items: bool,
    /// Set while the step, an ending, lets the earlier steps give up on this subscription's items.
    pub(super) impatience: Option<CountGuard>,
    /// Set while the step announces that its input has ended.
    pub(super) announced_end: Option<[CountGuard; 2]>,
    /// Measures the time in which the step has no free slot. `None` at other times.
    pub(super) saturation: Option<StopwatchGuard>,
    pub(super) open_read: Option<OpenReadGuard>,
    pub(super) chunk_call: Option<WatchedChunkCall>,
    /// Set if the step will return the subscription's outcome, so that the stream need not yield it.
    pub(super) reporting: Option<CountGuard>,
    /// The step's waker for waiting shards. `None` until the step first [listens](Self::listen_for_waiting_shards).
    listener: Option<Arc<AtomicWaker>>,
}

impl SourceSubscription {
    /// `is_polled` is `true` if the step's polls reach the subscription, and `false` if it was discovered only from a
    /// delivery, as behind a channel.
    pub(super) fn new(context: &Arc<SubscriptionContext>, is_polled: bool) -> Self {
        let lifecycle = Arc::clone(&context.lifecycle);
        let report = maybe_done::<SyncBoxFuture<_>>(Box::pin(async move { lifecycle.wait_over().await }));
        let lifecycle = Arc::clone(&context.lifecycle);
        let drain: SyncBoxFuture<()> = Box::pin(async move { lifecycle.wait_request_deadline().await });
        Self {
            context: Arc::clone(context),
            report,
            drain_expiry: drain.fuse(),
            is_polled,
            has_items: false,
            impatience: None,
            announced_end: None,
            saturation: None,
            open_read: None,
            chunk_call: None,
            reporting: None,
            listener: None,
        }
    }

    /// Registers the caller to be woken when the next shard starts to drain or becomes blocked (B16).
    pub(super) fn listen_for_waiting_shards(&mut self, cx: &Context<'_>) {
        let listener = self.listener.get_or_insert_with(|| self.context.pipeline.waiting_shards.listen());
        listener.register(cx.waker());
    }

    /// Returns `true` if the subscription is running, and `step` lies between it and an ending that lets it give up.
    pub(super) fn feeds_ending(&self, step: StepId) -> bool {
        // An ending registers only after its first poll, in which the input may already end.
        let is_first_poll = || !self.context.job.has_reporting_step() && poll_scope::is_polled_by_closer();
        let has_ending = self.context.pipeline.may_give_up(step) || is_first_poll();
        self.is_polled && self.context.lifecycle.is_running() && has_ending
    }

    /// Returns `true` if the subscription drains for deliveries that the program still holds.
    pub(super) fn awaits_program(&self) -> bool {
        let pipeline = &self.context.pipeline;
        // In this order, because a task drops its delivery before it leaves the count.
        self.context.lifecycle.can_settle() && pipeline.record_tasks.load(Relaxed) == 0 && pipeline.holds_deliveries()
    }

    /// Returns the close report, or `None` until `poll_closed` has returned `Ready`.
    pub(super) fn report(&self) -> Option<&Arc<CloseReport>> {
        if let MaybeDone::Done(report) = &self.report { Some(report) } else { None }
    }

    /// Returns `Ready` once the subscription has finished closing.
    pub(super) fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.report.poll_unpin(cx));
        if let (Some(CloseCause::InputMovedOn), Some(report)) = (self.context.lifecycle.cause(), self.report()) {
            self.context.warn_of_dropped_subscription(report.given_back.iter().map(|shard| shard.deliveries).sum());
        }
        Poll::Ready(())
    }

    /// Logs a warning if the subscription was closed by a drop while the step was using it, because the step cannot
    /// settle its records any more.
    pub(super) fn warn_if_dropped(&self) {
        if let Some(&CloseCause::Dropped { unsettled }) = self.context.lifecycle.cause() {
            self.context.warn_of_dropped_subscription(unsettled);
        }
    }

    /// Returns `true` if the subscription closed only because the input was done with it, and left no hung call.
    /// Another subscription may then follow, as in a `chain`.
    ///
    /// That is the case if a bounded read reached its stop, or if a combinator dropped the subscription without a close
    /// request and no delivery was left in flight.
    pub(super) fn allows_next_subscription(&self) -> bool {
        let Some(report) = self.report() else { return false };
        let is_dropped = matches!(self.context.lifecycle.cause(), Some(CloseCause::InputMovedOn));
        report.reached_stop || is_dropped && report.open.is_empty() && self.context.lifecycle.close_request().is_none()
    }

    /// Returns an error if the subscription failed, if a checkpoint may not have been stored, or if a job has
    /// failed. An ending returns this result once the subscription has closed.
    pub(super) fn outcome(&self) -> Result<(), KinesisError> {
        // The next run repeats unsaved records, but does not report a loss again.
        let fatal_error = || self.context.fatal_error.get().cloned();
        let outcome = self.context.job_outcome().and_then(|()| fatal_error().map_or(Ok(()), Err));
        if let Some(report) = self.context.lifecycle.report()
            && let Some(shard) = report.unsaved.first()
            && matches!(outcome, Ok(()) | Err(KinesisError::Incomplete { .. }))
        {
            let source = StoreError::new("the checkpoint may not be stored, so the next start may repeat records");
            let (stream, shard) = (Arc::clone(&report.stream), Some(shard.clone()));
            return Err(KinesisError::Store { stream, shard, action: "closing", source });
        }
        outcome
    }
}
