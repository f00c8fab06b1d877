//! Who is to blame for a failed transaction, and what becomes of its batch (Z6): pure.
//!
//! The code of an error often leaves open whether a record, the schema or the moment is at fault. So a [`FaultKind`] says
//! only what the code shows, and [`remedy`] also weighs what halving, retries and trials have shown.

use std::{error::Error, fmt::Display, iter, time::Duration};

use crate::{
    adapters::process::trials::TrialStrategy, config::redelivery::NackReason, delivery::step::RecordKey,
    position::resume::SinkError,
};

/// How often a failure that may be a race is tried at once, and how often a doubtful one before it is judged.
const RETRY_THRESHOLD: u32 = 3;

/// How often a record is tried that refers to a missing row, if `max_attempts` is not set. That takes 15 s.
const MAX_FOREIGN_KEY_ATTEMPTS: u32 = 5;

/// Why a transaction failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// The database is unavailable. The transaction may have taken effect.
    Outage,
    /// Another transaction was in the way: a deadlock, a lock that is held, a failure to serialize.
    Conflict,
    /// The rows took too long, or too much memory or disk. The transaction may have taken effect.
    TooLarge,
    /// The database refuses a row, and would do so again.
    BadRow,
    /// One statement changes a row twice.
    RepeatedKey,
    /// The key of a row exists, perhaps only since this transaction looked.
    UniqueViolation,
    /// A row refers to one that does not exist yet.
    ForeignKeyViolation,
    /// The database has no place for a row: its partition is missing, or the row is a stray.
    NoPartition,
    /// A policy or the syntax refuses either this row or all rows.
    RowOrSetup,
    /// The user's function failed, for a reason that may lie in a row.
    Unknown,
    /// The user's function has answered with `HandlerError::reject`.
    Rejected,
    /// The user's function has answered with `HandlerError::overloaded`, and asked for this pause.
    Overloaded(Duration),
    /// The user's function has panicked (A15).
    Panicked,
    /// The server refuses the login, or all writes.
    Denied,
    /// The schema or a permission does not fit the statements.
    Setup,
    /// The transaction was not atomic, so no other may follow.
    NotAtomic,
    /// The position or the claim is not as this instance left it.
    Stale,
}

/// A fault, and the error that shows it.
#[derive(Debug)]
pub(crate) struct DatabaseFailure {
    pub(crate) fault: FaultKind,
    pub(crate) error: SinkError,
}

impl DatabaseFailure {
    /// For dead letters and the log. Some drivers repeat the text of a cause in the error around it.
    pub(crate) fn reason(&self) -> NackReason {
        let chain = iter::successors(Some(&*self.error as &dyn Error), |error| (*error).source());
        let mut texts: Vec<_> = chain.map(ToString::to_string).collect();
        texts.dedup_by(|cause, outer| outer.ends_with(cause.as_str()));
        NackReason::from_message(texts.join(": "))
    }
}

impl From<DatabaseFailure> for SinkError {
    fn from(failure: DatabaseFailure) -> Self {
        failure.error
    }
}

impl FaultKind {
    pub(crate) fn with_reason(self, reason: impl Display) -> DatabaseFailure {
        DatabaseFailure { fault: self, error: reason.to_string().into() }
    }

    /// Whether a record may have caused it.
    pub(crate) fn may_be_row_error(self) -> bool {
        use FaultKind::{
            BadRow, ForeignKeyViolation, NoPartition, Panicked, Rejected, RepeatedKey, RowOrSetup, UniqueViolation,
            Unknown,
        };
        matches!(
            self,
            BadRow
                | Rejected
                | RepeatedKey
                | UniqueViolation
                | ForeignKeyViolation
                | NoPartition
                | RowOrSetup
                | Unknown
                | Panicked
        )
    }
}

