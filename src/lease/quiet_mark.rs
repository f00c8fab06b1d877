//! Encodes and parses the text that a lease row stores next to its checkpoint. The text has these parts, separated by
//! `; `:
//!
//! | part | meaning |
//! |---|---|
//! | `quiet/1 EPOCH MILLISECONDS CHECKPOINT` | No record arrived between the checkpoint and this time (R14). |
//! | `sink/1 EPOCH.DELIVERY` | A sink at this position has all data up to the checkpoint in `quiet/1`. |
//! | `move/1 EPOCH.DELIVERY CHECKPOINT` | A sink with an earlier position resumes at this checkpoint (Z1). |
//! | `front/1 EPOCH.DELIVERY CHECKPOINT` | Like `sink/1`, but without `quiet/1`. The checkpoint may be `SHARD_END`. |
//! | `began/1 MILLISECONDS` | A sink without a position, or a shard without a row (R5), starts at this time. |
//! | `tentative/1 CHECKPOINT` | This checkpoint applies only if the shard is unknown to the sink. |
//!
//! The parts share one text so that no store needs another column, and so that version 0.1.2 can still read the row.
//! Every version ignores the whole text if it contains an unknown part.
//!
//! The text may start with an additional `front/1 0.0 CHECKPOINT` (see [`Marks::empty_sink_checkpoint`]). In versions
//! 0.1.4 and 0.1.5, the `front/1` or `sink/1` that follows overrides that part.
//!
//! A `quiet/1` with the epoch 0 may precede all other parts (see [`Marks::stopped_at`]). No lease has that epoch, so
//! versions up to 0.1.7 ignore just that part.
//!
//! The stream's [origin](super::origin) and a [count of crashes](super::crash_mark) may precede that, in a form that
//! this module ignores too.
//!
//! With `remember_acks`, the mark `acks/1` from `state/progress/ack_mark.rs` may replace the whole text.
//!
//! `acked/1 NUMBER CHECKPOINT` names the newest acknowledged record if that lies before the checkpoint's own record
//! (A18). After a `quiet/1`, it omits the checkpoint for lack of room. Version 0.1.10 does not support it, so it joins
//! no other part, whose loss could cost more than a longer read.

use std::fmt;

use crate::{
    lease::Lease,
    position::{
        Checkpoint,
        marks::{Marks, RepositionMark},
    },
    types::{extended_sequence_number::ExtendedSequenceNumber, sink_position::PositionOrder},
};

const QUIET: &str = "quiet/1";
const SINK: &str = "sink/1";
const MOVE: &str = "move/1";
const FRONT: &str = "front/1";
const BEGAN: &str = "began/1";
const TENTATIVE: &str = "tentative/1";
const ACKED: &str = "acked/1";
pub(super) const SEPARATOR: &str = "; ";

/// The exclusive upper limit on the text's length in bytes. Stores may rely on this limit.
pub(super) const TEXT_BYTES_LIMIT: usize = 256;

/// The text to store if there are no parts. A placeholder is needed because a renewal can replace a mark but cannot
/// remove it.
pub(super) const NO_MARKS: &str = "none";

/// A text that a lease row stores next to its checkpoint, mainly to record that a shard is idle.
///
/// The mark says that no record arrived between the checkpoint and a given time, so the next reader of an idle shard
/// does not have to read through the idle period again. With [`resume_from`](crate::KinesisStream::resume_from), it
/// also records information that the sink does not have, such as a seek or a reset. With
/// [`remember_acks`](crate::KinesisStream::remember_acks), it lists the settled records after the checkpoint.
///
/// A store keeps the mark's text (see [`LeaseStore::renew_with`](crate::LeaseStore::renew_with)). The text names the
/// epochs and the checkpoint for which it is valid, so a store never has to remove it.
///
/// ```
/// use kinesis_stream::{Lease, LeaseKey, QuietMark, Seen};
///
/// let stored = "quiet/1 3 1767225600000 after 4959";
/// let row = Lease::new(LeaseKey::new("archive", "orders", "shardId-000000000000"), Seen::new(3, 250));
/// let row = row.with_quiet(Some(QuietMark::from(stored)));
/// assert_eq!(row.quiet.as_ref().map(QuietMark::as_str), Some(stored));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuietMark(Box<str>);

