//! Watches the subscription: measures its rate, prints a line a second that says how it is, and renders a status page.

use std::{
    io::{self, Write},
    process,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use kinesis_stream::{StatsHandle, stats::SubscriptionStats};
use tokio::time::{MissedTickBehavior, interval};

use self::status::Status;

mod page;
mod status;

/// How often the rate is measured.
const INTERVAL: Duration = Duration::from_secs(1);

/// What the line and the status page show. It is there before the subscription.
#[derive(Debug, Default)]
pub struct Monitor {
    subscription: OnceLock<StatsHandle>,
    /// The records read in the last second.
    rate: AtomicU64,
}

impl Monitor {
    /// The statistics at this moment. None before there is a subscription.
    pub fn stats(&self) -> Option<SubscriptionStats> {
        self.subscription.get().map(StatsHandle::snapshot)
    }

    /// The status page, as HTML.
    pub fn page(&self) -> String {
        page::render(self.status().as_ref())
    }

    fn status(&self) -> Option<Status> {
        Some(Status::new(self.stats()?, self.rate.load(Ordering::Relaxed)))
    }

    /// Watches this subscription from now on. A separate task, so that a handler that blocks its thread cannot stop it.
    pub fn watch(self: &Arc<Self>, subscription: StatsHandle, prints: bool) {
        let before = records(&self.subscription.get_or_init(|| subscription).snapshot());
        tokio::spawn(Arc::clone(self).measure(before, prints));
    }

    async fn measure(self: Arc<Self>, mut before: u64, prints: bool) {
        let mut seconds = interval(INTERVAL);
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        seconds.tick().await;
        loop {
            seconds.tick().await;
            let Some(status) = self.status() else { return };
            let now = records(&status.stats);
            self.rate.store(now.saturating_sub(before), Ordering::Relaxed);
            before = now;
            if prints {
                print(&Status { rate: self.rate.load(Ordering::Relaxed), ..status });
            }
        }
    }
}

fn records(stats: &SubscriptionStats) -> u64 {
    stats.shards.iter().map(|shard| shard.records).sum()
}

fn print(status: &Status) {
    if writeln!(io::stdout().lock(), "{status}").is_err() {
        // The reader closed the pipe, as in `worker | head`.
        process::exit(1);
    }
}
