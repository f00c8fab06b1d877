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
pub(crate) const MAX_MARK_BYTES: usize = 400;
pub(crate) const MAX_FINAL_MARK_BYTES: usize = 3_400;

/// The most bytes after the last run: its anchor, the number of records that were cut, and the checksum.
const MAX_TRAILER_BYTES: usize = 13 + 21 + 13;

/// The bytes of runs after which an anchor is due. An inherited mark can be cut only at its anchors.
const GROUP_BYTES: usize = 80;

/// An anchor is also due after this many records divided by the limit of the mark: 2,900 in a last write. A reader that
/// leaves amid a long run has then still moved the checkpoint.
const GROUP_SPAN: u64 = 10_000_000;

/// The last digit of a length is a letter.
const LETTER_RADIX: u64 = 26;

/// What a writer knows of the last record of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunEndRecord<'a> {
    Unknown,
    Number(&'a ExtendedSequenceNumber),
    Digest(u64),
}

impl RunEndRecord<'_> {
    fn sequence_digest(self) -> Option<u64> {
        match self {
            Self::Unknown => None,
            Self::Number(number) => Some(md5_prefix(&number.to_string())),
            Self::Digest(digest) => Some(digest),
        }
    }
}

/// The records from the end of the previous run up to the offset `end`, without that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AckRun<'a> {
    pub(crate) end: u64,
    pub(crate) is_settled: bool,
    pub(crate) last: RunEndRecord<'a>,
}

impl AckRun<'_> {
    pub(crate) fn into_owned(self) -> AckRun<'static> {
        let last = self.last.sequence_digest().map_or(RunEndRecord::Unknown, RunEndRecord::Digest);
        AckRun { end: self.end, is_settled: self.is_settled, last }
    }
}

/// What the counts of a mark depend on. The checksum covers it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AckMarkContext<'a> {
    pub(crate) shard: &'a ShardId,
    pub(crate) checkpoint: &'a Checkpoint,
    pub(crate) aggregates: AggregateMode,
}

impl AckMarkContext<'_> {
    /// Appends the checksum.
    fn append_checksum(&self, body: &str) -> String {
        let unit = match self.aggregates {
            AggregateMode::YieldError => "records",
            AggregateMode::Deliver => "user-records",
            AggregateMode::DiscardForeign => "own-user-records",
        };
        format!("{body} {:012x}", md5_prefix(&format!("{body} {} {unit} {}", self.shard, self.checkpoint)))
    }
}

/// The first 48 bits of the MD5.
fn md5_prefix(text: &str) -> u64 {
    Md5::digest(text).iter().take(6).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}

/// Whether a row has such a mark, valid or not.
pub(crate) fn has_ack_mark(row: &Lease) -> bool {
    row.quiet.as_ref().is_some_and(|mark| mark.as_str().starts_with(VERSION))
}

/// The mark of a row, if its last owner wrote it. An owner that ignores the mark may have repositioned the shard, or
/// have written the older records of a key again. The KCL takes a row without raising its epoch.
pub(crate) fn from_last_owner(row: &Lease) -> Option<QuietMark> {
    let (epoch, _) = row.quiet.as_ref()?.as_str().strip_prefix(VERSION)?.split_once(' ')?;
    if epoch.parse() == Ok(row.epoch) && !row.is_foreign { row.quiet.clone() } else { None }
}

/// The result of [`encode`].
#[derive(Debug, Default)]
pub(crate) struct EncodedAckMark {
    /// None if it would list no settled record.
    pub(crate) mark: Option<QuietMark>,
    /// How many settled records did not fit.
    pub(crate) truncated: u64,
}

/// The mark of at most `limit` bytes for these runs. The checkpoint covers every record below the offset `from`.
pub(crate) fn encode<'a>(
    mark_context: AckMarkContext<'_>,
    epoch: u64,
    from: u64,
    runs: impl Iterator<Item = AckRun<'a>>,
    limit: usize,
) -> EncodedAckMark {
    let mut runs = runs.skip_while(|run| run.end <= from).peekable();
    let mut text = format!("{VERSION}{epoch} ");
    let mut group_start = text.len();
    let mut group_from = from;
    let mut start = from;
    // The length of the text after the last run at which it can end, and the identity of that run.
    let mut ending = None;
    let mut truncated = 0;
    while let Some(run) = runs.next() {
        // An anchor on the first record shows an expiry before anything is passed over.
        let is_first = run.end == from + 1 && !run.is_settled;
        let continues = runs.peek().is_some_and(|next| next.is_settled == run.is_settled);
        let is_full = text.len() >= group_start + GROUP_BYTES || run.end - group_from >= GROUP_SPAN / limit as u64;
        let ends_group = is_first || run.is_settled && is_full;
        if continues && !(ends_group && run.last != RunEndRecord::Unknown) {
            continue;
        }
        let records = run.end - start;
        start = run.end;
        if run.is_settled {
            truncated += records;
        }
        if text.len() > limit {
            continue;
        }
        push_run(&mut text, records, run.is_settled);
        if run.is_settled && run.last != RunEndRecord::Unknown && text.len() + MAX_TRAILER_BYTES <= limit {
            ending = Some((text.len(), run.last));
            truncated = 0;
        }
        if ends_group && let Some(digest) = run.last.sequence_digest() {
            _ = write!(text, ":{digest:012x},");
            group_start = text.len();
            group_from = run.end;
        }
    }
    let body = ending
        .and_then(|(length, last)| Some(format!("{}:{:012x} {truncated}", &text[..length], last.sequence_digest()?)));
    EncodedAckMark { mark: body.map(|body| mark_context.append_checksum(&body).as_str().into()), truncated }
}

