//! Paces the retries of a step whose sink counts refused calls against its limit (B13). The logic is pure: callers pass
//! the time in.
//!
//! Normally, each refused batch retries on its own schedule. If a refusal uses up the limit, those retries make each
//! other fail, and a call is accepted only after a chance *gap* without refusals. The pacer watches for that: an
//! accepted call whose size and gap, if repeated, would yield much more than the step's measured throughput. It then
//! adopts that *pace*: refused batches take *turns*, each with a call of that size after that gap.
//!
//! **A pace lasts only while it beats the throughput without it.** Under any other kind of limit, the turns are refused
//! or yield no more, so the batches return to their own schedules, and the pacer waits longer before its next attempt.
//!
//! **An outage is no evidence for a pace.** Its last gap and its low throughput say nothing about the limit. So the
//! measurement omits its longest interval without an accepted call, and the call that ends that interval.
//!
//! **A gap that is too long cannot last.** The first turn, and then one turn in every few, *probes* with half the gap.
//! While probes are accepted, the gap keeps halving, so a wrong gap costs about its own length once a probe is due.
//!
//! **Only retries are paced,** so the step returns to full speed as soon as the sink does.

use std::mem;

use tokio::time::{Duration, Instant};

use crate::config::timing::{
    INITIAL_BATCH_BACKOFF, MAX_OVERLOAD_BACKOFF, MAX_PACE_DURATION, OVERLOAD_END_DELAY, THROUGHPUT_WINDOW,
};

/// The factor by which a pace must promise to exceed the measured throughput in order to be adopted.
const MIN_PROMISED_GAIN: f64 = 1.5;
/// The factor by which a pace must exceed that throughput in order to be kept.
const MIN_MEASURED_GAIN: f64 = 1.1;
/// The minimum number of refusals in a window. Fewer refusals may be a coincidence.
const MIN_REFUSALS_PER_WINDOW: u32 = 8;
/// The maximum number of times that failed paces double the window.
const MAX_WINDOW_DOUBLINGS: u32 = 4;
/// The number of accepted turns between a refused probe and the next probe.
const TURNS_PER_PROBE: u32 = 8;
/// The number of accepted turns after which a pace tries a larger call again. A refused try wastes a turn.
const TURNS_PER_GROWTH: u32 = 20;

/// The pacer's view of a call, as of its start.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartedCall {
    at: Instant,
    /// The time since the step's last refusal.
    gap: Duration,
    is_retry: bool,
    /// Whether the call is a paced retry.
    is_turn: bool,
}

/// A call size, and the gap without refusals after which the sink has accepted it.
#[derive(Clone, Copy, Debug)]
struct Sample {
    items: usize,
    gap: Duration,
    /// The items per second that repeating the gap and the call would yield.
    rate: f64,
}

/// A period that ends with an accepted call.
#[derive(Clone, Copy, Debug, Default)]
struct Interval {
    duration: Duration,
    accepted_items: f64,
    best: Option<Sample>,
}

/// A period of overload in which the throughput is measured.
#[derive(Clone, Copy, Debug)]
struct Window {
    since: Instant,
    refusals: u32,
    /// The start of the current interval, in which no call has been accepted yet.
    interval_since: Instant,
    /// The longest interval between accepted calls, which may have been an outage.
    longest: Interval,
    /// The sum of the other intervals.
    others: Interval,
}

/// How a pace speeds up after an accepted turn. A refused turn moves on to the next phase, and an accepted turn of a
/// larger size returns to the first phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Doubling the size, because small calls would waste a limit on the number of calls.
    GrowingCalls,
    /// Shortening the gap quickly.
    ShorteningGap,
    /// Shortening the gap slowly, in case the limit rises.
    Steady,
}

/// The size of each turn, and the gap between a refusal and the next turn.
#[derive(Clone, Copy, Debug)]
struct Pace {
    items: usize,
    gap: Duration,
    phase: Phase,
    /// The largest size that the sink has accepted at this pace, and the shortest gap that sufficed for that size.
    proven_items: usize,
    proven_gap: Duration,
    /// The number of accepted turns before the next probe.
    turns_until_probe: u32,
    /// The number of accepted turns since the size last grew.
    turns_at_size: u32,
    since: Instant,
    /// The items per second that the step achieved without the pace.
    baseline: f64,
}

