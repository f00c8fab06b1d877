//! Two bounds on the attempts that a record has used under one lease, from what the program and its check have seen
//! (B3). The true number lies between them, because it depends on when exactly the check runs.

use std::ops::Range;

use super::outages::Checker;

/// The attempts of a record if there are dead letters.
pub(crate) const DEFAULT_MAX_ATTEMPTS: u32 = 5;

/// The crash search begins after so many leases that have ended without progress (A18).
pub(crate) const ENDS_BEFORE_SEARCH: usize = 3;

/// The failures that may have used an attempt. A record must not be given up with fewer than `max_attempts`.
#[derive(Debug, Default)]
pub(crate) struct PossibleAttempts(Vec<Range<u64>>);

impl PossibleAttempts {
    /// Notes a failure that happens now.
    pub(crate) fn add(&mut self, checker: &Checker) {
        if !checker.has_shown_outage() {
            self.add_since(checker.now(), checker);
        }
    }

    /// Notes a failure at an unknown time between `since` and now.
    pub(crate) fn add_since(&mut self, since: u64, checker: &Checker) {
        self.0.push(since..checker.now());
    }

    /// The count if the library may learn of each failure only after its outage.
    pub(crate) fn count_all(&self) -> u32 {
        self.0.len().try_into().unwrap()
    }

    pub(crate) fn count(&self, checker: &Checker) -> u32 {
        self.0.iter().map(|time| u32::from(!checker.must_see_outage(time))).sum()
    }
}

/// The failures that must have used an attempt. There must never be more than `max_attempts`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CertainAttempts {
    count: u32,
    refunds: u64,
}

impl CertainAttempts {
    /// Call this at the first delivery.
    pub(crate) fn new(checker: &Checker) -> Self {
        Self { count: 0, refunds: checker.refunds() }
    }

    /// Notes a failure that happens now, and returns the count. It starts again after a refund.
    pub(crate) fn add(&mut self, checker: &Checker) -> u32 {
        if checker.refunds() == self.refunds && !checker.has_last_failed() {
            self.count += 1;
        } else {
            *self = Self::new(checker);
        }
        self.count
    }
}
