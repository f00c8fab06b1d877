//! The progress that a sink stores for one shard: a position and, in a built-in sink, up to three marks.
//!
//! | mark | meaning |
//! |---|---|
//! | `began/1 MILLISECONDS` | The shard's ancestors are finished, and the sink needs its records from this time on. |
//! | `end/1 EPOCH.DELIVERY CREATED` | No row follows this position. `CREATED` is the stream's creation time, or `-`. |
//! | `stream/1 CREATED` | The shard was last read from the stream that was created at this time. |
//!
//! The marks are stored in one string, separated by `; `. A release ignores and drops any mark that it does not
//! support.

use crate::types::sink_position::{PositionOrder, SinkPosition};

const BEGAN: &str = "began/1";
const END: &str = "end/1";
const STREAM: &str = "stream/1";

/// A sink's position and decoded marks for one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SinkProgress {
    pub(crate) position: Option<SinkPosition>,
    /// The time from which the sink needs the shard's records, in Unix milliseconds. 0 means the oldest record.
    pub(crate) started_at: Option<i64>,
    pub(crate) end: Option<EndMark>,
    /// The creation time of the stream from which the shard was last read.
    pub(crate) stream_created: Option<i64>,
    /// Whether `stream_created` belongs to a stream that has since been deleted and recreated under the same name (H7).
    /// This flag is not stored.
    pub(crate) is_of_deleted_stream: bool,
}

/// Records that a sink has reached the end of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EndMark {
    /// The [stamp](SinkProgress::stamp) that the sink's position must have for this mark to be valid.
    stamp: PositionOrder,
    /// The stream's creation time. It is needed because a recreated stream reuses the shard ids.
    pub(crate) stream_created: Option<i64>,
}

impl SinkProgress {
    /// Decodes the progress that a sink has stored for a shard: its position, and the start time, end and stream
    /// creation time in the text `marks`. Unknown and malformed marks are ignored.
    pub(crate) fn parse(position: Option<SinkPosition>, marks: &str) -> Self {
        let mut progress = Self { position, ..Self::default() };
        for mark in marks.split(';') {
            match mark.split_whitespace().collect::<Vec<_>>()[..] {
                [BEGAN, millis] => progress.started_at = millis.parse().ok(),
                [STREAM, millis] => progress.stream_created = millis.parse().ok(),
                [END, stamp, created] => {
                    progress.end = PositionOrder::parse(stamp)
                        .map(|stamp| EndMark { stamp, stream_created: created.parse().ok() });
                }
                _ => {}
            }
        }
        progress
    }

    /// Encodes the shard's start time, end and stream creation time as the string that a built-in sink stores next to
    /// its position. The string is empty if none of them is set.
    pub(crate) fn encode_marks(&self) -> String {
        let end = |EndMark { stamp, stream_created }| match stream_created {
            Some(stream_created) => format!("{END} {stamp} {stream_created}"),
            None => format!("{END} {stamp} -"),
        };
        let marks = [
            self.started_at.map(|millis| format!("{BEGAN} {millis}")),
            self.end.map(end),
            self.stream_created.map(|millis| format!("{STREAM} {millis}")),
        ];
        marks.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }

    /// Returns the order of the sink's position, or `PositionOrder::NONE` if it has no position.
    pub(crate) fn order(&self) -> PositionOrder {
        self.position.as_ref().map_or(PositionOrder::NONE, SinkPosition::order)
    }

    /// Returns a fingerprint that distinguishes the sink's position from all other positions in its shard, or
    /// `PositionOrder::NONE` if it has no position.
    pub(crate) fn stamp(&self) -> PositionOrder {
        self.position.as_ref().map_or(PositionOrder::NONE, SinkPosition::fingerprint)
    }

    /// Returns whether the sink has a position, a start time or an end for this shard of the current stream.
    pub(crate) fn has_started(&self) -> bool {
        !self.is_of_deleted_stream && (self.position.is_some() || self.started_at.is_some() || self.has_end())
    }

    /// Returns whether the sink has an end mark that is valid for its current position.
    pub(crate) fn has_end(&self) -> bool {
        self.end.is_some_and(|end| end.stamp == self.stamp())
    }
}

