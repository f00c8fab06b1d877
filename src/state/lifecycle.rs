//! The lifecycle of a subscription: running, closing for a [`CloseCause`], over. Before a close, [`input_end`] tells
//! `handle` that one is due. After it, [`abandonment`] says which drops of deliveries acknowledge nothing.

pub(crate) mod abandoned_deliveries;
pub(crate) mod input_end;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use tokio::time::{Instant, timeout_at};

use crate::{
    error::KinesisError, status::stats::SubscriptionState, types::close_report::CloseReport, util::watched::Watched,
};

/// The stage of a subscription.
#[derive(Clone, Debug)]
pub(crate) enum LifecycleStage {
    /// Reading.
    Running,
    /// No longer reading; deliveries in flight may be settled until then.
    Closing { until: Instant, drains: bool },
    /// The leases are released, and no delivery is valid.
    Over(Arc<CloseReport>),
}

/// A close that the program or a signal has asked for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CloseRequest {
    /// Calls may run until this time, also if the subscription is over before.
    pub(crate) deadline: Instant,
    /// The process is to stop, so no other subscription follows.
    pub(crate) is_signal: bool,
}

/// Why a subscription closes.
#[derive(Clone, Debug)]
pub(crate) enum CloseCause {
    /// The program asks for the close. Calls that outlast its drain are cancelled (L9).
    Request,
    /// A signal asks the process to stop, so the pipeline has to end also if the subscription has ended before.
    Signal,
    /// A bounded read has delivered all its records (B6).
    ReachedStop,
    /// The input of `handle` has yielded an error (B9), or that of `process_chunks` behind a channel (B17).
    InputFailed,
    /// `handle` is done, as at the end of its input.
    HandleEnded,
    /// A combinator such as `chain` has dropped the subscription while `handle`, `process_chunks` or
    /// `try_for_each_chunk` polled it, and may go on to another.
    InputMovedOn,
    /// Any other drop, which has left so many records unsettled. There is no drain.
    Dropped { unsettled: usize },
    /// The stream ends with this error. There is no drain.
    Failed(KinesisError),
    /// The stream ends with this error, because too many records were rejected.
    Rejections(KinesisError),
}

/// The stage of a subscription, which only moves forward, and what has moved it. Its waits are cancel safe.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    stage: Watched<LifecycleStage>,
    cause: OnceLock<CloseCause>,
    close_request: Watched<Option<CloseRequest>>,
    /// Spares each record the lock. It changes only under the lock.
    is_running: AtomicBool,
}

impl Lifecycle {
    pub(crate) fn new() -> Arc<Self> {
        let stage = Watched::new(LifecycleStage::Running);
        Arc::new(Self { stage, cause: OnceLock::new(), close_request: Watched::new(None), is_running: true.into() })
    }

    /// The cause that has begun the close. Of the later ones, only a [request](Self::close_request) is kept.
    #[inline]
    pub(crate) fn cause(&self) -> Option<&CloseCause> {
        self.cause.get()
    }

    pub(crate) fn has_reached_stop(&self) -> bool {
        matches!(self.cause(), Some(CloseCause::ReachedStop))
    }

    #[inline]
    pub(crate) fn is_running(&self) -> bool {
        self.is_running.load(SeqCst)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.stage.read(|stage| matches!(stage, LifecycleStage::Over(_)))
    }

    /// The stage, for statistics.
    pub(crate) fn state(&self) -> SubscriptionState {
        self.stage.read(|stage| match stage {
            LifecycleStage::Running => SubscriptionState::Running,
            LifecycleStage::Closing { .. } => SubscriptionState::Closing,
            LifecycleStage::Over(_) => SubscriptionState::Ended,
        })
    }

    /// Whether deliveries can still be settled.
    pub(crate) fn can_settle(&self) -> bool {
        self.stage.read(|stage| match stage {
            LifecycleStage::Running => true,
            LifecycleStage::Closing { until, .. } => Instant::now() < *until,
            LifecycleStage::Over(_) => false,
        })
    }

