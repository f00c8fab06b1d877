//! One word on a subscription, for health checks: pure, from a snapshot.

use std::{fmt, time::Duration};

use crate::{
    config::timing::{STALL_DIVISOR, UNSETTLED_LIMIT},
    error::{KinesisError, chain::ErrorChain},
    status::{
        stall::StallAssessment,
        stats::{ShardStats, SinkFailure, SubscriptionState, SubscriptionStats},
    },
    types::id::{SequenceNumber, ShardId},
};

/// From when on a subscription is no longer healthy. [`SubscriptionStats::health_within`] takes it.
///
/// ```
/// use std::time::Duration;
///
/// use kinesis_stream::HealthLimits;
///
/// let limits = HealthLimits::default().behind(Duration::from_secs(60));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct HealthLimits {
    behind: Duration,
    unanswered: Duration,
    failing: Duration,
    unsettled: Duration,
    work_lag: Option<Duration>,
    sink: Duration,
}

impl Default for HealthLimits {
    fn default() -> Self {
        Self {
            behind: Duration::from_mins(5),
            unanswered: Duration::from_secs(30),
            failing: Duration::from_mins(1),
            unsettled: UNSETTLED_LIMIT,
            work_lag: None,
            sink: Duration::from_secs(5),
        }
    }
}

impl HealthLimits {
    /// How far a shard may be behind its tip: 5 minutes by default. Raise it for a consumer that starts far back.
    pub const fn behind(mut self, limit: Duration) -> Self {
        self.behind = limit;
        self
    }

    /// How large the [lag of the work](crate::ShardStats::work_lag) of a shard may be: by default the larger one of
    /// [`behind`](Self::behind) and [`unsettled`](Self::unsettled).
    ///
    /// A smaller lag counts as [`Behind`](Health::Behind) too, once it has kept growing for three minutes while the
    /// sink was [overloaded](crate::HandlerError::overloaded). That does not apply if this limit or `behind` is above
    /// 5 minutes.
    pub const fn work_lag(mut self, limit: Duration) -> Self {
        self.work_lag = Some(limit);
        self
    }

    /// How long your sink may be unavailable, or fail every record: 5 s by default.
    pub const fn sink(mut self, limit: Duration) -> Self {
        self.sink = limit;
        self
    }

    /// How long the reads of a shard may stay without an answer: 30 s by default, the longest time of one call.
    pub const fn unanswered(mut self, limit: Duration) -> Self {
        self.unanswered = limit;
        self
    }

    /// How long work on the lease table, listings or dead letters may fail: 1 minute by default.
    pub const fn failing(mut self, limit: Duration) -> Self {
        self.failing = limit;
        self
    }

    /// How old the oldest unsettled delivery of a shard may be: 5 minutes by default. Choose it above the longest time
    /// of your handler and its retries. The `max_wait` of a batch or a fold may exceed it. The time starts again
    /// whenever an older record is settled, so a backlog that advances is no stall.
    ///
    /// A twelfth of it, 25 s by default, applies to a record that keeps failing, that waits for its dead letter, that
    /// holds up an exactly-once sink, or for which a [resequencer](crate::DeliveryStreamExt::resequence) waits at a
    /// bound. A record may keep failing for at least as long as the [`sink`](Self::sink) may. A record that is
    /// refused as [overloaded](crate::HandlerError::overloaded) gets 95 s on top of that twelfth.
    pub const fn unsettled(mut self, limit: Duration) -> Self {
        self.unsettled = limit;
        self
    }

    /// Whether the user accepts a larger lag than the defaults do.
    fn allows_extra_lag(&self) -> bool {
        self.behind.max(self.work_lag.unwrap_or(self.unsettled)) > Self::default().behind
    }
}

/// How a subscription is. [`SubscriptionStats::health`] tells. `Display` is one line that says what is wrong.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Health {
    /// All is well.
    Ok,
    /// The subscription reads, but the reading or the work of a shard is far behind its tip. Or the work has kept
    /// [falling behind](HealthLimits::work_lag) an overloaded sink for minutes.
    #[non_exhaustive]
    Behind {
        /// The shard that is furthest behind.
        shard: ShardId,
        /// How far.
        behind: Duration,
    },
    /// Something does not go on.
    Stalled(Stall),
    /// Something fails that only a person can end: a permission, a table, a stream or a key is missing, or a lease row
    /// is malformed or is held for another stream of the same name.
    #[non_exhaustive]
    Denied {
        /// The last failure.
        error: KinesisError,
        /// The time since the first one.
        lasted: Duration,
    },
    /// The subscription closes or has ended.
    Ended,
    /// A [`Pauser`](crate::Pauser) has paused shards, and all else is well.
    #[non_exhaustive]
    Paused {
        /// How many.
        shards: usize,
    },
}

