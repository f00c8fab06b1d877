//! The mark `acks/1`, which lists the settled records after a checkpoint (A17): its text, and how the next reader
//! matches it with the records that it reads. Pure. `docs/formats.md` defines the text.
//!
//! The mark counts records in runs, because a sequence number has 56 digits. **A count alone proves nothing,** so some
//! runs end in an *anchor*: a digest of the number of their last record. A shard loses records only at its oldest end.
//! So if two readers split aggregates alike and find the same record at the same count, all records before it are the
//! same, too. Until it has matched that anchor, a reader keeps its checkpoint before the records that it passed over.

use std::fmt::Write;

use md5::{Digest, Md5};

use crate::{
    config::settings::AggregateMode,
    lease::{Lease, QuietMark},
    position::Checkpoint,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId},
};

const VERSION: &str = "acks/1 ";

/// The most bytes of a mark while its shard is read, and before a release. The rest of a usual DynamoDB row has up to
/// 600 bytes, so the row stays within 1 KiB and 4 KiB.
pub(crate) const USUAL_LIMIT: usize = 400;
pub(crate) const LAST_LIMIT: usize = 3_400;

/// The most bytes after the last run: its anchor, the number of records that were cut, and the checksum.
const TRAILER: usize = 13 + 21 + 13;

/// The bytes of runs after which an anchor is due. An inherited mark can be cut only at its anchors.
const GROUP: usize = 80;

/// An anchor is also due after this many records divided by the limit of the mark: 2,900 in a last write. A reader that
/// leaves amid a long run has then still moved the checkpoint.
const GROUP_SPAN: u64 = 10_000_000;

/// The last digit of a length is a letter.
const LETTERS: u64 = 26;

/// What a writer knows of the last record of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LastRecord<'a> {
    Unknown,
    Number(&'a ExtendedSequenceNumber),
    Anchor(u64),
}

impl LastRecord<'_> {
    fn anchor(self) -> Option<u64> {
        match self {
            Self::Unknown => None,
            Self::Number(number) => Some(digest(&number.to_string())),
            Self::Anchor(anchor) => Some(anchor),
        }
    }
}

/// The records from the end of the previous run up to the offset `end`, without that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run<'a> {
    pub(crate) end: u64,
    pub(crate) is_settled: bool,
    pub(crate) last: LastRecord<'a>,
}

impl Run<'_> {
    pub(crate) fn into_owned(self) -> Run<'static> {
        let last = self.last.anchor().map_or(LastRecord::Unknown, LastRecord::Anchor);
        Run { end: self.end, is_settled: self.is_settled, last }
    }
}

/// What the counts of a mark depend on. The checksum covers it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MarkBasis<'a> {
    pub(crate) shard: &'a ShardId,
    pub(crate) checkpoint: &'a Checkpoint,
    pub(crate) aggregates: AggregateMode,
}

impl MarkBasis<'_> {
    /// Appends the checksum.
    fn seal(&self, body: &str) -> String {
        let unit = match self.aggregates {
            AggregateMode::YieldError => "records",
            AggregateMode::Deliver => "user-records",
            AggregateMode::DiscardForeign => "own-user-records",
        };
        format!("{body} {:012x}", digest(&format!("{body} {} {unit} {}", self.shard, self.checkpoint)))
    }
}

/// The first 48 bits of the MD5.
fn digest(text: &str) -> u64 {
    Md5::digest(text).iter().take(6).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}

/// Whether a row has such a mark, valid or not.
pub(crate) fn is_in(row: &Lease) -> bool {
    row.quiet.as_ref().is_some_and(|mark| mark.as_str().starts_with(VERSION))
}

/// The mark of a row, if its last owner wrote it. An owner that ignores the mark may have repositioned the shard, or
/// have written the older records of a key again. The KCL takes a row without raising its epoch.
pub(crate) fn of_last_owner(row: &Lease) -> Option<QuietMark> {
    let (epoch, _) = row.quiet.as_ref()?.as_str().strip_prefix(VERSION)?.split_once(' ')?;
    if epoch.parse() == Ok(row.epoch) && !row.is_foreign { row.quiet.clone() } else { None }
}

/// The result of [`encode`].
#[derive(Debug, Default)]
pub(crate) struct Encoded {
    /// None if it would list no settled record.
    pub(crate) mark: Option<QuietMark>,
    /// How many settled records did not fit.
    pub(crate) cut: u64,
}