/// What becomes of a batch whose transaction failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecoveryAction {
    /// Another transaction follows at once, and no attempt is spent.
    RetryNow,
    /// Another transaction follows after these trials and a pause, and no attempt is spent.
    RetryLater(Option<TrialStrategy>),
    /// Another transaction follows as with `RetryLater`, but only an operator can end the failure.
    Escalate(Option<TrialStrategy>),
    /// The batch is halved. A single record spends an attempt.
    Halve,
    Reject,
    /// The shard is claimed and read again.
    Rewind,
    Abort,
}

/// What has shown that the statements work for other records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SuccessEvidence {
    None,
    /// A transaction with other records, after the batch had first failed.
    OtherBatch,
    /// A trial of a later record of the shard, after the last failure.
    LaterRecord,
}

/// What is known of a failure besides its fault.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecoveryContext {
    /// The batch is one record.
    pub(super) is_single_record: bool,
    pub(super) history: BatchFailureHistory,
    /// Any transaction of the sink has succeeded.
    pub(super) has_written: bool,
    pub(super) has_max_attempts: bool,
}

pub(super) fn choose_recovery(fault: FaultKind, context: RecoveryContext) -> RecoveryAction {
    let RecoveryContext {
        is_single_record,
        history: BatchFailureHistory { consecutive_failures, repeats_after_lock, evidence },
        has_written,
        has_max_attempts,
    } = context;
    match fault {
        FaultKind::NotAtomic => RecoveryAction::Abort,
        FaultKind::Stale => RecoveryAction::Rewind,
        // A batch beyond a limit of the server may look like anything. MySQL closes the connection.
        _ if !is_single_record && (fault.may_be_row_error() || fault == FaultKind::TooLarge || repeats_after_lock) => {
            RecoveryAction::Halve
        }
        FaultKind::Conflict | FaultKind::UniqueViolation if consecutive_failures < RETRY_THRESHOLD => {
            RecoveryAction::RetryNow
        }
        FaultKind::Outage | FaultKind::Conflict | FaultKind::Overloaded(_) => RecoveryAction::RetryLater(None),
        FaultKind::BadRow | FaultKind::Rejected | FaultKind::RepeatedKey | FaultKind::UniqueViolation => {
            RecoveryAction::Reject
        }
        FaultKind::ForeignKeyViolation if !has_max_attempts && consecutive_failures >= MAX_FOREIGN_KEY_ATTEMPTS => {
            RecoveryAction::Reject
        }
        FaultKind::ForeignKeyViolation | FaultKind::Unknown | FaultKind::Panicked => RecoveryAction::Halve,
        // Earlier records and other shards may still fit the last partition, so they prove nothing.
        FaultKind::NoPartition if evidence == SuccessEvidence::LaterRecord => RecoveryAction::Reject,
        FaultKind::NoPartition => {
            RecoveryAction::Escalate((consecutive_failures >= RETRY_THRESHOLD).then_some(TrialStrategy::Newest))
        }
        FaultKind::RowOrSetup if evidence != SuccessEvidence::None => RecoveryAction::Reject,
        FaultKind::RowOrSetup if consecutive_failures == 1 => RecoveryAction::RetryLater(Some(TrialStrategy::Each)),
        FaultKind::RowOrSetup if has_written || consecutive_failures <= RETRY_THRESHOLD => {
            RecoveryAction::Escalate(Some(TrialStrategy::Each))
        }
        FaultKind::Setup if has_written => RecoveryAction::Escalate(None),
        FaultKind::TooLarge | FaultKind::Denied => RecoveryAction::Escalate(None),
        FaultKind::RowOrSetup | FaultKind::Setup => RecoveryAction::Abort,
    }
}

/// A transaction. A sink numbers them as they begin.
#[derive(Clone, Copy, Debug)]
pub(super) struct TransactionAttempt {
    pub(super) number: u64,
    pub(super) first: RecordKey,
    pub(super) last: RecordKey,
    /// The highest number of a transaction that had succeeded when this one began.
    pub(super) last_success: u64,
}

/// What the earlier failures of a shard say about a new one.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchFailureHistory {
    /// How often in a row the batch has failed like this, with this time.
    pub(super) consecutive_failures: u32,
    /// Its records have failed like this before, and the database has begun and locked both times.
    pub(super) repeats_after_lock: bool,
    pub(super) evidence: SuccessEvidence,
}

