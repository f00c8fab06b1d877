//! How the subscription is: what the line of each second and the status page have in common.

use std::{fmt, time::Duration};

use kinesis_stream::{
    Health,
    stats::{ShardStats, SubscriptionStats},
};

use crate::chain;

/// Reads without an answer for longer than this are shown. One call takes less.
const SILENT: Duration = Duration::from_secs(10);
/// Records that are unsettled for longer than this are shown. Choose it above the usual time of your work.
const LONG_OPEN: Duration = Duration::from_secs(30);

/// A moment of the subscription.
#[derive(Debug)]
pub(super) struct Status {
    pub(super) stats: SubscriptionStats,
    pub(super) health: Health,
    /// Records read a second.
    pub(super) rate: u64,
}

/// Something that does not work.
#[derive(Debug)]
pub(super) struct Problem {
    pub(super) what: String,
    /// The time since it began.
    pub(super) lasted: Duration,
}

impl Status {
    pub(super) fn new(stats: SubscriptionStats, rate: u64) -> Self {
        Self { health: stats.health(), stats, rate }
    }

    /// The shards that this instance reads.
    pub(super) fn held(&self) -> impl Iterator<Item = &ShardStats> {
        self.stats.shards.iter().filter(|shard| shard.owner.as_ref() == Some(&self.stats.owner))
    }

    /// How far the work of the last shard is behind its tip.
    pub(super) fn behind(&self) -> Duration {
        self.held().filter_map(|shard| shard.work_lag).max().unwrap_or_default()
    }

    /// The age of the oldest unsettled record.
    pub(super) fn oldest(&self) -> Duration {
        self.held().filter_map(|shard| Some(shard.oldest.as_ref()?.1)).max().unwrap_or_default()
    }

    /// Everything that does not work now, the longest first, and the last loss of records.
    pub(super) fn problems(&self) -> Vec<Problem> {
        let failing = self.stats.failing.iter().map(|failure| Problem::new(chain(&failure.error), failure.lasted));
        let loss = self.stats.last_loss.iter().map(|(error, age)| Problem::new(chain(error), *age));
        let mut problems: Vec<_> = failing.chain(loss).chain(self.held().flat_map(of_shard)).collect();
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.lasted));
        problems
    }
}

/// What does not work with a shard.
pub(super) fn of_shard(stats: &ShardStats) -> impl Iterator<Item = Problem> {
    let silent = stats.unanswered.filter(|lasted| *lasted > SILENT).map(|lasted| {
        let cause = stats.last_error.as_ref().map_or("throttled, or too slow".to_owned(), |(error, _)| chain(error));
        Problem::new(format!("shard {}: reads have no answer: {cause}", stats.shard), lasted)
    });
    let open = stats.oldest.as_ref().filter(|(_, age)| *age > LONG_OPEN);
    let open =
        open.map(|(record, age)| Problem::new(format!("shard {}: record {record} is not done", stats.shard), *age));
    silent.into_iter().chain(open)
}

impl Problem {
    fn new(what: String, lasted: Duration) -> Self {
        Self { what, lasted }
    }
}

/// The line of each second.
impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { stats, health, rate } = self;
        let (behind, oldest) = (short(self.behind()), short(self.oldest()));
        let (held, moved) = (self.held().count(), stats.leases.handed_over);
        write!(f, "{:<7} {rate:>6} records/s, {behind} behind, oldest open {oldest}, ", health.as_str())?;
        write!(f, "{held} shards, {moved} handed over")?;
        match self.problems().first() {
            Some(problem) => write!(f, ", failing for {}: {}", short(problem.lasted), problem.what),
            None => Ok(()),
        }
    }
}

/// A time in the largest units that matter.
pub(super) fn short(time: Duration) -> String {
    match time.as_secs() {
        0..10 => format!("{:.1} s", time.as_secs_f64()),
        seconds @ 10..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}
