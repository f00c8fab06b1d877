//! Estimates the current time on the service's clock, and resolves positions against it.
//!
//! **Why the service's clock is used.** Kinesis rejects a timestamp in its future. A host's clock is often off by
//! seconds, and "now" is a common start position. So a timestamp that is slightly ahead is treated as the service's
//! current time, and a timestamp that is far ahead is an error.
//!
//! **Why the caller waits.** The service reports its time in whole seconds, so a timestamp within the current second
//! may or may not have passed. Rounding it down would select records that are older than requested. Instead, the caller
//! keeps the timestamp and waits, for at most a second, until it has certainly passed.

use std::time::Duration;

use crate::{
    error::KinesisError,
    position::{
        Checkpoint, KinesisPosition, Position, RequestedPosition, StartSettings, start::ResolvedStart,
        stream_shard::StreamShard,
    },
    types::id::ShardId,
    util::clock::to_millis,
};

/// A timestamp that is at least this far in the future is rejected. A host's clock is rarely this wrong, because with
/// much more skew the service would reject its request signatures.
const FUTURE_LIMIT_MILLIS: i64 = 60_000;

/// The most by which the service's reported time can be too early, because it is truncated to whole seconds.
const MAX_TRUNCATED_MILLIS: i64 = 999;

/// The margin that is subtracted from the host's clock if the service reports no time, as that clock may be ahead.
const HOST_CLOCK_SLACK_MILLIS: i64 = 60_000;

/// Bounds and an estimate of the current time on the service's clock, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceNow {
    /// A lower bound of the service's time.
    pub(crate) at_least: i64,
    estimate: i64,
    /// The latest timestamp that a caller waits for: the end of the second that the service reported, or `at_least` if
    /// it reported no time. Later timestamps are clamped to it.
    max_awaitable: i64,
}

impl ServiceNow {
    /// Creates bounds and an estimate of the current time on the Kinesis service's clock, from the time that the
    /// service reported, or from the host's clock if it reported none. Both are in Unix milliseconds.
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

    pub(crate) fn advanced_by(self, elapsed: Duration) -> Self {
        let millis = to_millis(elapsed);
        Self {
            at_least: self.at_least.saturating_add(millis),
            estimate: self.estimate.saturating_add(millis),
            max_awaitable: self.max_awaitable.saturating_add(millis),
        }
    }

    /// Returns how long to wait until the timestamp of `position` has certainly passed on the service's clock. Returns
    /// zero if `position` is not a timestamp.
    pub(crate) fn time_until(self, position: &Position) -> Duration {
        match position {
            Position::Timestamp(millis) => {
                Duration::from_millis(u64::try_from(millis.saturating_sub(self.at_least)).unwrap_or(0))
            }
            Position::Horizon | Position::Latest | Position::Sequence(..) | Position::After(..) => Duration::ZERO,
        }
    }

    pub(crate) fn time_until_start(self, settings: &StartSettings) -> Duration {
        let positions = settings.forced.iter().chain([&settings.initial]);
        positions.map(|position| self.time_until(position)).max().unwrap_or(Duration::ZERO)
    }

    /// Rejects a timestamp that is a minute or more in the future, and clamps any other timestamp to `max_awaitable`,
    /// which is less than a second ahead of the service's clock. Other positions are returned unchanged.
    ///
    /// The caller must wait for [`time_until`](Self::time_until) before it uses the result. `setting` is the setting's
    /// public name, for the error message.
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

    pub(crate) fn resolve(self, KinesisPosition(requested): KinesisPosition) -> Position {
        match requested {
            RequestedPosition::Fixed(position) => position,
            RequestedPosition::Ago(time) => Position::Timestamp(self.estimate.saturating_sub(to_millis(time)).max(0)),
        }
    }

    /// Returns how much of the period from `position` until now is already outside the stream's `retention`. Returns
    /// `None` if nothing has expired, or if `position` is not a time. A starting subscription uses this to warn that
    /// its first records have expired.
    ///
    /// `created` is the stream's creation time in Unix milliseconds. The time before it does not count.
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

    /// Resolves and validates the `start_at` (`forced`) and `initial_position` (`initial`) settings.
    pub(crate) fn start_settings(
        self,
        forced: Option<KinesisPosition>,
        initial: KinesisPosition,
    ) -> Result<StartSettings, KinesisError> {
        let is_initial_ago = matches!(initial.0, RequestedPosition::Ago(_));
        let forced = forced.map(|position| self.clamp_future("start_at", self.resolve(position))).transpose()?;
        let initial = self.clamp_future("initial_position", self.resolve(initial))?;
        Ok(StartSettings { forced, initial, is_initial_ago })
    }
}

impl KinesisPosition {
    /// Returns the checkpoint that opens `shard` at this position, for tools that write leases. Returns `None` if the
    /// position names a record of another shard.
    ///
    /// `now` is the service's current time in Unix milliseconds, as in the `Date` header of a response, which has whole
    /// seconds. [`latest`](Self::latest) and [`ago`](Self::ago) are relative to it. A later time than that second is
    /// clamped to the end of the second.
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
    /// [`KinesisError::Invalid`]: the time is before December 2013, when Kinesis launched, or is a minute or more ahead
    /// of `now`.
    pub fn checkpoint(&self, shard: &ShardId, now: i64) -> Result<Option<Checkpoint>, KinesisError> {
        let checkpoints = self.checkpoints(&[StreamShard::new(shard, &[], false)], now)?;
        Ok(checkpoints.into_iter().next().map(|(_, checkpoint)| checkpoint))
    }

    /// Returns the checkpoints that reposition a consumer of `shards` to this position, parents first.
    ///
    /// These are the checkpoints that a [seek](crate::Seeker::seek) stores, for tools that write leases. `now` has the
    /// same meaning as for [`checkpoint`](Self::checkpoint).
    ///
    /// A time applies to every shard, and [`latest`](Self::latest) marks closed shards as ended. A record position
    /// applies to its own shard, and that shard's descendants start at their oldest record. The result is empty if the
    /// record's shard is not in `shards`.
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
        Ok(start.reset_positions(shards).into_iter().map(|(shard, position)| (shard.id, position.checkpoint)).collect())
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
        let at = KinesisPosition::timestamp;
        let plan = |forced, initial| {
            ServiceNow::new(Some(0), 0)
                .start_settings(Some(at(forced)), at(initial))
                .map_err(|refused| refused.to_string())
        };
        let present = Position::Timestamp(999);
        let settled = plan(59_999, 59_999).unwrap();
        assert_eq!(settled, StartSettings { forced: Some(present.clone()), initial: present, is_initial_ago: false });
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
