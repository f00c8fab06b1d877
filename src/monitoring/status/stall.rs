//! Decides whether an unsettled record has stalled its shard (L10). The logic is pure.
//!
//! [`assess`] determines what is logged, what the health status reports, and when the subscription ends with an error.
//! `state/watchdog.rs` collects the inputs.

use std::{fmt, time::Duration};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{
            ACK_SET_WAIT_LIMIT, OVERLOAD_STALL_LIMIT, QUEUE_IDLE_LIMIT, SILENCE_LIMIT, STALL_LIMIT, UNSETTLED_LIMIT,
        },
    },
    error::KinesisError,
    types::id::{SequenceNumber, ShardId},
};

pub(crate) const INFERRED_OUTAGE_ADVICE: &str =
    "If the sink is down, restore it. If the records are bad, reject them, as with `HandlerError::reject`";

pub(crate) const DROP_SCOPE_ADVICE: &str =
    "Take one record or one batch from the subscription, channel or buffer first, and wrap only the work on it";

/// Advice for a record that fails with its whole batch. It keeps an operator from skipping a good record that only
/// shares a batch with a bad record.
const BATCH_FAILURE_ADVICE: &str = "The record fails with its whole batch, so the sink or any record of that batch may \
                              be the cause. `process` and `process_chunks` halve a batch until a bad record fails \
                              alone";

/// The reason why the circuit breaker is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OutageKind {
    /// Many records have failed in a row, and the sink's check has yet to answer (B3).
    AwaitingCheck,
    /// A handler or the check has reported that the sink is unavailable (B2, B3).
    Declared,
    /// Many records have failed in a row, and no check can say whether the sink is down or the records are bad.
    Inferred,
}

/// The component that holds an unsettled record, as far as the library can determine. `Display` describes the holder
/// and suggests a fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeldBy {
    /// A step or a handler. The library cannot tell which, because the pipeline has no resequencing stage downstream of
    /// the record.
    UserCode,
    /// Like `UserCode`, but the calls appear to hang. There are two cases:
    ///
    /// - The shard's calls without a timeout have stopped finishing, and some shard cannot deliver.
    /// - A call for a chunk does not finish.
    HungCall,
    /// An `ack_on_drop` that has dropped deliveries, and reads on.
    DropScope,
    /// A step upstream of a resequencer, a fold or an exactly-once sink.
    StepBeforeSink,
    /// An exactly-once sink.
    Sink,
    /// The library, until the record's next attempt.
    Retry,
    /// A step, while an overloaded sink refuses the record.
    Overload,
    /// The library, until the record's dead letter is written.
    DeadLetter,
    /// No holder: the subscription has yielded the record in an error, which does not settle it (L12).
    YieldedError,
    /// A fold whose position the sink stores.
    Fold,
    /// An `AckSet`, other than a fold whose position the sink stores.
    AckSet,
    /// No holder: the lease under which the record was delivered has ended, and the shard is being read again.
    NextLease,
}

impl fmt::Display for HeldBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const STEP_ADVICE: &str = "`chunks` and `try_chunks` wait until they are full, so use `chunks_timeout`; give \
                             each call a timeout";
        match self {
            Self::UserCode => {
                write!(f, "a handler or a step holds the record. {STEP_ADVICE}; keep loops out of `ack_on_drop`")
            }
            Self::HungCall => f.write_str(
                "no call has ended for this shard lately, and other records wait for that. Give each call a `timeout`: \
                 with that setting of the step that calls it, or with `tokio::time::timeout` inside of your function",
            ),
            Self::DropScope => {
                write!(f, "`ack_on_drop` encloses the loop that reads the records. {DROP_SCOPE_ADVICE}")
            }
            Self::StepBeforeSink => {
                write!(f, "the record has not reached the sink, so a step before it holds it. {STEP_ADVICE}")
            }
            Self::Sink => f.write_str("the sink has the record and has not answered. Give its calls a timeout"),
            Self::Retry | Self::NextLease => f.write_str("the record waits for its next attempt"),
            Self::Overload => f.write_str(
                "the sink keeps refusing the record as overloaded. Raise the limit of the sink. If the record can \
                 never fit into that limit, `reject` it",
            ),
            Self::DeadLetter => {
                f.write_str("the record was given up, and its dead letter is not written. Restore the destination")
            }
            Self::YieldedError => f.write_str(
                "the record has no dead letter, and its error does not settle it. Set `dead_letter` or \
                 `dead_letter_with` to a destination that accepts the record, and restart. If the record is a refused \
                 aggregate, remove `refuse_aggregates` instead",
            ),
            Self::Fold => f.write_str("the fold with the record is due and not settled. Check the write of the fold"),
            Self::AckSet => f.write_str("an `AckSet` holds the record. Settle the set sooner"),
        }
    }
}