impl QuietMark {
    /// Encodes `marks` as the text that a lease row with the given `epoch` and `checkpoint` stores next to that
    /// checkpoint. The text records until when the shard was idle, the last seek or reset, which sink position covers
    /// the checkpoint, and where the consumer first started.
    ///
    /// `marks.stopped_at` is omitted if the text would otherwise be too long for [`TEXT_BYTES_LIMIT`].
    pub(crate) fn new(epoch: u64, checkpoint: Option<&Checkpoint>, marks: &Marks) -> Self {
        let (quiet, settled) = (marks.quiet_until.zip(checkpoint), marks.settled_stamp.zip(checkpoint));
        let has_written = settled.is_some_and(|(stamp, _)| stamp > PositionOrder::NONE);
        let empty_sink_checkpoint =
            marks.empty_sink_checkpoint.as_ref().filter(|_| has_written && marks.reposition.is_none());
        let mut parts = [
            marks.stopped_at.zip(checkpoint).map(|(time, checkpoint)| format!("{QUIET} 0 {time} {checkpoint}")),
            empty_sink_checkpoint.map(|at| format!("{FRONT} {} {at}", PositionOrder::NONE)),
            quiet.map(|(until, checkpoint)| format!("{QUIET} {epoch} {until} {checkpoint}")),
            quiet.and(marks.settled_stamp).map(|stamp| format!("{SINK} {stamp}")),
            marks
                .reposition
                .as_ref()
                .map(|RepositionMark { effective_from, target }| format!("{MOVE} {effective_from} {target}")),
            settled.filter(|_| quiet.is_none()).map(|(stamp, at)| format!("{FRONT} {stamp} {at}")),
            marks.started_at.map(|millis| format!("{BEGAN} {millis}")),
            checkpoint.filter(|_| marks.is_tentative).map(|at| format!("{TENTATIVE} {at}")),
        ];
        if parts.iter().flatten().map(|part| part.len() + SEPARATOR.len()).sum::<usize>() >= TEXT_BYTES_LIMIT {
            parts[0] = None;
        }
        let text = parts.into_iter().flatten().collect::<Vec<_>>().join(SEPARATOR);
        Self(if text.is_empty() { NO_MARKS.into() } else { text.into() })
    }

    /// Returns a mark which says that `number` is the newest acknowledged record that `checkpoint` covers, and keeps
    /// the `other` marks. Returns `None` if they do not go together.
    pub(crate) fn acked(
        number: &ExtendedSequenceNumber,
        checkpoint: &Checkpoint,
        other: Option<&Self>,
    ) -> Option<Self> {
        let text = match other.map(Self::as_str) {
            None | Some(NO_MARKS) => format!("{ACKED} {number} {checkpoint}"),
            Some(other) if other.split(SEPARATOR).all(|part| part.starts_with(QUIET)) => {
                format!("{other}{SEPARATOR}{ACKED} {number}")
            }
            Some(_) => return None,
        };
        (text.len() < TEXT_BYTES_LIMIT).then(|| Self(text.into()))
    }

    /// Returns a mark with `part` before the parts of this one, however long the text becomes.
    pub(super) fn with_first(&self, part: &str) -> Self {
        match self.as_str() {
            NO_MARKS => part.into(),
            other => Self(format!("{part}{SEPARATOR}{other}").into()),
        }
    }

