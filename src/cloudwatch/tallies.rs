//! Turns statistics into lines: what each subscription and each sender has counted, and when a line is due.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use super::line::Line;
use crate::status::growth::{ShardGrowth, is_held};
use crate::status::{health::Health, stats::SubscriptionState, stats::SubscriptionStats};

/// The first line waits for the first reads, without which the lag is unknown.
const FIRST_LINE_SECONDS: u64 = 5;

/// Why the statistics are read.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Occasion {
    /// A second has passed.
    Tick,
    Shutdown,
    /// The runtime ends, and with it every subscription and every record in flight.
    Exit,
}

impl Occasion {
    /// Counts a tick in `seconds`, and returns whether the line of this minute is due.
    fn is_due(self, seconds: &mut u64) -> bool {
        if self != Self::Tick {
            return false;
        }
        *seconds += 1;
        *seconds % 60 == FIRST_LINE_SECONDS
    }
}

#[derive(Default)]
pub(super) struct SubscriptionTally {
    seconds: u64,
    /// The acks and the spent records since the previous line.
    growth: ShardGrowth<2>,
    /// The losses, and the leases that were given up, up to the previous line.
    losses: u64,
    unreadable: u64,
    /// The last snapshot before the close. A close clears the lags and the stall, which would hide a restart loop.
    running: Option<SubscriptionStats>,
}

impl SubscriptionTally {
    /// Counts a snapshot, and writes a line if one is due. Returns whether the subscription goes on.
    pub(super) fn note(&mut self, stats: SubscriptionStats, occasion: Occasion, write: impl Fn(Line<'_>)) -> bool {
        self.growth.add(&stats, |shard| [shard.acked, shard.spent]);
        let is_last = occasion == Occasion::Exit || stats.state == SubscriptionState::Ended;
        let is_running = stats.state == SubscriptionState::Running;
        if is_last || occasion.is_due(&mut self.seconds) {
            let running = if is_running { &stats } else { self.running.as_ref().unwrap_or(&stats) };
            let health = running.health();
            let is_stalled = matches!(health, Health::Stalled(_) | Health::Denied { .. });
            let health = if is_last && !is_stalled { Health::Ended } else { health };
            // A shard that nobody can read moves between the instances, and may never stall one at the time of a line.
            let cannot_read = stats.leases.given_up > mem::replace(&mut self.unreadable, stats.leases.given_up);
            let held = || running.shards.iter().filter(|shard| is_held(shard, &stats.owner));
            let lag = held().filter_map(|shard| shard.behind).max();
            let work_lag = held().filter_map(|shard| shard.work_lag).max();
            let [acked, spent] = self.growth.take();
            write(Line {
                dimensions: &[("stream", &stats.stream), ("consumer", &stats.consumer)],
                counts: &[
                    ("Stalled", (is_stalled || cannot_read).into()),
                    ("Leases", if is_last { 0 } else { held().count() as u64 }),
                    ("Losses", stats.errors.loss - mem::replace(&mut self.losses, stats.errors.loss)),
                    ("GivenUp", spent),
                    ("Acked", acked),
                ],
                times: &[("Lag", lag), ("WorkLag", work_lag)],
                texts: &[("health", &health.to_string()), ("owner", &stats.owner)],
            });
        }
        if is_running {
            self.running = Some(stats);
        }
        !is_last
    }
}

/// Reads a sender: its failed records, its records in flight, and the age of the oldest of those.
pub(super) type Reading = Box<dyn Fn() -> (u64, u64, Option<Duration>) + Send>;

/// Adds up the senders of each stream. A sender is a sink, a `publish_all` or a `publish`.
#[derive(Default)]
pub(super) struct PublishTally {
    seconds: u64,
    /// Each sender with its stream, and its failed records up to the previous line.
    pub(super) senders: slab::Slab<(Arc<str>, Reading, u64)>,
    /// The failed records and the age for the next line of each stream.
    streams: BTreeMap<Arc<str>, (u64, Duration)>,
}

impl PublishTally {
    /// Removes a sender. Its records in flight have failed, except for so many `stored` ones.
    pub(super) fn end(&mut self, key: usize, stored: u64) {
        let (stream, read, reported) = self.senders.remove(key);
        let (failed, in_flight, _) = read();
        self.streams.entry(stream).or_default().0 += (failed + in_flight).saturating_sub(reported + stored);
    }

    /// Writes a line for each stream, if those are due.
    pub(super) fn note(&mut self, occasion: Occasion, write: impl Fn(Line<'_>)) {
        if occasion == Occasion::Tick && !occasion.is_due(&mut self.seconds) {
            return;
        }
        for (_, (stream, read, reported)) in &mut self.senders {
            let (failed, in_flight, age) = read();
            let failed = if occasion == Occasion::Exit { failed + in_flight } else { failed };
            let (sum, oldest) = self.streams.entry(Arc::clone(stream)).or_default();
            *sum += failed.saturating_sub(mem::replace(reported, failed));
            *oldest = age.unwrap_or_default().max(*oldest);
        }
        for (stream, (failed, oldest)) in mem::take(&mut self.streams) {
            let times = &[("PublishAge", Some(oldest))];
            write(Line { dimensions: &[("stream", &stream)], counts: &[("PublishFailed", failed)], times, texts: &[] });
        }
    }
}