/// The watchdog's observations of an unsettled record.
#[derive(Clone, Debug)]
pub(crate) struct WatchedRecord {
    pub(crate) sequence_number: SequenceNumber,
    pub(crate) holder: HeldBy,
    /// The time since the record was first delivered under this lease.
    pub(crate) age: Duration,
    /// How long the record has been first in its shard without progress. The timer restarts after a pause, and whenever
    /// an older record advances. Records that are refused as overloaded, or that failed under an earlier lease, use
    /// separate timers.
    pub(crate) idle_for: Duration,
    /// How long an adapter has waited for the record while the shard could deliver nothing more.
    pub(crate) awaited_for: Duration,
    /// The record's last failure. `None` if the record has never failed.
    pub(crate) failure: Option<LastFailure>,
}

#[derive(Clone, Debug)]
pub(crate) struct LastFailure {
    pub(crate) reason: NackReason,
    /// How long the record has kept failing. `None` until it has failed twice, or three times if deferrals by
    /// `nack_after` are included. Also `None` once a given-up record is reported as [`HeldBy::DeadLetter`] or
    /// [`HeldBy::YieldedError`].
    pub(crate) repeated_for: Option<Duration>,
    /// Whether the record failed together with its whole batch.
    pub(crate) is_in_batch: bool,
    /// Whether the record was only ever postponed with `nack_after`.
    pub(crate) is_postponed: bool,
}

impl LastFailure {
    pub(crate) fn single(reason: NackReason) -> Self {
        Self { reason, repeated_for: None, is_in_batch: false, is_postponed: false }
    }
}

/// The inputs to [`assess`] that are the same for all records of a shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StallContext {
    /// Whether the sink stores positions, so that no record after an unsettled record can be written.
    pub(crate) is_exactly_once: bool,
    /// Whether the shard has delivered nothing for [`SILENCE_LIMIT`], because it is at a bound or at its end.
    pub(crate) is_delivery_stopped: bool,
    /// Set while the circuit breaker is open. During an outage, a failure does not indicate a bad record.
    pub(crate) outage: Option<OutageKind>,
    /// The holder to report for a record that is in the user's code: [`HeldBy::UserCode`], [`HeldBy::HungCall`] or
    /// [`HeldBy::DropScope`].
    pub(crate) user_code_holder: HeldBy,
    /// The holder to report for a record that gets no more attempts: [`HeldBy::DeadLetter`] or
    /// [`HeldBy::YieldedError`].
    pub(crate) exhausted_holder: HeldBy,
    /// How long batches and chunks intentionally hold a record.
    pub(crate) batch_wait: Duration,
    /// How long folds intentionally hold a record.
    pub(crate) fold_wait: Duration,
    /// How long an adapter may wait for a record before the subscription ends: the `patience` setting.
    pub(crate) await_timeout: Duration,
}

/// The action that the watchdog takes for a record, in order of increasing severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StallAction {
    None,
    /// Warn that the record has been unsettled for long, or that its call appears to hang.
    WarnLongUnsettled,
    /// Warn that the record has stalled its shard.
    WarnStalled,
    /// End the subscription with an error, because an adapter has waited too long for the record.
    EndSubscription,
}

