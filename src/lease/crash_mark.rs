//! Encodes and parses the `crash/1` mark, which counts the leases that have ended without progress, and names the
//! records that were out when the last one ended (A18). `docs/formats.md` defines the format.

use crate::{
    lease::{
        Lease, QuietMark,
        quiet_mark::{SEPARATOR, TEXT_BYTES_LIMIT},
    },
    position::Checkpoint,
    types::{crash_loop::CrashLoop, extended_sequence_number::ExtendedSequenceNumber},
    util::digest::md5_prefix,
};

/// Version 0.1.10 ignores all marks beside an unknown one. So this one has the form of a `quiet/1` whose epoch matches
/// no lease, with the number of leases in the place of the time.
const PREFIX: &str = "quiet/1 crash/1 ";

/// Identifies a record in less space than its sequence number takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordDigest(u64);

impl RecordDigest {
    pub(crate) fn of(number: &ExtendedSequenceNumber) -> Self {
        Self(md5_prefix(&number.to_string()))
    }
}

/// What the next owner of a shard has to assume if the current lease ends without a further write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CrashMark {
    pub(crate) state: CrashLoop,
    /// The first record that is out, if it is known. A lease that begins with another record has made progress.
    pub(crate) first: Option<RecordDigest>,
    /// Whether the next lease delivers the suspect before any other record, and so without a probe.
    pub(crate) goes_first: bool,
    /// The record for a probe, if the checkpoint of an exactly-once sink is at one that ended the program.
    pub(crate) probe: Option<ExtendedSequenceNumber>,
}

impl CrashMark {
    /// Returns the mark that `row` holds, unless it is malformed.
    pub(crate) fn of_row(row: &Lease) -> Option<Self> {
        let text = row.quiet.as_ref()?.as_str().split(SEPARATOR).find_map(|part| part.strip_prefix(PREFIX))?;
        let [leases, suspects, attempts, first, order, probe] = text.split(' ').collect::<Vec<_>>().try_into().ok()?;
        let state = CrashLoop {
            leases: leases.parse().ok()?,
            suspects: suspects.parse().ok()?,
            attempts: attempts.parse().ok()?,
        };
        let probe = match Checkpoint::parse(&format!("after {probe}")) {
            Some(Checkpoint::After(number)) if probe != "-" => Some(number),
            _ => None,
        };
        let first = if first == "-" { None } else { Some(RecordDigest(u64::from_str_radix(first, 16).ok()?)) };
        Some(Self { state, first, goes_first: order == "first", probe })
    }

    /// Puts this mark before the `other` marks. If the text would become too long, leaves out the record for a probe,
    /// and then the whole mark.
    pub(crate) fn add_to(&self, other: QuietMark) -> QuietMark {
        let mut texts = [self.probe.as_ref(), None].into_iter().map(|probe| self.text_before(probe, &other));
        texts.find(|text| text.as_str().len() < TEXT_BYTES_LIMIT).unwrap_or(other)
    }

    /// Puts this mark before remembered `acks`, to which the limit on other marks does not apply.
    pub(crate) fn add_to_acks(&self, acks: &QuietMark) -> QuietMark {
        self.text_before(None, acks)
    }

    fn text_before(&self, probe: Option<&ExtendedSequenceNumber>, other: &QuietMark) -> QuietMark {
        let CrashLoop { leases, suspects, attempts } = self.state;
        let first = self.first.map_or_else(|| "-".to_owned(), |RecordDigest(digest)| format!("{digest:012x}"));
        let order = if self.goes_first { "first" } else { "-" };
        let probe = probe.map_or_else(|| "-".to_owned(), ToString::to_string);
        other.with_first(&format!("{PREFIX}{leases} {suspects} {attempts} {first} {order} {probe}"))
    }

    /// Returns the `text` of a row's marks without a `crash/1` at its start.
    pub(crate) fn strip_from(text: &QuietMark) -> &str {
        let rest = text.as_str().strip_prefix(PREFIX).and_then(|rest| rest.split_once(SEPARATOR));
        rest.map_or(text.as_str(), |(_, other)| other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::{LeaseKey, Seen, marks, newest_ack, quiet_mark::NO_MARKS};

    fn row(text: QuietMark) -> Lease {
        let checkpoint = Checkpoint::After(ExtendedSequenceNumber::new("49", 0));
        Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(3, 9))
            .with_checkpoint(Some(checkpoint))
            .with_quiet(Some(text))
    }

    fn suspect() -> CrashMark {
        CrashMark {
            state: CrashLoop { leases: 7, suspects: 1, attempts: 2 },
            first: Some(RecordDigest::of(&ExtendedSequenceNumber::new("50", 0))),
            goes_first: true,
            probe: Some(ExtendedSequenceNumber::new("47", 2)),
        }
    }

    // A18. Rows hold these texts: a change means that version 1 is no longer read.
    #[test]
    fn a_mark_is_read_as_it_was_written() {
        let counted = CrashMark { state: CrashLoop { leases: 1, ..CrashLoop::default() }, ..CrashMark::default() };
        let table =
            [(counted, "quiet/1 crash/1 1 0 0 - - -"), (suspect(), "quiet/1 crash/1 7 1 2 c0c7c76d30bd first 47:2")];
        for (mark, text) in table {
            assert_eq!(mark.add_to(NO_MARKS.into()).as_str(), text);
            assert_eq!(CrashMark::of_row(&row(text.into())), Some(mark));
        }
        for text in ["none", "quiet/1 crash/2 1 0 0 - - -", "quiet/1 crash/1 1 0", "quiet/1 crash/1 -1 0 0 - - -"] {
            assert_eq!(CrashMark::of_row(&row(text.into())), None, "{text}");
        }
    }

    // A18, Z1, R14
    #[test]
    fn the_other_marks_keep_their_meaning() {
        let long = format!("move/1 3.0 after {}", "4".repeat(230));
        for text in [
            "quiet/1 3 1767225600000 after 49; sink/1 2.5",
            "front/1 2.5 after 49; began/1 0",
            "acked/1 47 after 49",
            &long,
        ] {
            let (before, after) = (row(text.into()), row(suspect().add_to(text.into())));
            assert_eq!((marks(&after), newest_ack(&after)), (marks(&before), newest_ack(&before)), "{text}");
            assert_eq!(CrashMark::strip_from(after.quiet.as_ref().unwrap()), text);
            assert_eq!(CrashMark::of_row(&after).is_some(), text != long);
        }
    }
}
