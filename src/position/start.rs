//! Decides where a shard opens. The logic is pure. A sink that stores positions may [override the result](super::sink).
//!
//! **The lease row holds the position.** A shard opens at its row's checkpoint. A row without a checkpoint gets its
//! [first position](ResolvedStart::first_position) in the write that takes the lease, and a seek or a forced start
//! [resets](ResolvedStart::reset_positions) the rows. An instance therefore needs no state besides the rows, and never
//! has to repair them when it leaves a shard.
//!
//! **The timestamp that represents the tip is slightly before the tip.** Opening there may repeat records from that
//! second, but skips none.

use std::collections::BTreeSet;

use crate::{
    position::{
        Checkpoint, Origin, Position,
        stream_shard::{StreamShard, parents_first},
    },
    types::id::ShardId,
};

/// The margin that is subtracted from the service's time when it represents the tip. A response's `Date` header has
/// whole seconds, and the clocks of the service's hosts may differ.
const CLOCK_SLACK_MILLIS: i64 = 1_000;

/// Returns the timestamp that represents the tip, given the time that the service reported. Both are in Unix
/// milliseconds.
pub(crate) fn tip_timestamp(service_millis: i64) -> i64 {
    service_millis.saturating_sub(CLOCK_SLACK_MILLIS)
}

/// A user's start position, resolved against the service's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResolvedStart {
    time: StartTime,
    /// For a record position, the one shard that starts at that record instead of at `time`.
    record: Option<(ShardId, Origin)>,
}

/// The time at which shards start, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartTime {
    /// A time that is the same in every run. 0 means the oldest record.
    Fixed(i64),
    /// A time that differs in every run.
    Relative(i64),
    /// The tip, at a time when it was known which shards were closed. Those shards have no records to read.
    Tip(i64),
    /// The oldest record, because the stream was recreated. A later instance may be unable to detect the recreation.
    Recreated,
}

/// How much of a shard's lineage the consumer has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ancestry {
    /// The consumer has read none of the shard's parents, or the shard has no parents.
    NoParentRead,
    /// The consumer has read the ancestors, and first started their lineage in this subscription.
    LineageFirstReadInThisRun,
    /// The consumer had started the lineage before this subscription, or the shard appeared later. All records of the
    /// shard must be read.
    ContinuesEarlierReading,
}

/// Where a shard opens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OpeningPosition {
    /// The checkpoint that the lease row holds, or is about to hold.
    pub(crate) checkpoint: Checkpoint,
    /// Where this reader starts. It can be more exact than any checkpoint: the tip itself, or after all user records of
    /// an aggregated record.
    pub(crate) origin: Origin,
}

impl From<Checkpoint> for OpeningPosition {
    fn from(checkpoint: Checkpoint) -> Self {
        Self { origin: checkpoint.origin(), checkpoint }
    }
}

impl ResolvedStart {
    /// The start for a stream that was deleted and recreated (H7).
    pub(crate) const RECREATED: Self = Self { time: StartTime::Recreated, record: None };

    /// Resolves where a consumer's shards start for `position`. With a record position, all other shards start at their
    /// oldest record, as they do by default.
    ///
    /// `is_ago` is whether a timestamp was derived from `ago`. `tip` is the timestamp that represents the tip.
    pub(crate) fn new(position: Position, is_ago: bool, tip: i64) -> Self {
        let (time, record) = match position {
            Position::Horizon => (StartTime::Fixed(0), None),
            Position::Timestamp(millis) if is_ago => (StartTime::Relative(millis), None),
            Position::Timestamp(millis) => (StartTime::Fixed(millis), None),
            Position::Latest => (StartTime::Tip(tip), None),
            Position::Sequence(shard, from) => (StartTime::Fixed(0), Some((shard, Origin::At(from)))),
            Position::After(shard, number) => (StartTime::Fixed(0), Some((shard, Origin::After(number)))),
        };
        Self { time, record }
    }

    /// Adapts a start at the tip to a first listing that arrives only after startup. A shard that is closed in such a
    /// listing may contain records from after the tip's timestamp, so it must not be skipped. The start therefore
    /// becomes a plain time.
    pub(crate) fn for_late_listing(self) -> Self {
        match self.time {
            StartTime::Tip(millis) => Self { time: StartTime::Relative(millis), ..self },
            _ => self,
        }
    }

    /// Returns the time in Unix milliseconds if this start is `latest` or `ago`, which are relative to the consumer's
    /// first start (R5).
    pub(crate) fn relative_time(&self) -> Option<i64> {
        match self.time {
            StartTime::Tip(time) | StartTime::Relative(time) => Some(time),
            _ => None,
        }
    }

