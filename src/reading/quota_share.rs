//! How much of the byte quota of its shard a reader takes while it lags (R7, R9): pure, with the time passed in.
//!
//! All consumers that poll a shard share its quota, and no source says how the service counts the bytes. A reader
//! learns of both only through its throttles, so it adapts as congestion control does.
//!
//! **The headroom is left in gaps of over a second.** A reader at the full quota is never throttled itself, and another
//! consumer that tries once a second can miss short gaps for minutes. It cannot miss a long one. So each page makes the
//! reader owe some idle time, and it pauses once it owes a whole gap. Any other wait pays that debt too.
//!
//! **A throttle has two possible causes.** The shard may count more strictly than the reader: 2 MB rather than 2 MiB,
//! or from the response rather than the request. After any throttle, the reader assumes both. If it had waited that
//! long already, the cause is another consumer, and the reader lowers its share.
//!
//! **A reader that is only a little behind keeps its full share,** so a live consumer wins against a backfill.
//!
//! **A reader of a busy shard needs a larger share,** or it would fall ever further behind while it gives way. The
//! change of its lag tells how fast its records were written.

use std::{hash::BuildHasher, ops::Range, time::Duration};

use foldhash::quality::FixedState;
use tokio::time::Instant;

/// The share of a reader that knows of no other consumer.
const UNCONTENDED_SHARE: f64 = 0.925;

/// The bounds of the share beside another consumer. At the upper one, two usual pages lie between two gaps. The lower
/// one lets three readers take turns.
const MAX_CONTENDED_SHARE: f64 = 0.55;
const MIN_CONTENDED_SHARE: f64 = 0.35;

/// The parts of the quota at which a shard is filled so fast that these bounds rise, and by how much each rises with
/// that part. Beyond this range they stay at their highest, which a lone reader of a full shard needs to catch up.
const BUSY_FILL_RANGE: Range<f64> = 0.25..0.47;
const MAX_SHARE_SLOPE: f64 = 1.5;
const MIN_SHARE_SLOPE: f64 = 2.0;

/// The weight that the earlier pages keep at each page.
const FILL_RATE_DECAY: f64 = 0.95;

/// The factor for the share at a throttle, and what the share gains for each second of the quota that is read.
const SHARE_DECREASE_FACTOR: f64 = 0.7;
const SHARE_INCREASE_PER_SEC: f64 = 0.15;

/// How long after a throttle the reader still assumes another consumer, and a shard that counts strictly.
const CONTENTION_WINDOW: Duration = Duration::from_secs(15);
const STRICT_QUOTA_WINDOW: Duration = Duration::from_mins(2);

/// The bytes a second of a shard that counts strictly.
const STRICT_BYTES_PER_SEC: f64 = 2_000_000.0;

/// The shortest gap, in seconds: the default `poll_interval` and a round trip.
const MIN_IDLE_GAP_SECS: f64 = 1.03;

/// The most by which jitter lengthens a gap, as a part of the headroom.
const MAX_JITTER_FRACTION: f64 = 0.15;

/// What a new reader owes, in seconds. Its first gap then comes after 11 s rather than 13.
const INITIAL_IDLE_DEBT_SECS: f64 = 0.15;

/// The seconds that a throttle pays in advance. A reader that had to wait then reads on for long enough to throttle
/// the one that made it wait.
const THROTTLE_CREDIT_SECS: f64 = 1.0;

/// A reader gives way to others once it lags by this much, or has read so many pages without reaching the tip.
const BACKFILL_LAG_THRESHOLD: Duration = Duration::from_secs(30);
const BACKFILL_PAGE_THRESHOLD: u32 = 20;

/// A page, as the share sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageCost {
    pub(crate) bytes: usize,
    /// How long these bytes take at the quota, and how much of that had passed when the response came.
    pub(crate) quota_time: Duration,
    pub(crate) elapsed: Duration,
    /// How far the page is behind the tip. None at the tip.
    pub(crate) lag: Option<Duration>,
}

/// How fast the records of the last pages were written.
#[derive(Debug, Default)]
struct FillRate {
    /// When the last page came, and its lag.
    last_page: Option<(Instant, Duration)>,
    /// The seconds that the pages take at the quota, and in which their records were written.
    quota_secs: f64,
    written_secs: f64,
}

impl FillRate {
    fn record_page(&mut self, quota_time: Duration, lag: Duration, now: Instant) {
        if let Some((at, lag_before)) = self.last_page.replace((now, lag)) {
            let written = (now - at).saturating_add(lag_before).as_secs_f64() - lag.as_secs_f64();
            self.quota_secs = self.quota_secs * FILL_RATE_DECAY + quota_time.as_secs_f64();
            self.written_secs = self.written_secs * FILL_RATE_DECAY + written;
        }
    }

    /// The bounds of the share beside another consumer.
    fn share_bounds(&self) -> (f64, f64) {
        // Before the second page, and for records that were all written at once, the pages show no rate.
        let fill_ratio = if self.written_secs > 0.0 { self.quota_secs / self.written_secs } else { 0.0 };
        let excess = fill_ratio.clamp(BUSY_FILL_RANGE.start, BUSY_FILL_RANGE.end) - BUSY_FILL_RANGE.start;
        (MIN_CONTENDED_SHARE + MIN_SHARE_SLOPE * excess, MAX_CONTENDED_SHARE + MAX_SHARE_SLOPE * excess)
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct QuotaShare {
    fill_rate: FillRate,
    share: f64,
    /// The idle time that the reader owes, in seconds. Negative after a throttle.
    idle_debt_secs: f64,
    /// When the bytes of the last page are paid for: as the reader counts, and as a strict shard does.
    quota_free_at: Option<Instant>,
    strict_quota_free_at: Option<Instant>,
    throttled_at: Option<Instant>,
    /// The last throttle that another consumer has caused.
    contended_at: Option<Instant>,
    pages_since_tip: u32,
    jitter_state: u64,
}

impl QuotaShare {
    /// Readers with different seeds have different jitter.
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

    /// Notes that a read is sent. The time for which the reader was idle pays its debt.
    pub(crate) fn on_read_sent(&mut self, at: Instant) {
        if let Some(free_at) = self.quota_free_at.take()
            && self.idle_debt_secs > 0.0
        {
            self.idle_debt_secs = (self.idle_debt_secs - at.saturating_duration_since(free_at).as_secs_f64()).max(0.0);
        }
    }

    /// Notes that the read was throttled which was sent at this time.
    pub(crate) fn on_throttled(&mut self, sent_at: Instant) {
        if self.strict_quota_free_at.take().is_none_or(|free_at| free_at <= sent_at) {
            let (min_share, max_share) = self.fill_rate.share_bounds();
            self.share = (self.share * SHARE_DECREASE_FACTOR).max(min_share).min(max_share);
            self.contended_at = Some(sent_at);
        }
        self.throttled_at = Some(sent_at);
        self.idle_debt_secs = -THROTTLE_CREDIT_SECS;
    }

    /// Notes a page that has come at this time. Returns how long the next read has to wait for the sake of its bytes.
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
        // A round trip that is longer than the time of the page has left the quota idle.
        let idle = page.elapsed.saturating_sub(time).as_secs_f64();
        self.idle_debt_secs += (time.as_secs_f64() * (1.0 / share - 1.0) - idle).max(0.0);
        if self.idle_debt_secs < MIN_IDLE_GAP_SECS {
            return delay;
        }
        delay.saturating_add(saturating_from_secs(
            self.idle_debt_secs * (1.0 + MAX_JITTER_FRACTION * (1.0 - share) * self.next_random()),
        ))
    }

    /// A number from 0 to 1.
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