/// The result of [`assess`] for one record. `Display` explains why the record is waiting, and how to fix that.
#[derive(Clone, Debug)]
pub(crate) struct StallAssessment {
    pub(crate) record: WatchedRecord,
    /// The duration that the health check compares with its stall limit.
    pub(crate) stalled_for: Duration,
    pub(crate) action: StallAction,
    pub(crate) outage: Option<OutageKind>,
}

/// Computes how long `record` has stalled its shard, and whether the watchdog should log a warning or end the
/// subscription. Time that batches and folds hold the record intentionally does not count as a stall.
///
/// The action is `StallAction::EndSubscription` if an adapter has waited too long for the record,
/// `StallAction::WarnStalled` if the record holds up its shard or keeps failing, and `StallAction::WarnLongUnsettled`
/// if it has merely been unsettled for long or its call appears to hang. `record.holder` says which component has the
/// record.
pub(crate) fn assess(record: WatchedRecord, context: &StallContext) -> StallAssessment {
    if record.holder == HeldBy::Overload {
        // The health check uses the same limit for every kind of stall. Shift the time, so that `stalled_for` reaches
        // `STALL_LIMIT` when the record has been refused for `OVERLOAD_STALL_LIMIT`.
        let stalled_for = (record.idle_for + STALL_LIMIT).saturating_sub(OVERLOAD_STALL_LIMIT);
        let action = if stalled_for >= STALL_LIMIT { StallAction::WarnStalled } else { StallAction::None };
        return StallAssessment { record, stalled_for, action, outage: None };
    }
    let may_be_in_set = matches!(record.holder, HeldBy::Fold | HeldBy::AckSet | HeldBy::NextLease);
    let intended_wait = if may_be_in_set { context.batch_wait + context.fold_wait } else { context.batch_wait };
    let overdue = record.idle_for.saturating_sub(intended_wait);
    let blocked_for = match record.holder {
        HeldBy::DeadLetter | HeldBy::YieldedError => record.idle_for,
        // The user decides how long an `AckSet` stays open, so there is no expected wait to compare with.
        HeldBy::AckSet => Duration::ZERO,
        _ if context.is_exactly_once => overdue,
        _ => Duration::ZERO,
    };
    let failing_for = record.failure.as_ref().and_then(|failure| failure.repeated_for).unwrap_or_default();
    let stalled_for = blocked_for.max(failing_for).max(record.awaited_for.saturating_sub(intended_wait));
    // Use a shorter timeout for an `AckSet`: the set receives no more records until `in_order` advances, so waiting
    // longer does not help.
    let await_timeout = if record.holder == HeldBy::AckSet {
        ACK_SET_WAIT_LIMIT
    } else {
        context.await_timeout.max(ACK_SET_WAIT_LIMIT)
    };
    let is_old = record.age >= UNSETTLED_LIMIT.max(intended_wait + STALL_LIMIT) && record.idle_for >= QUEUE_IDLE_LIMIT;
    let action = if record.awaited_for >= await_timeout {
        StallAction::EndSubscription
    } else if stalled_for >= STALL_LIMIT || context.is_delivery_stopped && overdue >= SILENCE_LIMIT {
        StallAction::WarnStalled
    } else if is_old || record.holder == HeldBy::HungCall && overdue >= STALL_LIMIT {
        StallAction::WarnLongUnsettled
    } else {
        StallAction::None
    };
    StallAssessment { record, stalled_for, action, outage: context.outage }
}

impl StallAssessment {
    /// Returns a key that orders a shard's assessments by severity. Among stalled records with the same action, a
    /// record that keeps failing ranks higher, because a failure explains the stall better than a wait.
    pub(crate) fn severity_key(&self) -> impl Ord + use<> {
        let is_stalled = self.stalled_for >= STALL_LIMIT;
        (self.action, is_stalled, is_stalled && self.keeps_failing(), self.stalled_for)
    }