/// Decides whether the refused batches of a step take turns, and at which pace.
#[derive(Debug, Default)]
pub(super) struct RetryPacer {
    pace: Option<Pace>,
    window: Option<Window>,
    /// The number of consecutive paces that did not help. Each doubles the window before the next pace.
    failed_paces: u32,
    refused_at: Option<Instant>,
    /// When the first call after the last refusal was accepted.
    accepted_at: Option<Instant>,
    turn_at: Option<Instant>,
    /// The largest recent call that the sink has accepted directly after a refusal, and when. Calls of that size need
    /// no gap.
    accepted_without_gap: Option<(usize, Instant)>,
}

impl RetryPacer {
    /// Returns the number of items in a retry, or `None` if retries are not paced.
    pub(super) fn items_per_turn(&self) -> Option<usize> {
        self.pace.map(|pace| pace.items)
    }

    /// Returns when a refused batch may retry, given that its own backoff ends at `backoff_end`.
    pub(super) fn retry_time(&self, backoff_end: Instant) -> Instant {
        let gap_end = self.pace.zip(self.refused_at.max(self.turn_at)).map(|(pace, since)| since + pace.next_gap());
        gap_end.map_or(backoff_end, |end| end.max(backoff_end))
    }

    /// Records the start of a call. `is_retry` is true if the batch's previous call was refused.
    pub(super) fn on_call_start(&mut self, is_retry: bool, now: Instant) -> StartedCall {
        // A sink that has accepted calls for a while without a refusal is no longer at its limit.
        if self.accepted_at.is_some_and(|at| now > at + OVERLOAD_END_DELAY) {
            self.pace = None;
            self.window = None;
        }
        let is_turn = is_retry && self.pace.is_some();
        if is_turn {
            self.turn_at = Some(now);
        }
        let gap = self.refused_at.map_or(Duration::MAX, |at| now - at);
        StartedCall { at: now, gap, is_retry, is_turn }
    }

    /// Records that the sink has accepted `items` items of a call.
    pub(super) fn on_accepted(&mut self, call: StartedCall, items: usize, now: Instant) {
        self.accepted_at.get_or_insert(now);
        if call.gap < INITIAL_BATCH_BACKOFF && items >= self.items_without_gap(now) {
            self.accepted_without_gap = Some((items, now));
            self.pace.take_if(|pace| pace.proven_items <= items);
        }
        let Some(window) = &mut self.window else { return };
        let count = f64::from(u32::try_from(items).unwrap_or(u32::MAX));
        let sample = (call.gap <= MAX_OVERLOAD_BACKOFF).then(|| {
            let rate = count / (call.gap + (now - call.at)).as_secs_f64();
            Sample { items, gap: call.gap, rate }
        });
        window.end_interval(count, sample, now);
        if call.is_turn {
            self.pace = self.pace.map(|pace| pace.after_accepted_turn(call, items));
        }
    }

    /// Records that the sink has refused a whole call. `retry_after` is the delay that it requested, or zero.
    pub(super) fn on_refused(&mut self, call: StartedCall, retry_after: Duration, now: Instant) {
        self.refused_at = Some(now);
        self.accepted_at = None;
        if let Some(pace) = self.pace.filter(|_| call.is_turn) {
            self.pace = pace.after_refused_turn(call);
            if self.pace.is_none() {
                self.abandon_pace();
            }
        }
        let window = self.window.get_or_insert(Window::new(now));
        // A pace cannot help a retry that already had the gap that the sink requested.
        if self.pace.is_some() || retry_after.is_zero() || call.is_retry && call.gap < retry_after {
            window.refusals = window.refusals.saturating_add(1);
        }
        let is_long_enough = match self.pace {
            Some(_) => now >= window.since + THROUGHPUT_WINDOW,
            None => window.others.duration >= THROUGHPUT_WINDOW * (1 << self.failed_paces.min(MAX_WINDOW_DOUBLINGS)),
        };
        if is_long_enough && window.refusals >= MIN_REFUSALS_PER_WINDOW {
            let window = *window;
            self.end_window(window, now);
        }
    }

