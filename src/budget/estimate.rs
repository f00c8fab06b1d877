//! How many bytes the next read of a shard may bring (A5): pure, with the time passed in.
//!
//! **A read reserves the bytes that it may bring when it is admitted, not when its reader starts to wait.** The size of
//! the last response is no measure: a shard at its tip brings nothing with every other response, and a whole page after
//! an outage or after its user stood still. A shard accepts 1 MiB and 1,000 records a second, which bounds what it can
//! have received since it was at its tip.
//!
//! **Why not all of that.** If every read reserved all of it, a thousand idle shards would wait for each other, and
//! longer the longer they wait. So a read reserves the fraction by which such reads have lately been a surprise, and
//! all of it if no read was answered for five seconds. For a shard that lags, its last pages tell. For a shard that has
//! not been read yet, only the sizes of other responses tell, so few such reads are under way at first, and more with
//! each response that is small.
//!
//! **A read that hangs is late after five seconds.** If all are, one more may start; otherwise six of them would block
//! all others.

use std::cmp;

use tokio::time::{Duration, Instant};

use crate::budget::RECORD_OVERHEAD;

/// The largest response that GetRecords returns to a read of the usual 1,000 records, in held bytes.
pub(crate) const MAX_RESPONSE_BYTES: usize = (10 << 20) + 1_000 * RECORD_OVERHEAD;

/// The least reservation for a first read of a shard, in bytes.
const MIN_ESTIMATE_BYTES: usize = 1 << 20;

/// How many first reads may be under way before any of them is answered, if the limit has no room for so many of the
/// largest responses.
const INITIAL_CONCURRENT_READS: usize = 3;

/// The held bytes of what a shard accepts in a second: 1 MiB, as 1,000 records.
const BYTES_PER_SECOND: usize = (1 << 20) + 1_000 * RECORD_OVERHEAD;

/// A surprise is a fraction with this denominator.
const GROWTH_SCALE: usize = 64;

/// How long a measured surprise, also one of zero, applies to later reads.
const GROWTH_SAMPLE_TTL: Duration = Duration::from_secs(5);

/// How many bytes the next read may bring, from what is known about its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Forecast {
    /// Exactly this number of bytes: they have arrived already, or were announced.
    Exactly(usize),
    /// Nothing is known yet.
    Unknown,
    /// At the time `since`, the shard was read to its tip, with a response of `answer` bytes.
    AtTip { since: Instant, last_bytes: usize },
    /// The shard lags. Its last responses had up to `page` bytes.
    Behind { page_bytes: usize },
}

impl Forecast {
    /// The forecast after a response that arrived at `now`.
    pub(crate) fn after_response(self, bytes: usize, is_at_tip: bool, now: Instant) -> Self {
        let previous = if let Self::Behind { page_bytes } = self { page_bytes } else { 0 };
        match is_at_tip {
            true => Self::AtTip { since: now, last_bytes: bytes },
            // The service may return a short or an empty response although many records remain.
            false if bytes > 0 || previous > 1 => Self::Behind { page_bytes: bytes.max(previous / 2) },
            false => Self::Unknown,
        }
    }

    /// The bytes to reserve, also from the responses to other reads of the stream.
    pub(super) fn bytes_to_reserve(self, stats: ResponseSizeStats, now: Instant) -> usize {
        let bytes = match self {
            Self::Exactly(bytes) => return bytes,
            Self::Unknown => stats.first_read_bytes,
            Self::AtTip { since, last_bytes } => {
                last_bytes.max(max_bytes_written(since, now) * stats.growth_fraction(now) / GROWTH_SCALE)
            }
            // What came before is no guess.
            Self::Behind { page_bytes } => return page_bytes,
        };
        bytes.min(MAX_RESPONSE_BYTES)
    }
}

/// The most records that a read asks for, so that its page takes about a quarter of a `limit` that has no room for the
/// largest response. Its last page had this many `records` and `bytes`. Five pages of 1 MiB a second are
/// more than a shard serves, so this never slows reading down.
pub(crate) fn records_that_fit(limit: usize, records: u64, bytes: u64) -> u32 {
    const ASSUMED_RECORD_BYTES: u64 = 64 << 10;
    let record_bytes = bytes.checked_div(records).unwrap_or(ASSUMED_RECORD_BYTES).max(1);
    let fit = ((limit / 4).max(MIN_ESTIMATE_BYTES) as u64).div_ceil(record_bytes);
    u32::try_from(fit).ok().filter(|_| limit < MAX_RESPONSE_BYTES).unwrap_or(u32::MAX)
}

/// The bytes that a shard can have received since then, at most as many as one response holds.
fn max_bytes_written(since: Instant, now: Instant) -> usize {
    let micros = now.saturating_duration_since(since).as_micros();
    let bytes = micros.saturating_mul(BYTES_PER_SECOND as u128) / 1_000_000;
    usize::try_from(bytes).unwrap_or(MAX_RESPONSE_BYTES).min(MAX_RESPONSE_BYTES)
}

/// What the responses of a stream have shown so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ResponseSizeStats {
    /// How many bytes a first read may bring. It starts high, so that the first reads of a thousand shards are not all
    /// under way before one of them shows their size. It falls within the first responses if these are small.
    first_read_bytes: usize,
    /// By how much the response of a shard at its tip exceeded its previous response, as a fraction of the bytes that
    /// the shard can have received, and when this was measured.
    growth: Option<(usize, Instant)>,
}

impl ResponseSizeStats {
    /// The state before any response, for a budget with this limit.
    pub(super) fn new(limit: usize) -> Self {
        Self {
            first_read_bytes: (limit / INITIAL_CONCURRENT_READS).clamp(MIN_ESTIMATE_BYTES, MAX_RESPONSE_BYTES),
            growth: None,
        }
    }

    /// Records the size of the response to a read with this forecast. A larger size counts at once, a smaller one bit
    /// by bit.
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

    /// The fraction to reserve. All of it, if no response was measured lately: there was an outage then, or the user
    /// stood still.
    fn growth_fraction(self, now: Instant) -> usize {
        self.growth
            .filter(|(_, measured_at)| now < *measured_at + GROWTH_SAMPLE_TTL)
            .map_or(GROWTH_SCALE, |(parts, _)| parts)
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
