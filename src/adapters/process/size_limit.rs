//! Remembers the size up to which a sink takes calls, so that each batch need not search for it (A8, B13). The logic is
//! pure.
//!
//! **A call was too large if it failed, and all its items were then written in smaller calls.** A passing fault looks
//! the same, so the limit applies only once that has happened twice, with no success of that size in between.
//!
//! **A limit is never final.** Calls first close in on it from below. After that, an occasional call is twice as large,
//! and its success removes the limit.

/// The number of full calls before the first call that tests whether the limit still exists. It comes soon, because an
/// outage or a few heavy items can look like a limit too.
const FIRST_TEST_INTERVAL: u32 = 2;

/// The same after a timeout, which makes a test expensive.
const FIRST_TEST_INTERVAL_AFTER_TIMEOUT: u32 = 8;

/// The number to which failed tests double that interval. A test wastes a call, which may last a whole timeout.
const MAX_TEST_INTERVAL: u32 = 256;

/// Calls stop closing in on the limit once less than this fraction of their size can be gained.
const PRECISION: usize = 8;

/// What the calls so far have shown about a limit on their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SizeLimit {
    #[default]
    None,
    Suspected {
        fits: usize,
        too_large: usize,
    },
    Known {
        fits: usize,
        too_large: usize,
        test_interval: u32,
        calls_until_test: u32,
    },
}

impl SizeLimit {
    /// Returns the maximum size of the next call, which may be a test.
    pub(super) fn max_items(self) -> usize {
        match self {
            Self::None | Self::Suspected { .. } => usize::MAX,
            Self::Known { too_large, calls_until_test: 0, .. } => 2 * too_large,
            Self::Known { fits, too_large, .. } if too_large - fits > fits / PRECISION => fits.midpoint(too_large),
            Self::Known { fits, .. } => fits,
        }
    }

    /// Returns the size that is known to fit, or `None` if no limit is known.
    pub(super) fn fits(self) -> Option<usize> {
        if let Self::Known { fits, .. } = self { Some(fits) } else { None }
    }

    /// Returns the maximum size of a call during a search, which should not fail because of its size.
    pub(super) fn max_items_in_search(self) -> usize {
        match self {
            Self::Known { fits, calls_until_test: 1.., .. } => fits,
            _ => self.max_items(),
        }
    }

    /// Records that a call of `sent` items has failed, for a cause that is not known yet. That uses up a test.
    pub(super) fn on_failed(&mut self, sent: usize) {
        if let Self::Known { too_large, test_interval, calls_until_test: calls @ 0, .. } = self
            && sent >= *too_large
        {
            *test_interval = MAX_TEST_INTERVAL.min(2 * *test_interval);
            *calls = *test_interval;
        }
    }

    /// Records that the sink has taken a whole call of `sent` items.
    pub(super) fn on_written(&mut self, sent: usize) {
        match self {
            Self::Suspected { too_large, .. } if sent >= *too_large => *self = Self::None,
            Self::Known { too_large, .. } if sent >= *too_large => *self = Self::None,
            Self::Known { fits, calls_until_test, .. } if sent >= *fits => {
                (*fits, *calls_until_test) = (sent, calls_until_test.saturating_sub(1));
            }
            Self::None | Self::Suspected { .. } | Self::Known { .. } => {}
        }
    }

    /// Records that a call of `failed` items was too large, and that a call of `written` items, which is less, was not.
    pub(super) fn on_too_large(&mut self, failed: usize, written: usize) {
        match self {
            Self::None => *self = Self::Suspected { fits: written, too_large: failed },
            Self::Suspected { .. } => *self = Self::known(written, failed, FIRST_TEST_INTERVAL),
            // A size that has fitted may have met a passing fault. Without a test, such faults would shrink the calls
            // further and further.
            Self::Known { fits, .. } if failed <= *fits => *self = Self::known(written, failed, 0),
            Self::Known { too_large, .. } => *too_large = failed.min(*too_large),
        }
    }