    /// Adapts `latest` or `ago` to a consumer that has started before, so that a shard without a checkpoint goes back
    /// to that first start instead of skipping the records since then.
    ///
    /// `first` is the time from which the first start read, or `None` if that is unknown, in which case reading starts
    /// at the oldest record. Any closed shard may contain records from after that time, so no shard is skipped.
    pub(crate) fn after_first_start(self, first: Option<i64>) -> Self {
        let (StartTime::Tip(own) | StartTime::Relative(own)) = self.time else { return self };
        let time = first.map_or(StartTime::Fixed(0), |first| StartTime::Relative(first.min(own)));
        Self { time, ..self }
    }

    /// Returns the shard of a record position, or `None` if this start is a time.
    pub(crate) fn named_shard(&self) -> Option<&ShardId> {
        self.record.as_ref().map(|(shard, _)| shard)
    }

    /// Returns where a shard without a checkpoint opens (R5).
    ///
    /// A record position applies to the shard that it names, and a fixed time applies to every shard. `latest` applies
    /// only if the consumer has read none of the shard's parents (`Ancestry::NoParentRead`). `ago` also applies if this
    /// subscription was the first to read the ancestors (`Ancestry::LineageFirstReadInThisRun`). Any other shard opens
    /// at its oldest record, as does every shard of a recreated stream, so that no record is skipped.
    pub(crate) fn first_position(&self, shard: &ShardId, ancestry: Ancestry) -> OpeningPosition {
        let record = self.record.as_ref().filter(|(named, _)| named == shard);
        match (record, self.time, ancestry) {
            (Some((_, origin)), ..) => OpeningPosition { checkpoint: origin.as_checkpoint(), origin: origin.clone() },
            (None, StartTime::Tip(millis), Ancestry::NoParentRead) => {
                OpeningPosition { checkpoint: Checkpoint::Since(millis), origin: Origin::Latest }
            }
            (None, StartTime::Fixed(millis), _)
            | (None, StartTime::Relative(millis), Ancestry::NoParentRead | Ancestry::LineageFirstReadInThisRun) => {
                Checkpoint::Since(millis).into()
            }
            (None, StartTime::Tip(_) | StartTime::Relative(_) | StartTime::Recreated, _) => Checkpoint::Since(0).into(),
        }
    }

    /// Returns whether a later instance with the same settings could choose a later first position for a shard. The
    /// position must then be stored in the lease row, even if this instance has no capacity to read the shard.
    pub(crate) fn must_be_stored(&self, ancestry: Ancestry) -> bool {
        self.time == StartTime::Recreated || self.is_relative(ancestry)
    }

    /// Returns whether the position at which a shard opens without a checkpoint depends on the time of the current
    /// start. That holds for `ago`, and for `latest` if the consumer has read none of the shard's parents
    /// (`Ancestry::NoParentRead`).
    pub(crate) fn is_relative(&self, ancestry: Ancestry) -> bool {
        matches!((self.time, ancestry), (StartTime::Relative(_), _) | (StartTime::Tip(_), Ancestry::NoParentRead))
    }

    /// Returns whether a shard can be skipped if it is closed, because it then has no records after this start (H5).
    pub(crate) fn skips_if_closed(&self) -> bool {
        matches!(self.time, StartTime::Tip(_))
    }

