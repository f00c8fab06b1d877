//! How many records a read asks for, and how many bytes it reserves for them (R7, A5): pure.
//!
//! **The quota and the memory count bytes, and a read can only be limited in records.** A thousand small records a read
//! reach a quarter of a shard's quota, and a thousand large ones make a page of 10 MiB. So a shard that lags asks for
//! as many records as make a page of about 1 MiB, at the size that its last records had.
//!
//! **A user who allows fewer reads wants to leave room.** Each read then grows only to a fifth of the quota. A read of
//! small records still asks for what producers may write until the next read, which comes a second after the response.
//!
//! **Pages shrink while many shards hold one.** Behind a slow sink, every shard then has a page within
//! `max_buffered_bytes`, and none waits for the others. The sink limits the rate in that case, not the reads.
//!
//! **A read of many small records reserves more than it expects.** A producer that turns on aggregation makes the
//! records of all shards larger at once, and every read under way then brings 10 MiB. The larger reservation keeps such
//! reads few.

use std::time::Duration;

use crate::{
    budget::{Forecast, MAX_RESPONSE_BYTES, RECORD_OVERHEAD},
    config::limits::{DEFAULT_READ_RECORDS, MAX_READ_RECORDS},
    kinesis::PageRecords,
};

/// The bytes of a page while its shard lags. Two such reads a second reach the quota, also with a long round trip.
const PAGE: usize = 1 << 20;

/// The reads a second that a shard allows, and the bytes of its quota that fall to each.
const READS_PER_SECOND: u32 = 5;
const FIFTH: usize = (2 << 20) / READS_PER_SECOND as usize;

/// The records a second that a reader with few reads must be able to take: what producers may write to a shard, and a
/// twentieth more to catch up.
const KEEPING_UP: u32 = 1_050;

/// A read reserves a third of what it would bring if its records had grown to this size.
const GROWN_RECORD: usize = 10 << 10;

/// What decides the size of a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadSize {
    pub(crate) forecast: Forecast,
    /// The mean bytes of a record on the last page of the shard, or else of any shard. None before the first page.
    pub(crate) record_bytes: Option<usize>,
    /// The bytes of the budget that one page may take.
    pub(crate) share: usize,
    pub(crate) reads_per_second: u32,
    /// How long the last read with records has taken.
    pub(crate) round_trip: Duration,
    /// The user's read limit or batch size.
    pub(crate) limit: Option<u32>,
    /// The most records that fit a small `max_buffered_bytes`.
    pub(crate) fit: u32,
    /// How often timeouts have halved the read.
    pub(crate) halvings: u32,
}

impl ReadSize {
    /// `byte_cap` is the bytes to which the budget has cut the read.
    pub(crate) fn records(self, cut_to: Option<usize>) -> u32 {
        let cut = cut_to.zip(self.record_bytes).map(|(bytes, record)| bytes / (record + RECORD_OVERHEAD));
        let cut = cut.and_then(|records| u32::try_from(records).ok()).unwrap_or(u32::MAX);
        (self.limit.unwrap_or_else(|| self.by_bytes()).min(self.fit).min(cut) >> self.halvings).max(1)
    }

    fn by_bytes(self) -> u32 {
        let most = match self.forecast {
            Forecast::AtTip { .. } | Forecast::Exactly(_) => return DEFAULT_READ_RECORDS,
            Forecast::Unknown => DEFAULT_READ_RECORDS,
            Forecast::Behind { .. } => MAX_READ_RECORDS,
        };
        let Some(record) = self.record_bytes else { return DEFAULT_READ_RECORDS };
        let wanted = if self.reads_per_second < READS_PER_SECOND {
            (FIFTH / record.max(1)).max(self.floor()).min(self.page_at_quota().div_ceil(record.max(1)))
        } else {
            PAGE.div_ceil(record.max(1))
        };
        let records = wanted.min(self.share / (record + RECORD_OVERHEAD));
        u32::try_from(records).unwrap_or(most).clamp(1, most)
    }

    /// The fewest records with which the allowed reads keep up. Each allowance takes a second and a round trip.
    fn floor(self) -> usize {
        let period = Duration::from_secs(1) + self.round_trip;
        let records = (period * KEEPING_UP / self.reads_per_second.max(1)).as_secs();
        usize::try_from(records).unwrap_or(usize::MAX).max(DEFAULT_READ_RECORDS as usize)
    }

