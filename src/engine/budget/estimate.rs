//! Estimates the size of a shard's next response (A5). The logic is pure: callers pass the time in.
//!
//! **The reservation is computed when the read is admitted, not when its reader starts to wait.** The size of the last
//! response is a poor predictor: a shard at its tip returns nothing in every other response, but a full page after an
//! outage or after the user's code has blocked. A shard accepts 1 MiB and 1,000 records per second, which gives an
//! upper bound on the data written since the reader was last at the tip.
//!
//! **Reads usually reserve less than that upper bound.** If every read reserved all of it, a thousand idle shards would
//! wait for each other, and the wait would make their reservations grow further. So a read at the tip reserves only the
//! fraction of the bound by which such responses have recently grown, or the whole bound if no such response has
//! arrived for five seconds. A lagging shard is estimated from its last pages. A shard that has not been read yet can
//! only be estimated from the first responses of other shards, so few first reads are in flight initially, and each
//! small response allows more.
//!
//! **A read counts as late after five seconds.** If all reads are late, one more read may start. Otherwise six hanging
//! reads would block all others.

use std::cmp;

use tokio::time::{Duration, Instant};

use crate::engine::budget::RECORD_OVERHEAD;

/// The size of the largest response that GetRecords returns for the default limit of 1,000 records, in held bytes.
pub(crate) const MAX_RESPONSE_BYTES: usize = (10 << 20) + 1_000 * RECORD_OVERHEAD;

/// The minimum reservation for the first read of a shard, in bytes.
const MIN_ESTIMATE_BYTES: usize = 1 << 20;

/// How many first reads may be in flight before any of them has returned, if the limit is too small for that many
/// responses of the maximum size.
const INITIAL_CONCURRENT_READS: usize = 3;

/// The maximum write rate of a shard, in held bytes: 1 MiB in 1,000 records.
const BYTES_PER_SECOND: usize = (1 << 20) + 1_000 * RECORD_OVERHEAD;

/// The denominator of the growth fraction, which is stored as an integer.
const GROWTH_SCALE: usize = 64;

/// How long a measured growth fraction applies to later reads, even if the measured growth was zero.
const GROWTH_SAMPLE_TTL: Duration = Duration::from_secs(5);

/// The basis for estimating the size of a shard's next response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Forecast {
    /// The size is known exactly, because the event has already arrived or its size was announced.
    Exactly(usize),
    /// Nothing is known about the shard yet.
    Unknown,
    /// The reader reached the shard's tip at `since`, with a response of `last_bytes`.
    AtTip { since: Instant, last_bytes: usize },
    /// The shard lags, and its recent responses had up to `page_bytes`.
    Behind { page_bytes: usize },
}

impl Forecast {
    /// Returns the forecast of the next response's size, after a response of `bytes` arrived at `now`. The forecast
    /// determines how much of the read budget the shard's next read reserves.
    pub(crate) fn after_response(self, bytes: usize, is_at_tip: bool, now: Instant) -> Self {
        let previous = if let Self::Behind { page_bytes } = self { page_bytes } else { 0 };
        match is_at_tip {
            true => Self::AtTip { since: now, last_bytes: bytes },
            // Kinesis may return a short or empty response although many records remain, so at most halve the estimate.
            false if bytes > 0 || previous > 1 => Self::Behind { page_bytes: bytes.max(previous / 2) },
            false => Self::Unknown,
        }
    }

    /// Returns the bytes to reserve for a read with this forecast. `stats` describes the responses to the stream's
    /// other reads.
    pub(super) fn bytes_to_reserve(self, stats: ResponseSizeStats, now: Instant) -> usize {
        let bytes = match self {
            Self::Exactly(bytes) => return bytes,
            Self::Unknown => stats.first_read_bytes,
            Self::AtTip { since, last_bytes } => {
                last_bytes.max(max_bytes_written(since, now) * stats.growth_fraction(now) / GROWTH_SCALE)
            }
            // This size comes from actual responses, so it is not clamped like the estimates.
            Self::Behind { page_bytes } => return page_bytes,
        };
        bytes.min(MAX_RESPONSE_BYTES)
    }
}

