//! The lifecycle of a subscription: running, closing, over.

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
    Closing {
        until: Instant,
        drains: bool,
        /// The program or a signal has asked for the close.
        is_requested: bool,
    },
    /// The leases are released, and no delivery is valid. If the close was requested, calls may run until this time.
    Over(Arc<CloseReport>, Option<Instant>),
}

impl LifecycleStage {
    /// When the drain of a requested close ends.
    fn requested_until(&self) -> Option<Instant> {
        match self {
            Self::Closing { until, is_requested: true, .. } => Some(*until),
            Self::Running | Self::Closing { .. } => None,
            Self::Over(_, until) => *until,
        }
    }
}

/// See the module. It only moves forward.
#[derive(Clone, Debug)]
pub(crate) struct Lifecycle {
    stage: Watched<LifecycleStage>,
    /// Spares each record the lock. It changes only under the lock.
    is_running: Arc<AtomicBool>,
}

impl Lifecycle {
    pub(crate) fn new() -> Self {
        Self { stage: Watched::new(LifecycleStage::Running), is_running: Arc::new(true.into()) }
    }

    #[inline]
    pub(crate) fn is_running(&self) -> bool {
        self.is_running.load(SeqCst)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.stage.read(|stage| matches!(stage, LifecycleStage::Over(..)))
    }

    /// The stage, for statistics.
    pub(crate) fn state(&self) -> SubscriptionState {
        self.stage.read(|stage| match stage {
            LifecycleStage::Running => SubscriptionState::Running,
            LifecycleStage::Closing { .. } => SubscriptionState::Closing,
            LifecycleStage::Over(..) => SubscriptionState::Ended,
        })
    }

    /// Whether deliveries can still be settled.
    pub(crate) fn can_settle(&self) -> bool {
        self.stage.read(|stage| match stage {
            LifecycleStage::Running => true,
            LifecycleStage::Closing { until, .. } => Instant::now() < *until,
            LifecycleStage::Over(..) => false,
        })
    }

    /// Whether the subscription closes without a drain: it was dropped, it has failed, or its drain was ended.
    pub(crate) fn was_cut_short(&self) -> bool {
        self.stage.read(|stage| matches!(stage, LifecycleStage::Closing { drains: false, .. }))
    }

    /// Begins closing, unless that has begun.
    pub(crate) fn close(&self, drain: Duration) {
        self.begin_closing(drain, false);
    }

    /// Like [`close`](Self::close), for a request of the program or a signal. A drain that has begun for another reason
    /// counts as requested from now on.
    pub(crate) fn close_on_request(&self, drain: Duration) {
        self.begin_closing(drain, true);
    }

    fn begin_closing(&self, drain: Duration, is_requested: bool) {
        self.stage.change(|stage| {
            if self.is_running.swap(false, SeqCst) {
                *stage =
                    LifecycleStage::Closing { until: Instant::now() + drain, drains: !drain.is_zero(), is_requested };
            } else if let LifecycleStage::Closing { drains: true, is_requested: was_requested, .. } = stage {
                *was_requested |= is_requested;
            }
        });
    }

    /// When the drain ends, if the program or a signal has asked for the close.
    pub(crate) fn requested_until(&self) -> Option<Instant> {
        self.stage.read(LifecycleStage::requested_until)
    }

    /// Ends the drain now, if it is closing.
    pub(crate) fn end_drain(&self) {
        self.stage.change(|stage| {
            if let LifecycleStage::Closing { until, drains, .. } = stage {
                (*until, *drains) = (Instant::now().min(*until), false);
            }
        });
    }

    /// Ends the lifecycle with this report.
    pub(crate) fn finish(&self, report: CloseReport) {
        self.stage.change(|stage| {
            self.is_running.store(false, SeqCst);
            *stage = LifecycleStage::Over(Arc::new(report), stage.requested_until());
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
            LifecycleStage::Over(..) => Some(Instant::now()),
        });
        closing.await.unwrap_or_else(Instant::now)
    }

    /// Waits until the time of the drain is up, which a second signal brings forward.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it changes nothing.
    pub(crate) async fn drain_ends(&self) {
        let until = self.closing().await;
        self.wait_for_drain(until).await;
    }

    /// Like [`drain_ends`](Self::drain_ends), for a requested close, also if the subscription is over before. It never
    /// completes for another close.
    pub(crate) async fn requested_drain_ends(&self) {
        if let Some(until) = self.stage.wait_for(LifecycleStage::requested_until).await {
            self.wait_for_drain(until).await;
        }
    }

    async fn wait_for_drain(&self, planned: Instant) {
        let is_ended = self.stage.wait_for(|stage| {
            let until = match stage {
                LifecycleStage::Running => None,
                LifecycleStage::Closing { until, .. } => Some(*until),
                LifecycleStage::Over(_, until) => *until,
            };
            until.filter(|until| *until <= Instant::now())
        });
        _ = timeout_at(planned, is_ended).await;
    }

    /// Waits until the subscription is over.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it changes nothing.
    pub(crate) async fn over(&self) -> Arc<CloseReport> {
        let over = self.stage.wait_for(|stage| match stage {
            LifecycleStage::Over(report, _) => Some(Arc::clone(report)),
            _ => None,
        });
        over.await.unwrap_or_default()
    }
}
