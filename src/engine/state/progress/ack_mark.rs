//! Encodes and decodes the `acks/1` mark, which lists the settled records after a checkpoint (A17), and matches it
//! against the records that the next reader reads. This module does no I/O. `docs/formats.md` defines the format.
//!
//! The mark is run-length encoded, because a sequence number has 56 digits. **A count alone does not identify a
//! record,** so some runs end in a *sequence digest* (`ANCHOR` in the format): a hash of the sequence number of the
//! run's last record. A shard loses records only at its oldest end. So if two readers deaggregate in the same way and
//! find the same record at the same count, all earlier records are the same, too. Until a reader has matched such a
//! digest, it keeps its checkpoint before the records that it has skipped.

use std::fmt::Write;

use crate::{
    config::settings::AggregateMode,
    lease::{CrashMark, Lease, QuietMark},
    position::Checkpoint,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId},
    util::digest::md5_prefix,
};

const VERSION: &str = "acks/1 ";

/// The maximum size of a mark while its shard is being read.
///
/// The rest of a typical DynamoDB row takes up to 600 bytes, so the row stays within 1 KiB.
pub(crate) const MAX_MARK_BYTES: usize = 400;
/// The maximum size of the mark in the final write before a release. A typical DynamoDB row then stays within 4 KiB.
pub(crate) const MAX_FINAL_MARK_BYTES: usize = 3_400;

/// The maximum size of the text after the last run: its sequence digest, the count of truncated records, and the
/// checksum.
const MAX_TRAILER_BYTES: usize = 13 + 21 + 13;

/// A sequence digest is due after this many bytes of runs. An inherited mark can be truncated only at its digests.
const GROUP_BYTES: usize = 80;

/// A sequence digest is also due after `GROUP_SPAN / limit` records, where `limit` is the mark's size limit. That is
/// about 2,900 records in a final write. A reader that leaves in the middle of a long run has then still advanced the
/// checkpoint.
const GROUP_SPAN: u64 = 10_000_000;

/// The radix of the last digit of a run length, which is written as a letter.
const LETTER_RADIX: u64 = 26;

/// The identity of the last record of a run, as far as it is available when the mark is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunEndRecord<'a> {
    /// No digest can be written for the record.
    Unknown,
    Number(&'a ExtendedSequenceNumber),
    /// The hash of the record's sequence number.
    Digest(u64),
}

impl RunEndRecord<'_> {
    /// Returns the digest of the sequence number of a run's last record, or `None` if the record is unknown. The
    /// `acks/1` mark stores this hash, so that the next reader can verify that it has counted the same records.
    fn sequence_digest(self) -> Option<u64> {
        match self {
            Self::Unknown => None,
            Self::Number(number) => Some(md5_prefix(&number.to_string())),
            Self::Digest(digest) => Some(digest),
        }
    }
}

/// Consecutive records that are either all settled or all unsettled. The run starts where the previous run ends, and
/// stops before the offset `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AckRun<'a> {
    pub(crate) end: u64,
    pub(crate) is_settled: bool,
    pub(crate) last: RunEndRecord<'a>,
}

impl AckRun<'_> {
    /// Replaces the borrowed sequence number with its digest, so that the run no longer borrows from the tracker.
    pub(crate) fn into_owned(self) -> AckRun<'static> {
        let last = self.last.sequence_digest().map_or(RunEndRecord::Unknown, RunEndRecord::Digest);
        AckRun { end: self.end, is_settled: self.is_settled, last }
    }
}

/// The inputs that determine which records the counts in a mark refer to. The checksum covers them, so a mark fails to
/// decode in any other context.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AckMarkContext<'a> {
    pub(crate) shard: &'a ShardId,
    pub(crate) checkpoint: &'a Checkpoint,
    pub(crate) aggregates: AggregateMode,
}

impl AckMarkContext<'_> {
    /// Returns the `body` of an `acks/1` mark, followed by a checksum over `body`, the shard, the checkpoint and the
    /// deaggregation mode. The mark then fails to decode if any of these has changed.
    fn append_checksum(&self, body: &str) -> String {
        let unit = match self.aggregates {
            AggregateMode::YieldError => "records",
            AggregateMode::Deliver => "user-records",
            AggregateMode::DiscardForeign => "own-user-records",
        };
        format!("{body} {:012x}", md5_prefix(&format!("{body} {} {unit} {}", self.shard, self.checkpoint)))
    }
}

/// Returns whether the lease row has an `acks/1` mark, valid or not.
pub(crate) fn has_ack_mark(row: &Lease) -> bool {
    row.quiet.as_ref().is_some_and(|mark| CrashMark::strip_from(mark).starts_with(VERSION))
}

