//! What the wait of one unsettled record means (L10): pure. [`judge`] decides what is logged, what health says, and
//! when an error ends the wait. `state/watchdog.rs` collects the facts.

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

/// The causes and remedies of an [`OutageKind::Inferred`].
pub(crate) const INFERRED_OUTAGE_ADVICE: &str =
    "If the sink is down, restore it. If the records are bad, reject them, as with `HandlerError::reject`";

/// Keeps an operator from skipping a record that only shares its batch with a bad record.
const BATCH_FAILURE_ADVICE: &str = "The record fails with its whole batch, so the sink or any record of that batch may be \
                              the cause. `process` and `process_chunks` halve a batch until a bad record fails alone";

/// Why the circuit breaker is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OutageKind {
    /// A handler has said that the sink is unavailable (B2).
    Declared,
    /// Many records have failed in a row (B3), as they also do if they are all bad.
    Inferred,
}

/// Who has an unsettled record, as far as the library can tell. `Display` says so, with the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeldBy {
    /// A step or a handler, of a pipeline that shows no stages.
    UserCode,
    /// As `UserCode`, while calls without a timeout run for the shard, none ends, and some shard cannot deliver. Or a
    /// call for a chunk does not end.
    HungCall,
    /// A step above a resequencer, a fold or an exactly-once sink.
    Step,
    /// An exactly-once sink.
    Sink,
    /// The library, until the next attempt.
    Retry,
    /// A step, while an overloaded sink refuses the record.
    Overload,
    /// The library, until the dead letter is written.
    DeadLetter,
    /// Nobody: a reliable subscription has yielded the record in an error, which does not settle it (L12).
    Error,
    /// A fold whose position the sink stores.
    Fold,
    /// Any other set.
    AckSet,
    /// Nobody: its lease has ended, and the shard is read again.
    NextLease,
}

impl fmt::Display for HeldBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const STEP_ADVICE: &str = "`chunks` and `try_chunks` wait until they are full, so use `chunks_timeout`; give each \
                             call a timeout";
        match self {
            Self::UserCode => write!(f, "a handler or a step holds the record. {STEP_ADVICE}"),
            Self::HungCall => f.write_str(
                "no call has ended for this shard lately, and other records wait for that. Give each call a `timeout`: \
                 with that setting of `handle` or `process_chunks`, or with `tokio::time::timeout` inside of your \
                 function",
            ),
            Self::Step => write!(f, "the record has not reached the sink, so a step before it holds it. {STEP_ADVICE}"),
            Self::Sink => f.write_str("the sink has the record and has not answered. Give its calls a timeout"),
            Self::Retry | Self::NextLease => f.write_str("the record waits for its next attempt"),
            Self::Overload => f.write_str(
                "the sink keeps refusing the record as overloaded. Raise the limit of the sink. If the record can \
                 never fit into that limit, `reject` it",
            ),
            Self::DeadLetter => {
                f.write_str("the record was given up, and its dead letter is not written. Restore the destination")
            }
            Self::Error => f.write_str(
                "the record has no dead letter, and its error does not settle it. Set `dead_letter` or \
                 `dead_letter_with` to a destination that accepts the record, and restart",
            ),
            Self::Fold => f.write_str("the fold with the record is due and not settled. Check the write of the fold"),
            Self::AckSet => f.write_str("an `AckSet` holds the record. Settle the set sooner"),
        }
    }
}

/// What the watchdog knows of an unsettled record.
#[derive(Clone, Debug)]
pub(crate) struct WatchedRecord {
    pub(crate) sequence_number: SequenceNumber,
    pub(crate) holder: HeldBy,
    /// The time since its first delivery under this lease.
    pub(crate) age: Duration,
    /// How long it has been first in its shard, without a pause and while no older record has advanced.
    pub(crate) idle_for: Duration,
    /// How long an adapter has waited for it while the shard could deliver nothing more.
    pub(crate) awaited_for: Duration,
    /// None if it has never failed.
    pub(crate) failure: Option<LastFailure>,
}

/// The failures of a record.
#[derive(Clone, Debug)]
pub(crate) struct LastFailure {
    pub(crate) reason: NackReason,
    /// How long the record has kept failing. None if it has failed only once.
    pub(crate) repeated_for: Option<Duration>,
    /// The record has failed together with its whole batch.
    pub(crate) is_in_batch: bool,
}

impl LastFailure {
    /// A failure of one record that has not repeated.
    pub(crate) fn single(reason: NackReason) -> Self {
        Self { reason, repeated_for: None, is_in_batch: false }
    }
}

/// What applies to all records of a shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StallContext {
    /// The sink stores positions, so nothing behind an unsettled record is written.
    pub(crate) is_exactly_once: bool,
    /// The shard has delivered nothing for [`SILENCE_LIMIT`], because it is at a bound or at its end.
    pub(crate) is_delivery_stopped: bool,
    /// Set while the circuit breaker is open, so that a failure says nothing about its record.
    pub(crate) outage: Option<OutageKind>,
    /// Who has a record that is with the program: [`HeldBy::UserCode`], or [`HeldBy::HungCall`] if the calls seem to hang.
    pub(crate) user_code_holder: HeldBy,
    /// Who has a record that gets no more attempts: [`HeldBy::DeadLetter`] or [`HeldBy::Error`].
    pub(crate) exhausted_holder: HeldBy,
    /// How long batches and chunks, and folds, hold a record on purpose.
    pub(crate) batch_wait: Duration,
    pub(crate) fold_wait: Duration,
    pub(crate) await_timeout: Duration,
}

