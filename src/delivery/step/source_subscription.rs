//! One subscription behind the input of a step, and how far its close has come (B9, L9).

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

use super::{buffered::OpenReadGuard, watched_calls::WatchedChunkCall};
use crate::{
    error::{KinesisError, service::StoreError},
    state::{
        context::SubscriptionContext,
        lifecycle::{CloseCause, input_end::InputEndGuard},
    },
    types::close_report::CloseReport,
    util::stopwatch::StopwatchGuard,
};

/// `Sync`, as the streams are that keep one.
type SyncBoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send + Sync>>;

/// A subscription that a step has found.
pub(super) struct SourceSubscription {
    pub(super) context: Arc<SubscriptionContext>,
    report: MaybeDone<SyncBoxFuture<Arc<CloseReport>>>,
    /// Completes when the drain of a requested close ends.
    pub(super) drain_expiry: Fuse<SyncBoxFuture<()>>,
    /// The step's polls reach the subscription. Otherwise its input may be a mere chunk of the deliveries.
    pub(super) is_polled: bool,
    pub(super) announced_end: Option<InputEndGuard>,
    /// Set while the step lacks a slot.
    pub(super) saturation: Option<StopwatchGuard>,
    pub(super) open_read: Option<OpenReadGuard>,
    pub(super) chunk_call: Option<WatchedChunkCall>,
    /// None until the step first [listens](Self::listen_for_waiting_shards).
    listener: Option<Arc<AtomicWaker>>,
}

impl SourceSubscription {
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
            announced_end: None,
            saturation: None,
            open_read: None,
            chunk_call: None,
            listener: None,
        }
    }

    /// Wakes the caller when the next shard begins to drain or is blocked (B16).
    pub(super) fn listen_for_waiting_shards(&mut self, cx: &Context<'_>) {
        let listener = self.listener.get_or_insert_with(|| self.context.pipeline.waiting_shards.listen());
        listener.register(cx.waker());
    }

    /// Whether the subscription runs, and the step stands between it and a `handle`.
    pub(super) fn feeds_handle(&self) -> bool {
        self.is_polled && self.context.lifecycle.is_running() && self.context.pipeline.ends_in_handle.load(Relaxed)
    }

    /// None until the subscription is over.
    pub(super) fn report(&self) -> Option<&Arc<CloseReport>> {
        if let MaybeDone::Done(report) = &self.report { Some(report) } else { None }
    }

    pub(super) fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.report.poll_unpin(cx));
        if let (Some(CloseCause::InputMovedOn), Some(report)) = (self.context.lifecycle.cause(), self.report()) {
            self.context.warn_of_dropped_subscription(report.given_back.iter().map(|shard| shard.deliveries).sum());
        }
        Poll::Ready(())
    }

    /// Warns if a drop has closed the subscription under the step, which cannot settle its records any more.
    pub(super) fn warn_if_dropped(&self) {
        if let Some(&CloseCause::Dropped { unsettled }) = self.context.lifecycle.cause() {
            self.context.warn_of_dropped_subscription(unsettled);
        }
    }

    /// Whether the subscription has closed only because the input is done with it, and has left no call that hangs.
    pub(super) fn is_exhausted(&self) -> bool {
        let Some(report) = self.report() else { return false };
        let is_dropped = matches!(self.context.lifecycle.cause(), Some(CloseCause::InputMovedOn));
        report.reached_stop || is_dropped && report.open.is_empty() && self.context.lifecycle.close_request().is_none()
    }

    /// Fails if the subscription has ended without its work done and stored.
    pub(super) fn outcome(&self) -> Result<(), KinesisError> {
        if let Some(error) = self.context.fatal_error.get() {
            return Err(error.clone());
        }
        let Some(report) = self.report() else { return Ok(()) };
        if let Some(shard) = report.unsaved.first() {
            let source = StoreError::new("the checkpoint may not be stored, so the next start may repeat records");
            let (stream, shard) = (Arc::clone(&report.stream), Some(shard.clone()));
            return Err(KinesisError::Store { stream, shard, action: "closing", source });
        }
        if self.context.settings.must_reach_stop { KinesisError::check_complete(Arc::clone(report)) } else { Ok(()) }
    }
}