impl BatchFailureHistory {
    pub(super) const FIRST_FAILURE: Self =
        Self { consecutive_failures: 1, repeats_after_lock: false, evidence: SuccessEvidence::None };

    /// Whether the batch has failed too often, with a database that responds, for an outage to explain that.
    pub(super) fn rules_out_outage(self) -> bool {
        self.repeats_after_lock && self.consecutive_failures > RETRY_THRESHOLD
    }
}

/// The failures of one generation of a shard.
#[derive(Debug, Default)]
pub(super) struct ShardFailureTracker {
    /// The last failure, and how often it came in a row.
    last_failure: Option<((RecordKey, RecordKey, FaultKind), u32)>,
    /// The last record of the batch that is being halved, its fault, and how many transactions had begun at its
    /// failure.
    halving: Option<(RecordKey, FaultKind, u64)>,
    has_trial_succeeded: bool,
    /// The last failure was one of that search, and came after the lock.
    has_failed_after_lock: bool,
}

impl ShardFailureTracker {
    /// Notes a failure at a time when this many transactions have begun.
    pub(super) fn record_failure(
        &mut self,
        attempt: &TransactionAttempt,
        fault: FaultKind,
        is_after_lock: bool,
        started_count: u64,
    ) -> BatchFailureHistory {
        // After a conflict, the batch is cut.
        let signature = (attempt.first, if fault == FaultKind::Conflict { attempt.first } else { attempt.last }, fault);
        let consecutive_failures =
            self.last_failure.filter(|(last, _)| *last == signature).map_or(0, |(_, times)| times).saturating_add(1);
        self.last_failure = Some((signature, consecutive_failures));
        self.halving.take_if(|(until, halving_fault, _)| *halving_fault != fault || until.precedes(&attempt.first));
        let repeats_after_lock = self.halving.is_some() && self.has_failed_after_lock && is_after_lock;
        self.has_failed_after_lock = is_after_lock;
        let (.., started_at_failure) = *self.halving.get_or_insert((attempt.last, fault, started_count));
        let witness =
            if attempt.last_success > started_at_failure { SuccessEvidence::OtherBatch } else { SuccessEvidence::None };
        let has_trial_evidence = std::mem::take(&mut self.has_trial_succeeded) && consecutive_failures > 1;
        BatchFailureHistory {
            consecutive_failures,
            repeats_after_lock,
            evidence: if has_trial_evidence { SuccessEvidence::LaterRecord } else { witness },
        }
    }

    pub(super) fn on_trial_success(&mut self) {
        self.has_trial_succeeded = true;
    }
}

#[cfg(test)]
mod tests {
    use RecoveryAction::{Abort, Escalate, Halve, Reject, RetryLater, RetryNow, Rewind};

    use super::*;
    use crate::delivery::step::RecordId;

    const ALONE: RecoveryContext = RecoveryContext {
        is_single_record: true,
        history: BatchFailureHistory::FIRST_FAILURE,
        has_written: true,
        has_max_attempts: true,
    };