fn push_run(text: &mut String, records: u64, is_settled: bool) {
    if records >= LETTER_RADIX {
        _ = write!(text, "{}", records / LETTER_RADIX);
    }
    let zero = if is_settled { b'A' } else { b'a' };
    text.push(char::from(zero + (records % LETTER_RADIX) as u8));
}

/// How many records a run has, and whether they are settled.
fn parse_run(run: &str) -> Option<(u64, bool)> {
    let letter = run.bytes().last().filter(u8::is_ascii_alphabetic)?;
    let digits = &run[..run.len() - 1];
    let high: u64 = if digits.is_empty() { 0 } else { digits.parse().ok()? };
    let records = high.checked_mul(LETTER_RADIX)?.checked_add(u64::from(letter.to_ascii_lowercase() - b'a'))?;
    (records > 0).then_some((records, letter.is_ascii_uppercase()))
}

/// What a mark says of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckMarkMatch {
    /// `is_verified`: this record and all before it are those that the mark means.
    Listed {
        is_settled: bool,
        is_verified: bool,
    },
    Mismatch,
}

/// A mark that was read. Its offsets count from the checkpoint, as those of a new generation do.
#[derive(Debug, Default)]
pub(crate) struct AckMark {
    /// The last one has an anchor.
    runs: Vec<AckRun<'static>>,
    /// How many records the mark lists as settled, and how many more did not fit.
    pub(crate) settled: u64,
    pub(crate) truncated: u64,
}

impl AckMark {
    /// None if the text is malformed, or was written on another basis.
    pub(crate) fn decode(text: &str, mark_context: AckMarkContext<'_>) -> Option<Self> {
        let (body, _) = text.rsplit_once(' ')?;
        if text.len() > MAX_FINAL_MARK_BYTES || mark_context.append_checksum(body) != text {
            return None;
        }
        let [_epoch, groups, truncated] = body.strip_prefix(VERSION)?.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        let mut mark = Self { truncated: truncated.parse().ok()?, ..Self::default() };
        for group in groups.split(',') {
            let (runs, digest) = group.split_once(':').filter(|(runs, _)| !runs.is_empty())?;
            for run in runs.split_inclusive(|digit: char| !digit.is_ascii_digit()) {
                let (records, is_settled) = parse_run(run)?;
                mark.runs.push(AckRun {
                    end: mark.end().checked_add(records)?,
                    is_settled,
                    last: RunEndRecord::Unknown,
                });
                if is_settled {
                    mark.settled += records;
                }
            }
            mark.runs.last_mut()?.last = RunEndRecord::Digest(u64::from_str_radix(digest, 16).ok()?);
        }
        Some(mark)
    }

    /// The offset after the last record that the mark lists.
    #[inline]
    pub(crate) fn end(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.end)
    }

    /// The run that has the record at this offset, and all later runs.
    pub(crate) fn runs_from(&self, offset: u64) -> &[AckRun<'static>] {
        &self.runs[self.runs.partition_point(|run| run.end <= offset)..]
    }

    /// Compares the mark with the record that was read at this offset, which is below its [`end`](Self::end).
    pub(crate) fn compare(&self, offset: u64, number: &ExtendedSequenceNumber) -> AckMarkMatch {
        let Some(run) = self.runs_from(offset).first() else { return AckMarkMatch::Mismatch };
        let is_verified = offset + 1 == run.end && run.last != RunEndRecord::Unknown;
        if is_verified && run.last.sequence_digest() != RunEndRecord::Number(number).sequence_digest() {
            return AckMarkMatch::Mismatch;
        }
        AckMarkMatch::Listed { is_settled: run.is_settled, is_verified }
    }
}

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
