//! Decides how much of a shard's byte quota a lagging reader uses (R7, R9). The logic is pure: callers pass the time
//! in.
//!
//! All consumers that poll a shard share its quota, and how the service counts the bytes is undocumented. Throttles are
//! a reader's only signal of either, so the reader adapts in the manner of congestion control.
//!
//! **Unused quota is left in gaps of more than a second.** A reader that uses the full quota is never throttled itself,
//! and another consumer that tries once a second can miss short gaps for minutes. It cannot miss a long gap. So each
//! page adds to an *idle debt*, and the reader sleeps once the debt amounts to a full gap. Any other idle time also
//! reduces the debt.
//!
//! **A throttle has two possible causes.** The first is that the shard counts more strictly than the reader: 2 MB
//! rather than 2 MiB, or from the response rather than the request. After any throttle, the reader assumes both kinds
//! of strictness. If the reader had already waited long enough for a strict shard, the cause is another consumer, and
//! the reader lowers its share.
//!
//! **A reader that is only slightly behind keeps its full share,** so a live consumer takes priority over a backfill.
//!
//! **A reader of a busy shard needs a larger share,** or it would fall further and further behind while it yields to
//! other consumers. The write rate is derived from the change in the reader's lag.

use std::{hash::BuildHasher, ops::Range, time::Duration};

use foldhash::quality::FixedState;
use tokio::time::Instant;

/// The share of the quota that a reader uses while it has detected no other consumer.
const UNCONTENDED_SHARE: f64 = 0.925;

/// The bounds on the share while another consumer competes for the quota. At the upper bound, two pages of the usual
/// size lie between two gaps. The lower bound lets three readers take turns.
const MAX_CONTENDED_SHARE: f64 = 0.55;
const MIN_CONTENDED_SHARE: f64 = 0.35;

/// The range of write rates, as fractions of the read quota, over which the contended bounds rise. The two slopes give
/// the rise of each bound per unit of write rate. Above this range the bounds stay at their maximum, which a lone
/// reader needs to catch up on a shard that is written at its limit.
const BUSY_FILL_RANGE: Range<f64> = 0.25..0.47;
const MAX_SHARE_SLOPE: f64 = 1.5;
const MIN_SHARE_SLOPE: f64 = 2.0;

/// The factor by which the weight of earlier pages decays with each new page.
const FILL_RATE_DECAY: f64 = 0.95;

/// The multiplicative decrease of the share when another consumer causes a throttle, and its additive increase per
/// second of quota used.
const SHARE_DECREASE_FACTOR: f64 = 0.7;
const SHARE_INCREASE_PER_SEC: f64 = 0.15;

/// How long after a throttle the reader continues to assume a competing consumer, and a shard that counts strictly,
/// respectively.
const CONTENTION_WINDOW: Duration = Duration::from_secs(15);
const STRICT_QUOTA_WINDOW: Duration = Duration::from_mins(2);

/// The byte quota of a shard that counts strictly.
const STRICT_BYTES_PER_SEC: f64 = 2_000_000.0;

/// The minimum length of an idle gap, in seconds: the default `poll_interval` plus a round trip.
const MIN_IDLE_GAP_SECS: f64 = 1.03;

/// The maximum by which jitter lengthens a gap, as a fraction of the unused share.
const MAX_JITTER_FRACTION: f64 = 0.15;

/// The idle debt of a new reader, in seconds. It moves the first gap from 13 s to 11 s after the start.
const INITIAL_IDLE_DEBT_SECS: f64 = 0.15;

/// The idle time credited for a throttle, in seconds. A throttled reader then reads for long enough to throttle the
/// competing reader in turn.
const THROTTLE_CREDIT_SECS: f64 = 1.0;

/// A reader yields to other consumers once it lags by this much, or has read [`BACKFILL_PAGE_THRESHOLD`] pages without
/// reaching the tip.
const BACKFILL_LAG_THRESHOLD: Duration = Duration::from_secs(30);
const BACKFILL_PAGE_THRESHOLD: u32 = 20;

/// The quota cost and the lag of one page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageCost {
    pub(crate) bytes: usize,
    /// How long `bytes` takes to read at the quota. `elapsed` is how much of that time had passed when the response
    /// arrived.
    pub(crate) quota_time: Duration,
    pub(crate) elapsed: Duration,
    /// How far the page is behind the tip, or `None` at the tip.
    pub(crate) lag: Option<Duration>,
}

/// A moving estimate of the rate at which producers wrote the records of recent pages.
#[derive(Debug, Default)]
struct FillRate {
    /// The arrival time and the lag of the last page.
    last_page: Option<(Instant, Duration)>,
    /// Decaying sums over recent pages: the seconds that they take to read at the quota, and the seconds over which
    /// their records were written.
    quota_secs: f64,
    written_secs: f64,
}