/// An update that stores progress in a sink without writing any rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PositionUpdate {
    /// The epoch of this instance's claim, which must still be the sink's epoch.
    pub(crate) epoch: u64,
    /// The order of a position that the sink is known to have stored.
    pub(crate) confirmed_order: PositionOrder,
    /// The position up to which all records are settled.
    pub(crate) settled_position: Option<SinkPosition>,
    pub(crate) started_at: Option<i64>,
    /// Whether the shard is settled up to its end.
    pub(crate) is_end: bool,
    /// When the stream was created, in Unix milliseconds.
    pub(crate) stream_created: Option<i64>,
}

impl PositionUpdate {
    /// Returns whether `stored` is older than a position that the sink has already confirmed.
    ///
    /// The sink has then lost transactions, as in a failover, and storing the settled position would skip their rows.
    pub(crate) fn is_ahead_of(&self, stored: &SinkProgress) -> bool {
        stored.order() < self.confirmed_order
    }

    /// Returns the progress that the sink must store after this update, which writes no rows. The position never moves
    /// backwards, and an existing start time is kept.
    ///
    /// Returns `None` if the update [is ahead of](Self::is_ahead_of) `stored`: the sink has lost a position that it had
    /// confirmed, as in a failover, so the update would skip the lost rows.
    pub(crate) fn apply(&self, stored: &SinkProgress) -> Option<SinkProgress> {
        let settled_position = self
            .settled_position
            .clone()
            .filter(|settled_position| stored.position.is_none() || stored.order() < settled_position.order());
        let position = settled_position.or_else(|| stored.position.clone());
        let (started_at, stream_created) =
            (stored.started_at.or(self.started_at), self.stream_created.or(stored.stream_created));
        let mut updated = SinkProgress { position, started_at, stream_created, ..stored.clone() };
        if self.is_end {
            updated.end = Some(EndMark { stamp: updated.stamp(), stream_created: self.stream_created });
        }
        (!self.is_ahead_of(stored)).then_some(updated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z1. Sinks hold these texts: a change means that version 1 is no longer read.
    #[test]
    fn the_marks_are_their_text_and_an_end_counts_only_with_its_position() {
        // The position, the marks, the beginning, and whether the shard has ended.
        let table = [
            ("", "", None, false),
            ("", "began/1 1767225600000", Some(1_767_225_600_000), false),
            ("", "began/1 7; stream/1 1767225600000", Some(7), false),
            ("", "end/1 0.0 -", None, true),
            ("a.3.40.9.0", "began/1 0; end/1 3.40 1767225600000", Some(0), true),
            ("a.3.39.8.0", "end/1 3.40 -", None, false),
            ("a.4.1.2.0", "end/1 3.40 -", None, false),
            ("a.0.0.9.0", "end/1 0.0 -", None, false),
        ];
        for (position, marks, began, has_end) in table {
            let progress = SinkProgress::parse(position.parse().ok(), marks);
            assert_eq!(
                (progress.started_at, progress.has_end(), progress.encode_marks()),
                (began, has_end, marks.to_owned())
            );
        }
        assert_eq!(SinkProgress::parse(None, "began/2 5; end/1 x -; began/1 7").encode_marks(), "began/1 7");
    }

    // Z1
    #[test]
    fn a_note_moves_the_position_forward_unless_the_sink_has_lost_transactions() {
        // What is stored, the front, and the position afterwards.
        let table = [
            ("a.3.40.9.0", "a.3.50.19.0", Some("a.3.50.19.0")),
            ("a.3.60.29.0", "a.3.50.19.0", Some("a.3.60.29.0")),
            ("a.3.40.9.0", "", Some("a.3.40.9.0")),
            ("a.3.39.8.0", "a.3.50.19.0", None),
            ("", "a.3.50.19.0", None),
        ];
        for (stored, settled_position, expected) in table {
            let (confirmed_order, settled_position) =
                (PositionOrder { epoch: 3, delivery: 40 }, settled_position.parse().ok());
            let note = PositionUpdate {
                confirmed_order,
                settled_position,
                started_at: Some(7),
                is_end: true,
                ..PositionUpdate::default()
            };
            let noted = note.apply(&SinkProgress::parse(stored.parse().ok(), "began/1 5"));
            assert!(noted.iter().all(|noted| noted.has_end() && noted.started_at == Some(5)));
            assert_eq!(noted.and_then(|noted| noted.position), expected.map(|text| text.parse().unwrap()), "{stored}");
        }
    }
}
