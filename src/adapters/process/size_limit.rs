//! Remembers the size up to which a sink takes calls, so that each batch need not search for it (A8, B13). The logic is
//! pure.
//!
//! **A call was too large if it failed, and all its items were then written in smaller calls.** A passing fault looks
//! the same, so the limit applies only once that has happened twice, with no success of that size in between.
//!
//! **A limit is never final.** Calls first close in on it from below. After that, an occasional call is twice as large,
//! and its success removes the limit.

/// The number of full calls between two calls that test whether the limit still exists. A test wastes one call.
const CALLS_PER_TEST: u32 = 32;

/// The same for the first test, which comes sooner because an outage can look like a limit too.
const CALLS_BEFORE_FIRST_TEST: u32 = 2;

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
        if let Self::Known { too_large, calls_until_test: calls @ 0, .. } = self
            && sent >= *too_large
        {
            *calls = CALLS_PER_TEST;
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
        *self = match *self {
            Self::None => Self::Suspected { fits: written, too_large: failed },
            Self::Suspected { .. } => {
                Self::Known { fits: written, too_large: failed, calls_until_test: CALLS_BEFORE_FIRST_TEST }
            }
            // A size that has fitted may have met a passing fault. Without a test, such faults would shrink the calls
            // further and further.
            Self::Known { fits, .. } if failed <= fits => {
                Self::Known { fits: written, too_large: failed, calls_until_test: 0 }
            }
            Self::Known { fits, too_large, calls_until_test } => {
                Self::Known { fits, too_large: too_large.min(failed), calls_until_test }
            }
        };
    }

    /// Records that the sink has taken `accepted` items of a call, and refused the others. Only a number that repeats
    /// is a limit on the size. Under a limit on the rate, it varies.
    pub(super) fn on_partly_written(&mut self, accepted: usize) {
        *self = match *self {
            Self::Suspected { fits, .. } | Self::Known { fits, .. } if fits == accepted => {
                Self::Known { fits, too_large: fits + 1, calls_until_test: CALLS_PER_TEST }
            }
            _ => Self::Suspected { fits: accepted, too_large: accepted + 1 },
        };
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
        assert_eq!(sizes(&mut limit, 100, 34), [&[96; 32][..], &[206, 96]].concat());
        assert_eq!(sizes(&mut limit, 500, 34)[30..], [96, 206, 500, 500]);
    }

    // A8
    #[test]
    fn a_passing_fault_leaves_no_limit() {
        let mut limit = SizeLimit::None;
        for _ in 0..2 {
            limit.on_too_large(500, 250);
            assert_eq!(sizes(&mut limit, 500, 1), [500]);
        }
        limit = SizeLimit::Known { fits: 250, too_large: 260, calls_until_test: 9 };
        limit.on_too_large(250, 125);
        assert_eq!(sizes(&mut limit, 500, 2), [500, 500]);
    }

    // B13
    #[test]
    fn a_partial_write_is_a_limit_only_if_its_size_repeats() {
        let table: [(&[usize], _); 4] = [(&[50], None), (&[50, 50], Some(50)), (&[50, 40], None), (&[50, 50, 7], None)];
        for (accepted, fits) in table {
            let mut limit = SizeLimit::None;
            accepted.iter().for_each(|accepted| limit.on_partly_written(*accepted));
            assert_eq!(limit.fits(), fits, "{accepted:?}");
        }
    }
}
