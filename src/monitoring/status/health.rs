//! Derives a subscription's health status from a snapshot, for health checks. The logic is pure.

use std::{fmt, time::Duration};

use crate::{
    config::timing::{STALL_DIVISOR, UNSETTLED_LIMIT},
    error::{KinesisError, chain::ErrorChain},
    monitoring::status::{
        stall::StallAssessment,
        stats::{ShardStats, SinkFailure, SubscriptionState, SubscriptionStats},
    },
    types::{
        crash_loop::CrashLoop,
        id::{SequenceNumber, ShardId},
    },
};

/// The thresholds beyond which a subscription is considered unhealthy. Pass them to
/// [`SubscriptionStats::health_within`].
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
    /// Sets how far a shard may be behind its tip. The default is 5 minutes. Raise it for a consumer that starts far
    /// back in the stream.
    pub const fn behind(mut self, limit: Duration) -> Self {
        self.behind = limit;
        self
    }

    /// Sets the limit on a shard's [work lag](crate::stats::ShardStats::work_lag). The default is the larger of
    /// [`behind`](Self::behind) and [`unsettled`](Self::unsettled).
    ///
    /// A smaller lag also counts as [`Behind`](Health::Behind) once it has kept growing for three minutes while the
    /// sink was [overloaded](crate::HandlerError::overloaded). This rule does not apply if this limit or `behind` is
    /// above 5 minutes.
    pub const fn work_lag(mut self, limit: Duration) -> Self {
        self.work_lag = Some(limit);
        self
    }

    /// Sets how long your sink may be unavailable, or fail for every record. The default is 5 s.
    pub const fn sink(mut self, limit: Duration) -> Self {
        self.sink = limit;
        self
    }

    /// Sets how long a shard's reads may go without a response. The default is 30 s, which is the maximum duration of
    /// one call.
    pub const fn unanswered(mut self, limit: Duration) -> Self {
        self.unanswered = limit;
        self
    }

    /// Sets how long lease table calls, shard listings or dead-letter writes may keep failing. The default is 1 minute.
    pub const fn failing(mut self, limit: Duration) -> Self {
        self.failing = limit;
        self
    }

    /// Sets how old a shard's oldest unsettled delivery may be. The default is 5 minutes.
    ///
    /// Choose a limit above the longest time that your handler takes, including its retries. The `max_wait` of a batch
    /// or a fold may exceed the limit. The timer restarts whenever an older record is settled, so a backlog that makes
    /// progress is not a stall.
    ///
    /// A twelfth of this limit, 25 s by default, applies to a record that:
    ///
    /// - keeps failing,
    /// - waits for its dead letter to be written,
    /// - holds up an exactly-once sink, or
    /// - keeps a [resequencer](crate::DeliveryStreamExt::resequence) waiting while the shard is at a bound.
    ///
    /// A record may keep failing for at least as long as the [`sink`](Self::sink) limit. A record that is refused as
    /// [overloaded](crate::HandlerError::overloaded) gets 95 s in addition to the twelfth.
    pub const fn unsettled(mut self, limit: Duration) -> Self {
        self.unsettled = limit;
        self
    }

    fn allows_extra_lag(&self) -> bool {
        self.behind.max(self.work_lag.unwrap_or(self.unsettled)) > Self::default().behind
    }
}

/// The health status of a subscription, as returned by [`SubscriptionStats::health`]. `Display` prints one line that
/// describes the problem.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Health {
    /// The subscription is healthy.
    Ok,
    /// The subscription is reading, but a shard's reading or processing is far behind its tip. Also reported if
    /// processing has kept [falling behind](HealthLimits::work_lag) for minutes while the sink is overloaded.
    #[non_exhaustive]
    Behind {
        /// The shard that is furthest behind.
        shard: ShardId,
        /// The shard's lag.
        behind: Duration,
    },
    /// Part of the subscription is not making progress.
    Stalled(Stall),
    /// A failure needs an operator: a permission, a table, a stream or a key is missing, or a lease row is malformed or
    /// is held for another stream of the same name.
    ///
    /// Credentials that do not load or are not accepted count only after 30 s, or after a shorter
    /// [`patience`](crate::KinesisStream::patience), because the next call often has valid ones.
    #[non_exhaustive]
    Denied {
        /// The last failure.
        error: KinesisError,
        /// The time since the first failure.
        lasted: Duration,
    },
    /// The subscription is closing or has ended.
    Ended,
    /// A [`Pauser`](crate::Pauser) has paused shards, and the subscription is otherwise healthy.
    #[non_exhaustive]
    Paused {
        /// The number of paused shards.
        shards: usize,
    },
}

