//! Positions in a stream: where reading starts, resumes and stops.
//!
//! A user requests a [`KinesisPosition`]. A lease stores a [`Checkpoint`]. A reader starts at an [`Origin`]. Read
//! [`start`] first: it derives the checkpoint and the origin from the position, and decides which rows a seek writes.
//!
//! **An expired iterator resumes after the last record that was read,** not after the checkpoint. The reader therefore
//! does not have to read, recognise and discard the records in between, and cannot discard a record by mistake. A new
//! reader starts at the checkpoint.
//!
//! **A checkpoint after a record opens AT that record** and skips the user records that it covers, as in the Kinesis
//! Client Library. Only the record itself shows whether it is a plain record or contains more user records.
//!
//! The other submodules, none of which does I/O or reads a clock:
//!
//! - `text` parses and formats positions.
//! - [`service_now`] resolves positions against the service's clock.
//! - [`stream_shard`] orders shards by lineage.
//! - [`stop`] decides where a bounded read ends.
//! - [`resume`] defines the calls to a sink that stores positions.
//! - [`marks`] defines the marks that a lease row stores next to its checkpoint.
//! - [`sink`] makes the decisions that follow from the sink's state and the lease row.

pub(crate) mod marks;
pub(crate) mod resume;
pub(crate) mod service_now;
pub(crate) mod sink;
pub(crate) mod start;
pub(crate) mod stop;
pub(crate) mod stream_shard;
mod text;

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use crate::{
    error::KinesisError,
    types::{
        extended_sequence_number::ExtendedSequenceNumber,
        id::{SequenceNumber, ShardId},
        record::Record,
    },
    util::clock::to_unix_millis,
};

/// December 2013, when Kinesis launched, in Unix milliseconds. A timestamp that was mistakenly given in seconds falls
/// in 1970, so it is below this value.
const KINESIS_LAUNCH_MILLIS: i64 = 1_385_856_000_000;

/// A position in a stream to read from.
///
/// ```
/// use std::time::Duration;
///
/// use kinesis_stream::KinesisPosition;
///
/// let from_the_oldest = KinesisPosition::horizon();
/// let from_now_on = KinesisPosition::latest();
/// let the_last_hour = KinesisPosition::ago(Duration::from_secs(3_600));
/// let from_new_year = KinesisPosition::timestamp(1_767_225_600_000);
/// let from_this_record = KinesisPosition::sequence("shardId-000000000000", "4959033827149025660855969253836");
/// ```
///
/// A position has a text form, for configuration files and command lines:
///
/// ```
/// # use kinesis_stream::{KinesisError, KinesisPosition};
/// for text in ["horizon", "latest", "2026-01-01T00:00:00Z", "90min ago", "after shardId-000000000000:4959"] {
///     assert_eq!(text.parse::<KinesisPosition>()?.to_string(), text);
/// }
/// # Ok::<(), KinesisError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KinesisPosition(pub(crate) RequestedPosition);

/// A position as the user specified it, before it is resolved against the service's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RequestedPosition {
    Fixed(Position),
    /// This long before the position is used, by the service's clock.
    Ago(Duration),
}

/// An absolute position, in which any relative time has been resolved. A timestamp is in Unix milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    Horizon,
    Latest,
    Timestamp(i64),
    /// At this user record.
    Sequence(ShardId, ExtendedSequenceNumber),
    /// After this record.
    After(ShardId, SequenceNumber),
}

impl KinesisPosition {
    /// The oldest record that each shard still retains.
    #[must_use]
    pub fn horizon() -> Self {
        Self::fixed(Position::Horizon)
    }

    /// After the newest record of each shard, at the time when the shard is opened.
    #[must_use]
    pub fn latest() -> Self {
        Self::fixed(Position::Latest)
    }

    /// The first record of each shard that arrived at or after this time, in milliseconds since 1970 (UTC).
    ///
    /// A time before the oldest retained record selects that record. To pass a `SystemTime`, use [`at`](Self::at).
    ///
    /// Two likely mistakes are rejected when the position is used:
    ///
    /// - A time before December 2013, when Kinesis launched. Such a value is probably in seconds.
    /// - A start time that is a minute or more ahead of the service's clock. A time that is ahead by less is treated as
    ///   the service's current time, because the clocks of hosts differ.
    #[must_use]
    pub fn timestamp(unix_millis: i64) -> Self {
        Self::fixed(Position::Timestamp(unix_millis))
    }

    /// The first record of each shard that arrived at or after this time: see [`timestamp`](Self::timestamp).
    #[must_use]
    pub fn at(time: SystemTime) -> Self {
        Self::timestamp(to_unix_millis(time))
    }

