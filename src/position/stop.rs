//! Decides where a bounded read stops (Z3). The logic is pure.
//!
//! **A stop time cuts a shard exactly where `AT_TIMESTAMP` would start:** at the first record that arrived at or after
//! that time. So a replay up to a time and a replay from that time have no record in common, and leave none out.

use crate::{
    error::KinesisError,
    position::{KinesisPosition, Position},
    types::id::{SequenceNumber, ShardId},
};

/// How long after a stop time a shard at its tip is still read. Arrival times are approximate, so a record with an
/// earlier timestamp may still appear.
const ARRIVAL_SLACK_MILLIS: i64 = 1_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StopPoint {
    /// At the tip of each shard, when it is first reached.
    Tip,
    /// Before the first record that arrived at or after this time, in Unix milliseconds.
    Time(i64),
    /// Before this record in this shard, and at the tip of all other shards.
    Before(ShardId, SequenceNumber),
    /// After this record in this shard, and at the tip of all other shards.
    After(ShardId, SequenceNumber),
}

impl StopPoint {
    /// Returns how many of a page's `records` precede the stop of a bounded read, or `None` if they do not reach the
    /// stop. The reader cuts the page at that index.
    ///
    /// Each record is given as its sequence number and its arrival time in Unix milliseconds.
    pub(crate) fn cut_index<'a>(
        &self,
        shard: &ShardId,
        records: impl IntoIterator<Item = (&'a str, Option<i64>)>,
    ) -> Option<usize> {
        let mut records = records.into_iter();
        let mut find = |number: &SequenceNumber| records.position(|(record, _)| record == number.as_str());
        match self {
            Self::Before(named, number) if named == shard => find(number),
            Self::After(named, number) if named == shard => find(number).map(|index| index + 1),
            Self::Time(end) => records.position(|(_, arrived_at)| arrived_at.is_some_and(|at| at >= *end)),
            Self::Tip | Self::Before(..) | Self::After(..) => None,
        }
    }

    /// Returns whether a bounded read stops on a shard that has reached its tip. `service_millis` is a lower bound of
    /// the service's current time, if known. With a stop time, reading continues until that time has certainly passed.
    pub(crate) fn stops_at_tip(&self, service_millis: Option<i64>) -> bool {
        match self {
            Self::Time(end) => service_millis.is_some_and(|now| now >= end.saturating_add(ARRIVAL_SLACK_MILLIS)),
            Self::Tip | Self::Before(..) | Self::After(..) => true,
        }
    }

    /// Returns whether only an empty response proves that a shard is at its tip.
    ///
    /// This is the case for a stop time: the shard may have been split after the last listing and just before that
    /// time. Only the next response then shows the shard's end, and its children must be read.
    pub(crate) fn needs_empty_response(&self) -> bool {
        matches!(self, Self::Time(_))
    }

    pub(crate) fn check_start(&self, start: &Position) -> Result<(), KinesisError> {
        match (self, start) {
            (Self::Time(end), Position::Timestamp(begin)) if begin >= end => {
                let [begin, end] = [begin, end].map(|millis| KinesisPosition::timestamp(*millis));
                let problem = format!("expected a time after the start; given: {end}, the start is {begin}");
                Err(KinesisError::invalid("stop_at", problem))
            }
            _ => Ok(()),
        }
    }
}

impl From<Position> for StopPoint {
    fn from(position: Position) -> Self {
        match position {
            // `Horizon` is unreachable here, because `KinesisStream` rejects it as a stop.
            Position::Horizon | Position::Latest => Self::Tip,
            Position::Timestamp(unix_millis) => Self::Time(unix_millis),
            Position::Sequence(shard, from) => Self::Before(shard, from.into_sequence_number()),
            Position::After(shard, number) => Self::After(shard, number),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z3
    #[test]
    fn records_from_the_stop_on_are_cut_off() {
        let records = [("5", Some(10)), ("3", None), ("4", Some(20)), ("9", Some(15))];
        let [here, there] = ["here", "there"].map(ShardId::from);
        let table = [
            (StopPoint::Tip, None, None),
            (StopPoint::Time(9), Some(0), Some(0)),
            (StopPoint::Time(10), Some(0), Some(0)),
            (StopPoint::Time(11), Some(2), Some(2)),
            (StopPoint::Time(20), Some(2), Some(2)),
            (StopPoint::Time(21), None, None),
            (StopPoint::Before(here.clone(), "4".into()), Some(2), None),
            (StopPoint::After(here.clone(), "4".into()), Some(3), None),
            (StopPoint::After(here.clone(), "9".into()), Some(4), None),
            (StopPoint::Before(here.clone(), "7".into()), None, None),
        ];
        for (stop, cut_here, cut_there) in table {
            assert_eq!(
                (stop.cut_index(&here, records), stop.cut_index(&there, records)),
                (cut_here, cut_there),
                "{stop:?}"
            );
        }
    }

    // Z3
    #[test]
    fn a_shard_at_its_tip_waits_until_the_time_has_passed() {
        let table = [(None, false), (Some(5_000), false), (Some(5_999), false), (Some(6_000), true)];
        for (now, stops) in table {
            assert_eq!(StopPoint::Time(5_000).stops_at_tip(now), stops, "{now:?}");
            assert!(StopPoint::Tip.stops_at_tip(now) && StopPoint::After("a".into(), "1".into()).stops_at_tip(now));
        }
    }

    // Z3
    #[test]
    fn a_start_that_is_not_before_the_stop_is_refused() {
        let stop = StopPoint::Time(1_767_225_600_000);
        let at = Position::Timestamp;
        assert!(stop.check_start(&at(1_767_225_599_999)).is_ok());
        assert!(stop.check_start(&Position::Horizon).is_ok());
        assert_eq!(
            stop.check_start(&at(1_767_225_600_000)).unwrap_err().to_string(),
            "invalid stop_at: expected a time after the start; given: 2026-01-01T00:00:00Z, the start is \
             2026-01-01T00:00:00Z"
        );
    }
}
