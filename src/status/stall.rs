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
pub(crate) const SINK_OR_RECORDS: &str =
    "If the sink is down, restore it. If the records are bad, reject them, as with `HandlerError::reject`";

/// Keeps an operator from skipping a record that only shares its batch with a bad record.
const FAILS_IN_BATCH: &str = "The record fails with its whole batch, so the sink or any record of that batch may be \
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
    Program,
    /// As `Program`, while calls without a timeout run for the shard, none ends, and some shard cannot deliver. Or a
    /// call for a chunk does not end.
    Call,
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
    Set,
    /// Nobody: its lease has ended, and the shard is read again.
    NextLease,
}

impl fmt::Display for HeldBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const STEPS: &str = "`chunks` and `try_chunks` wait until they are full, so use `chunks_timeout`; give each \
                             call a timeout";
        match self {
            Self::Program => write!(f, "a handler or a step holds the record. {STEPS}"),
            Self::Call => f.write_str(
                "no call has ended for this shard lately, and other records wait for that. Give each call a `timeout`: \
                 with that setting of `handle` or `process_chunks`, or with `tokio::time::timeout` inside of your \
                 function",
            ),
            Self::Step => write!(f, "the record has not reached the sink, so a step before it holds it. {STEPS}"),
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
            Self::Set => f.write_str("an `AckSet` holds the record. Settle the set sooner"),
        }
    }
}

/// What the watchdog knows of an unsettled record.
#[derive(Clone, Debug)]
pub(crate) struct WatchedRecord {
    pub(crate) number: SequenceNumber,
    pub(crate) holder: HeldBy,
    /// The time since its first delivery under this lease.
    pub(crate) age: Duration,
    /// How long it has been first in its shard, without a pause and while no older record has advanced.
    pub(crate) idle: Duration,
    /// How long an adapter has waited for it while the shard could deliver nothing more.
    pub(crate) awaited: Duration,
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
    pub(crate) fn once(reason: NackReason) -> Self {
        Self { reason, repeated_for: None, is_in_batch: false }
    }
}

/// What applies to all records of a shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Circumstances {
    /// The sink stores positions, so nothing behind an unsettled record is written.
    pub(crate) is_exactly_once: bool,
    /// The shard has delivered nothing for [`SILENCE_LIMIT`], because it is at a bound or at its end.
    pub(crate) is_stopped: bool,
    /// Set while the circuit breaker is open, so that a failure says nothing about its record.
    pub(crate) outage: Option<OutageKind>,
    /// Who has a record that is with the program: [`HeldBy::Program`], or [`HeldBy::Call`] if the calls seem to hang.
    pub(crate) in_program: HeldBy,
    /// Who has a record that gets no more attempts: [`HeldBy::DeadLetter`] or [`HeldBy::Error`].
    pub(crate) given_up: HeldBy,
    /// How long batches and chunks, and folds, hold a record on purpose.
    pub(crate) batch_wait: Duration,
    pub(crate) fold_wait: Duration,
    pub(crate) patience: Duration,
}

/// What the watchdog does about a record, from the mildest to the gravest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Alarm {
    None,
    WarnOfAge,
    WarnOfStall,
    EndSubscription,
}

/// The judgement of one record. `Display` says why the record waits, and what to do.
#[derive(Clone, Debug)]
pub(crate) struct Judgement {
    pub(crate) record: WatchedRecord,
    /// The time that health compares with its limit for a stall.
    pub(crate) stalled_for: Duration,
    pub(crate) alarm: Alarm,
    pub(crate) outage: Option<OutageKind>,
}

