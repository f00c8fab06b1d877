//! How `handle` finds the subscriptions behind any stream, so that it can close them (B9).
//!
//! A delivery names its subscription, but an idle one has none and still holds leases. So the question also travels in
//! a thread-local, as a [request to flush](crate::util::flush) does. Behind a channel only the deliveries arrive.

use std::{
    cell::{Cell, RefCell},
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll},
};

use futures::{FutureExt, future::BoxFuture};

use crate::{
    delivery::shard_handle::ShardHandle,
    error::{KinesisError, service::StoreError},
    state::{context::SubscriptionContext, stage::StepId},
    types::close_report::CloseReport,
};

thread_local! {
    static ASKER: Cell<Option<StepId>> = const { Cell::new(None) };
    static ANSWERS: RefCell<Vec<(StepId, Arc<SubscriptionContext>)>> = const { RefCell::new(Vec::new()) };
}

/// The side of a subscription: whom it has answered last.
#[derive(Debug, Default)]
pub(crate) struct Introduction(Option<StepId>);

impl Introduction {
    /// Introduces the subscription to the `handle` that polls it, if that is a new one. Call this at each poll.
    #[inline]
    pub(crate) fn answer(&mut self, context: &Arc<SubscriptionContext>) {
        if let Some(asker) = ASKER.get().filter(|asker| self.0 != Some(*asker)) {
            self.0 = Some(asker);
            // The first item may be an error that carries a record (Z7).
            context.gauges.is_handled.store(true, Relaxed);
            ANSWERS.with_borrow_mut(|answers| answers.push((asker, Arc::clone(context))));
        }
    }
}

/// Asks the subscriptions that are polled until it is dropped.
pub(crate) struct Asking(Option<StepId>);

impl Drop for Asking {
    #[inline]
    fn drop(&mut self) {
        ASKER.set(self.0);
    }
}

enum Progress {
    Open(BoxFuture<'static, Arc<CloseReport>>),
    Over(Arc<CloseReport>),
}

struct Source {
    context: Arc<SubscriptionContext>,
    progress: Progress,
}

impl Source {
    fn poll_report(&mut self, cx: &mut Context<'_>) -> Option<Arc<CloseReport>> {
        if let Progress::Open(over) = &mut self.progress
            && let Poll::Ready(report) = over.poll_unpin(cx)
        {
            self.progress = Progress::Over(report);
        }
        if let Progress::Over(report) = &self.progress { Some(Arc::clone(report)) } else { None }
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

/// The subscriptions that one `handle` has found.
pub(crate) struct Sources {
    id: StepId,
    found: Vec<Source>,
}

impl Sources {
    pub(crate) fn new() -> Self {
        Self { id: StepId::unique(), found: Vec::new() }
    }

    /// Keep the result while polling the source, and [`collect`](Self::collect) afterwards.
    #[inline]
    pub(crate) fn ask(&self) -> Asking {
        Asking(ASKER.replace(Some(self.id)))
    }

    /// Takes the answers that this thread has for it.
    pub(crate) fn collect(&mut self) {
        let own: Vec<_> = ANSWERS.with_borrow_mut(|all| all.extract_if(.., |(asker, _)| *asker == self.id).collect());
        for (_, context) in &own {
            self.add(context);
        }
    }

    /// Notes the subscription of a delivery.
    #[inline]
    pub(crate) fn note(&mut self, shard: &ShardHandle) {
        self.add(&shard.state.context);
    }

    #[inline]
    fn add(&mut self, context: &Arc<SubscriptionContext>) {
        if !self.found.iter().rev().any(|source| Arc::ptr_eq(&source.context, context)) {
            context.gauges.is_handled.store(true, Relaxed);
            let lifecycle = context.lifecycle.clone();
            let progress = Progress::Open(async move { lifecycle.over().await }.boxed());
            self.found.push(Source { context: Arc::clone(context), progress });
        }
    }

    /// Begins to close the subscriptions, each with its drain.
    pub(crate) fn close(&self) {
        for Source { context, .. } in self.found.iter().filter(|source| source.context.lifecycle.is_running()) {
            context.wind_down(context.settings.drain_timeout);
        }
    }

    /// Closes the subscriptions, because their pipeline is about to be dropped. What the pipeline holds is not
    /// acknowledged by that.
    pub(crate) fn abandon(&self) {
        self.found.iter().for_each(|source| source.context.gauges.is_abandoned.store(true, Relaxed));
        self.close();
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
