//! Whether a sink sends the records of a source, or leaves them to the next reader of the shard (P6). Pure.
//!
//! **A record is given back only if somebody will read it again.** And a job ends with all its work: after `take` or a
//! bounded read, the lease is released while the program still waits for its sink.

use crate::delivery::relayed::{LeaseValidity, RestartPosition, SourceReadStatus, SourceStatus};

/// What a sink does with the records of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendPolicy {
    Send,
    /// The sink sends, and reads the lease row now and then to see whether another reader has taken over.
    SendUntilTaken,
    /// The records wait until the lease is renewed or lost.
    Suspend,
    GiveBack,
}

/// What a sink does with a record while an earlier one of its key has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyFailurePolicy {
    Wait,
    GiveBack,
    Send,
}

/// Whether the program still gives the sink records of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::publishing) enum SinkInputState {
    Open,
    /// A handle was closed since the last record, or all were dropped. The program may end next.
    Closed,
    /// The program has dropped the sink after the failure of an accepted record, as `forward` does.
    Failed,
}

pub(super) fn send_policy(facts: SourceStatus, input_state: SinkInputState) -> SendPolicy {
    use SourceReadStatus::{Completed, Running, Stopped};
    match (facts.validity, facts.read_status, facts.restart_position) {
        // After `take`, the subscription still runs while `forward` closes the sink.
        (LeaseValidity::Expired, Running, _) if input_state == SinkInputState::Closed => SendPolicy::Send,
        (LeaseValidity::Expired, Running, _) | (LeaseValidity::Expired, Stopped, RestartPosition::AtCheckpoint) => {
            SendPolicy::Suspend
        }
        (LeaseValidity::Ended, Running, _) | (LeaseValidity::Ended, Stopped, RestartPosition::AtCheckpoint) => {
            SendPolicy::GiveBack
        }
        (LeaseValidity::Ended, _, RestartPosition::AtCheckpoint) if input_state == SinkInputState::Failed => {
            SendPolicy::GiveBack
        }
        // The next reader may have another range, and so would not read these records.
        (LeaseValidity::Held | LeaseValidity::Expired, ..) | (_, Completed, _) | (.., RestartPosition::Forced) => {
            SendPolicy::Send
        }
        (LeaseValidity::Ended, ..) => SendPolicy::SendUntilTaken,
    }
}

pub(super) fn key_failure_policy(facts: SourceStatus) -> KeyFailurePolicy {
    if facts.redelivers {
        KeyFailurePolicy::Wait
    } else if facts.read_status == SourceReadStatus::Running || facts.restart_position == RestartPosition::AtCheckpoint
    {
        KeyFailurePolicy::GiveBack
    } else {
        KeyFailurePolicy::Send
    }
}

#[cfg(test)]
mod tests {
    use super::{
        LeaseValidity::{Ended, Expired, Held},
        SendPolicy::{GiveBack, Send, SendUntilTaken, Suspend},
        SinkInputState::{Closed, Failed, Open},
        SourceReadStatus::{Aborted, Completed, Running, Stopped},
        *,
    };

    const STARTS: [RestartPosition; 3] =
        [RestartPosition::AtCheckpoint, RestartPosition::WithoutCheckpoint, RestartPosition::Forced];

    // P6
    #[test]
    fn records_are_given_back_only_if_somebody_reads_them_again() {
        // The lease, the subscription, the program, and the policy for each of `STARTS`.
        let table = [
            (Held, Running, Failed, [Send; 3]),
            (Held, Stopped, Open, [Send; 3]),
            (Expired, Running, Open, [Suspend; 3]),
            (Expired, Running, Closed, [Send; 3]),
            (Expired, Stopped, Closed, [Suspend, Send, Send]),
            (Expired, Completed, Open, [Send; 3]),
            (Ended, Running, Open, [GiveBack; 3]),
            (Ended, Stopped, Open, [GiveBack, SendUntilTaken, Send]),
            (Ended, Completed, Open, [Send; 3]),
            (Ended, Completed, Failed, [GiveBack, Send, Send]),
            (Ended, Aborted, Open, [SendUntilTaken, SendUntilTaken, Send]),
            (Ended, Aborted, Failed, [GiveBack, SendUntilTaken, Send]),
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
        use KeyFailurePolicy::{GiveBack, Send, Wait};
        let table =
            [(Running, true, [Wait; 3]), (Running, false, [GiveBack; 3]), (Aborted, false, [GiveBack, Send, Send])];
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