/// Judges a record.
pub(crate) fn judge(record: WatchedRecord, around: &Circumstances) -> Judgement {
    if record.holder == HeldBy::Overload {
        // Health compares the time with its limit for any stall.
        let stalled_for = (record.idle + STALL_LIMIT).saturating_sub(OVERLOAD_STALL_LIMIT);
        let alarm = if stalled_for >= STALL_LIMIT { Alarm::WarnOfStall } else { Alarm::None };
        return Judgement { record, stalled_for, alarm, outage: None };
    }
    let may_be_in_set = matches!(record.holder, HeldBy::Fold | HeldBy::Set | HeldBy::NextLease);
    let intended = if may_be_in_set { around.batch_wait + around.fold_wait } else { around.batch_wait };
    let late = record.idle.saturating_sub(intended);
    let held_up = match record.holder {
        HeldBy::DeadLetter | HeldBy::Error => record.idle,
        // Only the user knows how long such a set stays open.
        HeldBy::Set => Duration::ZERO,
        _ if around.is_exactly_once => late,
        _ => Duration::ZERO,
    };
    let failing = record.failure.as_ref().and_then(|failure| failure.repeated_for).unwrap_or_default();
    let stalled_for = held_up.max(failing).max(record.awaited.saturating_sub(intended));
    // A set gets no more records until `in_order` has moved, so it is not awaited for as long.
    let patience =
        if record.holder == HeldBy::Set { ACK_SET_WAIT_LIMIT } else { around.patience.max(ACK_SET_WAIT_LIMIT) };
    let is_old = record.age >= UNSETTLED_LIMIT.max(intended + STALL_LIMIT) && record.idle >= QUEUE_IDLE_LIMIT;
    let alarm = if record.awaited >= patience {
        Alarm::EndSubscription
    } else if stalled_for >= STALL_LIMIT || around.is_stopped && late >= SILENCE_LIMIT {
        Alarm::WarnOfStall
    } else if is_old || record.holder == HeldBy::Call && late >= STALL_LIMIT {
        Alarm::WarnOfAge
    } else {
        Alarm::None
    };
    Judgement { record, stalled_for, alarm, outage: around.outage }
}

impl Judgement {
    /// Orders the judgements of a shard. Among equal alarms, a failure explains more than a wait does.
    pub(crate) fn gravity(&self) -> impl Ord + use<> {
        let is_stalled = self.stalled_for >= STALL_LIMIT;
        (self.alarm, is_stalled, is_stalled && self.keeps_failing(), self.stalled_for)
    }

    /// Whether the attempts of the record fail again and again.
    pub(crate) fn keeps_failing(&self) -> bool {
        self.record.failure.as_ref().is_some_and(|failure| failure.repeated_for.is_some())
    }

    /// The last failure, for a log or a status page.
    pub(crate) fn reason(&self) -> Option<String> {
        self.record.failure.as_ref().map(|failure| failure.reason.redacted())
    }

    /// Why the record waits, with its last failure.
    pub(crate) fn cause(&self) -> String {
        format!("{self}{}", self.last_failure())
    }

    /// The error of [`Alarm::EndSubscription`]. An error that left the stream open could get stuck in the same step.
    pub(crate) fn error(&self, shard: &ShardId) -> KinesisError {
        let problem = match self.record.holder {
            HeldBy::Set => format!(
                "`in_order` cannot store a position of shard {shard} while an AckSet holds earlier records, and the \
                 shard has delivered all it may; settle the set sooner, or give it its own consumer"
            ),
            _ => format!(
                "shard {shard} has delivered all it may, and record {} is neither settled nor at the sink; no step may \
                 keep it until later records are written. If the step is slow, raise `patience`; if it waits for more \
                 records, give it a timeout, or raise `max_in_flight` and `max_buffered_bytes`",
                self.record.number
            ),
        };
        KinesisError::invalid("pipeline", problem + &self.last_failure())
    }

    fn last_failure(&self) -> String {
        self.reason().map(|reason| format!(". The last failure: {reason:?}")).unwrap_or_default()
    }
}

