//! Decides how many items a step keeps waiting so that it does not run out of work (B11). The logic is pure: callers
//! pass the time in.
//!
//! While a step is full, the subscription holds back and the upstream steps run empty. They then need the duration of
//! one call before they yield again. So a step keeps as many items waiting as it consumes in that time, but no more
//! than the upstream steps have been observed to hold. A step directly after its subscription prefetches nothing, and
//! neither does a step whose calls hang.

use tokio::time::{Duration, Instant};

/// How long the prefetched items should last.
const RATE_WINDOW: Duration = Duration::from_secs(5);

pub(crate) const MAX_ITEMS: usize = 1_000;

/// The counters from which the prefetch target is computed. Updating them does not read the clock.
#[derive(Debug, Default)]
pub(crate) struct Prefetch {
    /// The number of consecutive *late* items, which arrived although their supply was stopped.
    late_streak: usize,
    /// The longest `late_streak` so far.
    max_late_streak: usize,
    window_start: Option<Instant>,
    current_window_calls: usize,
    /// The number of calls that ended in the previous window, scaled to [`RATE_WINDOW`].
    previous_window_calls: usize,
}

impl Prefetch {
    /// Records the arrival of `items` items. `is_late` means that they arrived although their supply was stopped, so
    /// upstream steps must have been holding them. The longest streak of late items caps how many items the step
    /// prefetches.
    #[inline]
    pub(crate) fn record_arrival(&mut self, items: usize, is_late: bool) {
        if is_late {
            self.late_streak += items;
            self.max_late_streak = self.max_late_streak.max(self.late_streak);
        } else {
            self.reset_late_streak();
        }
    }

    pub(crate) fn late_streak(&self) -> usize {
        self.late_streak
    }

    /// Ends the streak of late items, because the supply has resumed.
    pub(crate) fn reset_late_streak(&mut self) {
        self.late_streak = 0;
    }

    #[inline]
    pub(crate) fn record_completion(&mut self) {
        self.current_window_calls = self.current_window_calls.wrapping_add(1);
    }

    /// Returns how many items a step keeps waiting, so that it does not run out of work while the upstream steps
    /// restart after backpressure. This is the number of calls that end per [`RATE_WINDOW`], capped by [`MAX_ITEMS`]
    /// and by the longest streak of late items, which arrived although their supply was stopped.
    pub(crate) fn target_items(&mut self, now: impl FnOnce() -> Instant) -> usize {
        if self.max_late_streak == 0 {
            return 0;
        }
        let now = now();
        let elapsed = now - *self.window_start.get_or_insert(now);
        if elapsed >= RATE_WINDOW {
            let in_window = self.current_window_calls as u128 * RATE_WINDOW.as_millis() / elapsed.as_millis();
            self.previous_window_calls = usize::try_from(in_window).unwrap_or(MAX_ITEMS);
            self.current_window_calls = 0;
            self.window_start = Some(now);
        }
        self.current_window_calls.max(self.previous_window_calls).min(self.max_late_streak).min(MAX_ITEMS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B11
    #[test]
    fn the_lead_follows_the_calls_up_to_what_the_earlier_steps_hold() {
        let (mut lead, start) = (Prefetch::default(), Instant::now());
        // The second; the late items in a row and the calls that have ended since the row before; the lead.
        let table = [
            (0, 0, 3, 0),
            (0, 10, 0, 3),
            (1, 0, 5, 8),
            (5, 4, 12, 10),
            (9, 64, 2, 20),
            (10, 0, 0, 2),
            (60, 0, 500, 50),
            (61, 2_000, 5_000, 1_000),
            (900, 0, 0, 29),
        ];
        for (second, late, ended, expected) in table {
            lead.record_arrival(1, false);
            lead.record_arrival(late, true);
            (0..ended).for_each(|_| lead.record_completion());
            assert_eq!(lead.target_items(|| start + Duration::from_secs(second)), expected, "at {second} s");
        }
    }
}
