//! Decides what caused a failed transaction, and what happens to its batch (Z6). This module does no I/O.
//!
//! An error code often does not show whether the cause is a record, the schema or a temporary condition. So a
//! [`FaultKind`] describes only the code, and [`choose_recovery`] also considers the results of halving, retries and
//! trials.

use std::{error::Error, fmt::Display, iter, time::Duration};

use crate::{
    adapters::process::trials::TrialStrategy, config::redelivery::NackReason, delivery::step::RecordKey,
    position::resume::SinkError,
};

/// How many times in a row a batch is tried without a delay if its failure may be a race. Also the number of failures
/// that are tolerated before an ambiguous failure is attributed to a cause.
const RETRY_THRESHOLD: u32 = 3;

/// The number of attempts for a record that violates a foreign key, if `max_attempts` is not set. These attempts take
/// 15 s.
const MAX_FOREIGN_KEY_ATTEMPTS: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// The database is unavailable. The transaction may have taken effect.
    Outage,
    /// The transaction conflicted with another transaction: a deadlock, an unavailable lock, or a serialization
    /// failure.
    Conflict,
    /// Writing the rows took too much time, memory or disk space. The transaction may have taken effect.
    TooLarge,
    /// The database refuses a row, and would do so again.
    BadRow,
    /// One statement changes a row twice.
    RepeatedKey,
    /// A row's key already exists. A concurrent transaction may have inserted it after this transaction checked.
    UniqueViolation,
    /// A row refers to another row that does not exist yet.
    ForeignKeyViolation,
    /// No table partition accepts a row. Either the partition is missing, or the row has an outlying value.
    NoPartition,
    /// A policy violation or a syntax error, which may affect either only this row or all rows.
    RowOrSetup,
    /// The user's function failed, possibly because of a row.
    Unknown,
    /// The user's function returned `HandlerError::reject`.
    Rejected,
    /// The user's function returned `HandlerError::overloaded`, with this retry delay.
    Overloaded(Duration),
    /// The user's function panicked (A15).
    Panicked,
    /// The server refuses the login, or all writes.
    Denied,
    /// The schema or the permissions do not allow the statements.
    Setup,
    /// The transaction was not atomic, so the sink must not start any more transactions.
    NotAtomic,
    /// The stored position or claim differs from the value that this instance last wrote.
    Stale,
}

#[derive(Debug)]
pub(crate) struct DatabaseFailure {
    pub(crate) fault: FaultKind,
    pub(crate) error: SinkError,
}

impl DatabaseFailure {
    /// Returns the messages of the error chain as a reason for dead letters and the log. Some drivers repeat a cause's
    /// message in the outer error, so such duplicates are removed.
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

    /// Returns whether a record's data may have caused this fault. A batch with such a fault is halved to find the
    /// record.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecoveryAction {
    /// Retry immediately. This does not count as an attempt.
    RetryNow,
    /// Run the trials, if any, and retry after a delay. This does not count as an attempt.
    RetryLater(Option<TrialStrategy>),
    /// Retry as for `RetryLater`, and report that only an operator can fix the failure.
    RetryAndAlert(Option<TrialStrategy>),
    /// Halve the batch. If the batch is a single record, the failure counts as an attempt.
    HalveOrCountAttempt,
    /// Reject the record, which is alone in its batch, without further attempts.
    Reject,
    /// Claim the shard again, and resume reading from the stored position.
    Rewind,
    /// Fail the subscription, and end `write` with an error.
    Abort,
}

/// Evidence that the statements work for other records, which suggests that the failing record is at fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SuccessEvidence {
    None,
    /// A transaction with other records started after the batch first failed, and succeeded.
    OtherBatch,
    /// A trial with a later record from the same shard succeeded after the previous failure.
    LaterRecord,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct RecoveryContext {
    pub(super) is_single_record: bool,
    pub(super) history: BatchFailureHistory,
    /// Whether any transaction of the sink has succeeded.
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
        // A batch that exceeds a server limit can fail with any error. MySQL, for example, closes the connection. So
        // also halve a batch that keeps failing after the lock.
        _ if !is_single_record && (fault.may_be_row_error() || fault == FaultKind::TooLarge || repeats_after_lock) => {
            RecoveryAction::HalveOrCountAttempt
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
        FaultKind::ForeignKeyViolation | FaultKind::Unknown | FaultKind::Panicked => {
            RecoveryAction::HalveOrCountAttempt
        }
        // Only a later record counts as evidence. Earlier records and other shards may still fit into the last existing
        // partition.
        FaultKind::NoPartition if evidence == SuccessEvidence::LaterRecord => RecoveryAction::Reject,
        FaultKind::NoPartition => {
            RecoveryAction::RetryAndAlert((consecutive_failures >= RETRY_THRESHOLD).then_some(TrialStrategy::LastOnly))
        }
        FaultKind::RowOrSetup if evidence != SuccessEvidence::None => RecoveryAction::Reject,
        FaultKind::RowOrSetup if consecutive_failures == 1 => RecoveryAction::RetryLater(Some(TrialStrategy::Each)),
        FaultKind::RowOrSetup if has_written || consecutive_failures <= RETRY_THRESHOLD => {
            RecoveryAction::RetryAndAlert(Some(TrialStrategy::Each))
        }
        FaultKind::Setup if has_written => RecoveryAction::RetryAndAlert(None),
        FaultKind::TooLarge | FaultKind::Denied => RecoveryAction::RetryAndAlert(None),
        FaultKind::RowOrSetup | FaultKind::Setup => RecoveryAction::Abort,
    }
}