    /// The first record of each shard that arrived at most this long ago.
    ///
    /// The time is measured by the service's clock when the position is used, so each `subscribe` and each seek counts
    /// back from its own current time. As an [`initial_position`](crate::KinesisStream::initial_position), it counts
    /// back from the consumer's first start. A time before the oldest retained record selects that record.
    #[must_use]
    pub fn ago(time: Duration) -> Self {
        Self(RequestedPosition::Ago(time))
    }

    /// At one record of one shard. As an initial position, it skips the ancestors of its shard, and leaves all others
    /// to start at their oldest record.
    pub fn sequence(shard: impl Into<ShardId>, sequence_number: impl Into<SequenceNumber>) -> Self {
        Self::fixed(Position::Sequence(shard.into(), sequence_number.into().into()))
    }

    /// Directly after one record of one shard, such as the last record that a sink has stored. Other shards
    /// start as with [`sequence`](Self::sequence).
    pub fn after(shard: impl Into<ShardId>, sequence_number: impl Into<SequenceNumber>) -> Self {
        Self::fixed(Position::After(shard.into(), sequence_number.into()))
    }

    /// Returns the position at one user record, which may be inside an aggregated record.
    pub(crate) fn user_record(shard: ShardId, number: ExtendedSequenceNumber) -> Self {
        Self::fixed(Position::Sequence(shard, number))
    }

    pub(crate) fn fixed(position: Position) -> Self {
        Self(RequestedPosition::Fixed(position))
    }

    /// Rejects a timestamp from before Kinesis launched. `setting` is the setting's public name, for the error message.
    pub(crate) fn check(&self, setting: &'static str) -> Result<(), KinesisError> {
        match &self.0 {
            RequestedPosition::Fixed(Position::Timestamp(millis)) if *millis < KINESIS_LAUNCH_MILLIS => {
                Err(KinesisError::invalid(
                    setting,
                    format!(
                        "expected a time since December 2013, when Kinesis began, in milliseconds; given: {millis}, \
                     which is {self}: multiply seconds by 1,000, or use horizon() for the oldest record"
                    ),
                ))
            }
            _ => Ok(()),
        }
    }
}

impl<T> Record<T> {
    /// Returns the position of this record. Reading from it starts *at* the record, even inside an aggregated record.
    pub fn position(&self) -> KinesisPosition {
        KinesisPosition::user_record(self.shard.clone(), self.extended_sequence_number())
    }
}

/// How far a consumer has read one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Checkpoint {
    /// No record has been delivered since the first start or the last seek. Reading starts at the first record that
    /// arrived at or after this time, in Unix milliseconds by the service's clock. 0 is before every retained record.
    Since(i64),
    /// No record is settled yet. Reading starts *at* this record, the first that the consumer read in this shard.
    At(SequenceNumber),
    /// This user record and all records before it are settled.
    ///
    /// Reading resumes at the next user record of the same Kinesis record, if that record is aggregated and contains
    /// more, and otherwise at the next Kinesis record. Checkpoints of the Kinesis Client Library have the same meaning.
    After(ExtendedSequenceNumber),
    /// The shard was read to its end, and all its records are settled. Text-based lease stores write this as
    /// `SHARD_END`.
    ShardEnd,
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Since(unix_millis) => write!(f, "since {unix_millis} ms"),
            Self::At(number) => write!(f, "at {number}"),
            Self::After(number) => write!(f, "after {number}"),
            Self::ShardEnd => f.write_str("SHARD_END"),
        }
    }
}

/// Where a shard iterator starts: the five iterator types of Kinesis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// `TRIM_HORIZON`
    Horizon,
    /// `LATEST`
    Latest,
    /// `AT_TIMESTAMP`, in Unix milliseconds
    Timestamp(i64),
    /// `AT_SEQUENCE_NUMBER`, skipping the user records before this sub-sequence number. A plain record counts as user
    /// record 0, so it is skipped if the sub-sequence number is not 0.
    At(ExtendedSequenceNumber),
    /// `AFTER_SEQUENCE_NUMBER`, which skips all user records of this record.
    After(SequenceNumber),
}

impl Origin {
    /// Returns a checkpoint that opens at this origin (the start of a shard iterator), or earlier if no checkpoint is
    /// equivalent.
    ///
    /// `Latest` has no equivalent, because the tip keeps moving. Neither has `After` for an aggregated record, because
    /// a checkpoint names one user record, and so covers only the beginning of the record.
    pub(crate) fn as_checkpoint(&self) -> Checkpoint {
        match self {
            Self::Horizon | Self::Latest => Checkpoint::Since(0),
            Self::Timestamp(unix_millis) => Checkpoint::Since(*unix_millis),
            Self::At(from) => Checkpoint::before(from),
            Self::After(number) => Checkpoint::After(number.clone().into()),
        }
    }