/// What does not go on.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Stall {
    /// Work of the whole subscription fails: the lease table, listings, dead letters.
    #[non_exhaustive]
    Failing {
        /// The last failure.
        error: KinesisError,
        /// The time since the first one.
        lasted: Duration,
    },
    /// The reads of a shard have no answer: they are throttled, hang or fail, or the sink of
    /// [`resume_from`](crate::KinesisStream::resume_from) does not say where to resume.
    #[non_exhaustive]
    Unanswered {
        /// The shard for which this lasts longest.
        shard: ShardId,
        /// The time since the first call without an answer.
        lasted: Duration,
        /// The last error that was reported for the shard. A throttle is none.
        error: Option<KinesisError>,
    },
    /// A delivery has been unsettled for long: it keeps failing, a handler is stuck, or a step keeps it.
    #[non_exhaustive]
    Unsettled {
        /// The shard of the delivery.
        shard: ShardId,
        /// The sequence number of the delivery's record.
        sequence_number: SequenceNumber,
        /// The time since the record was delivered first.
        age: Duration,
        /// Why the delivery waits, as far as the library can tell, with its last failure. The wording may change.
        cause: Option<String>,
    },
    /// Shards that no instance reads, because of [`max_leases`](crate::KinesisStream::max_leases).
    #[non_exhaustive]
    Unowned {
        /// How many.
        shards: usize,
    },
    /// Your sink is unavailable, every record fails, the `AckSet`s of a shard keep being nacked, or nearly all its
    /// records are given up.
    Sink(SinkFailure),
}

impl Health {
    /// Whether all is well.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        matches!(self, Self::Ok)
    }

    /// One word: `ok`, `behind`, `stalled`, `denied`, `ended` or `paused`.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Behind { .. } => "behind",
            Self::Stalled(_) => "stalled",
            Self::Denied { .. } => "denied",
            Self::Ended => "ended",
            Self::Paused { .. } => "paused",
        }
    }
}

impl SubscriptionStats {
    /// How the subscription is, by the default [`HealthLimits`]. If several things are wrong, it names the one that
    /// most needs a person, in this order: ended, denied, stalled, behind, paused. A paused shard is never behind.
    ///
    /// Use the health for alerts and status pages. As a readiness probe, it would take a service out of its load
    /// balancer whenever the consumer lags. As a liveness probe, it would cause restarts, which fix neither a missing
    /// permission nor a lag, and make leases change owners.
    ///
    /// ```
    /// # use kinesis_stream::StatsHandle;
    /// fn consumer_health(stats: &StatsHandle) -> (u16, String) {
    ///     let health = stats.snapshot().health();
    ///     (if health.is_ok() { 200 } else { 503 }, health.to_string())
    /// }
    /// ```
    #[must_use]
    pub fn health(&self) -> Health {
        self.health_within(&HealthLimits::default())
    }

    /// Like [`health`](Self::health), by these limits.
    #[must_use]
    pub fn health_within(&self, limits: &HealthLimits) -> Health {
        if self.state != SubscriptionState::Running {
            return Health::Ended;
        }
        if let Some(failure) = self.failing.iter().filter(|failure| failure.needs_person).max_by_key(|f| f.lasted) {
            return Health::Denied { error: failure.error.clone(), lasted: failure.lasted };
        }
        if let Some(stall) = self.find_stall(limits) {
            return Health::Stalled(stall);
        }
        let work_limit = if self.is_falling_behind && !limits.allows_extra_lag() {
            Duration::ZERO
        } else {
            limits.work_lag.unwrap_or(limits.behind.max(self.unsettled_limit(limits)))
        };
        let lags = self.unpaused_shards().filter_map(|shard| {
            let reading = shard.behind.filter(|lag| *lag > limits.behind);
            Some((shard, reading.or(shard.work_lag.filter(|lag| *lag > work_limit))?))
        });
        match (lags.max_by_key(|(_, lag)| *lag), self.shards.len() - self.unpaused_shards().count()) {
            (Some((shard, behind)), _) => Health::Behind { shard: shard.shard.clone(), behind },
            (None, 0) => Health::Ok,
            (None, shards) => Health::Paused { shards },
        }
    }

    fn unpaused_shards(&self) -> impl Iterator<Item = &ShardStats> {
        self.shards.iter().filter(|shard| !shard.paused)
    }