    /// Adopts, keeps or ends a pace according to the throughput in `window`, and starts the next window.
    fn end_window(&mut self, window: Window, now: Instant) {
        self.window = Some(Window::new(now));
        match self.pace {
            None => {
                let Interval { duration, accepted_items, best } = window.others;
                let baseline = accepted_items / duration.as_secs_f64();
                self.pace = best
                    .filter(|best| best.items > self.items_without_gap(now))
                    .filter(|best| best.rate >= MIN_PROMISED_GAIN * baseline)
                    .map(|best| Pace::new(best, baseline, now));
            }
            Some(pace) if window.throughput(now) < MIN_MEASURED_GAIN * pace.baseline => self.abandon_pace(),
            // The limit may have changed, so measure the baseline again.
            Some(pace) if now >= pace.since + MAX_PACE_DURATION => {
                self.pace = None;
                self.failed_paces = 0;
            }
            Some(_) => {}
        }
    }

    /// Returns the size up to which calls have recently needed no gap.
    fn items_without_gap(&self, now: Instant) -> usize {
        self.accepted_without_gap.filter(|(_, at)| now < *at + MAX_PACE_DURATION).map_or(0, |(items, _)| items)
    }

    /// Ends a pace that did not help.
    fn abandon_pace(&mut self) {
        self.pace = None;
        self.window = None;
        self.failed_paces = self.failed_paces.saturating_add(1);
    }
}

impl Window {
    fn new(now: Instant) -> Self {
        let empty = Interval::default();
        Self { since: now, refusals: 0, interval_since: now, longest: empty, others: empty }
    }

    /// Ends the current interval with an accepted call.
    fn end_interval(&mut self, accepted_items: f64, sample: Option<Sample>, now: Instant) {
        let mut interval = Interval { duration: now - self.interval_since, accepted_items, best: sample };
        self.interval_since = now;
        if interval.duration > self.longest.duration {
            mem::swap(&mut interval, &mut self.longest);
        }
        self.others.duration += interval.duration;
        self.others.accepted_items += interval.accepted_items;
        self.others.best = self.others.best.into_iter().chain(interval.best).max_by(|a, b| a.rate.total_cmp(&b.rate));
    }

    /// Returns the accepted items per second over the whole window.
    fn throughput(&self, now: Instant) -> f64 {
        (self.longest.accepted_items + self.others.accepted_items) / (now - self.since).as_secs_f64()
    }
}

impl Pace {
    fn new(Sample { items, gap, .. }: Sample, baseline: f64, now: Instant) -> Self {
        Self {
            items,
            gap: with_margin(gap),
            phase: Phase::GrowingCalls,
            proven_items: items,
            proven_gap: gap,
            turns_until_probe: 0,
            turns_at_size: 0,
            since: now,
            baseline,
        }
    }

    /// Returns the gap before the next turn.
    fn next_gap(self) -> Duration {
        if self.turns_until_probe == 0 { self.gap / 2 } else { self.gap }
    }

    /// Returns whether a turn was a probe. The batch's own backoff can delay a turn until it is an ordinary one.
    fn is_probe(self, call: StartedCall) -> bool {
        self.turns_until_probe == 0 && call.gap < self.gap
    }

    /// Returns the faster pace that follows an accepted turn of `items` items.
    fn after_accepted_turn(mut self, call: StartedCall, items: usize) -> Self {
        let is_probe = self.is_probe(call);
        self.turns_until_probe = self.turns_until_probe.saturating_sub(1);
        // The remainder of a batch may need a shorter gap than a full call.
        if items < self.proven_items {
            return self;
        }
        // A long `Retry-After` can delay a turn far beyond the gap, and must not become the gap of other batches.
        let longest_gap = if items > self.proven_items { MAX_OVERLOAD_BACKOFF } else { self.proven_gap };
        self.proven_gap = call.gap.min(longest_gap);
        if items > self.proven_items {
            self.phase = Phase::GrowingCalls;
        }
        self.proven_items = items;
        if is_probe {
            self.gap = with_margin(call.gap);
        }
        // The limit on the size may have risen, and no shorter gap would reveal that under a limit on calls.
        self.turns_at_size += 1;
        let may_grow = self.phase == Phase::GrowingCalls || self.turns_at_size >= TURNS_PER_GROWTH;
        if may_grow && items >= self.items {
            self.items = 2 * items;
            self.turns_at_size = 0;
            return self;
        }
        match self.phase {
            Phase::GrowingCalls | Phase::ShorteningGap => self.gap = self.gap * 7 / 8,
            Phase::Steady => self.gap = self.gap * 127 / 128,
        }
        self
    }