    /// Returns the text to store, which is a single line of less than 256 bytes for Kinesis sequence numbers.
    ///
    /// With [`remember_acks`](crate::KinesisStream::remember_acks), the text has up to 400 bytes, and up to 3,400 bytes
    /// in the last write before a release. If a store truncates such a text, records are repeated. If it refuses the
    /// text, the write fails.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Accepts any text. A text that this version cannot parse has no effect.
impl From<&str> for QuietMark {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

impl fmt::Display for QuietMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns the marks stored in `row`, or empty marks if the row has no text that can be parsed. `quiet_until` is set
/// only if it was written with the row's current epoch and checkpoint.
pub(crate) fn marks(row: &Lease) -> Marks {
    row.quiet.as_ref().and_then(|mark| parse(&mark.0, row)).unwrap_or_default()
}

/// Returns the latest time in any `quiet/1` that names the checkpoint of `row`, whatever its epoch.
pub(super) fn caught_up_at(row: &Lease) -> Option<i64> {
    let checkpoint = row.checkpoint.as_ref()?.to_string();
    let time = |part: &str| match part.splitn(4, ' ').collect::<Vec<_>>()[..] {
        [QUIET, _, millis, named] if named == checkpoint => millis.parse().ok(),
        _ => None,
    };
    row.quiet.as_ref()?.0.split(SEPARATOR).filter_map(time).max()
}

/// Returns the newest acknowledged record that the checkpoint of `row` covers: the record in its `acked/1` mark, or
/// else the checkpoint's own record.
pub(crate) fn newest_ack(row: &Lease) -> Option<ExtendedSequenceNumber> {
    let checkpoint @ Checkpoint::After(own) = row.checkpoint.as_ref()? else { return None };
    let marked = row.quiet.as_ref().and_then(|mark| {
        let (before, part) = mark.0.split_once(&format!("{ACKED} "))?;
        let (number, names_checkpoint) =
            part.split_once(' ').unwrap_or((part, before.strip_suffix(SEPARATOR).unwrap_or("")));
        Checkpoint::parse(&format!("after {number}")).filter(|_| names_checkpoint.ends_with(&checkpoint.to_string()))
    });
    Some(if let Some(Checkpoint::After(number)) = marked { number } else { own.clone() })
}

/// Parses the `text` that the lease `row` stores next to its checkpoint, and skips the parts that are outdated because
/// they do not match the row's checkpoint. The time until which the shard was idle (`quiet/1`) and its sink position
/// (`sink/1`) must also match the row's epoch. A seek or reset (`move/1`) and the consumer's start time (`began/1`)
/// apply regardless of both.
///
/// Returns `None` if a part is malformed or unknown, because an unknown part may change the meaning of the other parts.
fn parse(text: &str, row: &Lease) -> Option<Marks> {
    let mut marks = Marks::default();
    let is_row_checkpoint = |checkpoint: &str| row.checkpoint.as_ref().is_some_and(|own| own.to_string() == checkpoint);
    for part in text.split(SEPARATOR) {
        match part.split_once(' ')? {
            (QUIET, rest) => {
                let (epoch, rest) = rest.split_once(' ')?;
                let (millis, checkpoint) = rest.split_once(' ')?;
                if epoch == "0" {
                    marks.stopped_at = is_row_checkpoint(checkpoint).then_some(millis.parse().ok()?);
                    continue;
                }
                let is_current =
                    epoch.parse() == Ok(row.epoch) && Some(Checkpoint::parse(checkpoint)?) == row.checkpoint;
                marks.quiet_until = is_current.then_some(millis.parse().ok()?);
            }
            (SINK, order) => marks.settled_stamp = marks.quiet_until.and(Some(PositionOrder::parse(order)?)),
            (MOVE, rest) => {
                let (from, target) = rest.split_once(' ')?;
                marks.reposition = Some(RepositionMark {
                    effective_from: PositionOrder::parse(from)?,
                    target: Checkpoint::parse(target)?,
                });
            }
            (FRONT, rest) => {
                let (stamp, checkpoint) = rest.split_once(' ')?;
                let stamp = PositionOrder::parse(stamp)?;
                marks.settled_stamp = is_row_checkpoint(checkpoint).then_some(stamp);
                if stamp == PositionOrder::NONE {
                    marks.empty_sink_checkpoint = Checkpoint::parse(checkpoint);
                }
            }
            (BEGAN, millis) => marks.started_at = Some(millis.parse().ok()?),
            (TENTATIVE, checkpoint) => marks.is_tentative = is_row_checkpoint(checkpoint),
            (ACKED, _) => {}
            _ => return None,
        }
    }
    // Keep `empty_sink_checkpoint` only if a later `front/1` or `sink/1` is valid for the row. Otherwise another
    // program may have moved the checkpoint since the mark was written.
    marks.empty_sink_checkpoint.take_if(|_| marks.settled_stamp <= Some(PositionOrder::NONE));
    Some(marks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        lease::{LeaseKey, Seen},
        types::extended_sequence_number::ExtendedSequenceNumber,
    };

    // A18. Rows hold these texts: a change of the first line means that version 1 is no longer read.
    #[test]
    fn the_newest_ack_is_the_marked_record_or_else_that_of_the_checkpoint() {
        let table = [
            ("acked/1 47:2 after 49", "47:2"),
            ("quiet/1 3 1767225600000 after 49; acked/1 47:2", "47:2"),
            ("quiet/1 3 1767225600000 after 48; acked/1 47", "49"),
            ("acked/1 47", "49"),
            ("acked/1 47 after 48", "49"),
            ("acked/2 47 after 49", "49"),
            ("acked/1 47:x after 49", "49"),
            ("quiet/1 3 1767225600000 after 49", "49"),
        ];
        let checkpoint = Checkpoint::After(ExtendedSequenceNumber::new("49", 0));
        let written =
            |other: &str| QuietMark::acked(&ExtendedSequenceNumber::new("47", 2), &checkpoint, Some(&other.into()));
        assert_eq!(written("none"), Some(table[0].0.into()));
        assert_eq!(written("quiet/1 3 1767225600000 after 49"), Some(table[1].0.into()));
        assert_eq!(written("quiet/1 3 1767225600000 after 49; began/1 0"), None);
        for (text, newest) in table {
            let row = Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(3, 9)).with_quiet(Some(text.into()));
            assert_eq!(newest_ack(&row), None);
            let row = row.with_checkpoint(Some(checkpoint.clone()));
            assert_eq!(newest_ack(&row).unwrap().to_string(), newest, "{text}");
        }
    }