    fn find_stall(&self, limits: &HealthLimits) -> Option<Stall> {
        let failing = self.failing.iter().max_by_key(|failure| failure.lasted);
        if let Some(failure) = failing.filter(|failure| failure.lasted > limits.failing) {
            return Some(Stall::Failing { error: failure.error.clone(), lasted: failure.lasted });
        }
        if let Some(failure) = self.sink_failure.as_ref().filter(|failure| failure.lasted >= limits.sink) {
            return Some(Stall::Sink(failure.clone()));
        }
        let unanswered = self.unpaused_shards().filter_map(|shard| Some((shard, shard.unanswered?)));
        if let Some((shard, lasted)) = unanswered.max_by_key(|(_, lasted)| *lasted)
            && lasted > limits.unanswered
        {
            let error = shard.last_error.as_ref().map(|(error, _)| error.clone());
            return Some(Stall::Unanswered { shard: shard.shard.clone(), lasted, error });
        }
        let unsettled = self.unpaused_shards().filter_map(|shard| self.unsettled_stall(shard, limits));
        if let Some((_, stall)) = unsettled.max_by_key(|(age, _)| *age) {
            return Some(stall);
        }
        (self.unowned > 0).then_some(Stall::Unowned { shards: self.unowned })
    }

    /// The record that stalls a shard, with its age.
    fn unsettled_stall(&self, shard: &ShardStats, limits: &HealthLimits) -> Option<(Duration, Stall)> {
        let stalled = shard.judgement.as_ref().filter(|assessment| {
            let tolerated = if assessment.keeps_failing() { limits.sink } else { Duration::ZERO };
            assessment.stalled_for > tolerated.max(limits.unsettled / STALL_DIVISOR)
        });
        let (sequence_number, age) = match stalled {
            Some(assessment) => {
                (assessment.record.sequence_number.clone(), assessment.record.age.max(assessment.stalled_for))
            }
            None => shard
                .oldest
                .clone()
                .filter(|(_, age)| *age > self.unsettled_limit(limits).saturating_add(shard.oldest_queued_for))?,
        };
        let assessment =
            shard.judgement.as_ref().filter(|assessment| assessment.record.sequence_number == sequence_number);
        let cause = assessment.map(StallAssessment::cause);
        Some((age, Stall::Unsettled { shard: shard.shard.clone(), sequence_number, age, cause }))
    }