    /// Returns the slower pace that follows a refused turn. Returns `None` if the sink has accepted such a turn before,
    /// because the gap then does not decide whether a call is accepted.
    fn after_refused_turn(mut self, call: StartedCall) -> Option<Self> {
        if self.is_probe(call) {
            self.turns_until_probe = TURNS_PER_PROBE;
            return Some(self);
        }
        if self.items > self.proven_items {
            self.items = self.proven_items;
            if self.phase == Phase::GrowingCalls {
                self.phase = Phase::ShorteningGap;
            }
            self.gap = self.gap.max(self.proven_gap);
            return Some(self);
        }
        if call.gap >= with_margin(self.proven_gap) {
            return None;
        }
        self.gap = (self.gap * 8 / 7).max(self.proven_gap).min(MAX_OVERLOAD_BACKOFF);
        self.phase = Phase::Steady;
        Some(self)
    }
}

/// Returns a gap that suffices despite jitter in the latency, given that `gap` has sufficed once.
fn with_margin(gap: Duration) -> Duration {
    (gap * 17 / 16).min(MAX_OVERLOAD_BACKOFF)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pacer, and the time at which its last call ended. Calls take no time.
    struct PacedStep(RetryPacer, Instant);

    impl PacedStep {
        /// Makes a retry after a gap of `millis`, of which the sink accepts `items`.
        fn retry(&mut self, millis: u64, items: usize, retry_after: Duration) {
            self.1 += Duration::from_millis(millis);
            let call = self.0.on_call_start(true, self.1);
            match items {
                0 => self.0.on_refused(call, retry_after, self.1),
                _ => self.0.on_accepted(call, items, self.1),
            }
        }

        /// Plays intervals of the given `seconds`. Each has `refusals`, and then 10 items are accepted after a gap of
        /// `millis`.
        fn after_intervals(seconds: &[u64], refusals: u64, millis: u64, retry_after: Duration) -> Self {
            let mut step = Self(RetryPacer::default(), Instant::now());
            step.retry(0, 0, retry_after);
            for seconds in seconds {
                (0..refusals).for_each(|_| step.retry(1_000 * seconds / refusals, 0, retry_after));
                step.retry(millis, 10, retry_after);
                step.retry(0, 0, retry_after);
            }
            step
        }

        /// Plays a window of two intervals, and a refused probe.
        fn after_window(refusals: u64, millis: u64, retry_after: Duration) -> Self {
            let mut step = Self::after_intervals(&[5, 5], refusals, millis, retry_after);
            step.retry(425, 0, retry_after);
            step
        }

        /// Returns the size of a turn and the milliseconds until it, if retries are paced.
        fn pace(&self) -> Option<(usize, u128)> {
            Some((self.0.items_per_turn()?, (self.0.retry_time(self.1) - self.1).as_millis()))
        }
    }

    // B13
    #[test]
    fn a_pace_is_adopted_only_if_many_early_retries_fail_and_a_gap_helps() {
        // The refusals, the gap before the accepted call and `Retry-After` in milliseconds, and the pace.
        let table = [
            (10, 800, 0, Some((10, 850))),
            (10, 800, 1_000, Some((10, 850))),
            (10, 800, 400, None),
            (1, 800, 0, None),
            (10, 10, 0, None),
            (10, 4_100, 0, None),
        ];
        for row @ (refusals, gap, retry_after, expected) in table {
            let step = PacedStep::after_window(refusals, gap, Duration::from_millis(retry_after));
            assert_eq!(step.pace(), expected, "{row:?}");
        }
    }

    // B13
    #[test]
    fn a_single_outage_yields_no_pace() {
        let table: [(&[u64], bool); 4] = [(&[60], false), (&[60, 1], false), (&[1, 60], false), (&[60, 5], true)];
        for (seconds, is_paced) in table {
            let step = PacedStep::after_intervals(seconds, 10, 800, Duration::ZERO);
            assert_eq!(step.pace().is_some(), is_paced, "{seconds:?}");
        }
    }

    // B13
    #[test]
    fn a_needless_gap_shrinks_until_the_pace_ends() {
        let mut step = PacedStep::after_intervals(&[8, 8], 10, 3_600, Duration::ZERO);
        let began = step.1;
        while let Some((items, gap)) = step.pace() {
            step.retry(u64::try_from(gap).unwrap(), items.min(100), Duration::ZERO);
            let call = step.0.on_call_start(false, step.1);
            step.0.on_refused(call, Duration::ZERO, step.1);
            assert!(step.1 < began + THROUGHPUT_WINDOW);
        }
    }

    // B13
    #[test]
    fn a_pace_speeds_up_until_a_refusal_and_ends_if_a_proven_turn_is_refused() {
        // Whether each turn is accepted (a) or refused (r), and the pace afterwards.
        let table = [
            ("r", None),
            ("aa", Some((40, 850))),
            ("aar", Some((20, 850))),
            ("aara", Some((20, 743))),
            ("aarar", Some((20, 850))),
            ("aararrr", None),
        ];
        for (answers, expected) in table {
            let mut step = PacedStep::after_window(10, 800, Duration::ZERO);
            for answer in answers.chars() {
                let (items, gap) = step.pace().unwrap();
                step.retry(u64::try_from(gap).unwrap(), if answer == 'a' { items } else { 0 }, Duration::ZERO);
                // The batch's next call follows an accepted turn immediately, and is refused.
                if answer == 'a' {
                    let call = step.0.on_call_start(false, step.1);
                    step.0.on_refused(call, Duration::ZERO, step.1);
                }
            }
            assert_eq!(step.pace(), expected, "{answers}");
        }
    }

    // B13
    #[test]
    fn a_pace_tries_a_larger_call_again_after_many_accepted_turns() {
        let turn = |pace: Pace| StartedCall { at: pace.since, gap: pace.gap, is_retry: true, is_turn: true };
        let sample = Sample { items: 10, gap: Duration::from_millis(800), rate: 12.5 };
        let mut pace = Pace::new(sample, 1.0, Instant::now());
        pace = pace.after_accepted_turn(turn(pace), 10);
        pace = pace.after_refused_turn(turn(pace)).unwrap();
        for _ in 0..TURNS_PER_GROWTH {
            assert_eq!(pace.items, 10);
            pace = pace.after_accepted_turn(turn(pace), 10);
        }
        assert_eq!(pace.items, 20);
    }

    // B13
    #[test]
    fn a_pace_ends_if_a_call_of_its_size_needs_no_gap() {
        for (items, is_paced) in [(9, true), (10, false)] {
            let mut step = PacedStep::after_window(10, 800, Duration::ZERO);
            step.retry(10, items, Duration::ZERO);
            assert_eq!(step.pace().is_some(), is_paced, "{items}");
        }
    }

    // B13
    #[test]
    fn a_late_turn_does_not_lengthen_the_gap_beyond_the_maximum_backoff() {
        let mut step = PacedStep::after_window(10, 800, Duration::ZERO);
        step.retry(60_000, 20, Duration::ZERO);
        step.retry(850, 0, Duration::ZERO);
        assert_eq!(step.pace(), Some((20, MAX_OVERLOAD_BACKOFF.as_millis())));
    }

    // B13
    #[test]
    fn a_pace_ends_once_the_sink_stops_refusing() {
        let mut step = PacedStep::after_window(10, 800, Duration::ZERO);
        for is_paced in [true, true, false] {
            step.retry(850, 10, Duration::ZERO);
            assert_eq!(step.pace().is_some(), is_paced);
        }
    }

    // B13
    #[test]
    fn a_pace_ends_if_it_yields_no_more_than_the_baseline() {
        let mut step = PacedStep::after_window(10, 800, Duration::ZERO);
        for _ in 1..MIN_REFUSALS_PER_WINDOW {
            assert!(step.pace().is_some());
            step.retry(850, 1, Duration::ZERO);
            let call = step.0.on_call_start(false, step.1);
            step.0.on_refused(call, Duration::ZERO, step.1);
        }
        assert_eq!(step.pace(), None);
    }
}