    pub(crate) fn keeps_failing(&self) -> bool {
        self.record.failure.as_ref().is_some_and(|failure| failure.repeated_for.is_some())
    }

    pub(crate) fn failure_reason(&self) -> Option<String> {
        self.record.failure.as_ref().map(|failure| failure.reason.redacted())
    }

    pub(crate) fn cause(&self) -> String {
        format!("{self}{}", self.last_failure_suffix())
    }

    /// Returns the error with which [`StallAction::EndSubscription`] ends the subscription, once an adapter has waited
    /// too long for a record while the shard could deliver nothing more. The error has to be fatal, because an error
    /// that left the stream open could get stuck in the same step as the record.
    pub(crate) fn error(&self, shard: &ShardId) -> KinesisError {
        let problem = match self.record.holder {
            HeldBy::AckSet => format!(
                "`in_order` cannot store a position of shard {shard} while an AckSet holds earlier records, and the \
                 shard has delivered all it may; settle the set sooner, or give it its own consumer"
            ),
            HeldBy::DropScope => format!("shard {shard} has delivered all it may, but {}", HeldBy::DropScope),
            _ => format!(
                "shard {shard} has delivered all it may, and record {} is neither settled nor at the sink; no step may \
                 keep it until later records are written. If the step is slow, raise `patience`; if it waits for more \
                 records, give it a timeout, or raise `max_in_flight` and `max_buffered_bytes`",
                self.record.sequence_number
            ),
        };
        KinesisError::invalid("pipeline", problem + &self.last_failure_suffix())
    }

    fn last_failure_suffix(&self) -> String {
        self.failure_reason().map(|reason| format!(". The last failure: {reason:?}")).unwrap_or_default()
    }
}

impl fmt::Display for StallAssessment {
    /// Writes why the unsettled record is waiting and how to fix that, for logs and the health status. An outage or a
    /// repeated failure takes precedence over the description of the record's holder.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_exhausted = matches!(self.record.holder, HeldBy::DeadLetter | HeldBy::YieldedError);
        let is_retried = !is_exhausted && self.record.failure.is_some();
        let outage = if is_retried { self.outage } else { None };
        let is_in_batch = self.record.failure.as_ref().is_some_and(|failure| failure.is_in_batch);
        if outage == Some(OutageKind::Inferred) && is_in_batch {
            write!(
                f,
                "the record is retried until any record succeeds. {INFERRED_OUTAGE_ADVICE}. {BATCH_FAILURE_ADVICE}"
            )
        } else if outage == Some(OutageKind::Inferred) {
            write!(f, "the record is retried until any record succeeds. {INFERRED_OUTAGE_ADVICE}")
        } else if outage == Some(OutageKind::Declared) {
            f.write_str("the record is retried until the outage of the sink ends. Restore the sink")
        } else if self.keeps_failing() && self.record.failure.as_ref().is_some_and(|failure| failure.is_postponed) {
            f.write_str("the record keeps being postponed with `nack_after`, and holds back the checkpoint meanwhile")
        } else if self.keeps_failing() && is_in_batch {
            write!(f, "the record keeps failing. Fix the cause that the error names. {BATCH_FAILURE_ADVICE}")
        } else if self.keeps_failing() {
            f.write_str("the record keeps failing. Fix the cause that the error names. If the record itself is bad, `reject` it")
        } else {
            self.record.holder.fmt(f)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        HeldBy::{
            AckSet, DeadLetter, Fold, HungCall, NextLease, Overload, Retry, Sink, StepBeforeSink, UserCode,
            YieldedError,
        },
        StallAction::{EndSubscription, WarnLongUnsettled, WarnStalled},
        *,
    };

