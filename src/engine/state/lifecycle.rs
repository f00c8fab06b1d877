//! The lifecycle of a subscription: running, then closing for a [`CloseCause`], then over.
//!
//! Before a close, [`input_end`] signals to `handle` that an upstream input has ended and a close is due.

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
    error::KinesisError, monitoring::status::stats::SubscriptionState, types::close_report::CloseReport,
    util::watched::Watched,
};

#[derive(Clone, Debug)]
pub(crate) enum LifecycleStage {
    Running,
    /// Reading has stopped, and deliveries in flight can be settled until `until`. `drains` is `false` if the close has
    /// no drain, or the drain was ended early.
    Closing {
        until: Instant,
        drains: bool,
    },
    /// The leases are released, and no delivery is valid.
    Over(Arc<CloseReport>),
}

/// A close requested by the program or by a signal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CloseRequest {
    /// Calls may keep running until this time, even if the subscription is over earlier.
    pub(crate) deadline: Instant,
    /// Whether a signal requested the close. The process is then stopping, so no other subscription will follow.
    pub(crate) is_signal: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum CloseCause {
    /// The program requested the close. Calls that outlast the drain are cancelled (L9).
    Request,
    /// A signal is stopping the process, or a job has reached its deadline. The pipeline must end even if the
    /// subscription has already ended.
    Signal,
    /// A bounded read has delivered all its records (B6).
    ReachedStop,
    /// The input of `handle` yielded an error (B9), or the input of a `process_chunks` behind a channel did (B17).
    InputFailed,
    /// `handle` has finished, for example because its input ended.
    HandleEnded,
    /// A combinator such as `chain` dropped the subscription while the last step of its pipeline was polling it. The
    /// combinator may continue with another subscription.
    InputMovedOn,
    /// The subscription was dropped in any other way, leaving `unsettled` records unsettled. There is no drain.
    Dropped { unsettled: usize },
    /// The stream ends with this error. There is no drain.
    Failed(KinesisError),
    /// The stream ends with this error, because too many records were rejected.
    Rejections(KinesisError),
}

/// Tracks a subscription's stage, which only moves forward, and the cause of its close. All `wait_*` methods are cancel
/// safe.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    stage: Watched<LifecycleStage>,
    cause: OnceLock<CloseCause>,
    close_request: Watched<Option<CloseRequest>>,
    /// Whether `stage` is `Running`, so that the per-record check needs no lock. Written only under the lock of
    /// `stage`.
    is_running: AtomicBool,
}

impl Lifecycle {
    pub(crate) fn new() -> Arc<Self> {
        let stage = Watched::new(LifecycleStage::Running);
        Arc::new(Self { stage, cause: OnceLock::new(), close_request: Watched::new(None), is_running: true.into() })
    }

    /// Returns the cause that started the close. Later causes are not stored, except as a [close
    /// request](Self::close_request).
    #[inline]
    pub(crate) fn cause(&self) -> Option<&CloseCause> {
        self.cause.get()
    }

    pub(crate) fn has_reached_stop(&self) -> bool {
        matches!(self.cause(), Some(CloseCause::ReachedStop))
    }

    pub(crate) fn is_stopped(&self) -> bool {
        matches!(self.cause(), Some(CloseCause::Request | CloseCause::Signal))
    }

    #[inline]
    pub(crate) fn is_running(&self) -> bool {
        self.is_running.load(SeqCst)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.stage.read(|stage| matches!(stage, LifecycleStage::Over(_)))
    }

    pub(crate) fn report(&self) -> Option<Arc<CloseReport>> {
        self.stage.read(|stage| if let LifecycleStage::Over(report) = stage { Some(Arc::clone(report)) } else { None })
    }

    pub(crate) fn state(&self) -> SubscriptionState {
        self.stage.read(|stage| match stage {
            LifecycleStage::Running => SubscriptionState::Running,
            LifecycleStage::Closing { .. } => SubscriptionState::Closing,
            LifecycleStage::Over(_) => SubscriptionState::Ended,
        })
    }

