//! Detects a subscription that keeps falling behind an overloaded sink (B13). The logic is pure: callers pass the time
//! in.
//!
//! The lag is a sawtooth that drops whenever a batch is written. So the trend compares the *minimum* lag of each minute
//! with the minimum of the previous minute.
//!
//! Both the largest lag and the sum of all lags must grow. The largest lag alone also grows while one shard waits for
//! its turn and the others catch up. The sum alone is too noisy when there are many shards.
//!
//! One minute without growth does not clear the condition, because it is random which refused record gets through, and
//! the health status would flap. While refusals continue, the sum must return to its level of three minutes earlier.

use std::collections::VecDeque;

use tokio::time::{Duration, Instant};

/// The period over which a minimum is taken.
const WINDOW: Duration = Duration::from_mins(1);

/// The number of consecutive windows that must show growth.
const MIN_WINDOWS: u32 = 3;

/// Growth of up to this much per window is ignored, because the lag is only accurate to a second.
const TOLERANCE: Duration = Duration::from_secs(2);

/// The maximum and the sum of the work lags of the shards that are held and not paused.
#[derive(Clone, Copy, Debug, Default)]
struct Lag {
    max: Duration,
    sum: Duration,
}

impl Lag {
    /// Returns the field-wise minimum of two lags.
    fn min(self, other: Self) -> Self {
        Self { max: self.max.min(other.max), sum: self.sum.min(other.sum) }
    }

    /// Returns whether both the maximum and the sum have grown by more than [`TOLERANCE`] since `earlier`.
    fn exceeds(self, earlier: Self) -> bool {
        self.max > earlier.max + TOLERANCE && self.sum > earlier.sum + TOLERANCE
    }
}

/// The lag and counters at one watchdog check, for one shard or merged over all shards.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LagSample {
    lag: Lag,
    /// The total number of acknowledged items so far. `refused` is the same for items refused as overloaded.
    acked: u64,
    refused: u64,
}

impl LagSample {
    pub(crate) fn new(lag: Duration, acked: u64, refused: u64) -> Self {
        Self { lag: Lag { max: lag, sum: lag }, acked, refused }
    }

    pub(crate) fn merge(self, other: Self) -> Self {
        let lag = Lag { max: self.lag.max.max(other.lag.max), sum: self.lag.sum + other.lag.sum };
        Self { lag, acked: self.acked + other.acked, refused: self.refused + other.refused }
    }

    /// Returns whether there was at least one refusal per 100 acks since the `earlier` sample. That includes a wait in
    /// which nothing was acknowledged, and excludes a stray refusal among many successes.
    fn has_significant_refusals(self, earlier: Self) -> bool {
        100 * self.refused.saturating_sub(earlier.refused) >= self.acked.saturating_sub(earlier.acked)
    }
}

/// The samples accumulated over one [`WINDOW`].
#[derive(Debug)]
struct LagWindow {
    start: Instant,
    min_lag: Lag,
    samples: u32,
    /// The number of samples at which refusals were holding up the work.
    throttled: u32,
}

/// Tracks the lag of one subscription, and decides whether it keeps growing while the sink refuses records.
#[derive(Debug, Default)]
pub(crate) struct LagTrend {
    last_sample: LagSample,
    window: Option<LagWindow>,
    /// The minima of the last [`MIN_WINDOWS`] complete windows, oldest first.
    minima: VecDeque<Lag>,
    /// The number of consecutive complete windows that showed growth and were throttled for at least a quarter of their
    /// samples.
    growing_windows: u32,
    is_falling_behind: bool,
}

impl LagTrend {
    /// Adds the lag sample of one watchdog check, and updates whether the subscription keeps falling behind an
    /// overloaded sink. `has_refused` is whether a refused record is waiting for the sink.
    pub(crate) fn record(&mut self, sample: LagSample, has_refused: bool, now: Instant) {
        if let Some(window) = self.window.take_if(|window| now - window.start >= WINDOW) {
            self.complete_window(&window);
        }
        let window = self.window.get_or_insert(LagWindow { start: now, min_lag: sample.lag, samples: 0, throttled: 0 });
        window.min_lag = window.min_lag.min(sample.lag);
        window.samples += 1;
        window.throttled += u32::from(has_refused && sample.has_significant_refusals(self.last_sample));
        let is_level = self.minima.front().is_some_and(|oldest| sample.lag.sum <= oldest.sum + MIN_WINDOWS * TOLERANCE);
        if self.is_falling_behind && is_level {
            (self.growing_windows, self.is_falling_behind) = (0, false);
        }
        self.last_sample = sample;
    }

