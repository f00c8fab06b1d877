//! Whether a shard is still this instance's: pure. `Shard::assignment` finds it out.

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
    /// A seek, a rewind or a lost lease: the records come again, however they are settled.
    Revoked,
}

impl Assignment {
    /// Whether this instance delivers the records of the generation, and redelivers those that are nacked.
    #[inline]
    pub(crate) fn allows_delivery(self) -> bool {
        self <= Self::Exhausted
    }

    /// Whether work on a delivered record may start (B1).
    #[inline]
    pub(crate) fn allows_new_work(self) -> bool {
        self <= Self::Finishing
    }

    /// What the assignment of a lease means in a subscription that may be closing, or may have reached its stop.
    pub(crate) fn with_lifecycle(self, is_running: bool, reached_stop: bool) -> Self {
        match self {
            Self::Revoked => self,
            Self::Active | Self::Exhausted if is_running => self,
            _ if reached_stop => Self::Finishing,
            _ => Self::Draining,
        }
    }
}

/// What a step has to know of a shard before it starts a record that has waited.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AssignmentStatus {
    pub(crate) assignment: Assignment,
    /// No work may start for now, although the generation is not revoked: the shard is paused (B4), or its lease has
    /// expired, so that another instance may have the record (E3).
    pub(crate) is_suspended: bool,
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
            let found =
                [(true, false), (false, false), (false, true)].map(|(runs, stop)| lease.with_lifecycle(runs, stop));
            assert_eq!(found, expected, "{lease:?}");
        }
    }

    // B1
    #[test]
    fn redeliveries_end_before_work_does() {
        let all = [Active, Exhausted, Finishing, Draining, Revoked];
        assert_eq!(all.map(super::Assignment::allows_delivery), [true, true, false, false, false]);
        assert_eq!(all.map(super::Assignment::allows_new_work), [true, true, true, false, false]);
    }
}
