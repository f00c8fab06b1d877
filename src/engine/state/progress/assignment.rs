//! Describes whether a shard is still assigned to this instance. This module does no I/O: `Shard::assignment` computes
//! the current value.

/// The operations that this instance may still perform on the records of one generation. Each variant allows less than
/// the previous variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Assignment {
    /// More records may follow.
    Active,
    /// The last record was delivered, so steps should flush. This instance still redelivers nacked records.
    AllDelivered,
    /// A bounded read has ended. There is no next owner, so work on delivered records may still start.
    BoundedReadEnded,
    /// The shard is being handed over, or the subscription is closing. Settling still has an effect, but records on
    /// which no work has started are left to the next owner.
    Draining,
    /// A seek, a rewind or a lost lease has ended the generation. Its records are delivered again, whatever outcome is
    /// reported for them.
    Revoked,
}

impl Assignment {
    /// Returns whether this instance still delivers the generation's records, and redelivers them after a nack.
    #[inline]
    pub(crate) fn allows_delivery(self) -> bool {
        self <= Self::AllDelivered
    }

    /// Returns whether work on a delivered record may start (B1).
    #[inline]
    pub(crate) fn allows_new_work(self) -> bool {
        self <= Self::BoundedReadEnded
    }

    /// Combines the lease's assignment with the subscription's lifecycle. A revoked generation stays revoked, and a
    /// shard that delivers is unchanged while the subscription runs. Any other shard is `Assignment::BoundedReadEnded`
    /// after the stop of a bounded read, where work may still start, and otherwise `Assignment::Draining`, where
    /// unstarted records are left to the next owner.
    ///
    /// `is_running` is false once the subscription is closing. `reached_stop` is true once a bounded read has reached
    /// its stop.
    pub(crate) fn with_lifecycle(self, is_running: bool, reached_stop: bool) -> Self {
        match self {
            Self::Revoked => self,
            Self::Active | Self::AllDelivered if is_running => self,
            _ if reached_stop => Self::BoundedReadEnded,
            _ => Self::Draining,
        }
    }
}

/// The shard state that a step must check before it starts work on a record that has been waiting.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AssignmentStatus {
    pub(crate) assignment: Assignment,
    /// Whether work must not start at present, although the generation is not revoked. Either the shard is paused (B4),
    /// or its lease has expired, so that another instance may be processing the record (E3).
    pub(crate) is_suspended: bool,
}

#[cfg(test)]
mod tests {
    use super::Assignment::{Active, AllDelivered, BoundedReadEnded, Draining, Revoked};

    // B1, B6, B7
    #[test]
    fn a_close_drains_every_shard_and_the_stop_of_a_bounded_read_finishes_it() {
        let table = [
            // The lease; while running; while closing; after the stop.
            (Active, [Active, Draining, BoundedReadEnded]),
            (AllDelivered, [AllDelivered, Draining, BoundedReadEnded]),
            (Draining, [Draining, Draining, BoundedReadEnded]),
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
        let all = [Active, AllDelivered, BoundedReadEnded, Draining, Revoked];
        assert_eq!(all.map(super::Assignment::allows_delivery), [true, true, false, false, false]);
        assert_eq!(all.map(super::Assignment::allows_new_work), [true, true, true, false, false]);
    }
}