    /// A page with which the allowed reads ask for a quarter more than the quota. A larger one would only take memory.
    fn page_at_quota(self) -> usize {
        PAGE.max((5 << 19) / self.reads_per_second.max(1) as usize)
    }

    /// The forecast for a read of this size, which may be larger or smaller than the last one.
    pub(crate) fn forecast(self) -> Forecast {
        match (self.forecast, self.record_bytes) {
            (Forecast::Behind { .. }, Some(record)) => {
                let records = self.records(None) as usize;
                let expected = records.saturating_mul(record).min(MAX_RESPONSE_BYTES) + records * RECORD_OVERHEAD;
                Forecast::Behind { page_bytes: expected.max((records * GROWN_RECORD).min(MAX_RESPONSE_BYTES) / 3) }
            }
            (forecast, _) => forecast,
        }
    }
}

/// The bytes that these records take while they are held.
pub(super) fn held_bytes(records: &PageRecords) -> usize {
    records.bytes() + records.len() * RECORD_OVERHEAD
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const BEHIND: Forecast = Forecast::Behind { page_bytes: 1 };
    const MUCH: usize = 32 << 20;
    const PLAIN: ReadSize = ReadSize {
        forecast: BEHIND,
        record_bytes: Some(8),
        share: MUCH,
        reads_per_second: 5,
        round_trip: Duration::from_millis(80),
        limit: None,
        fit: u32::MAX,
        halvings: 0,
    };

    // R7, A5
    #[test]
    fn a_shard_that_lags_asks_for_a_page_of_bytes() {
        let at_tip = Forecast::AtTip { since: Instant::now(), last_bytes: 0 };
        let table = [
            ("the first read of all", Forecast::Unknown, None, MUCH, 5, 1_000),
            ("a first read, and small records elsewhere", Forecast::Unknown, Some(100), MUCH, 5, 1_000),
            ("a first read, and large records elsewhere", Forecast::Unknown, Some(10_000), MUCH, 5, 105),
            ("a shard that keeps up", at_tip, Some(10_000), 1, 5, 1_000),
            ("empty records", BEHIND, Some(0), MUCH, 5, 10_000),
            ("small records", BEHIND, Some(300), MUCH, 5, 3_496),
            ("records larger than a page", BEHIND, Some(10 << 20), MUCH, 5, 1),
            ("one read a second", BEHIND, Some(1_024), MUCH, 1, 1_134),
            ("two reads a second", BEHIND, Some(1_024), MUCH, 2, 1_000),
            ("one read a second of small records", BEHIND, Some(100), MUCH, 1, 4_194),
            ("one read a second of large records", BEHIND, Some(10_240), MUCH, 1, 256),
            ("four reads a second", BEHIND, Some(100), MUCH, 4, 4_194),
            ("many shards hold a page", BEHIND, Some(108), 300_000, 5, 1_000),
            ("a share below one record", BEHIND, Some(10_000), 100, 5, 1),
        ];
        for (name, forecast, record_bytes, share, reads_per_second, records) in table {
            let size = ReadSize { forecast, record_bytes, share, reads_per_second, ..PLAIN };
            assert_eq!(size.records(None), records, "{name}");
        }
    }

    // R7, A5
    #[test]
    fn the_limit_of_the_user_is_lowered_only_by_the_budget_and_by_timeouts() {
        let size = ReadSize { limit: Some(1_000), record_bytes: Some(9_808), share: 1, ..PLAIN };
        assert_eq!(
            [None, Some(1), Some(500_000), Some(MUCH)].map(|cut_to| size.records(cut_to)),
            [1_000, 1, 50, 1_000]
        );
        assert_eq!(ReadSize { fit: 400, halvings: 2, ..size }.records(None), 100);
    }

    // A5
    #[test]
    fn a_read_reserves_its_own_size_or_a_third_of_what_larger_records_would_bring() {
        let table = [
            (None, 8, MAX_RESPONSE_BYTES / 3),
            (Some(300), 8, 1_024_000),
            (Some(300), 9_808, 3_000_000),
            (Some(1_000), 1 << 20, MAX_RESPONSE_BYTES + 192_000),
        ];
        for (limit, record, page_bytes) in table {
            assert_eq!(
                ReadSize { limit, record_bytes: Some(record), ..PLAIN }.forecast(),
                Forecast::Behind { page_bytes }
            );
        }
        assert_eq!(ReadSize { forecast: Forecast::Unknown, ..PLAIN }.forecast(), Forecast::Unknown);
    }
}
