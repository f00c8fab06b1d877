//! Decides how many records a read requests, and how many bytes it reserves for them (R7, A5). The logic is pure.
//!
//! **The quota and the memory budget count bytes, but a read can only be limited in records.** A thousand small records
//! per read reach only a quarter of a shard's quota, while a thousand large records make a page of 10 MiB. So a lagging
//! shard requests enough records for a page of about 1 MiB, based on the size of its last records.
//!
//! **A user who lowers `reads_per_second` wants to leave quota for other consumers.** Each read then grows only to a
//! fifth of the quota. A read of small records still requests as many as producers can write before the next read,
//! which is sent a second after the response.
//!
//! **Pages shrink while many shards hold a page.** With a slow sink, every shard can then hold a page within
//! `max_buffered_bytes`, and no shard waits for the others. In that case the sink limits the throughput, not the reads.
//!
//! **A read of many small records reserves more than it expects.** When a producer turns on aggregation, the records of
//! all shards grow at the same time, and every read in flight returns 10 MiB. The larger reservation limits how many
//! such reads are in flight.

use std::time::Duration;

use crate::{
    client::kinesis::PageRecords,
    config::limits::{DEFAULT_READ_RECORDS, MAX_READ_RECORDS},
    engine::budget::{Forecast, MAX_RESPONSE_BYTES, RECORD_OVERHEAD},
};

/// The target page size for a lagging shard. Two such reads per second reach the quota, even with a long round trip.
const TARGET_PAGE_BYTES: usize = 1 << 20;

/// The reads per second that a shard allows, and each read's portion of the byte quota.
const READS_PER_SECOND: u32 = 5;
const QUOTA_BYTES_PER_READ: usize = (2 << 20) / READS_PER_SECOND as usize;

/// The records per second that a reader with a lowered read rate must be able to fetch: a shard's write limit, plus 5%
/// to catch up.
const MIN_RECORDS_PER_SECOND: u32 = 1_050;

/// The assumed size of an aggregated record. A lagging read reserves at least a third of what it would return if its
/// records had grown to this size.
const AGGREGATED_RECORD_BYTES: usize = 10 << 10;

/// The inputs that determine the size of a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadSize {
    pub(crate) forecast: Forecast,
    /// The mean record size on the shard's last page, or else on the last page of any shard. `None` before the first
    /// page.
    pub(crate) record_bytes: Option<usize>,
    /// The bytes of the read budget that one page may use.
    pub(crate) budget_share: usize,
    pub(crate) reads_per_second: u32,
    /// The duration of the last read that returned records.
    pub(crate) round_trip: Duration,
    /// The user's read limit or batch size.
    pub(crate) limit: Option<u32>,
    /// The maximum number of records that fit a small `max_buffered_bytes`.
    pub(crate) max_records_in_budget: u32,
    /// How many times the record limit is halved because of timeouts.
    pub(crate) halvings: u32,
}

impl ReadSize {
    /// Returns the number of records that a GetRecords call requests, at least 1. `byte_cap` is the size at which the
    /// budget has capped this read, if any. The result is halved `halvings` times, because earlier reads timed out.
    pub(crate) fn record_limit(self, byte_cap: Option<usize>) -> u32 {
        let record_cap =
            byte_cap.zip(self.record_bytes).map(|(bytes, record_bytes)| bytes / (record_bytes + RECORD_OVERHEAD));
        let record_cap = record_cap.and_then(|records| u32::try_from(records).ok()).unwrap_or(u32::MAX);
        (self.limit.unwrap_or_else(|| self.limit_from_record_size()).min(self.max_records_in_budget).min(record_cap)
            >> self.halvings)
            .max(1)
    }