/// Returns the maximum number of records to request under a small budget, so that a page uses about a quarter of
/// `limit`. Returns `u32::MAX` if `limit` can hold the largest response.
///
/// `records` and `bytes` describe the shard's last page. The target size is at least 1 MiB. Five such pages per second
/// exceed what a shard serves, so this cap never slows reading down.
pub(crate) fn records_that_fit(limit: usize, records: u64, bytes: u64) -> u32 {
    const ASSUMED_RECORD_BYTES: u64 = 64 << 10;
    let record_bytes = bytes.checked_div(records).unwrap_or(ASSUMED_RECORD_BYTES).max(1);
    let fit = ((limit / 4).max(MIN_ESTIMATE_BYTES) as u64).div_ceil(record_bytes);
    u32::try_from(fit).ok().filter(|_| limit < MAX_RESPONSE_BYTES).unwrap_or(u32::MAX)
}

/// Returns the most bytes that producers can have written to a shard between `since` and `now`, capped at the size of
/// the largest response. This bounds the next response of a shard whose reader was at the tip at `since`.
fn max_bytes_written(since: Instant, now: Instant) -> usize {
    let micros = now.saturating_duration_since(since).as_micros();
    let bytes = micros.saturating_mul(BYTES_PER_SECOND as u128) / 1_000_000;
    usize::try_from(bytes).unwrap_or(MAX_RESPONSE_BYTES).min(MAX_RESPONSE_BYTES)
}

/// Statistics on a stream's recent response sizes, from which reservations are estimated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ResponseSizeStats {
    /// The expected size of a shard's first response. It starts high, so that the first reads of a thousand shards are
    /// not all in flight before any response shows their size. Each smaller first response lowers it by up to a
    /// sixteenth.
    first_read_bytes: usize,
    /// The growth fraction, in units of 1 / [`GROWTH_SCALE`], and when it was measured. This is the amount by which a
    /// response at the tip exceeded the shard's previous response, divided by the most bytes that can have been written
    /// in between.
    growth: Option<(usize, Instant)>,
}

impl ResponseSizeStats {
    /// Creates the initial response size statistics for a read budget of `limit` bytes. The estimate for a shard's
    /// first read starts high, so that only a few first reads are in flight until responses show their real size.
    pub(super) fn new(limit: usize) -> Self {
        Self {
            first_read_bytes: (limit / INITIAL_CONCURRENT_READS).clamp(MIN_ESTIMATE_BYTES, MAX_RESPONSE_BYTES),
            growth: None,
        }
    }

    /// Records the size of the response to a read with this forecast, to size the reservations of later reads. A larger
    /// size raises the estimate immediately, and a smaller size lowers it gradually. Only a shard's first reads
    /// (`Forecast::Unknown`) and reads at the tip are recorded.
    pub(super) fn record_response(&mut self, forecast: Forecast, bytes: usize, now: Instant) {
        match forecast {
            Forecast::Unknown => {
                self.first_read_bytes = cmp::max(bytes, self.first_read_bytes - self.first_read_bytes / 16)
                    .clamp(MIN_ESTIMATE_BYTES, MAX_RESPONSE_BYTES);
            }
            Forecast::AtTip { since, last_bytes } => {
                let max_written = max_bytes_written(since, now).max(1);
                let growth = bytes.saturating_sub(last_bytes).min(max_written) * GROWTH_SCALE / max_written;
                let previous = self.growth_fraction(now);
                self.growth = Some((cmp::max(growth, previous - previous.div_ceil(16)).max(1), now));
            }
            Forecast::Exactly(_) | Forecast::Behind { .. } => {}
        }
    }