/// The reason why a subscription is [stalled](Health::Stalled).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Stall {
    /// Work for the whole subscription keeps failing: lease table calls, shard listings or dead-letter writes.
    #[non_exhaustive]
    Failing {
        /// The last failure.
        error: KinesisError,
        /// The time since the first failure.
        lasted: Duration,
    },
    /// A shard's reads get no response: they are throttled, hang or fail, or the function passed to
    /// [`resume_from`](crate::KinesisStream::resume_from) does not return a resume position.
    #[non_exhaustive]
    Unanswered {
        /// The shard that has gone without a response for the longest time.
        shard: ShardId,
        /// The time since the first call that got no response.
        lasted: Duration,
        /// The last error that was reported for the shard. Throttling does not count as an error.
        error: Option<KinesisError>,
    },
    /// A delivery has been unsettled for too long: it keeps failing, a handler is stuck, or a step is holding it.
    #[non_exhaustive]
    Unsettled {
        /// The shard of the delivery.
        shard: ShardId,
        /// The sequence number of the delivery's record.
        sequence_number: SequenceNumber,
        /// The time since the record was first delivered.
        age: Duration,
        /// The reason why the delivery is waiting, as far as the library can determine, with its last failure. The
        /// wording may change.
        cause: Option<String>,
    },
    /// The program has kept ending before a shard's checkpoint moved, and the library searches for the record that ends
    /// it.
    #[non_exhaustive]
    CrashLoop {
        /// The shard that is being searched.
        shard: ShardId,
        /// How far the search has come.
        state: CrashLoop,
    },
    /// Some shards are not read by any instance, because of [`max_leases`](crate::KinesisStream::max_leases).
    #[non_exhaustive]
    Unowned {
        /// The number of unowned shards.
        shards: usize,
    },
    /// Your sink is unavailable, every record fails, a shard's `AckSet`s keep being nacked, or nearly all of a shard's
    /// records are set aside.
    Sink(SinkFailure),
}

impl Health {
    /// Returns `true` if the status is [`Ok`](Self::Ok).
    #[must_use]
    pub fn is_ok(&self) -> bool {
        matches!(self, Self::Ok)
    }

    /// Returns the status as one word: `ok`, `behind`, `stalled`, `denied`, `ended` or `paused`.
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
    /// Returns the subscription's health, evaluated against the default [`HealthLimits`].
    ///
    /// If there are several problems, returns the problem that most needs an operator, in this order: ended, denied,
    /// stalled, behind, paused. A paused shard is never reported as behind.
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

    /// Like [`health`](Self::health), but evaluates the subscription against `limits`.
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

    /// Checks in order of priority for failing work, a failing sink, reads without a response, unsettled records, crash
    /// loops and unowned shards.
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
        let searches = self.shards.iter().filter_map(|shard| Some((&shard.shard, shard.crash_search?)));
        if let Some((shard, state)) = searches.max_by_key(|(_, state)| state.leases) {
            return Some(Stall::CrashLoop { shard: shard.clone(), state });
        }
        (self.unowned > 0).then_some(Stall::Unowned { shards: self.unowned })
    }

    /// Returns the age of the unsettled record that stalls `shard`, and the [`Stall::Unsettled`] for it. Returns `None`
    /// if no record exceeds `limits`.
    ///
    /// The record that the watchdog assessed is checked first, against the short limit
    /// (`limits.unsettled / STALL_DIVISOR`, and at least `limits.sink` if the record keeps failing). Otherwise the
    /// oldest record is checked against the full limit, not counting its time in a queue that made progress.
    fn unsettled_stall(&self, shard: &ShardStats, limits: &HealthLimits) -> Option<(Duration, Stall)> {
        let stalled = shard.assessment.as_ref().filter(|assessment| {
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
            shard.assessment.as_ref().filter(|assessment| assessment.record.sequence_number == sequence_number);
        let cause = assessment.map(StallAssessment::cause);
        Some((age, Stall::Unsettled { shard: shard.shard.clone(), sequence_number, age, cause }))
    }

    /// Returns the age at which an unsettled record counts as a stall. This is `limits.unsettled`, raised if necessary
    /// so that waiting for the `max_wait` of a batch or a fold is never a stall.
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
            Self::CrashLoop { shard, state } => write!(f, "in shard {shard}, {state}"),
            Self::Sink(failure) => failure.fmt(f),
            Self::Unowned { shards } => write!(f, "{shards} shards have no room on any instance"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitoring::status::{
        stall::{HeldBy, StallAction, WatchedRecord},
        stats::{OngoingFailure, samples::stats},
    };

    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn held_up(time: Duration) -> StallAssessment {
        let (sequence_number, holder) = ("7".into(), HeldBy::StepBeforeSink);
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
            (|stats, age| stats.shards[0].assessment = Some(held_up(seconds(age))), 25, "stalled"),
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
