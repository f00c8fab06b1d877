//! How many items a step keeps waiting so that it does not run dry (B11): pure, with the time passed in.
//!
//! The steps before a full one empty while the subscription holds back, and need the time of one of their calls to
//! yield again. So a step keeps as many items waiting as it takes in that time, but no more than those steps have been
//! seen to hold. Directly behind its subscription it keeps none, and neither does a step whose calls hang.

use tokio::time::{Duration, Instant};

/// The time that the waiting items last: the longest call of a `map_retrying`, by default.
const RATE_WINDOW: Duration = Duration::from_secs(5);

/// The most items that wait for this reason.
pub(crate) const MAX_ITEMS: usize = 1_000;

/// The counts from which the lead follows. Counting reads no clock.
#[derive(Debug, Default)]
pub(crate) struct Prefetch {
    /// How many items in a row have come although their supply was stopped, and the most ever.
    late_streak: usize,
    max_late_streak: usize,
    /// When the current window began, and how many calls have ended in it and in the one before.
    window_start: Option<Instant>,
    current_window_calls: usize,
    previous_window_calls: usize,
}

impl Prefetch {
    /// Notes so many items, and whether their supply was stopped when they came.
    #[inline]
    pub(crate) fn record_arrival(&mut self, items: usize, is_late: bool) {
        if is_late {
            self.late_streak += items;
            self.max_late_streak = self.max_late_streak.max(self.late_streak);
        } else {
            self.reset_late_streak();
        }
    }

    /// How many items in a row have come although their supply was stopped.
    pub(crate) fn late_streak(&self) -> usize {
        self.late_streak
    }

    /// Notes that the supply is no longer stopped.
    pub(crate) fn reset_late_streak(&mut self) {
        self.late_streak = 0;
    }

    #[inline]
    pub(crate) fn record_completion(&mut self) {
        self.current_window_calls = self.current_window_calls.wrapping_add(1);
    }

    /// How many items to keep waiting.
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