    /// Returns the positions that move a consumer to this start regardless of its progress, parents first (R6, A6). A
    /// seek and `start_at` write them to the lease rows.
    ///
    /// A time applies to every shard, including shards that were read to their end. A record position applies to its
    /// own shard, and that shard's descendants restart at their oldest record. Other shards are then omitted.
    pub(crate) fn reset_positions<'a>(&self, shards: &[StreamShard<'a>]) -> Vec<(StreamShard<'a>, OpeningPosition)> {
        let mut repositioned = BTreeSet::new();
        let mut position = |shard: StreamShard<'a>| {
            let position = match self.named_shard() {
                None if shard.is_closed && self.skips_if_closed() => Checkpoint::ShardEnd.into(),
                Some(named) if named != shard.id => {
                    shard.parents.iter().find(|parent| repositioned.contains(parent))?;
                    Checkpoint::Since(0).into()
                }
                None | Some(_) => self.first_position(shard.id, Ancestry::NoParentRead),
            };
            repositioned.insert(shard.id);
            Some((shard, position))
        };
        parents_first(shards).into_iter().filter_map(&mut position).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::extended_sequence_number::ExtendedSequenceNumber;

    const ANCESTRIES: [Ancestry; 3] =
        [Ancestry::NoParentRead, Ancestry::LineageFirstReadInThisRun, Ancestry::ContinuesEarlierReading];

    /// The tip is at 9 ms, a time at 5 ms, and the shard is `a`.
    fn start(name: &str) -> ResolvedStart {
        let new = |position, is_ago| ResolvedStart::new(position, is_ago, 9);
        match name {
            "horizon" => new(Position::Horizon, false),
            "time" => new(Position::Timestamp(5), false),
            "ago" => new(Position::Timestamp(5), true),
            "latest" => new(Position::Latest, false),
            "late" => new(Position::Latest, false).for_late_listing(),
            "record" => new(Position::Sequence("a".into(), ExtendedSequenceNumber::new("7", 0)), false),
            "after" => new(Position::After("a".into(), "7".into()), false),
            "elsewhere" => new(Position::After("z".into(), "7".into()), false),
            "recreated" => ResolvedStart::RECREATED,
            "restarted" => start("latest").after_first_start(Some(3)),
            "joined" => start("ago").after_first_start(Some(7)),
            "forgotten" => start("latest").after_first_start(None),
            _ => panic!("{name}"),
        }
    }

    /// The checkpoint, and the origin if that is another place.
    fn text(place: &OpeningPosition) -> String {
        let checkpoint = place.checkpoint.to_string().replace("since ", "").replace(" ms", "");
        if place.origin == place.checkpoint.origin() { checkpoint } else { format!("{checkpoint}/{:?}", place.origin) }
    }

    // R5, H5, H7
    #[test]
    fn a_shard_without_a_checkpoint_opens_where_the_start_says() {
        // For each ancestry the place and whether it must be stored; whether a closed shard is passed over.
        let table = [
            ("horizon", ["0", "0", "0"], [false; 3], false),
            ("time", ["5", "5", "5"], [false; 3], false),
            ("ago", ["5", "5", "0"], [true; 3], false),
            ("latest", ["9/Latest", "0", "0"], [true, false, false], true),
            ("late", ["9", "9", "0"], [true; 3], false),
            ("record", ["at 7", "at 7", "at 7"], [false; 3], false),
            ("elsewhere", ["0", "0", "0"], [false; 3], false),
            ("recreated", ["0", "0", "0"], [true; 3], false),
            ("restarted", ["3", "3", "0"], [true; 3], false),
            ("joined", ["5", "5", "0"], [true; 3], false),
            ("forgotten", ["0", "0", "0"], [false; 3], false),
        ];
        let a = ShardId::new("a");
        for (name, places, stored, passes_over) in table {
            let start = start(name);
            assert_eq!(ANCESTRIES.map(|ancestry| text(&start.first_position(&a, ancestry))), places, "{name}");
            assert_eq!(ANCESTRIES.map(|ancestry| start.must_be_stored(ancestry)), stored, "{name}");
            assert_eq!(start.skips_if_closed(), passes_over, "{name}");
        }
        let after = start("after").first_position(&a, Ancestry::NoParentRead);
        assert_eq!((after.checkpoint.to_string(), after.origin), ("after 7".to_owned(), Origin::After("7".into())));
    }

    // R6, A6
    #[test]
    fn a_reset_covers_the_lineage_parents_first() {
        let listed = [("b", "aq", false), ("a", "p", true), ("c", "p", false), ("p", "", true), ("q", "", true)];
        let listed = listed.map(|(id, parents, is_closed)| {
            (ShardId::from(id), parents.chars().map(|parent| parent.to_string().into()).collect::<Vec<_>>(), is_closed)
        });
        let shards = listed.each_ref().map(|(id, parents, is_closed)| StreamShard::new(id, parents, *is_closed));
        let table = [
            ("horizon", "p=0 a=0 q=0 b=0 c=0"),
            ("ago", "p=5 a=5 q=5 b=5 c=5"),
            ("latest", "p=SHARD_END a=SHARD_END q=SHARD_END b=9/Latest c=9/Latest"),
            ("late", "p=9 a=9 q=9 b=9 c=9"),
            ("record", "a=at 7 b=0"),
            ("elsewhere", ""),
        ];
        for (name, expected) in table {
            let places = start(name).reset_positions(&shards);
            let places: Vec<_> = places.iter().map(|(shard, place)| format!("{}={}", shard.id, text(place))).collect();
            assert_eq!(places.join(" "), expected, "{name}");
        }
    }
}
