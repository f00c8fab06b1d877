//! The lifecycle of a subscription: running, closing, over. Before a close, [`input_end`] tells `handle` that one is
//! due. After it, [`abandonment`] says which drops of deliveries acknowledge nothing.

pub(crate) mod abandonment;
pub(crate) mod input_end;
mod task_mark;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use tokio::time::{Instant, timeout_at};

use crate::{status::stats::SubscriptionState, types::close_report::CloseReport, util::watched::Watched};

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
    pub(crate) until: Instant,
    /// The process is to stop, so no other subscription follows.
    pub(crate) is_signal: bool,
}

/// What has closed a running subscription, if the program has not asked for that and nothing has failed (B12).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CutOff {
    /// The input of `handle` has ended.
    HandleEnded,
    /// A combinator such as `chain` has dropped the subscription while `handle` polled it, and may go on to another.
    InputMovedOn,
    /// Any other drop, which has left so many records unsettled.
    Dropped { unsettled: usize },
}

/// See the module. It only moves forward.
#[derive(Clone, Debug)]
pub(crate) struct Lifecycle {
    stage: Watched<LifecycleStage>,
    request: Watched<Option<CloseRequest>>,
    /// Spares each record the lock. It changes only under the lock.
    is_running: Arc<AtomicBool>,
}

impl Lifecycle {
    pub(crate) fn new() -> Self {
        Self {
            stage: Watched::new(LifecycleStage::Running),
            request: Watched::new(None),
            is_running: Arc::new(true.into()),
        }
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
    pub(crate) fn was_cut_short(&self) -> bool {
        self.stage.read(|stage| matches!(stage, LifecycleStage::Closing { drains: false, .. }))
    }

    /// Begins closing, unless that has begun.
    pub(crate) fn close(&self, drain: Duration) {
        self.begin_closing(drain);
    }

    /// Returns the end of the drain, unless the subscription has ended without one, or is over.
    fn begin_closing(&self, drain: Duration) -> Option<Instant> {
        let mut drains_until = None;
        self.stage.change(|stage| {
            if self.is_running.swap(false, SeqCst) {
                let until = Instant::now() + drain;
                *stage = LifecycleStage::Closing { until, drains: !drain.is_zero() };
                drains_until = Some(until);
            } else if let LifecycleStage::Closing { until, drains: true } = stage {
                drains_until = Some(*until);
            }
        });
        drains_until
    }

    /// Like [`close`](Self::close), for a request of the program. A drain that has begun for another reason counts as
    /// requested from now on.
    pub(crate) fn close_on_request(&self, drain: Duration) {
        if let Some(until) = self.begin_closing(drain) {
            self.note_request(until);
        }
    }

    /// Notes a request of the program, unless there is an earlier one.
    pub(crate) fn note_request(&self, until: Instant) {
        self.request.change(|request| _ = request.get_or_insert(CloseRequest { until, is_signal: false }));
    }

    /// Like [`close_on_request`](Self::close_on_request), for a signal. The pipeline has to end also if the
    /// subscription has ended before.
    pub(crate) fn close_on_signal(&self, drain: Duration) {
        let until = self.begin_closing(drain).unwrap_or_else(|| Instant::now() + drain);
        self.request.change(|request| {
            let until = request.map_or(until, |earlier| earlier.until);
            *request = Some(CloseRequest { until, is_signal: true });
        });
    }

    pub(crate) fn request(&self) -> Option<CloseRequest> {
        self.request.read(|request| *request)
    }

    /// Ends the drain now, if one has begun.
    pub(crate) fn end_drain(&self) {
        self.request.change(|request| {
            if let Some(request) = request {
                request.until = request.until.min(Instant::now());
            }
        });
        self.stage.change(|stage| {
            if let LifecycleStage::Closing { until, drains } = stage {
                (*until, *drains) = (Instant::now().min(*until), false);
            }
        });
    }

    /// Ends the lifecycle with this report.
    pub(crate) fn finish(&self, report: CloseReport) {
        self.stage.change(|stage| {
            self.is_running.store(false, SeqCst);
            *stage = LifecycleStage::Over(Arc::new(report));
        });
    }

    /// Waits until closing begins. Returns the time until which deliveries may be settled.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it changes nothing.
    pub(crate) async fn closing(&self) -> Instant {
        let closing = self.stage.wait_for(|stage| match stage {
            LifecycleStage::Running => None,
            LifecycleStage::Closing { until, .. } => Some(*until),
            LifecycleStage::Over(_) => Some(Instant::now()),
        });
        closing.await.unwrap_or_else(Instant::now)
    }

    /// Waits until the time of the drain is up, which a second signal brings forward.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it changes nothing.
    pub(crate) async fn drain_ends(&self) {
        let planned = self.closing().await;
        let is_ended = self.stage.wait_for(|stage| match stage {
            LifecycleStage::Closing { until, .. } if *until <= Instant::now() => Some(()),
            _ => None,
        });
        _ = timeout_at(planned, is_ended).await;
    }

    /// Waits until there is a [request](Self::request), and its time is up.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it changes nothing.
    pub(crate) async fn request_expires(&self) {
        let Some(planned) = self.request.wait_for(|request| *request).await else { return };
        let is_ended = self.request.wait_for(|request| request.filter(|request| request.until <= Instant::now()));
        _ = timeout_at(planned.until, is_ended).await;
    }

    /// Waits until the subscription is over.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it changes nothing.
    pub(crate) async fn over(&self) -> Arc<CloseReport> {
        let over = self.stage.wait_for(|stage| match stage {
            LifecycleStage::Over(report) => Some(Arc::clone(report)),
            _ => None,
        });
        over.await.unwrap_or_default()
    }
}
