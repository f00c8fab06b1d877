//! The lifecycle of a subscription: running, closing, over.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use tokio::time::Instant;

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
        self.stage.change(|stage| {
            if self.is_running.swap(false, SeqCst) {
                *stage = LifecycleStage::Closing { until: Instant::now() + drain, drains: !drain.is_zero() };
            }
        });
    }

    /// Ends the drain now, if it is closing.
    pub(crate) fn end_drain(&self) {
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

    /// Waits until the drain ends before this time, and returns when it does.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it changes nothing.
    pub(crate) async fn drains_before(&self, time: Instant) -> Instant {
        let sooner = self.stage.wait_for(|stage| match stage {
            LifecycleStage::Closing { until, .. } if *until < time => Some(*until),
            _ => None,
        });
        sooner.await.unwrap_or(time)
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