impl FillRate {
    /// Adds a page to the estimate of the rate at which producers write to the shard. The time span over which the
    /// page's records were written is the time since the previous page plus the decrease in lag.
    fn record_page(&mut self, quota_time: Duration, lag: Duration, now: Instant) {
        if let Some((at, lag_before)) = self.last_page.replace((now, lag)) {
            let written = (now - at).saturating_add(lag_before).as_secs_f64() - lag.as_secs_f64();
            self.quota_secs = self.quota_secs * FILL_RATE_DECAY + quota_time.as_secs_f64();
            self.written_secs = self.written_secs * FILL_RATE_DECAY + written;
        }
    }

    /// Returns the minimum and maximum fraction of the shard's byte quota that this reader uses while another consumer
    /// competes for the quota. Both rise with the shard's write rate, so that the reader of a busy shard does not keep
    /// falling behind.
    fn share_bounds(&self) -> (f64, f64) {
        // No rate can be measured before the second page, or if all records were written at the same time.
        let fill_ratio = if self.written_secs > 0.0 { self.quota_secs / self.written_secs } else { 0.0 };
        let excess = fill_ratio.clamp(BUSY_FILL_RANGE.start, BUSY_FILL_RANGE.end) - BUSY_FILL_RANGE.start;
        (MIN_CONTENDED_SHARE + MIN_SHARE_SLOPE * excess, MAX_CONTENDED_SHARE + MAX_SHARE_SLOPE * excess)
    }
}

/// A reader's adaptive share of its shard's byte quota, which it enforces by inserting idle gaps between reads.
#[derive(Debug)]
pub(crate) struct QuotaShare {
    fill_rate: FillRate,
    share: f64,
    /// The idle time that the reader still has to leave to other consumers, in seconds. Negative after a throttle.
    idle_debt_secs: f64,
    /// When the quota has recovered from the last page, by the reader's own accounting. `strict_quota_free_at` is the
    /// same time for a shard that counts strictly.
    quota_free_at: Option<Instant>,
    strict_quota_free_at: Option<Instant>,
    throttled_at: Option<Instant>,
    /// When another consumer last caused a throttle.
    contended_at: Option<Instant>,
    pages_since_tip: u32,
    jitter_state: u64,
}

impl QuotaShare {
    /// Creates the `QuotaShare` of a new reader, which assumes that no other consumer competes for the shard's byte
    /// quota. Different values of `seed` give different jitter.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            fill_rate: FillRate::default(),
            share: UNCONTENDED_SHARE,
            idle_debt_secs: INITIAL_IDLE_DEBT_SECS,
            quota_free_at: None,
            strict_quota_free_at: None,
            throttled_at: None,
            contended_at: None,
            pages_since_tip: 0,
            jitter_state: seed,
        }
    }

    /// Records that a read was sent at `at`. The time for which the shard's byte quota was unused before that reduces
    /// the idle debt, the idle time that this reader still has to leave to other consumers.
    pub(crate) fn on_read_sent(&mut self, at: Instant) {
        if let Some(free_at) = self.quota_free_at.take()
            && self.idle_debt_secs > 0.0
        {
            self.idle_debt_secs = (self.idle_debt_secs - at.saturating_duration_since(free_at).as_secs_f64()).max(0.0);
        }
    }

    /// Records that the read sent at `sent_at` was throttled.
    ///
    /// If even a shard that counts its byte quota strictly (2 MB per second, from the response) should have accepted
    /// the read, another consumer is the cause, and this reader lowers its share of the quota.
    pub(crate) fn on_throttled(&mut self, sent_at: Instant) {
        if self.strict_quota_free_at.take().is_none_or(|free_at| free_at <= sent_at) {
            let (min_share, max_share) = self.fill_rate.share_bounds();
            self.share = (self.share * SHARE_DECREASE_FACTOR).max(min_share).min(max_share);
            self.contended_at = Some(sent_at);
        }
        self.throttled_at = Some(sent_at);
        self.idle_debt_secs = -THROTTLE_CREDIT_SECS;
    }

    /// Records a page that arrived at `now`, and returns how long the next read must wait to stay within the reader's
    /// share of the byte quota.
    ///
    /// The delay is the rest of the time that the page's bytes take at the quota. Each page also adds to the idle debt,
    /// the time that a lagging reader leaves to other consumers. Once the debt has reached [`MIN_IDLE_GAP_SECS`], it is
    /// added to the delay as a single gap.
    pub(crate) fn on_page(&mut self, page: PageCost, now: Instant) -> Duration {
        let is_within = |since: Option<Instant>, time| since.is_some_and(|since| now < since + time);
        let strict_time =
            saturating_from_secs(f64::from(u32::try_from(page.bytes).unwrap_or(u32::MAX)) / STRICT_BYTES_PER_SEC);
        let (time, delay) = if is_within(self.throttled_at, STRICT_QUOTA_WINDOW) {
            (strict_time, strict_time)
        } else {
            (page.quota_time, page.quota_time.saturating_sub(page.elapsed))
        };
        self.strict_quota_free_at = Some(now + strict_time);
        self.quota_free_at = now.checked_add(delay);
        self.fill_rate.record_page(page.quota_time, page.lag.unwrap_or_default(), now);
        let max_share = if is_within(self.contended_at, CONTENTION_WINDOW) {
            self.fill_rate.share_bounds().1
        } else {
            UNCONTENDED_SHARE
        };
        self.share = (self.share + SHARE_INCREASE_PER_SEC * time.as_secs_f64()).min(max_share);
        let Some(lag) = page.lag else {
            self.pages_since_tip = 0;
            self.idle_debt_secs = 0.0;
            return delay;
        };
        self.pages_since_tip = self.pages_since_tip.saturating_add(1);
        let share = if lag >= BACKFILL_LAG_THRESHOLD || self.pages_since_tip >= BACKFILL_PAGE_THRESHOLD {
            self.share
        } else {
            UNCONTENDED_SHARE
        };
        // If the round trip took longer than the page's quota time, the quota was already idle for the difference.
        let idle = page.elapsed.saturating_sub(time).as_secs_f64();
        self.idle_debt_secs += (time.as_secs_f64() * (1.0 / share - 1.0) - idle).max(0.0);
        if self.idle_debt_secs < MIN_IDLE_GAP_SECS {
            return delay;
        }
        delay.saturating_add(saturating_from_secs(
            self.idle_debt_secs * (1.0 + MAX_JITTER_FRACTION * (1.0 - share) * self.next_random()),
        ))
    }

    /// Returns a pseudo-random number from 0 to 1.
    fn next_random(&mut self) -> f64 {
        self.jitter_state = FixedState::default().hash_one(self.jitter_state);
        f64::from(u32::try_from(self.jitter_state >> 32).unwrap_or(0)) / f64::from(u32::MAX)
    }
}