/// Identifies a transaction and the range of records in it. The sink numbers transactions in the order that they start.
#[derive(Clone, Copy, Debug)]
pub(super) struct TransactionAttempt {
    pub(super) number: u64,
    pub(super) first: RecordKey,
    pub(super) last: RecordKey,
    /// The highest number of any successful transaction at the time that this transaction started.
    pub(super) last_success: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct BatchFailureHistory {
    /// The number of consecutive times that the batch has failed with this fault, including this failure.
    pub(super) consecutive_failures: u32,
    /// Whether the batch's records have failed with this fault before, and `begin` and `lock` succeeded both times.
    pub(super) repeats_after_lock: bool,
    pub(super) evidence: SuccessEvidence,
}

impl BatchFailureHistory {
    pub(super) const FIRST_FAILURE: Self =
        Self { consecutive_failures: 1, repeats_after_lock: false, evidence: SuccessEvidence::None };

    /// Returns whether the batch has failed too often, with `begin` and `lock` succeeding, for an outage to be the
    /// cause.
    pub(super) fn rules_out_outage(self) -> bool {
        self.repeats_after_lock && self.consecutive_failures > RETRY_THRESHOLD
    }
}

/// Tracks the failed transactions in one generation of a shard.
#[derive(Debug, Default)]
pub(super) struct ShardFailureTracker {
    /// The most recent failure (first record, last record and fault), and how many times in a row it occurred.
    last_failure: Option<((RecordKey, RecordKey, FaultKind), u32)>,
    /// The batch that is being halved or retried: its last record, its fault, and the number of transactions that had
    /// started when it first failed. A failure with another fault, or of a later batch, replaces it.
    halving: Option<(RecordKey, FaultKind, u64)>,
    has_trial_succeeded: bool,
    /// Whether the most recent failure occurred after the row was locked.
    has_failed_after_lock: bool,
}

impl ShardFailureTracker {
    /// `is_after_lock` is whether `begin` and `lock` succeeded. `started_count` is the number of transactions that the
    /// sink has started so far.
    pub(super) fn record_failure(
        &mut self,
        attempt: &TransactionAttempt,
        fault: FaultKind,
        is_after_lock: bool,
        started_count: u64,
    ) -> BatchFailureHistory {
        // The throttle shrinks the batch after a conflict, so identify a conflicting batch by its first record only.
        let signature = (attempt.first, if fault == FaultKind::Conflict { attempt.first } else { attempt.last }, fault);
        let consecutive_failures =
            self.last_failure.filter(|(last, _)| *last == signature).map_or(0, |(_, times)| times).saturating_add(1);
        self.last_failure = Some((signature, consecutive_failures));
        self.halving.take_if(|(until, halving_fault, _)| *halving_fault != fault || until.precedes(&attempt.first));
        let repeats_after_lock = self.halving.is_some() && self.has_failed_after_lock && is_after_lock;
        self.has_failed_after_lock = is_after_lock;
        let (.., started_at_failure) = *self.halving.get_or_insert((attempt.last, fault, started_count));
        let batch_evidence =
            if attempt.last_success > started_at_failure { SuccessEvidence::OtherBatch } else { SuccessEvidence::None };
        let has_trial_evidence = std::mem::take(&mut self.has_trial_succeeded) && consecutive_failures > 1;
        BatchFailureHistory {
            consecutive_failures,
            repeats_after_lock,
            evidence: if has_trial_evidence { SuccessEvidence::LaterRecord } else { batch_evidence },
        }
    }

    pub(super) fn on_trial_success(&mut self) {
        self.has_trial_succeeded = true;
    }
}

#[cfg(test)]
mod tests {
    use RecoveryAction::{Abort, HalveOrCountAttempt, Reject, RetryAndAlert, RetryLater, RetryNow, Rewind};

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
        let (each, newest) = (Some(TrialStrategy::Each), Some(TrialStrategy::LastOnly));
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
                [
                    HalveOrCountAttempt,
                    RetryAndAlert(None),
                    RetryAndAlert(None),
                    RetryAndAlert(None),
                    RetryAndAlert(None),
                    RetryAndAlert(None),
                ],
            ),
            (FaultKind::BadRow, [HalveOrCountAttempt, Reject, Reject, Reject, Reject, Reject]),
            (FaultKind::RepeatedKey, [HalveOrCountAttempt, Reject, Reject, Reject, Reject, Reject]),
            (FaultKind::UniqueViolation, [HalveOrCountAttempt, RetryNow, Reject, Reject, RetryNow, Reject]),
            (
                FaultKind::ForeignKeyViolation,
                [
                    HalveOrCountAttempt,
                    HalveOrCountAttempt,
                    HalveOrCountAttempt,
                    Reject,
                    HalveOrCountAttempt,
                    HalveOrCountAttempt,
                ],
            ),
            (
                FaultKind::NoPartition,
                [
                    HalveOrCountAttempt,
                    RetryAndAlert(None),
                    RetryAndAlert(newest),
                    RetryAndAlert(newest),
                    RetryAndAlert(None),
                    Reject,
                ],
            ),
            (
                FaultKind::RowOrSetup,
                [HalveOrCountAttempt, RetryLater(each), RetryAndAlert(each), Abort, Reject, Reject],
            ),
            (FaultKind::Unknown, [HalveOrCountAttempt; 6]),
            (FaultKind::Panicked, [HalveOrCountAttempt; 6]),
            (FaultKind::Denied, [RetryAndAlert(None); 6]),
            (
                FaultKind::Setup,
                [
                    RetryAndAlert(None),
                    RetryAndAlert(None),
                    RetryAndAlert(None),
                    Abort,
                    RetryAndAlert(None),
                    RetryAndAlert(None),
                ],
            ),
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
                assert_eq!(remedy == HalveOrCountAttempt, is_halved, "{fault:?}, {row:?}");
            }
        }
    }
}
