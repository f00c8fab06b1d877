//! The mark for a stretch without records behind a checkpoint (R14).

use std::fmt;

use crate::{lease::Lease, position::Checkpoint};

/// The first word of the text.
const VERSION: &str = "quiet/1";

/// Says that no record followed the checkpoint of a row until some time, so that the next reader of an idle shard need
/// not walk the empty stretch again.
///
/// A store keeps its text: see [`LeaseStore::renew_with`](crate::LeaseStore::renew_with). The text names the epoch
/// and the checkpoint that it was written with, and counts with no others. So a store never has to remove it.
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
    /// No record behind this checkpoint arrived before `until`, in Unix milliseconds by the service's clock.
    pub(crate) fn new(epoch: u64, checkpoint: &Checkpoint, until: i64) -> Self {
        Self(format!("{VERSION} {epoch} {until} {checkpoint}").into())
    }

    /// The text to store: a single line of less than 256 bytes for the sequence numbers of Kinesis.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Any text is accepted. One that this version does not understand has no effect.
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

/// The time of the row's mark, if that was written with the row's epoch and checkpoint.
pub(crate) fn quiet_until(row: &Lease) -> Option<i64> {
    let mark = row.quiet.as_ref()?;
    let until = mark.0.split(' ').nth(2)?.parse().ok()?;
    (*mark == QuietMark::new(row.epoch, row.checkpoint.as_ref()?, until)).then_some(until)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        lease::{LeaseKey, Seen},
        types::extended_sequence_number::ExtendedSequenceNumber,
    };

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
            assert_eq!(quiet_until(&marked), None);
            let checkpoint = Checkpoint::After(ExtendedSequenceNumber::new("49", 0));
            assert_eq!(quiet_until(&marked.with_checkpoint(Some(checkpoint))), until, "{text}");
        }
    }
}
