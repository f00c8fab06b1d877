//! How many items a step keeps waiting so that it does not run dry (B11): pure, with the time passed in.
//!
//! The steps before a full one empty while the subscription holds back, and need the time of one of their calls to
//! yield again. So a step keeps as many items waiting as it takes in that time, but no more than those steps have been
//! seen to hold. Directly behind its subscription it keeps none, and neither does a step whose calls hang.

use tokio::time::{Duration, Instant};

/// The time that the waiting items last: the longest call of a `map_retrying`, by default.
const WINDOW: Duration = Duration::from_secs(5);

/// The most items that wait for this reason.
pub(crate) const MOST: usize = 1_000;

/// The counts from which the lead follows. Counting reads no clock.
#[derive(Debug, Default)]
pub(crate) struct Lead {
    /// How many items in a row have come although their supply was stopped, and the most ever.
    late: usize,
    most_late: usize,
    /// When the current window began, and how many calls have ended in it and in the one before.
    since: Option<Instant>,
    current: usize,
    previous: usize,
}

impl Lead {
    /// Notes so many items, and whether their supply was stopped when they came.
    #[inline]
    pub(crate) fn arrived(&mut self, items: usize, is_late: bool) {
        if is_late {
            self.late += items;
            self.most_late = self.most_late.max(self.late);
        } else {
            self.end_run();
        }
    }

    /// How many items in a row have come although their supply was stopped.
    pub(crate) fn late(&self) -> usize {
        self.late
    }

    /// Notes that the supply is no longer stopped.
    pub(crate) fn end_run(&mut self) {
        self.late = 0;
    }

    #[inline]
    pub(crate) fn call_ended(&mut self) {
        self.current = self.current.wrapping_add(1);
    }

    /// How many items to keep waiting.
    pub(crate) fn items(&mut self, now: impl FnOnce() -> Instant) -> usize {
        if self.most_late == 0 {
            return 0;
        }
        let now = now();
        let elapsed = now - *self.since.get_or_insert(now);
        if elapsed >= WINDOW {
            let in_window = self.current as u128 * WINDOW.as_millis() / elapsed.as_millis();
            self.previous = usize::try_from(in_window).unwrap_or(MOST);
            self.current = 0;
            self.since = Some(now);
        }
        self.current.max(self.previous).min(self.most_late).min(MOST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B11
    #[test]
    fn the_lead_follows_the_calls_up_to_what_the_earlier_steps_hold() {
        let (mut lead, start) = (Lead::default(), Instant::now());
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
            lead.arrived(1, false);
            lead.arrived(late, true);
            (0..ended).for_each(|_| lead.call_ended());
            assert_eq!(lead.items(|| start + Duration::from_secs(second)), expected, "at {second} s");
        }
    }
}