impl fmt::Display for Judgement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_given_up = matches!(self.record.holder, HeldBy::DeadLetter | HeldBy::Error);
        let is_retried = !is_given_up && self.record.failure.is_some();
        let outage = if is_retried { self.outage } else { None };
        let is_in_batch = self.record.failure.as_ref().is_some_and(|failure| failure.is_in_batch);
        if outage == Some(OutageKind::Inferred) && is_in_batch {
            write!(f, "the record is retried until any record succeeds. {SINK_OR_RECORDS}. {FAILS_IN_BATCH}")
        } else if outage == Some(OutageKind::Inferred) {
            write!(f, "the record is retried until any record succeeds. {SINK_OR_RECORDS}")
        } else if outage == Some(OutageKind::Declared) {
            f.write_str("the record is retried until the outage of the sink ends. Restore the sink")
        } else if self.keeps_failing() && is_in_batch {
            write!(f, "the record keeps failing. Fix the cause that the error names. {FAILS_IN_BATCH}")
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
        Alarm::{EndSubscription, WarnOfAge, WarnOfStall},
        HeldBy::{Call, DeadLetter, Error, Fold, NextLease, Overload, Program, Retry, Set, Sink, Step},
        *,
    };

    const PLAIN: Circumstances = Circumstances {
        is_exactly_once: false,
        is_stopped: false,
        outage: None,
        in_program: Program,
        given_up: DeadLetter,
        batch_wait: Duration::ZERO,
        fold_wait: Duration::ZERO,
        patience: Duration::from_mins(2),
    };
    const STOPPED: Circumstances = Circumstances { is_stopped: true, ..PLAIN };
    const EXACT: Circumstances = Circumstances { is_exactly_once: true, ..PLAIN };
    const BATCHES: Circumstances = Circumstances { batch_wait: Duration::from_mins(1), ..EXACT };
    const FOLDS: Circumstances = Circumstances { fold_wait: Duration::from_mins(10), ..EXACT };
    const IMPATIENT: Circumstances = Circumstances { patience: Duration::from_secs(1), ..PLAIN };

    type Growth = fn(&mut WatchedRecord, Duration);

    const OLD: Growth = |record, time| (record.age, record.idle) = (UNSETTLED_LIMIT, time);
    const IDLE: Growth = |record, time| (record.age, record.idle) = (time, time);
    const AWAITED: Growth = |record, time| record.awaited = time;
    const FAILING: Growth = |record, time| {
        record.failure = Some(LastFailure { repeated_for: Some(time), ..LastFailure::once(NackReason::Nacked) });
    };
    const FAILED_ONCE: Growth = |record, time| {
        IDLE(record, time);
        record.failure = Some(LastFailure::once(NackReason::Nacked));
    };

    // L10, A5, A12, Z4
    #[test]
    fn each_wait_has_its_action_from_one_second_on() {
        // Who has the record, under which circumstances, and which of its times grows. Then the second from which an
        // alarm is raised, and whether health is stalled from then on.
        let table = [
            (Program, PLAIN, IDLE, 300, WarnOfAge, false),
            (Overload, STOPPED, IDLE, 120, WarnOfStall, true),
            (Overload, EXACT, OLD, 120, WarnOfStall, true),
            (Call, PLAIN, IDLE, 25, WarnOfAge, false),
            (Program, STOPPED, IDLE, 30, WarnOfStall, false),
            (Program, PLAIN, FAILING, 25, WarnOfStall, true),
            (NextLease, PLAIN, FAILING, 25, WarnOfStall, true),
            (Retry, PLAIN, FAILED_ONCE, 300, WarnOfAge, false),
            (Retry, EXACT, FAILED_ONCE, 25, WarnOfStall, true),
            (DeadLetter, PLAIN, IDLE, 25, WarnOfStall, true),
            (Error, BATCHES, IDLE, 25, WarnOfStall, true),
            (Step, EXACT, IDLE, 25, WarnOfStall, true),
            (Step, EXACT, OLD, 5, WarnOfAge, false),
            (Step, FOLDS, IDLE, 25, WarnOfStall, true),
            (Sink, BATCHES, IDLE, 85, WarnOfStall, true),
            (Fold, FOLDS, IDLE, 625, WarnOfStall, true),
            (Set, EXACT, IDLE, 300, WarnOfAge, false),
            (Step, PLAIN, AWAITED, 25, WarnOfStall, true),
            (Step, PLAIN, AWAITED, 120, EndSubscription, true),
            (Step, IMPATIENT, AWAITED, 10, EndSubscription, false),
            (Set, EXACT, AWAITED, 10, EndSubscription, false),
        ];
        for (holder, around, grow, second, alarm, is_stalled) in table {
            let at = |second| {
                let (number, zero) = ("7".into(), Duration::ZERO);
                let mut record = WatchedRecord { number, holder, age: zero, idle: zero, awaited: zero, failure: None };
                grow(&mut record, Duration::from_secs(second));
                judge(record, &around)
            };
            let (before, then) = (at(second - 1), at(second));
            let seen = (before.alarm < alarm, then.alarm, then.stalled_for >= STALL_LIMIT);
            assert_eq!(seen, (true, alarm, is_stalled), "{holder:?}, {around:?}, {second} s");
        }
    }
}