    /// Returns the sequence number of the Kinesis record that this origin names, if any.
    pub(crate) fn record(&self) -> Option<&SequenceNumber> {
        match self {
            Self::At(from) => Some(from.sequence_number()),
            Self::After(number) => Some(number),
            Self::Horizon | Self::Latest | Self::Timestamp(_) => None,
        }
    }
}

/// The start positions of a subscription, resolved against the service's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StartSettings {
    /// The `start_at` setting.
    pub(crate) forced: Option<Position>,
    /// The `initial_position` setting.
    pub(crate) initial: Position,
    /// Whether `initial` was given as a relative time, with `ago`.
    pub(crate) is_initial_ago: bool,
}

impl Checkpoint {
    /// Returns the checkpoint from which reading resumes at `user_record`.
    pub(crate) fn before(user_record: &ExtendedSequenceNumber) -> Self {
        let number = user_record.sequence_number().clone();
        match user_record.sub_sequence_number().checked_sub(1) {
            None => Self::At(number),
            Some(before) => Self::After(ExtendedSequenceNumber::new(number, before)),
        }
    }

    /// Parses a checkpoint from the output of `Display`, which is the form that a lease row's marks use. Returns `None`
    /// for `SHARD_END`, and for malformed text.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        Some(match text.split(' ').collect::<Vec<_>>()[..] {
            ["since", millis, "ms"] => Self::Since(millis.parse().ok()?),
            ["at", number] => Self::At(number.into()),
            ["after", record] => {
                let (number, sub) = record.split_once(':').unwrap_or((record, "0"));
                Self::After(ExtendedSequenceNumber::new(number, sub.parse().ok()?))
            }
            _ => return None,
        })
    }

    /// Returns the time of a `Since` checkpoint in Unix milliseconds, or `None` for any other checkpoint.
    pub(crate) fn time(&self) -> Option<i64> {
        if let Self::Since(unix_millis) = self { Some(*unix_millis) } else { None }
    }

    pub(crate) fn is_end(&self) -> bool {
        *self == Self::ShardEnd
    }

    /// Returns the origin (the start of a shard iterator) at which reading resumes from this checkpoint.
    ///
    /// A shard at `ShardEnd` should never be opened. If it is, it opens at its oldest record, because a duplicate does
    /// less harm than a lost record.
    pub(crate) fn origin(&self) -> Origin {
        match self {
            Self::Since(..=0) | Self::ShardEnd => Origin::Horizon,
            Self::Since(unix_millis) => Origin::Timestamp(*unix_millis),
            Self::At(number) => Origin::At(number.clone().into()),
            Self::After(settled) => {
                let next = settled.sub_sequence_number().saturating_add(1);
                Origin::At(ExtendedSequenceNumber::new(settled.sequence_number().clone(), next))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // R4, R12
    #[test]
    fn a_checkpoint_opens_behind_the_user_record_that_it_names_and_the_origin_says_so() {
        let user_record = |sub| ExtendedSequenceNumber::new("5", sub);
        let table = [
            (Checkpoint::At("5".into()), Origin::At(user_record(0))),
            (Checkpoint::After(user_record(0)), Origin::At(user_record(1))),
            (Checkpoint::After(user_record(7)), Origin::At(user_record(8))),
            (Checkpoint::Since(5), Origin::Timestamp(5)),
        ];
        for (checkpoint, origin) in table {
            assert_eq!(checkpoint.origin(), origin);
            assert_eq!(origin.as_checkpoint(), checkpoint);
        }
    }

    // R3
    #[test]
    fn a_time_before_kinesis_is_refused_as_probably_seconds() {
        for fine in ["horizon", "3650d ago", "2013-12-01T00:00:00Z"] {
            fine.parse::<KinesisPosition>().unwrap().check("start_at").unwrap();
        }
        let refused = KinesisPosition::timestamp(1_700_000_000).check("start_at").unwrap_err().to_string();
        assert_eq!(
            refused,
            "invalid start_at: expected a time since December 2013, when Kinesis began, in milliseconds; given: 1700000000, \
             which is 1970-01-20T16:13:20Z: multiply seconds by 1,000, or use horizon() for the oldest record"
        );
        for time in [SystemTime::UNIX_EPOCH, SystemTime::UNIX_EPOCH - Duration::from_secs(1)] {
            assert!(KinesisPosition::at(time).check("position").is_err());
        }
    }
}