    /// A batch or a fold within its `max_wait` is no stall, however long that is.
    fn unsettled_limit(&self, limits: &HealthLimits) -> Duration {
        limits.unsettled.max(self.intended_wait + limits.unsettled / STALL_DIVISOR)
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ok => f.write_str("ok"),
            Self::Behind { shard, behind } => {
                write!(f, "behind: shard {shard} is {} s behind its tip", behind.as_secs())
            }
            Self::Stalled(stall) => write!(f, "stalled: {stall}"),
            Self::Denied { error, lasted } => write!(f, "denied for {} s: {}", lasted.as_secs(), ErrorChain(error)),
            Self::Ended => f.write_str("ended"),
            Self::Paused { shards } => write!(f, "paused: {shards} of its shards"),
        }
    }
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failing { error, lasted } => write!(f, "failing for {} s: {}", lasted.as_secs(), ErrorChain(error)),
            Self::Unanswered { shard, lasted, error } => {
                write!(f, "the reads of shard {shard} have had no answer for {} s", lasted.as_secs())?;
                error.as_ref().map_or(Ok(()), |error| write!(f, ": {}", ErrorChain(error)))
            }
            Self::Unsettled { shard, sequence_number, age, cause } => {
                write!(f, "record {sequence_number} of shard {shard} has been unsettled for {} s", age.as_secs())?;
                cause.as_ref().map_or(Ok(()), |cause| write!(f, ": {cause}"))
            }
            Self::Sink(failure) => failure.fmt(f),
            Self::Unowned { shards } => write!(f, "{shards} shards have no room on any instance"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{
        stall::{HeldBy, StallAction, WatchedRecord},
        stats::{OngoingFailure, samples::stats},
    };

    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn held_up(time: Duration) -> StallAssessment {
        let (sequence_number, holder) = ("7".into(), HeldBy::Step);
        let record = WatchedRecord {
            sequence_number,
            holder,
            age: time,
            idle_for: time,
            awaited_for: Duration::ZERO,
            failure: None,
        };
        StallAssessment { record, stalled_for: time, action: StallAction::None, outage: None }
    }

    fn failing(lasted: u64, needs_person: bool) -> OngoingFailure {
        let error = KinesisError::ShardGone { stream: "s".into(), shard: "x".into() };
        OngoingFailure { error, lasted: seconds(lasted), needs_person }
    }

    // L8
    #[test]
    fn each_limit_decides_from_one_moment_on() {
        type Change = fn(&mut SubscriptionStats, u64);
        // What grows, the last value that is well, and the word after it.
        let table: [(Change, u64, &str); 6] = [
            (|stats, lag| stats.shards[1].behind = Some(seconds(lag)), 300, "behind"),
            (|stats, lasted| stats.shards[1].unanswered = Some(seconds(lasted)), 30, "stalled"),
            (|stats, lasted| stats.failing.push(failing(lasted, false)), 60, "stalled"),
            (|stats, age| stats.shards[0].oldest = Some(("7".into(), seconds(age))), 300, "stalled"),
            (|stats, age| stats.shards[0].judgement = Some(held_up(seconds(age))), 25, "stalled"),
            (|stats, shards| stats.unowned = shards.try_into().unwrap(), 0, "stalled"),
        ];
        for (row, (change, well, word)) in table.into_iter().enumerate() {
            for (value, expected) in [(well, "ok"), (well + 1, word)] {
                let mut stats = stats();
                change(&mut stats, value);
                let health = stats.health();
                assert_eq!((health.as_str(), health.is_ok()), (expected, expected == "ok"), "row {row}, {value}");
            }
        }
    }

    // B13
    #[test]
    fn falling_behind_an_overloaded_sink_counts_unless_the_limits_allow_extra_lag() {
        let (default, behind) = (HealthLimits::default(), "behind: shard b is 70 s behind its tip");
        let table = [
            (false, default, "ok"),
            (true, default, behind),
            (true, default.behind(seconds(100)).sink(seconds(600)), behind),
            (true, default.work_lag(seconds(300)).unsettled(seconds(600)), behind),
            (true, default.behind(seconds(301)), "ok"),
            (true, default.work_lag(seconds(301)), "ok"),
            (true, default.unsettled(seconds(301)), "ok"),
        ];
        for (is_falling_behind, limits, expected) in table {
            let mut stats = SubscriptionStats { is_falling_behind, ..stats() };
            (stats.shards[0].work_lag, stats.shards[1].work_lag) = (Some(seconds(60)), Some(seconds(70)));
            assert_eq!(stats.health_within(&limits).to_string(), expected, "{limits:?}");
        }
    }

    // L8
    #[test]
    fn the_text_names_the_cause_of_an_error() {
        let source = std::sync::Arc::new(std::io::Error::other("the folder is read-only"));
        let error = KinesisError::Resume { stream: "s".into(), shard: "x".into(), epoch: 1, failures: 1, source };
        let lasted = seconds(1);
        for health in [
            Health::Denied { error: error.clone(), lasted },
            Health::Stalled(Stall::Failing { error: error.clone(), lasted }),
            Health::Stalled(Stall::Unanswered { shard: "x".into(), lasted, error: Some(error) }),
        ] {
            assert!(health.to_string().ends_with(": the folder is read-only"), "{health}");
        }
    }

    // L8
    #[test]
    fn what_most_needs_a_person_is_named_first() {
        let mut stats = stats();
        let mut seen = vec![stats.health().to_string()];
        stats.shards[1].behind = Some(seconds(400));
        seen.push(stats.health().to_string());
        stats.unowned = 2;
        seen.push(stats.health().to_string());
        stats.shards[0].oldest = Some(("7".into(), seconds(400)));
        seen.push(stats.health().to_string());
        stats.shards[0].unanswered = Some(seconds(31));
        seen.push(stats.health().to_string());
        stats.failing.push(failing(61, false));
        seen.push(stats.health().to_string());
        stats.failing.push(failing(1, true));
        seen.push(stats.health().to_string());
        stats.state = SubscriptionState::Closing;
        seen.push(stats.health().to_string());
        let gone = KinesisError::ShardGone { stream: "s".into(), shard: "x".into() };
        assert_eq!(
            seen,
            [
                "ok".to_owned(),
                "behind: shard b is 400 s behind its tip".to_owned(),
                "stalled: 2 shards have no room on any instance".to_owned(),
                "stalled: record 7 of shard a has been unsettled for 400 s".to_owned(),
                "stalled: the reads of shard a have had no answer for 31 s".to_owned(),
                format!("stalled: failing for 61 s: {gone}"),
                format!("denied for 1 s: {gone}"),
                "ended".to_owned(),
            ]
        );
    }
}