fn saturating_from_secs(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF: Duration = Duration::from_millis(500);

    /// Plays pages of 1 MiB (`p`), such pages at the tip (`t`), throttles (`x`) and waits of a second for the sink
    /// (`w`). Returns the script with a `|` after each page that a gap follows.
    fn play(script: &str, lag: u64) -> String {
        let (mut share, mut now, mut played) = (QuotaShare::new(1), Instant::now(), String::new());
        let began = now;
        for step in script.chars() {
            played.push(step);
            if step == 'w' {
                now += 2 * HALF;
                continue;
            }
            share.on_read_sent(now);
            if step == 'x' {
                share.on_throttled(now);
                now += 2 * HALF;
                continue;
            }
            // All records were written at once, so the lag grows with the time.
            let lag = (step == 'p').then_some(Duration::from_secs(lag) + (now - began));
            let pause = share.on_page(PageCost { bytes: 1 << 20, quota_time: HALF, elapsed: Duration::ZERO, lag }, now);
            played.extend((pause > 3 * HALF).then_some('|'));
            now += pause;
        }
        played
    }

    // R7, R9
    #[test]
    fn the_gaps_of_a_reader_depend_on_its_lag_and_on_the_cause_of_its_throttles() {
        let pages = |count| "p".repeat(count);
        let table = [
            ("alone", 600, format!("{}|{}|p", pages(22), pages(26))),
            ("a slow sink leaves the gaps", 600, format!("{0}w{0}w{0}", pages(20))),
            ("a shard that counts strictly", 600, format!("px{}", pages(40))),
            ("another consumer", 600, "pxpxppppp|ppp|ppp|".to_owned()),
            ("many throttles", 600, "xxxxpppp|ppp|".to_owned()),
            ("a little behind", 5, format!("xxxx{}tppppp", pages(19))),
            ("at the tip", 0, format!("xx{}", "t".repeat(60))),
        ];
        for (name, lag, expected) in table {
            assert_eq!(play(&expected.replace('|', ""), lag), expected, "{name}");
        }
    }

    // R9
    #[test]
    fn a_reader_takes_its_full_share_again_15_s_after_the_last_throttle() {
        let played = play(&format!("xx{}", "p".repeat(150)), 600);
        let runs: Vec<usize> = played.split('|').map(str::len).collect();
        assert!(runs[1..4] == [3; 3] && runs[6] >= 24, "{runs:?}");
    }
}