    /// Evaluates a finished window, and stores its minimum.
    ///
    /// The subscription counts as falling behind after [`MIN_WINDOWS`] consecutive windows that were throttled and
    /// showed growth. A window that was not throttled clears the condition. A window is throttled if an overloaded
    /// sink's refusals held up the work in at least a quarter of its samples.
    fn complete_window(&mut self, window: &LagWindow) {
        let has_grown = self.minima.back().is_some_and(|previous| window.min_lag.exceeds(*previous));
        let was_throttled = 4 * window.throttled >= window.samples;
        self.growing_windows = if has_grown && was_throttled { self.growing_windows + 1 } else { 0 };
        self.is_falling_behind = was_throttled && (self.is_falling_behind || self.growing_windows >= MIN_WINDOWS);
        if self.minima.len() == MIN_WINDOWS as usize {
            self.minima.pop_front();
        }
        self.minima.push_back(window.min_lag);
    }

    /// Returns whether the lag has kept growing for minutes while the sink refused records.
    pub(crate) fn is_falling_behind(&self) -> bool {
        self.is_falling_behind
    }

    /// Returns the largest lag of any shard in the last sample.
    pub(crate) fn lag(&self) -> Duration {
        self.last_sample.lag.max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lags of two shards at a second, in seconds.
    type Lags = fn(u64) -> [u64; 2];

    /// The acks and the refusals in a second, and whether a refused record is waiting.
    type Traffic = fn(u64) -> (u64, u64, bool);

    const GROWING: Lags = |at| [at / 4; 2];
    const AT_LIMIT: Traffic = |_| (100, 30, true);

    /// The seconds within a quarter of an hour at which the verdict changes.
    fn changes(lags: Lags, traffic: Traffic) -> Vec<u64> {
        let (mut trend, start) = (LagTrend::default(), Instant::now());
        let mut counters = LagSample::default();
        let is_change = |at: &u64| {
            let (acked, refused, has_refused) = traffic(*at);
            counters = counters.merge(LagSample::new(Duration::ZERO, acked, refused));
            let shards = lags(*at).map(|lag| LagSample::new(Duration::from_secs(lag), 0, 0));
            let (sample, before) = (shards.into_iter().fold(counters, LagSample::merge), trend.is_falling_behind());
            trend.record(sample, has_refused, start + Duration::from_secs(*at));
            trend.is_falling_behind() != before
        };
        (0..900).filter(is_change).collect()
    }

    // B13
    #[test]
    fn the_lag_must_grow_for_three_minutes_in_a_row() {
        let table: [(&str, Lags, &[u64]); 12] = [
            ("steady growth", GROWING, &[240]),
            ("3 s a minute", |at| [at / 20; 2], &[240]),
            ("2 s a minute", |at| [at / 30; 2], &[]),
            ("one shard only", |at| [at / 4, 0], &[240]),
            ("a rising sawtooth", |at| [at / 2 + at % 25; 2], &[240]),
            ("a level sawtooth", |at| [100 + at % 170; 2], &[]),
            ("catching up", |at| [900 - at; 2], &[]),
            ("one shard waits while the other catches up", |at| [2_000 + at, 2_000 - 2 * at], &[]),
            ("a jump", |at| [if at < 100 { 0 } else { 200 }; 2], &[]),
            ("growth that levels off", |at| [at.min(400) / 4; 2], &[240, 600]),
            ("growth with a level minute", |at| [(at.min(300) + at.saturating_sub(380)) / 4; 2], &[240]),
            ("a recovery and a relapse", |at| [at % 430 / 4; 2], &[240, 430, 660, 860]),
        ];
        for (name, lags, expected) in table {
            assert_eq!(changes(lags, AT_LIMIT), expected, "{name}");
        }
    }

    // B13
    #[test]
    fn refusals_must_hold_the_work_up_for_a_quarter_of_each_minute() {
        let table: [(&str, Traffic, &[u64]); 9] = [
            ("no refusals", |_| (0, 0, false), &[]),
            ("1 % of the acks", |_| (100, 1, true), &[240]),
            ("under 1 % of the acks", |_| (101, 1, true), &[]),
            ("15 s of each minute", |at| (100, 30, at % 60 < 15), &[240]),
            ("14 s of each minute", |at| (100, 30, at % 60 < 14), &[]),
            ("a quota per minute", |at| if at % 60 == 0 { (6_000, 32, true) } else { (0, 0, true) }, &[240]),
            ("one long wait amid successes", |at| (100, u64::from(at % 60 == 0), true), &[]),
            ("a burst of two minutes", |at| (100, 30, (60..180).contains(&at)), &[]),
            ("refusals that end", |at| (100, 30, at < 300), &[240, 360]),
        ];
        for (name, traffic, expected) in table {
            assert_eq!(changes(GROWING, traffic), expected, "{name}");
        }
    }
}
