//! The present by the service's clock, and what it makes of a timestamp that is ahead of it.
//!
//! **Why the service's clock.** Kinesis refuses a time that lies in its future. The clock of a host is often seconds
//! wrong, and `now` is a frequent start. So a time that is slightly ahead means the service's present, and a time that
//! is far ahead is a mistake.
//!
//! **Why it is waited for.** The service tells whole seconds. A time within the current second may have passed or not.
//! Lowered to the second, it would select records that are older than it. So the caller keeps it and waits until it
//! has certainly come, for a second at most.

use std::time::Duration;

use crate::{
    error::KinesisError,
    position::{
        Checkpoint, KinesisPosition, Position, RequestedPosition, StartSettings, start::ResolvedStart,
        stream_shard::StreamShard,
    },
    types::id::ShardId,
};

/// A timestamp that is ahead by this much, in milliseconds, is refused. The clock of a host is hardly this wrong, or
/// no signature would be accepted for much longer.
const FUTURE_LIMIT_MILLIS: i64 = 60_000;

/// The service tells its time without this fraction of a second.
const MAX_TRUNCATED_MILLIS: i64 = 999;

/// Subtracted from this host's clock if the service does not tell its time: the clock may be ahead by as much.
const HOST_CLOCK_SLACK_MILLIS: i64 = 60_000;

/// How much is known of the service's clock, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceNow {
    /// The service shows this time, or a later one.
    pub(crate) at_least: i64,
    /// The time that the service most likely shows.
    estimate: i64,
    /// The latest time that is worth waiting for.
    max_awaitable: i64,
}

impl ServiceNow {
    /// The time that the service tells, or else one from the clock of this host.
    pub(crate) fn new(service_millis: Option<i64>, host_millis: i64) -> Self {
        if let Some(reported) = service_millis {
            return Self {
                at_least: reported,
                estimate: reported,
                max_awaitable: reported.saturating_add(MAX_TRUNCATED_MILLIS),
            };
        }
        let at_least = host_millis.saturating_sub(HOST_CLOCK_SLACK_MILLIS);
        Self { at_least, estimate: host_millis, max_awaitable: at_least }
    }

    /// The present after this time has passed.
    pub(crate) fn advanced_by(self, elapsed: Duration) -> Self {
        let millis = i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX);
        Self {
            at_least: self.at_least.saturating_add(millis),
            estimate: self.estimate.saturating_add(millis),
            max_awaitable: self.max_awaitable.saturating_add(millis),
        }
    }

    /// How long until the time of this position has certainly come. Zero for positions that are no time.
    pub(crate) fn time_until(self, position: &Position) -> Duration {
        match position {
            Position::Timestamp(millis) => {
                Duration::from_millis(u64::try_from(millis.saturating_sub(self.at_least)).unwrap_or(0))
            }
            Position::Horizon | Position::Latest | Position::Sequence(..) | Position::After(..) => Duration::ZERO,
        }
    }

    /// How long until the times of both positions of a plan have certainly come.
    pub(crate) fn time_until_start(self, settings: &StartSettings) -> Duration {
        let positions = [&settings.forced, &settings.initial].into_iter().flatten();
        positions.map(|position| self.time_until(position)).max().unwrap_or(Duration::ZERO)
    }

    /// The position, with the present in place of a time that is slightly ahead of it. An error if it is far ahead.
    /// The caller waits for the result, see [`until`](Self::time_until). `what` is the setting's name in the API.
    pub(crate) fn clamp_future(self, setting: &'static str, position: Position) -> Result<Position, KinesisError> {
        match position {
            Position::Timestamp(millis) if millis.saturating_sub(self.estimate) >= FUTURE_LIMIT_MILLIS => {
                let now = self.estimate;
                Err(KinesisError::invalid(
                    setting,
                    format!(
                        "a timestamp may be at most the present of the service, {now} (Unix milliseconds); {millis} \
                         is in the future"
                    ),
                ))
            }
            Position::Timestamp(millis) => Ok(Position::Timestamp(millis.min(self.max_awaitable))),
            position => Ok(position),
        }
    }

    /// The position that the user asks for, where a time that has passed counts from the present.
    pub(crate) fn resolve(self, KinesisPosition(requested): KinesisPosition) -> Position {
        match requested {
            RequestedPosition::Fixed(position) => position,
            RequestedPosition::Ago(time) => {
                let millis = i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
                Position::Timestamp(self.estimate.saturating_sub(millis).max(0))
            }
        }
    }

    /// How much of the time from this position on has expired, in a stream that was created at this time.
    pub(crate) fn expired_duration(
        self,
        position: KinesisPosition,
        created: i64,
        retention: Duration,
    ) -> Option<Duration> {
        let Position::Timestamp(from) = self.resolve(position) else { return None };
        let age = u64::try_from(self.estimate.saturating_sub(from.max(created))).ok()?;
        Duration::from_millis(age).checked_sub(retention).filter(|expired| !expired.is_zero())
    }

    /// The plan for the positions that the user asks for: `start_at` and `initial_position`.
    pub(crate) fn start_settings(
        self,
        forced: Option<KinesisPosition>,
        initial: Option<KinesisPosition>,
    ) -> Result<StartSettings, KinesisError> {
        let is_initial_ago = matches!(initial, Some(KinesisPosition(RequestedPosition::Ago(_))));
        let resolve_setting = |setting, requested: Option<KinesisPosition>| {
            requested.map(|position| self.clamp_future(setting, self.resolve(position))).transpose()
        };
        let (forced, initial) = (resolve_setting("start_at", forced)?, resolve_setting("initial_position", initial)?);
        Ok(StartSettings { forced, initial, is_initial_ago })
    }
}