    /// Whether the subscription closes without a drain: it was dropped, it has failed, or its drain was ended.
    pub(crate) fn is_closing_without_drain(&self) -> bool {
        self.stage.read(|stage| matches!(stage, LifecycleStage::Closing { drains: false, .. }))
    }

    /// Begins closing, unless that has begun. Causes add up: a drain that has begun for another cause counts as
    /// requested from a request on, and a signal counts even after a failure.
    pub(super) fn close(&self, cause: &CloseCause, drain_timeout: Duration) {
        let has_drain = !matches!(cause, CloseCause::Dropped { .. } | CloseCause::Failed(_));
        let drain = if has_drain { drain_timeout } else { Duration::ZERO };
        let mut drains_until = None;
        self.stage.modify(|stage| {
            if self.is_running() {
                // The cause comes first, because readers of both take no lock.
                _ = self.cause.set(cause.clone());
                self.is_running.store(false, SeqCst);
                let until = Instant::now() + drain;
                *stage = LifecycleStage::Closing { until, drains: !drain.is_zero() };
                drains_until = Some(until);
            } else if let LifecycleStage::Closing { until, drains: true } = stage {
                drains_until = Some(*until);
            }
        });
        let until = match (cause, drains_until) {
            (CloseCause::Request | CloseCause::Signal, Some(until)) => until,
            (CloseCause::Signal, None) => Instant::now() + drain,
            // The subscription is over, while its `handle` waits for the next one (B12).
            (CloseCause::Request, None) if matches!(self.cause(), Some(CloseCause::InputMovedOn)) => Instant::now(),
            _ => return,
        };
        self.close_request.modify(|request| {
            let request = request.get_or_insert(CloseRequest { deadline: until, is_signal: false });
            request.is_signal |= matches!(cause, CloseCause::Signal);
        });
    }

    pub(crate) fn close_request(&self) -> Option<CloseRequest> {
        self.close_request.read(|request| *request)
    }

    /// Ends the drain now, if one has begun.
    pub(crate) fn end_drain(&self) {
        self.close_request.modify(|request| {
            if let Some(request) = request {
                request.deadline = request.deadline.min(Instant::now());
            }
        });
        self.stage.modify(|stage| {
            if let LifecycleStage::Closing { until, drains } = stage {
                (*until, *drains) = (Instant::now().min(*until), false);
            }
        });
    }

    /// Ends the lifecycle with this report.
    pub(crate) fn finish(&self, report: CloseReport) {
        self.stage.modify(|stage| {
            self.is_running.store(false, SeqCst);
            *stage = LifecycleStage::Over(Arc::new(report));
        });
    }

    /// Waits until closing begins. Returns the time until which deliveries may be settled.
    pub(crate) async fn wait_closing(&self) -> Instant {
        let closing = self.stage.wait_for(|stage| match stage {
            LifecycleStage::Running => None,
            LifecycleStage::Closing { until, .. } => Some(*until),
            LifecycleStage::Over(_) => Some(Instant::now()),
        });
        closing.await.unwrap_or_else(Instant::now)
    }

    /// Waits until the time of the drain is up, which a second signal brings forward.
    pub(crate) async fn wait_drain_end(&self) {
        let planned = self.wait_closing().await;
        let is_ended = self.stage.wait_for(|stage| match stage {
            LifecycleStage::Closing { until, .. } if *until <= Instant::now() => Some(()),
            _ => None,
        });
        _ = timeout_at(planned, is_ended).await;
    }

    /// Waits until there is a [request](Self::close_request), and its time is up.
    pub(crate) async fn wait_request_deadline(&self) {
        let Some(planned) = self.close_request.wait_for(|request| *request).await else { return };
        let is_ended =
            self.close_request.wait_for(|request| request.filter(|request| request.deadline <= Instant::now()));
        _ = timeout_at(planned.deadline, is_ended).await;
    }

    /// Waits until the subscription is over.
    pub(crate) async fn wait_over(&self) -> Arc<CloseReport> {
        let over = self.stage.wait_for(|stage| match stage {
            LifecycleStage::Over(report) => Some(Arc::clone(report)),
            _ => None,
        });
        over.await.unwrap_or_default()
    }
}