    // R14. Rows hold these texts: a change of the first line means that version 1 is no longer read.
    #[test]
    fn a_mark_counts_only_with_the_epoch_and_the_checkpoint_that_wrote_it() {
        let table = [
            ("quiet/1 3 1767225600000 after 49", Some(1_767_225_600_000)),
            ("quiet/1 2 1767225600000 after 49", None),
            ("quiet/1 3 1767225600000 after 48", None),
            ("quiet/1 3 1767225600000 at 49", None),
            ("quiet/2 3 1767225600000 after 49", None),
            ("quiet/1 3 soon after 49", None),
            ("", None),
        ];
        let row = Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(3, 9));
        for (text, until) in table {
            let marked = row.clone().with_quiet(Some(text.into()));
            assert_eq!(marked.quiet_until(), None);
            let checkpoint = Checkpoint::After(ExtendedSequenceNumber::new("49", 0));
            assert_eq!(marked.with_checkpoint(Some(checkpoint)).quiet_until(), until, "{text}");
        }
    }

    // Z1. Rows hold these texts, too.
    #[test]
    fn the_front_of_an_empty_sink_precedes_the_front_that_replaces_it_for_older_releases() {
        let checkpoint = Checkpoint::parse("after 49");
        let row = Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(3, 9)).with_checkpoint(checkpoint.clone());
        let read = |text: &str| marks(&row.clone().with_quiet(Some(text.into())));
        let table = [
            (None, "front/1 0.0 after 8; front/1 3.41 after 49"),
            (Some(7), "front/1 0.0 after 8; quiet/1 3 7 after 49; sink/1 3.41"),
        ];
        for (quiet_until, text) in table {
            let settled_stamp = Some(PositionOrder { epoch: 3, delivery: 41 });
            let marks = Marks {
                quiet_until,
                settled_stamp,
                empty_sink_checkpoint: Checkpoint::parse("after 8"),
                ..Marks::default()
            };
            assert_eq!(QuietMark::new(3, checkpoint.as_ref(), &marks).as_str(), text);
            assert_eq!(read(text), marks);
        }
        assert_eq!(read("front/1 0.0 after 8"), Marks::default());
        assert_eq!(
            read("front/1 0.0 after 49"),
            Marks { settled_stamp: Some(PositionOrder::NONE), ..Marks::default() }
        );
    }

    // R14, Z1. Rows hold these texts, too.
    #[test]
    fn the_marks_for_a_sink_are_their_text() {
        let checkpoint = Checkpoint::After(ExtendedSequenceNumber::new("49", 2));
        let row = Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(3, 9)).with_checkpoint(Some(checkpoint.clone()));
        let (quiet, settled_stamp) = (Some(7), Some(PositionOrder { epoch: 3, delivery: 41 }));
        let reposition =
            |target| Some(RepositionMark { effective_from: PositionOrder { epoch: 2, delivery: 5 }, target });
        let table = [
            ("none", None, None),
            ("move/1 2.5 since 0 ms", None, reposition(Checkpoint::Since(0))),
            ("move/1 2.5 after 49:2", None, reposition(checkpoint.clone())),
            ("quiet/1 3 7 after 49:2; sink/1 3.41", quiet, None),
            ("quiet/1 3 7 after 49:2; sink/1 3.41; move/1 2.5 at 8", quiet, reposition(Checkpoint::At("8".into()))),
        ];
        let read = |text: &str| marks(&row.clone().with_quiet(Some(text.into())));
        for (text, quiet, reposition) in table {
            let marks =
                Marks { quiet_until: quiet, settled_stamp: quiet.and(settled_stamp), reposition, ..Marks::default() };
            assert_eq!(QuietMark::new(3, Some(&checkpoint), &marks).as_str(), text);
            assert_eq!(read(text), marks);
        }
        let begun = Marks { settled_stamp, started_at: Some(5), ..Marks::default() };
        assert_eq!(QuietMark::new(3, Some(&checkpoint), &begun).as_str(), "front/1 3.41 after 49:2; began/1 5");
        assert_eq!(read("front/1 3.41 after 49:2; began/1 5"), begun);
        assert_eq!(read("front/1 3.41 after 49; began/1 5"), Marks { settled_stamp: None, ..begun.clone() });
        let tentative = Marks { is_tentative: true, ..Marks::default() };
        assert_eq!(QuietMark::new(3, Some(&checkpoint), &tentative).as_str(), "tentative/1 after 49:2");
        assert_eq!([read("tentative/1 after 49:2"), read("tentative/1 since 5 ms")], [tentative, Marks::default()]);
        let moving = Marks { reposition: reposition(Checkpoint::Since(0)), ..begun };
        let text = "move/1 2.5 since 0 ms; front/1 3.41 after 49:2; began/1 5";
        assert_eq!((QuietMark::new(3, Some(&checkpoint), &moving).as_str(), read(text)), (text, moving.clone()));
        let ended = QuietMark::new(3, Some(&Checkpoint::ShardEnd), &moving);
        assert_eq!(ended.as_str(), "move/1 2.5 since 0 ms; front/1 3.41 SHARD_END; began/1 5");
        assert_eq!(marks(&row.clone().with_checkpoint(Some(Checkpoint::ShardEnd)).with_quiet(Some(ended))), moving);
        assert_eq!(read("quiet/1 2 7 after 49:2; sink/1 2.41; move/1 2.5 at 8"), read("move/1 2.5 at 8"));
        for unknown in ["move/2 2.5 at 8", "move/1 2 at 8", "move/1 2.5", "quiet/1 3 7 after 49:2; sink/2 3.41"] {
            assert_eq!(read(unknown), Marks::default(), "{unknown}");
        }
    }

    // H7
    #[test]
    fn the_mark_of_a_stop_counts_for_its_checkpoint_and_is_no_place_to_open() {
        let checkpoint = Checkpoint::parse("after 49");
        let row = Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(3, 9)).with_checkpoint(checkpoint.clone());
        let read = |text: &str| marks(&row.clone().with_quiet(Some(text.into())));
        let settled_stamp = Some(PositionOrder { epoch: 3, delivery: 41 });
        let table = [
            (None, None, "quiet/1 0 9 after 49"),
            (None, settled_stamp, "quiet/1 0 9 after 49; front/1 3.41 after 49"),
            (Some(7), settled_stamp, "quiet/1 0 9 after 49; quiet/1 3 7 after 49; sink/1 3.41"),
        ];
        for (quiet_until, settled_stamp, text) in table {
            let marks = Marks { stopped_at: Some(9), quiet_until, settled_stamp, ..Marks::default() };
            assert_eq!(QuietMark::new(3, checkpoint.as_ref(), &marks).as_str(), text);
            assert_eq!(read(text), marks);
        }
        assert_eq!(read("quiet/1 0 9 after 48"), Marks::default());

        let long = Checkpoint::parse(&format!("after {}", "4".repeat(56)));
        let time = Some(1_767_225_600_000);
        let full = Marks { settled_stamp, empty_sink_checkpoint: long.clone(), started_at: time, ..Marks::default() };
        let stopped = Marks { stopped_at: time, ..full.clone() };
        assert_eq!(QuietMark::new(3, long.as_ref(), &stopped), QuietMark::new(3, long.as_ref(), &full));
    }
}