    /// Returns the fraction of [`max_bytes_written`] that a read at the tip reserves, in units of 1 / [`GROWTH_SCALE`].
    ///
    /// Without a recent measurement, the fraction is 100%: there was an outage or the user's code blocked, so backlogs
    /// may have built up.
    fn growth_fraction(self, now: Instant) -> usize {
        self.growth
            .filter(|(_, measured_at)| now < *measured_at + GROWTH_SAMPLE_TTL)
            .map_or(GROWTH_SCALE, |(fraction, _)| fraction)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const SECOND: usize = BYTES_PER_SECOND;

    // A5
    #[test]
    fn the_forecast_says_how_many_bytes_may_arrive() {
        let now = Instant::now();
        let ago = |millis| now - Duration::from_millis(millis);
        let at_tip = |millis, last_bytes| Forecast::AtTip { since: ago(millis), last_bytes };
        let table = [
            ("records that were pushed", Forecast::Exactly(11 * MIB), 11 * MIB),
            ("nothing is known", Forecast::Unknown, MAX_RESPONSE_BYTES),
            ("it was at its tip just now", at_tip(0, 0), 0),
            ("it was at its tip a second ago", at_tip(1_000, 0), SECOND),
            ("its tip brought more than what came since", at_tip(1_000, 3 * MIB), 3 * MIB),
            ("it was at its tip long ago", at_tip(10_000_000, 0), MAX_RESPONSE_BYTES),
            ("it has more of this kind", Forecast::Behind { page_bytes: 3 }, 3),
            ("pages of many records", Forecast::Behind { page_bytes: MAX_RESPONSE_BYTES + 1 }, MAX_RESPONSE_BYTES + 1),
        ];
        for (name, forecast, bytes) in table {
            assert_eq!(forecast.bytes_to_reserve(ResponseSizeStats::new(64 * MIB), now), bytes, "{name}");
        }
    }

    // A5
    #[test]
    fn a_response_decides_the_next_forecast() {
        let now = Instant::now();
        let behind = |page_bytes| Forecast::Behind { page_bytes };
        let table = [
            ("a first page, and more", Forecast::Unknown, 5, false, behind(5)),
            ("an empty one, and more", Forecast::Unknown, 0, false, Forecast::Unknown),
            ("a short one among larger ones", behind(80), 5, false, behind(40)),
            ("a larger one", behind(80), 90, false, behind(90)),
            ("empty ones for a long time", behind(1), 0, false, Forecast::Unknown),
            ("the tip", behind(80), 5, true, Forecast::AtTip { since: now, last_bytes: 5 }),
            ("more again", Forecast::AtTip { since: now, last_bytes: 80 }, 5, false, behind(5)),
        ];
        for (name, before, bytes, is_at_tip, after) in table {
            assert_eq!(before.after_response(bytes, is_at_tip, now), after, "{name}");
        }
    }

    // A5
    #[test]
    fn a_first_read_reserves_more_at_once_and_less_after_some_responses() {
        let (mut experience, now) = (ResponseSizeStats::new(64 * MIB), Instant::now());
        let mut answers = 0;
        while Forecast::Unknown.bytes_to_reserve(experience, now) != MIB {
            experience.record_response(Forecast::Unknown, 100, now);
            answers += 1;
        }
        assert_eq!(answers, 36);
        for (bytes, first) in [(7 * MIB, 7 * MIB), (usize::MAX, MAX_RESPONSE_BYTES)] {
            experience.record_response(Forecast::Unknown, bytes, now);
            assert_eq!(Forecast::Unknown.bytes_to_reserve(experience, now), first);
        }
    }

    // A5, R7
    #[test]
    fn a_shard_at_its_tip_reserves_the_surprise_that_others_showed_lately() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let tip = |seconds, last_bytes| Forecast::AtTip { since: at(seconds), last_bytes };
        let mut experience = ResponseSizeStats::new(64 * MIB);
        let mut answers = 0;
        while tip(0, 0).bytes_to_reserve(experience, at(4)) != 4 * SECOND / GROWTH_SCALE {
            experience.record_response(tip(0, 0), 100, at(4));
            answers += 1;
        }
        assert_eq!(answers, 32);
        // A shard that is as busy as before is no surprise.
        experience.record_response(tip(4, SECOND), SECOND, at(5));
        assert_eq!(tip(1, 0).bytes_to_reserve(experience, at(5)), 4 * SECOND / GROWTH_SCALE);
        assert_eq!(tip(1, SECOND).bytes_to_reserve(experience, at(5)), SECOND);
        // Half of the bytes that it can have received is one.
        experience.record_response(tip(1, 0), 2 * SECOND, at(5));
        assert_eq!(tip(1, 0).bytes_to_reserve(experience, at(5)), 2 * SECOND);
        experience.record_response(tip(5, 0), usize::MAX, at(5));
        assert_eq!(tip(1, 0).bytes_to_reserve(experience, at(5)), 4 * SECOND);
    }

    // A5
    #[test]
    fn without_a_recent_response_a_read_reserves_all_that_may_have_arrived() {
        let (mut experience, start) = (ResponseSizeStats::new(64 * MIB), Instant::now());
        let tip = Forecast::AtTip { since: start, last_bytes: 0 };
        let at = |millis| start + Duration::from_millis(millis);
        (0..40).for_each(|_| experience.record_response(tip, 0, at(1_000)));
        assert_eq!(tip.bytes_to_reserve(experience, at(4_000)), 4 * SECOND / GROWTH_SCALE);
        assert_eq!(tip.bytes_to_reserve(experience, at(6_000)), 6 * SECOND);
    }
}
