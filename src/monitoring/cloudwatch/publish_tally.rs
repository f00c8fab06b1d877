//! Sums the statistics of each stream's senders, and turns the totals into metric lines. A sender is a sink, or a call
//! to `publish_all` or `publish`.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use slab::Slab;
use tokio::runtime;

use super::{
    metric_line::MetricLine,
    schedule::{LineSchedule, ReportTrigger},
};

/// A snapshot of a sender's statistics.
pub(crate) struct SenderStats {
    pub(crate) failed: u64,
    pub(crate) in_flight: u64,
    /// The age of the oldest record in flight.
    pub(crate) oldest: Option<Duration>,
}

/// A function that takes a snapshot of a sender's statistics.
pub(super) type SenderSnapshot = Box<dyn Fn() -> SenderStats + Send>;

/// Identifies a sender in its [`PublishTally`].
#[derive(Clone, Copy)]
pub(super) struct SenderKey(usize);

struct TalliedSender {
    stream: Arc<str>,
    snapshot: SenderSnapshot,
    /// The runtime on which the sender started.
    runtime: runtime::Id,
    /// The number of failed records that earlier lines have already counted.
    reported_failures: u64,
}

/// The values for a stream's next line.
#[derive(Default)]
struct StreamTotals {
    failed: u64,
    oldest: Duration,
}

/// Tracks the active senders, and the totals of the senders that have ended since the last lines were written.
#[derive(Default)]
pub(super) struct PublishTally {
    schedule: LineSchedule,
    senders: Slab<TalliedSender>,
    streams: BTreeMap<Arc<str>, StreamTotals>,
}

impl PublishTally {
    pub(super) fn add_sender(&mut self, stream: Arc<str>, snapshot: SenderSnapshot, runtime: runtime::Id) -> SenderKey {
        SenderKey(self.senders.insert(TalliedSender { stream, snapshot, runtime, reported_failures: 0 }))
    }

    pub(super) fn has_senders(&self) -> bool {
        !self.senders.is_empty()
    }

    /// Removes a sender (a sink, or a call to `publish` or `publish_all`), and adds its unreported failures to the
    /// stream's totals for the next metric line. Its in-flight records count as failed, except for `stored` records,
    /// which succeeded.
    pub(super) fn remove_sender(&mut self, key: SenderKey, stored: u64) {
        let sender = self.senders.remove(key.0);
        let stats = (sender.snapshot)();
        let failed = (stats.failed + stats.in_flight).saturating_sub(stored);
        let totals = self.streams.entry(sender.stream).or_default();
        totals.failed += failed.saturating_sub(sender.reported_failures);
    }

    /// Returns one CloudWatch line with the publishing metrics for each stream, and resets the totals. Returns no lines
    /// for a tick at which none are due.
    ///
    /// On [`ReportTrigger::MainRuntimeEnded`], all records in flight count as failed. On
    /// [`ReportTrigger::TaskDropped`] they do too, unless `is_running` is true for the runtime of their sender. Such a
    /// sender gets later lines, so it is included only if it has new failures.
    pub(super) fn take_lines(
        &mut self,
        trigger: ReportTrigger,
        is_running: impl Fn(runtime::Id) -> bool,
    ) -> Vec<MetricLine> {
        if trigger == ReportTrigger::Tick && !self.schedule.tick() {
            return Vec::new();
        }
        for (_, sender) in &mut self.senders {
            let stats = (sender.snapshot)();
            let failed = match trigger {
                ReportTrigger::TaskDropped if is_running(sender.runtime) => {
                    if stats.failed <= sender.reported_failures {
                        continue;
                    }
                    stats.failed
                }
                ReportTrigger::TaskDropped | ReportTrigger::MainRuntimeEnded => stats.failed + stats.in_flight,
                ReportTrigger::Tick | ReportTrigger::Shutdown => stats.failed,
            };
            let totals = self.streams.entry(Arc::clone(&sender.stream)).or_default();
            totals.failed += failed.saturating_sub(sender.reported_failures);
            totals.oldest = totals.oldest.max(stats.oldest.unwrap_or_default());
            sender.reported_failures = sender.reported_failures.max(failed);
        }
        let mut lines = Vec::new();
        for (stream, totals) in mem::take(&mut self.streams) {
            let line = MetricLine::default()
                .dimension("stream", &stream)
                .count("PublishFailed", totals.failed)
                .seconds("PublishAge", Some(totals.oldest));
            lines.push(line);
        }
        lines
    }
}