/// Returns the row's `acks/1` mark, but only if the row's last owner wrote it.
///
/// An older mark is unsafe: an owner that ignored it may have repositioned the shard, or may have written the older
/// records of a key again. Comparing epochs is not enough, because the KCL takes a row without raising its epoch.
pub(crate) fn from_last_owner(row: &Lease) -> Option<QuietMark> {
    let text = CrashMark::strip_from(row.quiet.as_ref()?);
    let (epoch, _) = text.strip_prefix(VERSION)?.split_once(' ')?;
    (epoch.parse() == Ok(row.epoch) && !row.is_foreign).then(|| text.into())
}

#[derive(Debug, Default)]
pub(crate) struct EncodedAckMark {
    /// `None` if the mark would list no settled record.
    pub(crate) mark: Option<QuietMark>,
    /// The number of settled records that did not fit into the mark.
    pub(crate) truncated: u64,
}

/// Encodes `runs` of settled and unsettled records as an `acks/1` mark of at most `limit` bytes, and truncates the runs
/// that do not fit.
///
/// The mark starts at the offset `from`, because the checkpoint covers every record below it.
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
    // The last point at which the mark can end: the length of the text there, and the record for the final digest.
    let mut ending = None;
    let mut truncated = 0;
    while let Some(run) = runs.next() {
        // A digest of the first record lets the reader detect expired records before it skips any record.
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

/// Appends a run of `records` records to `text`: the quotient by 26 in decimal, unless it is zero, and then the
/// remainder as a letter, in upper case if the run is settled.
fn push_run(text: &mut String, records: u64, is_settled: bool) {
    if records >= LETTER_RADIX {
        _ = write!(text, "{}", records / LETTER_RADIX);
    }
    let zero = if is_settled { b'A' } else { b'a' };
    text.push(char::from(zero + (records % LETTER_RADIX) as u8));
}

/// Parses a run that [`push_run`] wrote. Returns its number of records and whether they are settled, or `None` if the
/// run is malformed or empty.
fn parse_run(run: &str) -> Option<(u64, bool)> {
    let letter = run.bytes().last().filter(u8::is_ascii_alphabetic)?;
    let digits = &run[..run.len() - 1];
    let high: u64 = if digits.is_empty() { 0 } else { digits.parse().ok()? };
    let records = high.checked_mul(LETTER_RADIX)?.checked_add(u64::from(letter.to_ascii_lowercase() - b'a'))?;
    (records > 0).then_some((records, letter.is_ascii_uppercase()))
}

/// The result of comparing one record with a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckMarkMatch {
    /// The mark lists the record. `is_verified` means that a sequence digest has matched, which proves that this record
    /// and all earlier records are the records that the mark refers to.
    Listed { is_settled: bool, is_verified: bool },
    /// The record is not the record that the mark refers to, so the mark must be discarded.
    Mismatch,
}

/// A decoded mark. Its offsets count from the checkpoint, like the offsets of a new generation.
#[derive(Debug, Default)]
pub(crate) struct AckMark {
    /// The runs in order. The last run always has a sequence digest.
    runs: Vec<AckRun<'static>>,
    /// The number of records that the mark lists as settled.
    pub(crate) settled: u64,
    /// The number of further settled records that did not fit into the mark.
    pub(crate) truncated: u64,
}

impl AckMark {
    /// Returns `None` if the text is malformed, or was written in a different [`AckMarkContext`].
    pub(crate) fn decode(text: &str, mark_context: AckMarkContext<'_>) -> Option<Self> {
        let (body, _) = text.rsplit_once(' ')?;
        // A mark that counts whole records ends before the first aggregated record, so it is valid in every mode.
        let whole_records = AckMarkContext { aggregates: AggregateMode::YieldError, ..mark_context };
        let has_checksum = |context: AckMarkContext<'_>| context.append_checksum(body) == text;
        if text.len() > MAX_FINAL_MARK_BYTES || !(has_checksum(mark_context) || has_checksum(whole_records)) {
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

    /// Returns the offset after the last record that the mark lists.
    #[inline]
    pub(crate) fn end(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.end)
    }

    pub(crate) fn runs_from(&self, offset: u64) -> &[AckRun<'static>] {
        &self.runs[self.runs.partition_point(|run| run.end <= offset)..]
    }

    /// Compares an inherited `acks/1` mark with the record that was read at `offset`, which must be below
    /// [`end`](Self::end). The result says whether the previous owner settled the record, or is `Mismatch` if the
    /// mark's sequence digest belongs to a different record.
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