/// The mark of at most `limit` bytes for these runs. The checkpoint covers every record below the offset `from`.
pub(crate) fn encode<'a>(
    basis: MarkBasis<'_>,
    epoch: u64,
    from: u64,
    runs: impl Iterator<Item = Run<'a>>,
    limit: usize,
) -> Encoded {
    let mut runs = runs.skip_while(|run| run.end <= from).peekable();
    let mut text = format!("{VERSION}{epoch} ");
    let mut group_start = text.len();
    let mut group_from = from;
    let mut start = from;
    // The length of the text after the last run at which it can end, and the identity of that run.
    let mut ending = None;
    let mut cut = 0;
    while let Some(run) = runs.next() {
        // An anchor on the first record shows an expiry before anything is passed over.
        let is_first = run.end == from + 1 && !run.is_settled;
        let continues = runs.peek().is_some_and(|next| next.is_settled == run.is_settled);
        let is_full = text.len() >= group_start + GROUP || run.end - group_from >= GROUP_SPAN / limit as u64;
        let ends_group = is_first || run.is_settled && is_full;
        if continues && !(ends_group && run.last != LastRecord::Unknown) {
            continue;
        }
        let records = run.end - start;
        start = run.end;
        if run.is_settled {
            cut += records;
        }
        if text.len() > limit {
            continue;
        }
        push_run(&mut text, records, run.is_settled);
        if run.is_settled && run.last != LastRecord::Unknown && text.len() + TRAILER <= limit {
            ending = Some((text.len(), run.last));
            cut = 0;
        }
        if ends_group && let Some(anchor) = run.last.anchor() {
            _ = write!(text, ":{anchor:012x},");
            group_start = text.len();
            group_from = run.end;
        }
    }
    let body = ending.and_then(|(length, last)| Some(format!("{}:{:012x} {cut}", &text[..length], last.anchor()?)));
    Encoded { mark: body.map(|body| basis.seal(&body).as_str().into()), cut }
}

fn push_run(text: &mut String, records: u64, is_settled: bool) {
    if records >= LETTERS {
        _ = write!(text, "{}", records / LETTERS);
    }
    let zero = if is_settled { b'A' } else { b'a' };
    text.push(char::from(zero + (records % LETTERS) as u8));
}

/// How many records a run has, and whether they are settled.
fn parse_run(run: &str) -> Option<(u64, bool)> {
    let letter = run.bytes().last().filter(u8::is_ascii_alphabetic)?;
    let digits = &run[..run.len() - 1];
    let high: u64 = if digits.is_empty() { 0 } else { digits.parse().ok()? };
    let records = high.checked_mul(LETTERS)?.checked_add(u64::from(letter.to_ascii_lowercase() - b'a'))?;
    (records > 0).then_some((records, letter.is_ascii_uppercase()))
}

/// What a mark says of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Match {
    /// `is_anchor`: this record and all before it are those that the mark means.
    Listed {
        is_settled: bool,
        is_anchor: bool,
    },
    Mismatch,
}

/// A mark that was read. Its offsets count from the checkpoint, as those of a new generation do.
#[derive(Debug, Default)]
pub(crate) struct AckMark {
    /// The last one has an anchor.
    runs: Vec<Run<'static>>,
    /// How many records the mark lists as settled, and how many more did not fit.
    pub(crate) settled: u64,
    pub(crate) cut: u64,
}

impl AckMark {
    /// None if the text is malformed, or was written on another basis.
    pub(crate) fn decode(text: &str, basis: MarkBasis<'_>) -> Option<Self> {
        let (body, _) = text.rsplit_once(' ')?;
        if text.len() > LAST_LIMIT || basis.seal(body) != text {
            return None;
        }
        let [_epoch, groups, cut] = body.strip_prefix(VERSION)?.split(' ').collect::<Vec<_>>()[..] else { return None };
        let mut mark = Self { cut: cut.parse().ok()?, ..Self::default() };
        for group in groups.split(',') {
            let (runs, anchor) = group.split_once(':').filter(|(runs, _)| !runs.is_empty())?;
            for run in runs.split_inclusive(|digit: char| !digit.is_ascii_digit()) {
                let (records, is_settled) = parse_run(run)?;
                mark.runs.push(Run { end: mark.end().checked_add(records)?, is_settled, last: LastRecord::Unknown });
                if is_settled {
                    mark.settled += records;
                }
            }
            mark.runs.last_mut()?.last = LastRecord::Anchor(u64::from_str_radix(anchor, 16).ok()?);
        }
        Some(mark)
    }

    /// The offset after the last record that the mark lists.
    #[inline]
    pub(crate) fn end(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.end)
    }

    /// The run that has the record at this offset, and all later runs.
    pub(crate) fn runs_from(&self, offset: u64) -> &[Run<'static>] {
        &self.runs[self.runs.partition_point(|run| run.end <= offset)..]
    }

    /// Compares the mark with the record that was read at this offset, which is below its [`end`](Self::end).
    pub(crate) fn compare(&self, offset: u64, number: &ExtendedSequenceNumber) -> Match {
        let Some(run) = self.runs_from(offset).first() else { return Match::Mismatch };
        let is_anchor = offset + 1 == run.end && run.last != LastRecord::Unknown;
        if is_anchor && run.last.anchor() != LastRecord::Number(number).anchor() {
            return Match::Mismatch;
        }
        Match::Listed { is_settled: run.is_settled, is_anchor }
    }
}

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