    const PLAIN: StallContext = StallContext {
        is_exactly_once: false,
        is_delivery_stopped: false,
        outage: None,
        user_code_holder: UserCode,
        exhausted_holder: DeadLetter,
        batch_wait: Duration::ZERO,
        fold_wait: Duration::ZERO,
        await_timeout: Duration::from_mins(2),
    };
    const STOPPED: StallContext = StallContext { is_delivery_stopped: true, ..PLAIN };
    const EXACT: StallContext = StallContext { is_exactly_once: true, ..PLAIN };
    const BATCHES: StallContext = StallContext { batch_wait: Duration::from_mins(1), ..EXACT };
    const FOLDS: StallContext = StallContext { fold_wait: Duration::from_mins(10), ..EXACT };
    const IMPATIENT: StallContext = StallContext { await_timeout: Duration::from_secs(1), ..PLAIN };

    type Growth = fn(&mut WatchedRecord, Duration);

    const OLD: Growth = |record, time| (record.age, record.idle_for) = (UNSETTLED_LIMIT, time);
    const IDLE: Growth = |record, time| (record.age, record.idle_for) = (time, time);
    const AWAITED: Growth = |record, time| record.awaited_for = time;
    const FAILING: Growth = |record, time| {
        record.failure = Some(LastFailure { repeated_for: Some(time), ..LastFailure::single(NackReason::Nacked) });
    };
    const FAILED_ONCE: Growth = |record, time| {
        IDLE(record, time);
        record.failure = Some(LastFailure::single(NackReason::Nacked));
    };

    // L10, A5, A12, Z4
    #[test]
    fn each_wait_has_its_action_from_one_second_on() {
        // Who has the record, under which circumstances, and which of its times grows. Then the second from which an
        // alarm is raised, and whether health is stalled from then on.
        let table = [
            (UserCode, PLAIN, IDLE, 300, WarnLongUnsettled, false),
            (Overload, STOPPED, IDLE, 120, WarnStalled, true),
            (Overload, EXACT, OLD, 120, WarnStalled, true),
            (HungCall, PLAIN, IDLE, 25, WarnLongUnsettled, false),
            (UserCode, STOPPED, IDLE, 30, WarnStalled, false),
            (UserCode, PLAIN, FAILING, 25, WarnStalled, true),
            (NextLease, PLAIN, FAILING, 25, WarnStalled, true),
            (Retry, PLAIN, FAILED_ONCE, 300, WarnLongUnsettled, false),
            (Retry, EXACT, FAILED_ONCE, 25, WarnStalled, true),
            (DeadLetter, PLAIN, IDLE, 25, WarnStalled, true),
            (YieldedError, BATCHES, IDLE, 25, WarnStalled, true),
            (StepBeforeSink, EXACT, IDLE, 25, WarnStalled, true),
            (StepBeforeSink, EXACT, OLD, 5, WarnLongUnsettled, false),
            (StepBeforeSink, FOLDS, IDLE, 25, WarnStalled, true),
            (Sink, BATCHES, IDLE, 85, WarnStalled, true),
            (Fold, FOLDS, IDLE, 625, WarnStalled, true),
            (AckSet, EXACT, IDLE, 300, WarnLongUnsettled, false),
            (StepBeforeSink, PLAIN, AWAITED, 25, WarnStalled, true),
            (StepBeforeSink, PLAIN, AWAITED, 120, EndSubscription, true),
            (StepBeforeSink, IMPATIENT, AWAITED, 10, EndSubscription, false),
            (AckSet, EXACT, AWAITED, 10, EndSubscription, false),
        ];
        for (holder, around, grow, second, alarm, is_stalled) in table {
            let at = |second| {
                let (sequence_number, zero) = ("7".into(), Duration::ZERO);
                let mut record = WatchedRecord {
                    sequence_number,
                    holder,
                    age: zero,
                    idle_for: zero,
                    awaited_for: zero,
                    failure: None,
                };
                grow(&mut record, Duration::from_secs(second));
                assess(record, &around)
            };
            let (before, then) = (at(second - 1), at(second));
            let seen = (before.action < alarm, then.action, then.stalled_for >= STALL_LIMIT);
            assert_eq!(seen, (true, alarm, is_stalled), "{holder:?}, {around:?}, {second} s");
        }
    }
}