impl KinesisPosition {
    /// The checkpoint with which a shard opens at this position, for tools that write leases. None if the position
    /// names a record of another shard.
    ///
    /// `now` is the present by the service's clock in Unix milliseconds, as in the `Date` header of a response, which
    /// has whole seconds. [`latest`](Self::latest) and [`ago`](Self::ago) count from it. A time that is ahead of that
    /// second stands for its end.
    ///
    /// ```
    /// use kinesis_stream::{Checkpoint, KinesisPosition};
    ///
    /// let (shard, now) = ("shardId-000000000000".into(), 1_767_225_600_000);
    /// assert_eq!(KinesisPosition::latest().checkpoint(&shard, now)?, Some(Checkpoint::Since(now)));
    /// assert_eq!(KinesisPosition::horizon().checkpoint(&shard, now)?, Some(Checkpoint::Since(0)));
    /// # Ok::<(), kinesis_stream::KinesisError>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: a time before December 2013, when Kinesis began, or a minute or more ahead of `now`.
    pub fn checkpoint(&self, shard: &ShardId, now: i64) -> Result<Option<Checkpoint>, KinesisError> {
        let alone = self.checkpoints(&[StreamShard::new(shard, &[], false)], now)?;
        Ok(alone.into_iter().next().map(|(_, checkpoint)| checkpoint))
    }