    /// Returns the record limit for a read when the user has set no limit.
    ///
    /// A read at the tip, or without a known record size, uses the default. Otherwise the limit aims at a page of
    /// [`TARGET_PAGE_BYTES`]. If the user has lowered the read rate, it aims at a fifth of the quota, or at more if
    /// that is needed to keep up with the producers. The page stays within its share of the budget, and only a shard
    /// that is known to lag requests more than the default.
    fn limit_from_record_size(self) -> u32 {
        let max_records = match self.forecast {
            Forecast::AtTip { .. } | Forecast::Exactly(_) => return DEFAULT_READ_RECORDS,
            Forecast::Unknown => DEFAULT_READ_RECORDS,
            Forecast::Behind { .. } => MAX_READ_RECORDS,
        };
        let Some(record_bytes) = self.record_bytes else { return DEFAULT_READ_RECORDS };
        let wanted = if self.reads_per_second < READS_PER_SECOND {
            (QUOTA_BYTES_PER_READ / record_bytes.max(1))
                .max(self.min_records_to_keep_up())
                .min(self.page_bytes_at_quota().div_ceil(record_bytes.max(1)))
        } else {
            TARGET_PAGE_BYTES.div_ceil(record_bytes.max(1))
        };
        let records = wanted.min(self.budget_share / (record_bytes + RECORD_OVERHEAD));
        u32::try_from(records).unwrap_or(max_records).clamp(1, max_records)
    }

    /// Returns the minimum records per read with which `reads_per_second` reads keep up with the producers, and at
    /// least the default limit. Each group of that many reads takes a second plus a round trip.
    fn min_records_to_keep_up(self) -> usize {
        let period = Duration::from_secs(1) + self.round_trip;
        let records = (period * MIN_RECORDS_PER_SECOND / self.reads_per_second.max(1)).as_secs();
        usize::try_from(records).unwrap_or(usize::MAX).max(DEFAULT_READ_RECORDS as usize)
    }

    /// Returns the page size at which the allowed reads request 25% more than the byte quota, and at least
    /// [`TARGET_PAGE_BYTES`]. A larger page would only use more memory.
    fn page_bytes_at_quota(self) -> usize {
        TARGET_PAGE_BYTES.max((5 << 19) / self.reads_per_second.max(1) as usize)
    }

    /// Returns the forecast of the response size, for which the read budget reserves bytes. It is adjusted to this
    /// read's record limit, which may be larger or smaller than the last read's.
    ///
    /// For a lagging shard, the forecast also allows for records that suddenly grow because a producer turns on
    /// aggregation.
    pub(crate) fn forecast(self) -> Forecast {
        match (self.forecast, self.record_bytes) {
            (Forecast::Behind { .. }, Some(record_bytes)) => {
                let records = self.record_limit(None) as usize;
                let expected = records.saturating_mul(record_bytes).min(MAX_RESPONSE_BYTES) + records * RECORD_OVERHEAD;
                Forecast::Behind {
                    page_bytes: expected.max((records * AGGREGATED_RECORD_BYTES).min(MAX_RESPONSE_BYTES) / 3),
                }
            }
            (forecast, _) => forecast,
        }
    }
}

/// Returns the bytes that `records` count against the read budget, including the overhead per record.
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
        budget_share: MUCH,
        reads_per_second: 5,
        round_trip: Duration::from_millis(80),
        limit: None,
        max_records_in_budget: u32::MAX,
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
        for (name, forecast, record_bytes, budget_share, reads_per_second, records) in table {
            let size = ReadSize { forecast, record_bytes, budget_share, reads_per_second, ..PLAIN };
            assert_eq!(size.record_limit(None), records, "{name}");
        }
    }

    // R7, A5
    #[test]
    fn the_limit_of_the_user_is_lowered_only_by_the_budget_and_by_timeouts() {
        let size = ReadSize { limit: Some(1_000), record_bytes: Some(9_808), budget_share: 1, ..PLAIN };
        assert_eq!(
            [None, Some(1), Some(500_000), Some(MUCH)].map(|cut_to| size.record_limit(cut_to)),
            [1_000, 1, 50, 1_000]
        );
        assert_eq!(ReadSize { max_records_in_budget: 400, halvings: 2, ..size }.record_limit(None), 100);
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