    // Z6
    #[test]
    fn a_record_is_blamed_only_if_code_and_evidence_point_at_it() {
        let (each, newest) = (Some(TrialStrategy::Each), Some(TrialStrategy::Newest));
        let after = |consecutive_failures, evidence| BatchFailureHistory {
            consecutive_failures,
            evidence,
            ..BatchFailureHistory::FIRST_FAILURE
        };
        let cases = [
            RecoveryContext { is_single_record: false, ..ALONE },
            ALONE,
            RecoveryContext { history: after(5, SuccessEvidence::None), ..ALONE },
            RecoveryContext {
                history: after(5, SuccessEvidence::None),
                has_written: false,
                has_max_attempts: false,
                ..ALONE
            },
            RecoveryContext { history: after(1, SuccessEvidence::OtherBatch), ..ALONE },
            RecoveryContext { history: after(4, SuccessEvidence::LaterRecord), ..ALONE },
        ];
        let table = [
            (FaultKind::Outage, [RetryLater(None); 6]),
            (FaultKind::Conflict, [RetryNow, RetryNow, RetryLater(None), RetryLater(None), RetryNow, RetryLater(None)]),
            (
                FaultKind::TooLarge,
                [Halve, Escalate(None), Escalate(None), Escalate(None), Escalate(None), Escalate(None)],
            ),
            (FaultKind::BadRow, [Halve, Reject, Reject, Reject, Reject, Reject]),
            (FaultKind::RepeatedKey, [Halve, Reject, Reject, Reject, Reject, Reject]),
            (FaultKind::UniqueViolation, [Halve, RetryNow, Reject, Reject, RetryNow, Reject]),
            (FaultKind::ForeignKeyViolation, [Halve, Halve, Halve, Reject, Halve, Halve]),
            (
                FaultKind::NoPartition,
                [Halve, Escalate(None), Escalate(newest), Escalate(newest), Escalate(None), Reject],
            ),
            (FaultKind::RowOrSetup, [Halve, RetryLater(each), Escalate(each), Abort, Reject, Reject]),
            (FaultKind::Unknown, [Halve; 6]),
            (FaultKind::Panicked, [Halve; 6]),
            (FaultKind::Denied, [Escalate(None); 6]),
            (FaultKind::Setup, [Escalate(None), Escalate(None), Escalate(None), Abort, Escalate(None), Escalate(None)]),
            (FaultKind::NotAtomic, [Abort; 6]),
            (FaultKind::Stale, [Rewind; 6]),
        ];
        for (fault, remedies) in table {
            assert_eq!(cases.map(|signs| choose_recovery(fault, signs)), remedies, "{fault:?}");
        }
    }

    // Z6
    #[test]
    fn a_witness_began_after_the_batch_had_failed_and_ended_before_the_record_was_tried() {
        let record = |offset| RecordKey { shard: 1, record_id: RecordId::new(1, offset) };
        // The records, the last success at the beginning, the transactions begun at the end, and what follows.
        let table = [
            (0, 9, 3, 5, (1, SuccessEvidence::None)),
            (0, 0, 5, 7, (1, SuccessEvidence::None)),
            (0, 0, 5, 9, (2, SuccessEvidence::None)),
            (0, 0, 6, 10, (3, SuccessEvidence::OtherBatch)),
            (9, 9, 6, 12, (1, SuccessEvidence::OtherBatch)),
            (10, 10, 12, 13, (1, SuccessEvidence::None)),
        ];
        let mut failures = ShardFailureTracker::default();
        for row @ (first, last, last_success, begun, expected) in table {
            let failed = TransactionAttempt { number: begun, first: record(first), last: record(last), last_success };
            let history = failures.record_failure(&failed, FaultKind::RowOrSetup, true, begun);
            assert_eq!((history.consecutive_failures, history.evidence), expected, "{row:?}");
        }
    }

    // Z6
    #[test]
    fn a_batch_that_fails_twice_after_its_lock_is_halved_whatever_the_fault() {
        let record = |offset| RecordKey { shard: 1, record_id: RecordId::new(1, offset) };
        // The records, whether the lock has worked, and whether they are halved.
        let table = [
            (0, 9, true, false),
            (0, 9, false, false),
            (0, 9, true, false),
            (0, 9, true, true),
            (5, 9, true, true),
            (9, 9, true, false),
            (10, 19, true, false),
        ];
        for fault in [FaultKind::Outage, FaultKind::Conflict, FaultKind::Denied, FaultKind::Setup] {
            let mut failures = ShardFailureTracker::default();
            for row @ (first, last, is_after_lock, is_halved) in table {
                let failed =
                    TransactionAttempt { number: 1, first: record(first), last: record(last), last_success: 0 };
                let history = failures.record_failure(&failed, fault, is_after_lock, 1);
                let remedy =
                    choose_recovery(fault, RecoveryContext { is_single_record: first == last, history, ..ALONE });
                assert_eq!(remedy == Halve, is_halved, "{fault:?}, {row:?}");
            }
        }
    }
}