    /// Returns whether deliveries can still be settled: the subscription is running, or its drain has not ended.
    pub(crate) fn can_settle(&self) -> bool {
        self.stage.read(|stage| match stage {
            LifecycleStage::Running => true,
            LifecycleStage::Closing { until, .. } => Instant::now() < *until,
            LifecycleStage::Over(_) => false,
        })
    }

    /// Returns whether the subscription is closing without a drain, because it was dropped, it failed, or its drain was
    /// ended early.
    pub(crate) fn is_closing_without_drain(&self) -> bool {
        self.stage.read(|stage| matches!(stage, LifecycleStage::Closing { drains: false, .. }))
    }

    /// Starts closing for `cause`, unless closing has already started.
    ///
    /// A request or a signal is recorded even if it is not the first cause. A drain that started for another cause
    /// counts as requested from then on, and a signal is recorded even after a failure.
    pub(super) fn close(&self, cause: &CloseCause, drain_timeout: Duration) {
        let has_drain = !matches!(cause, CloseCause::Dropped { .. } | CloseCause::Failed(_));
        let drain = if has_drain { drain_timeout } else { Duration::ZERO };
        let mut drains_until = None;
        self.stage.modify(|stage| {
            if self.is_running() {
                // Set the cause before clearing `is_running`, because both are read without the lock.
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
            // This subscription is over, but its `handle` is still waiting for the next subscription, so the request
            // takes effect immediately (B12).
            (CloseCause::Request, None) if matches!(self.cause(), Some(CloseCause::InputMovedOn)) => Instant::now(),
            _ => return,
        };
        self.close_request.modify(|request| {
            let request = request.get_or_insert(CloseRequest { deadline: until, is_signal: false });
            request.is_signal |= matches!(cause, CloseCause::Signal);
        });
    }

    /// Returns the close requested by the program or by a signal, if any. It can be set even if another cause started
    /// the close.
    pub(crate) fn close_request(&self) -> Option<CloseRequest> {
        self.close_request.read(|request| *request)
    }

    /// Ends the drain immediately, if it has started. Called for a second signal. Also brings the deadline of a close
    /// request forward, so that running calls are cancelled.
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

    pub(crate) fn finish(&self, report: CloseReport) {
        self.stage.modify(|stage| {
            self.is_running.store(false, SeqCst);
            *stage = LifecycleStage::Over(Arc::new(report));
        });
    }

    /// Waits until closing starts. Returns the time until which deliveries can be settled.
    pub(crate) async fn wait_closing(&self) -> Instant {
        let closing = self.stage.wait_for(|stage| match stage {
            LifecycleStage::Running => None,
            LifecycleStage::Closing { until, .. } => Some(*until),
            LifecycleStage::Over(_) => Some(Instant::now()),
        });
        closing.await.unwrap_or_else(Instant::now)
    }

    /// Waits until the drain deadline has passed. A second signal brings the deadline forward.
    pub(crate) async fn wait_drain_end(&self) {
        let planned = self.wait_closing().await;
        let is_ended = self.stage.wait_for(|stage| match stage {
            LifecycleStage::Closing { until, .. } if *until <= Instant::now() => Some(()),
            _ => None,
        });
        _ = timeout_at(planned, is_ended).await;
    }

    /// Waits until there is a [close request](Self::close_request) and its deadline has passed. Steps then cancel the
    /// calls that are still running.
    pub(crate) async fn wait_request_deadline(&self) {
        let Some(planned) = self.close_request.wait_for(|request| *request).await else { return };
        let is_ended =
            self.close_request.wait_for(|request| request.filter(|request| request.deadline <= Instant::now()));
        _ = timeout_at(planned.deadline, is_ended).await;
    }

    pub(crate) async fn wait_over(&self) -> Arc<CloseReport> {
        let over = self.stage.wait_for(|stage| match stage {
            LifecycleStage::Over(report) => Some(Arc::clone(report)),
            _ => None,
        });
        over.await.unwrap_or_default()
    }
}
