//! Decides whether a sink sends the records of a source, or leaves them to the shard's next reader (P6). The logic is
//! pure.
//!
//! **A record is given back only if another reader or a later start will read it again.** A finite job must also
//! publish all of its records, although after `take` or a bounded read its lease is released while the program still
//! waits for the sink.

use crate::delivery::relayed::{LeaseValidity, RestartPosition, SourceReadStatus, SourceStatus};

/// How a sink treats the records of a source, given the state of its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendPolicy {
    Send,
    /// Sends the records, and periodically reads the lease row to detect whether another reader has taken over.
    SendUntilTaken,
    /// Holds the records back until the lease is renewed or lost.
    HoldBack,
    /// Leaves the records unsent and unsettled, for the shard's next reader.
    GiveBack,
}

/// How a sink treats a record after an earlier record of its key has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyFailurePolicy {
    /// Holds the record back until the failed record is redelivered.
    Wait,
    /// Leaves the record unsent, because the shard's next reader will read both records again.
    GiveBack,
    /// Sends the record without the failed record, because no reader would read it again.
    SendOutOfOrder,
}

/// Whether the program is still submitting a source's records to the sink.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::publishing) enum SinkInputState {
    /// The program may submit further records.
    Open,
    /// A handle was closed since the last record, or all handles were dropped. The program may be about to exit.
    Closed,
    /// The program dropped the sink after an accepted record failed, as `forward` does.
    DroppedAfterFailure,
}

/// Returns whether a sink sends, holds back or gives back the relayed records of a source shard (P6).
///
/// The records are given back if the lease has ended and another reader or the next start will read them again. They
/// are held back while an expired lease may still be renewed. Otherwise they are sent. `SendPolicy::SendUntilTaken`
/// sends them only until another reader takes the released lease.
pub(super) fn send_policy(status: SourceStatus, input_state: SinkInputState) -> SendPolicy {
    use SourceReadStatus::{Completed, Running, Stopped};
    match (status.validity, status.read_status, status.restart_position) {
        // After `take`, the subscription is still running while `forward` closes the sink. Send the records, so that
        // the close does not hang during an outage of the lease store.
        (LeaseValidity::Expired, Running, _) if input_state == SinkInputState::Closed => SendPolicy::Send,
        (LeaseValidity::Expired, Running, _) | (LeaseValidity::Expired, Stopped, RestartPosition::AtCheckpoint) => {
            SendPolicy::HoldBack
        }
        (LeaseValidity::Ended, Running, _) | (LeaseValidity::Ended, Stopped, RestartPosition::AtCheckpoint) => {
            SendPolicy::GiveBack
        }
        (LeaseValidity::Ended, _, RestartPosition::AtCheckpoint)
            if input_state == SinkInputState::DroppedAfterFailure =>
        {
            SendPolicy::GiveBack
        }
        // After a bounded read or with `start_at`, the next reader may read a different range, and so miss these
        // records.
        (LeaseValidity::Held | LeaseValidity::Expired, ..)
        | (_, Completed, _)
        | (.., RestartPosition::AtConfiguredStart) => SendPolicy::Send,
        (LeaseValidity::Ended, ..) => SendPolicy::SendUntilTaken,
    }
}

/// Returns how to treat the later records of a key whose record has failed.
///
/// They wait if the failed record will be redelivered in this generation, and are given back if the shard's next reader
/// will read them again. If neither holds, they are sent without the failed record, because giving them back would lose
/// them.
pub(super) fn key_failure_policy(status: SourceStatus) -> KeyFailurePolicy {
    if status.redelivers {
        KeyFailurePolicy::Wait
    } else if status.read_status == SourceReadStatus::Running
        || status.restart_position == RestartPosition::AtCheckpoint
    {
        KeyFailurePolicy::GiveBack
    } else {
        KeyFailurePolicy::SendOutOfOrder
    }
}

#[cfg(test)]
mod tests {
    use super::{
        LeaseValidity::{Ended, Expired, Held},
        SendPolicy::{GiveBack, HoldBack, Send, SendUntilTaken},
        SinkInputState::{Closed, DroppedAfterFailure, Open},
        SourceReadStatus::{Aborted, Completed, Running, Stopped},
        *,
    };

    const STARTS: [RestartPosition; 3] =
        [RestartPosition::AtCheckpoint, RestartPosition::WithoutCheckpoint, RestartPosition::AtConfiguredStart];

    // P6
    #[test]
    fn records_are_given_back_only_if_somebody_reads_them_again() {
        // The lease, the subscription, the program, and the policy for each of `STARTS`.
        let table = [
            (Held, Running, DroppedAfterFailure, [Send; 3]),
            (Held, Stopped, Open, [Send; 3]),
            (Expired, Running, Open, [HoldBack; 3]),
            (Expired, Running, Closed, [Send; 3]),
            (Expired, Stopped, Closed, [HoldBack, Send, Send]),
            (Expired, Completed, Open, [Send; 3]),
            (Ended, Running, Open, [GiveBack; 3]),
            (Ended, Stopped, Open, [GiveBack, SendUntilTaken, Send]),
            (Ended, Completed, Open, [Send; 3]),
            (Ended, Completed, DroppedAfterFailure, [GiveBack, Send, Send]),
            (Ended, Aborted, Open, [SendUntilTaken, SendUntilTaken, Send]),
            (Ended, Aborted, DroppedAfterFailure, [GiveBack, SendUntilTaken, Send]),
        ];
        for row @ (validity, read_status, feeding, policies) in table {
            let facts = STARTS.map(|restart_position| SourceStatus {
                validity,
                read_status,
                restart_position,
                redelivers: false,
            });
            assert_eq!(facts.map(|facts| send_policy(facts, feeding)), policies, "{row:?}");
        }
    }

    // P6
    #[test]
    fn a_key_passes_a_failed_record_only_if_that_never_comes_again() {
        use KeyFailurePolicy::{GiveBack, SendOutOfOrder, Wait};
        let table = [
            (Running, true, [Wait; 3]),
            (Running, false, [GiveBack; 3]),
            (Aborted, false, [GiveBack, SendOutOfOrder, SendOutOfOrder]),
        ];
        for row @ (read_status, redelivers, expected) in table {
            let facts = STARTS.map(|restart_position| SourceStatus {
                validity: Held,
                read_status,
                restart_position,
                redelivers,
            });
            assert_eq!(facts.map(key_failure_policy), expected, "{row:?}");
        }
    }
}
