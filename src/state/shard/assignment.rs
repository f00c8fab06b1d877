//! Whether a shard is still this instance's, for one generation of it.
//!
//! [`Shard::assignment`] takes one lock and reads no clock. [`Shard::is_suspended`] adds what passes by itself: a pause,
//! and a lease that was not renewed in time.

use std::sync::atomic::Ordering;

use tokio::time::Instant;

use crate::state::shard::inner::{Shard, ShardInner};

/// What this instance may still do with the records of one generation. Each variant allows less than the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Assignment {
    /// More records may follow.
    Active,
    /// The last record was delivered, so it is time to flush. Nacked records are still redelivered here.
    Exhausted,
    /// A bounded read has ended. There is no next owner, so work on delivered records still starts.
    Finishing,
    /// A hand-over or a close: settling has an effect, and the next owner gets every record on which no work has begun.
    Draining,
    /// A seek, a rewind or a lost lease: settling has no effect.
    Revoked,
}

impl Assignment {
    /// Whether this instance delivers the records of the generation, and redelivers those that are nacked.
    #[inline]
    pub(crate) fn redelivers(self) -> bool {
        self <= Self::Exhausted
    }

    /// Whether work on a delivered record may start (B1).
    #[inline]
    pub(crate) fn starts_work(self) -> bool {
        self <= Self::Finishing
    }

    /// What the assignment of a lease means in a subscription that may be closing, or may have reached its stop.
    fn within(self, is_running: bool, reached_stop: bool) -> Self {
        match self {
            Self::Revoked => self,
            Self::Active | Self::Exhausted if is_running => self,
            _ if reached_stop => Self::Finishing,
            _ => Self::Draining,
        }
    }
}

impl ShardInner {
    /// The assignment as far as the lease decides it. A close shows here once the renewer has noticed it.
    #[inline]
    pub(super) fn assignment(&self, generation: u64) -> Assignment {
        match &self.term {
            Some(term) if generation == self.tracker.generation() && self.rewound != Some(generation) => {
                term.assignment()
            }
            _ => Assignment::Revoked,
        }
    }
}

impl Shard {
    /// The assignment of this generation.
    pub(crate) fn assignment(&self, generation: u64) -> Assignment {
        self.with_lifecycle(self.write(|inner| inner.assignment(generation)))
    }

    /// Whether no work may start for now, although the generation is not revoked: the shard is paused (B4), or its
    /// lease has expired, so that another instance may have the record (E3).
    pub(crate) fn is_suspended(&self, generation: u64) -> bool {
        let (now, is_paused) = (Instant::now(), self.is_paused());
        self.write(|inner| {
            self.notice_suspension(inner, now);
            inner.assignment(generation) != Assignment::Revoked
                && (is_paused || inner.term.as_ref().is_some_and(|term| !term.is_in_time(now)))
        })
    }

    pub(super) fn with_lifecycle(&self, of_the_lease: Assignment) -> Assignment {
        // In this order: the stop is noted before the subscription closes.
        let is_running = self.context.lifecycle.is_running();
        of_the_lease.within(is_running, self.context.gauges.reached_stop.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod tests {
    use super::Assignment::{Active, Draining, Exhausted, Finishing, Revoked};

    // B1, B6, B7
    #[test]
    fn a_close_drains_every_shard_and_the_stop_of_a_bounded_read_finishes_it() {
        let table = [
            // The lease; while running; while closing; after the stop.
            (Active, [Active, Draining, Finishing]),
            (Exhausted, [Exhausted, Draining, Finishing]),
            (Draining, [Draining, Draining, Finishing]),
            (Revoked, [Revoked, Revoked, Revoked]),
        ];
        for (lease, expected) in table {
            let found = [(true, false), (false, false), (false, true)].map(|(runs, stop)| lease.within(runs, stop));
            assert_eq!(found, expected, "{lease:?}");
        }
    }

    // B1
    #[test]
    fn redeliveries_end_before_work_does() {
        let all = [Active, Exhausted, Finishing, Draining, Revoked];
        assert_eq!(all.map(super::Assignment::redelivers), [true, true, false, false, false]);
        assert_eq!(all.map(super::Assignment::starts_work), [true, true, true, false, false]);
    }
}