/// What the watchdog does about a record, from the mildest to the gravest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StallAction {
    None,
    WarnOld,
    WarnStalled,
    EndSubscription,
}

/// The judgement of one record. `Display` says why the record waits, and what to do.
#[derive(Clone, Debug)]
pub(crate) struct StallAssessment {
    pub(crate) record: WatchedRecord,
    /// The time that health compares with its limit for a stall.
    pub(crate) stalled_for: Duration,
    pub(crate) action: StallAction,
    pub(crate) outage: Option<OutageKind>,
}

/// Judges a record.
pub(crate) fn assess(record: WatchedRecord, context: &StallContext) -> StallAssessment {
    if record.holder == HeldBy::Overload {
        // Health compares the time with its limit for any stall.
        let stalled_for = (record.idle_for + STALL_LIMIT).saturating_sub(OVERLOAD_STALL_LIMIT);
        let action = if stalled_for >= STALL_LIMIT { StallAction::WarnStalled } else { StallAction::None };
        return StallAssessment { record, stalled_for, action, outage: None };
    }
    let may_be_in_set = matches!(record.holder, HeldBy::Fold | HeldBy::AckSet | HeldBy::NextLease);
    let intended_wait = if may_be_in_set { context.batch_wait + context.fold_wait } else { context.batch_wait };
    let overdue = record.idle_for.saturating_sub(intended_wait);
    let blocked_for = match record.holder {
        HeldBy::DeadLetter | HeldBy::Error => record.idle_for,
        // Only the user knows how long such a set stays open.
        HeldBy::AckSet => Duration::ZERO,
        _ if context.is_exactly_once => overdue,
        _ => Duration::ZERO,
    };
    let failing_for = record.failure.as_ref().and_then(|failure| failure.repeated_for).unwrap_or_default();
    let stalled_for = blocked_for.max(failing_for).max(record.awaited_for.saturating_sub(intended_wait));
    // A set gets no more records until `in_order` has moved, so it is not awaited for as long.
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
        StallAction::WarnOld
    } else {
        StallAction::None
    };
    StallAssessment { record, stalled_for, action, outage: context.outage }
}

impl StallAssessment {
    /// Orders the judgements of a shard. Among equal alarms, a failure explains more than a wait does.
    pub(crate) fn severity_key(&self) -> impl Ord + use<> {
        let is_stalled = self.stalled_for >= STALL_LIMIT;
        (self.action, is_stalled, is_stalled && self.keeps_failing(), self.stalled_for)
    }

    /// Whether the attempts of the record fail again and again.
    pub(crate) fn keeps_failing(&self) -> bool {
        self.record.failure.as_ref().is_some_and(|failure| failure.repeated_for.is_some())
    }

    /// The last failure, for a log or a status page.
    pub(crate) fn failure_reason(&self) -> Option<String> {
        self.record.failure.as_ref().map(|failure| failure.reason.redacted())
    }

    /// Why the record waits, with its last failure.
    pub(crate) fn cause(&self) -> String {
        format!("{self}{}", self.last_failure_suffix())
    }

    /// The error of [`StallAction::EndSubscription`]. An error that left the stream open could get stuck in the same step.
    pub(crate) fn error(&self, shard: &ShardId) -> KinesisError {
        let problem = match self.record.holder {
            HeldBy::AckSet => format!(
                "`in_order` cannot store a position of shard {shard} while an AckSet holds earlier records, and the \
                 shard has delivered all it may; settle the set sooner, or give it its own consumer"
            ),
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
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_exhausted = matches!(self.record.holder, HeldBy::DeadLetter | HeldBy::Error);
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
        HeldBy::{AckSet, DeadLetter, Error, Fold, HungCall, NextLease, Overload, Retry, Sink, Step, UserCode},
        StallAction::{EndSubscription, WarnOld, WarnStalled},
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
            (UserCode, PLAIN, IDLE, 300, WarnOld, false),
            (Overload, STOPPED, IDLE, 120, WarnStalled, true),
            (Overload, EXACT, OLD, 120, WarnStalled, true),
            (HungCall, PLAIN, IDLE, 25, WarnOld, false),
            (UserCode, STOPPED, IDLE, 30, WarnStalled, false),
            (UserCode, PLAIN, FAILING, 25, WarnStalled, true),
            (NextLease, PLAIN, FAILING, 25, WarnStalled, true),
            (Retry, PLAIN, FAILED_ONCE, 300, WarnOld, false),
            (Retry, EXACT, FAILED_ONCE, 25, WarnStalled, true),
            (DeadLetter, PLAIN, IDLE, 25, WarnStalled, true),
            (Error, BATCHES, IDLE, 25, WarnStalled, true),
            (Step, EXACT, IDLE, 25, WarnStalled, true),
            (Step, EXACT, OLD, 5, WarnOld, false),
            (Step, FOLDS, IDLE, 25, WarnStalled, true),
            (Sink, BATCHES, IDLE, 85, WarnStalled, true),
            (Fold, FOLDS, IDLE, 625, WarnStalled, true),
            (AckSet, EXACT, IDLE, 300, WarnOld, false),
            (Step, PLAIN, AWAITED, 25, WarnStalled, true),
            (Step, PLAIN, AWAITED, 120, EndSubscription, true),
            (Step, IMPATIENT, AWAITED, 10, EndSubscription, false),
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