    /// Like [`on_too_large`](Self::on_too_large), for a call that has timed out. Confirming the limit or closing in on
    /// it would cost further timeouts, so the size that has fitted applies at once.
    pub(super) fn on_too_slow(&mut self, failed: usize, written: usize) {
        match *self {
            Self::None | Self::Suspected { .. } => self.assume(written),
            Self::Known { fits, .. } if failed <= fits => {
                *self = Self::known(written, written + 1, FIRST_TEST_INTERVAL);
            }
            Self::Known { .. } => self.on_too_large(failed, written),
        }
    }

    /// Limits the calls to `items`, unless they are smaller already, until a test shows that larger calls succeed.
    pub(super) fn assume(&mut self, items: usize) {
        let (fits, interval) = (items.min(self.fits().unwrap_or(items)), FIRST_TEST_INTERVAL_AFTER_TIMEOUT);
        *self = Self::Known { fits, too_large: fits + 1, test_interval: interval, calls_until_test: interval };
    }

    /// Records that the sink has taken `accepted` items of a call, and refused the others. Only a number that repeats
    /// is a limit on the size. Under a limit on the rate, it varies.
    pub(super) fn on_partly_written(&mut self, accepted: usize) {
        match *self {
            Self::Known { fits, too_large, .. } if fits == accepted && too_large == fits + 1 => {
                self.on_failed(too_large);
            }
            Self::Suspected { fits, .. } | Self::Known { fits, .. } if fits == accepted => {
                *self = Self::known(fits, fits + 1, FIRST_TEST_INTERVAL);
            }
            _ => *self = Self::Suspected { fits: accepted, too_large: accepted + 1 },
        }
    }

    fn known(fits: usize, too_large: usize, calls_until_test: u32) -> Self {
        Self::Known { fits, too_large, test_interval: FIRST_TEST_INTERVAL, calls_until_test }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size of each call to a sink that takes `limit` items, and whose backlog has chunks of 500.
    fn sizes(size_limit: &mut SizeLimit, limit: usize, calls: usize) -> Vec<usize> {
        let call = |_| {
            let sent = size_limit.max_items().min(500);
            if sent <= limit {
                size_limit.on_written(sent);
            } else {
                size_limit.on_failed(sent);
                size_limit.on_too_large(sent, size_limit.fits().unwrap_or(63).min(limit));
            }
            sent
        };
        (0..calls).map(call).collect()
    }

    // A8
    #[test]
    fn calls_close_in_on_a_limit_and_test_it_now_and_then() {
        let mut limit = SizeLimit::None;
        assert_eq!(sizes(&mut limit, 100, 9), [500, 500, 281, 172, 117, 90, 103, 96, 206]);
        let later = sizes(&mut limit, 100, 1_030);
        let intervals: Vec<_> = later.split(|size| *size == 206).map(<[_]>::len).collect();
        assert_eq!(intervals, [4, 8, 16, 32, 64, 128, 256, 256, 256, 1]);
        assert_eq!(sizes(&mut limit, 500, 258)[254..], [96, 206, 500, 500]);
    }

    // A8
    #[test]
    fn a_passing_fault_leaves_no_limit() {
        let mut limit = SizeLimit::None;
        for _ in 0..2 {
            limit.on_too_large(500, 250);
            assert_eq!(sizes(&mut limit, 500, 1), [500]);
        }
        limit = SizeLimit::known(250, 260, 9);
        limit.on_too_large(250, 125);
        assert_eq!(sizes(&mut limit, 500, 2), [500, 500]);
    }

    // A8
    #[test]
    fn one_timeout_sets_a_limit_until_the_first_test() {
        let mut limit = SizeLimit::None;
        limit.on_too_slow(500, 250);
        assert_eq!(sizes(&mut limit, 500, 10), [&[250; 8][..], &[500, 500]].concat());
    }

    // B13
    #[test]
    fn a_partial_write_is_a_limit_only_if_its_size_repeats() {
        let table: [(&[usize], _); 4] = [(&[50], None), (&[50, 50], Some(50)), (&[50, 40], None), (&[50, 50, 7], None)];
        for (accepted, fits) in table {
            let mut limit = SizeLimit::None;
            for accepted in accepted {
                limit.on_partly_written(*accepted);
            }
            assert_eq!(limit.fits(), fits, "{accepted:?}");
        }
    }
}