    /// The checkpoints that reposition a consumer of these shards to this position, parents first: what a
    /// [seek](crate::Seeker::seek) stores, for tools that write leases. `now` is as for
    /// [`checkpoint`](Self::checkpoint).
    ///
    /// A time goes to every shard, and [`latest`](Self::latest) ends the closed ones. A record goes to its shard, and
    /// the shards that came from it begin at their oldest record. The result is empty if no shard has the record.
    ///
    /// ```
    /// use kinesis_stream::{Checkpoint, KinesisPosition, ShardId, StreamShard};
    ///
    /// let (parent, child, now) = ([ShardId::new("parent")], ShardId::new("child"), 1_767_225_600_000);
    /// let shards = [StreamShard::new(&child, &parent, false), StreamShard::new(&parent[0], &[], true)];
    /// assert_eq!(
    ///     KinesisPosition::latest().checkpoints(&shards, now)?,
    ///     [(&parent[0], Checkpoint::ShardEnd), (&child, Checkpoint::Since(now))]
    /// );
    /// # Ok::<(), kinesis_stream::KinesisError>(())
    /// ```
    ///
    /// # Errors
    ///
    /// This method fails as [`checkpoint`](Self::checkpoint) does.
    pub fn checkpoints<'a>(
        &self,
        shards: &[StreamShard<'a>],
        now: i64,
    ) -> Result<Vec<(&'a ShardId, Checkpoint)>, KinesisError> {
        self.check("position")?;
        let service_now = ServiceNow::new(Some(now), now);
        let start =
            ResolvedStart::new(service_now.clamp_future("position", service_now.resolve(self.clone()))?, false, now);
        Ok(start.reset_positions(shards).into_iter().map(|(shard, place)| (shard.id, place.checkpoint)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{extended_sequence_number::ExtendedSequenceNumber, id::SequenceNumber};

    fn settled(present: ServiceNow, millis: i64) -> Result<Position, String> {
        present.clamp_future("start_at", Position::Timestamp(millis)).map_err(|refused| refused.to_string())
    }

    // R6
    #[test]
    fn a_time_slightly_ahead_is_the_present_and_one_far_ahead_is_refused() {
        let refused = |now: i64, given: i64| {
            let words = "invalid start_at: a timestamp may be at most the present of the service";
            Err(format!("{words}, {now} (Unix milliseconds); {given} is in the future"))
        };
        let told = ServiceNow::new(Some(100_000), 0);
        let untold = ServiceNow::new(None, 100_000);
        let table = [
            (told, 99_999, Ok(99_999)),
            (told, 100_000, Ok(100_000)),
            (told, 100_999, Ok(100_999)),
            (told, 101_000, Ok(100_999)),
            (told, 159_999, Ok(100_999)),
            (told, 160_000, refused(100_000, 160_000)),
            (told, i64::MAX, refused(100_000, i64::MAX)),
            (told, i64::MIN, Ok(i64::MIN)),
            // The service may show 40 s only.
            (untold, 40_000, Ok(40_000)),
            (untold, 40_001, Ok(40_000)),
            (untold, 159_999, Ok(40_000)),
            (untold, 160_000, refused(100_000, 160_000)),
            (told.advanced_by(Duration::from_mins(1)), 160_000, Ok(160_000)),
        ];
        for (present, given, expected) in table {
            if let Ok(millis) = expected {
                assert!(present.time_until(&Position::Timestamp(millis)) <= Duration::from_millis(999), "{given}");
            }
            assert_eq!(settled(present, given), expected.map(Position::Timestamp), "{present:?}, {given}");
        }
    }

    // R6
    #[test]
    fn positions_that_are_no_times_stay_as_they_are() {
        let (shard, number) = (|| "a".into(), || SequenceNumber::from("1"));
        for position in [
            Position::Horizon,
            Position::Latest,
            Position::Sequence(shard(), number().into()),
            Position::After(shard(), number()),
        ] {
            let present = ServiceNow::new(Some(0), 0);
            assert_eq!(present.time_until(&position), Duration::ZERO);
            assert_eq!(present.clamp_future("position", position.clone()).unwrap(), position);
        }
    }

    // R6
    #[test]
    fn a_refusal_names_the_setting() {
        let at = |millis| Some(KinesisPosition::timestamp(millis));
        let plan = |forced, initial| {
            ServiceNow::new(Some(0), 0).start_settings(at(forced), at(initial)).map_err(|refused| refused.to_string())
        };
        let present = Some(Position::Timestamp(999));
        let settled = plan(59_999, 59_999).unwrap();
        assert_eq!(settled, StartSettings { forced: present.clone(), initial: present, is_initial_ago: false });
        assert_eq!(ServiceNow::new(Some(0), 0).time_until_start(&settled), Duration::from_millis(999));
        assert!(plan(60_000, 59_999).unwrap_err().starts_with("invalid start_at: "));
        assert!(plan(59_999, 60_000).unwrap_err().starts_with("invalid initial_position: "));
    }

    // R3
    #[test]
    fn a_time_that_has_passed_counts_from_the_present_of_the_service() {
        let present = ServiceNow::new(Some(100_000), 7);
        let ago = |millis| present.resolve(KinesisPosition::ago(Duration::from_millis(millis)));
        assert_eq!(ago(40_000), Position::Timestamp(60_000));
        assert_eq!(ago(u64::MAX), Position::Timestamp(0));
    }

    // R3, R4
    #[test]
    fn a_position_becomes_the_checkpoint_that_opens_a_shard_there() {
        const NOW: i64 = 1_767_225_600_000;
        let user_record = ExtendedSequenceNumber::new("7", 2);
        let table = [
            ("horizon", Ok(Some(Checkpoint::Since(0)))),
            ("latest", Ok(Some(Checkpoint::Since(NOW)))),
            ("1s ago", Ok(Some(Checkpoint::Since(NOW - 1_000)))),
            ("1767225600001", Ok(Some(Checkpoint::Since(NOW + 1)))),
            ("1767225601000", Ok(Some(Checkpoint::Since(NOW + 999)))),
            ("at a:7", Ok(Some(Checkpoint::At("7".into())))),
            ("at a:7:3", Ok(Some(Checkpoint::After(user_record)))),
            ("after a:7", Ok(Some(Checkpoint::After(SequenceNumber::from("7").into())))),
            ("at b:7", Ok(None)),
            ("1767225600", Err("invalid position: expected a time since December 2013")),
            ("1767225660000", Err("invalid position: a timestamp may be at most the present")),
        ];
        for (position, expected) in table {
            let checkpoint = position.parse::<KinesisPosition>().unwrap().checkpoint(&"a".into(), NOW);
            match (checkpoint, expected) {
                (Err(error), Err(expected)) => assert!(error.to_string().starts_with(expected), "{error}"),
                (checkpoint, expected) => assert_eq!(checkpoint.ok(), expected.ok(), "{position}"),
            }
        }
    }
}
