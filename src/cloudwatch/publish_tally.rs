//! Adds up the senders of each stream, and turns the sums into lines. A sender is a sink, a `publish_all` or a
//! `publish`.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use slab::Slab;

use super::{
    metric_line::MetricLine,
    schedule::{LineSchedule, ReportTrigger},
};

/// A snapshot of a sender's records.
pub(crate) struct SenderStats {
    pub(crate) failed: u64,
    pub(crate) in_flight: u64,
    /// The age of the oldest record in flight.
    pub(crate) oldest: Option<Duration>,
}

/// Takes a snapshot of a sender.
pub(super) type SenderSnapshot = Box<dyn Fn() -> SenderStats + Send>;

/// Identifies a sender in its [`PublishTally`].
#[derive(Clone, Copy)]
pub(super) struct SenderKey(usize);

struct TalliedSender {
    stream: Arc<str>,
    snapshot: SenderSnapshot,
    /// The failed records that earlier lines have counted.
    reported_failures: u64,
}

/// The values for the next line of a stream.
#[derive(Default)]
struct StreamTotals {
    failed: u64,
    oldest: Duration,
}

/// The running senders, and the counts of the senders that have ended since the previous lines.
#[derive(Default)]
pub(super) struct PublishTally {
    schedule: LineSchedule,
    senders: Slab<TalliedSender>,
    streams: BTreeMap<Arc<str>, StreamTotals>,
}

impl PublishTally {
    pub(super) fn add_sender(&mut self, stream: Arc<str>, snapshot: SenderSnapshot) -> SenderKey {
        SenderKey(self.senders.insert(TalliedSender { stream, snapshot, reported_failures: 0 }))
    }

    /// Removes a sender. Its records in flight count as failed, except the `stored` records, which succeeded.
    pub(super) fn remove_sender(&mut self, key: SenderKey, stored: u64) {
        let sender = self.senders.remove(key.0);
        let stats = (sender.snapshot)();
        let failed = (stats.failed + stats.in_flight).saturating_sub(stored);
        let totals = self.streams.entry(sender.stream).or_default();
        totals.failed += failed.saturating_sub(sender.reported_failures);
    }

    /// Returns a line for each stream if the lines are due, and then begins to count for the next lines.
    pub(super) fn take_lines(&mut self, trigger: ReportTrigger) -> Vec<MetricLine> {
        if trigger == ReportTrigger::Tick && !self.schedule.tick() {
            return Vec::new();
        }
        for (_, sender) in &mut self.senders {
            let stats = (sender.snapshot)();
            let mut failed = stats.failed;
            if trigger == ReportTrigger::Exit {
                failed += stats.in_flight;
            }
            let totals = self.streams.entry(Arc::clone(&sender.stream)).or_default();
            totals.failed += failed.saturating_sub(sender.reported_failures);
            totals.oldest = totals.oldest.max(stats.oldest.unwrap_or_default());
            sender.reported_failures = failed;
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
