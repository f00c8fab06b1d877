//! Who is to blame for a failed transaction, and what becomes of its batch (Z6): pure.
//!
//! The code of an error often leaves open whether a record, the schema or the moment is at fault. So a [`Fault`] says
//! only what the code shows, and [`remedy`] also weighs what halving, retries and trials have shown.

use std::{error::Error, fmt::Display, iter, time::Duration};

use crate::{
    adapters::process::trials::TrialStrategy, config::redelivery::NackReason, delivery::step::RecordKey,
    position::resume::SinkError,
};

/// How often a failure that may be a race is tried at once, and how often a doubtful one before it is judged.
const TRIES: u32 = 3;

/// How often a record is tried that refers to a missing row, if `max_attempts` is not set. That takes 15 s.
const TRIES_OF_DANGLING: u32 = 5;

/// Why a transaction failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The database is unavailable. The transaction may have taken effect.
    Outage,
    /// Another transaction was in the way: a deadlock, a lock that is held, a failure to serialize.
    Conflict,
    /// The rows took too long, or too much memory or disk. The transaction may have taken effect.
    TooLarge,
    /// The database refuses a row, and would do so again.
    Row,
    /// One statement changes a row twice.
    KeyTwice,
    /// The key of a row exists, perhaps only since this transaction looked.
    KeyTaken,
    /// A row refers to one that does not exist yet.
    Dangling,
    /// The database has no place for a row: its partition is missing, or the row is a stray.
    Unplaced,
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
    Broken,
    /// The position or the claim is not as this instance left it.
    Stale,
}

/// A fault, and the error that shows it.
#[derive(Debug)]
pub(crate) struct Failed {
    pub(crate) fault: Fault,
    pub(crate) error: SinkError,
}

impl Failed {
    /// For dead letters and the log. Some drivers repeat the text of a cause in the error around it.
    pub(crate) fn reason(&self) -> NackReason {
        let chain = iter::successors(Some(&*self.error as &dyn Error), |error| (*error).source());
        let mut texts: Vec<_> = chain.map(ToString::to_string).collect();
        texts.dedup_by(|cause, outer| outer.ends_with(cause.as_str()));
        NackReason::from_message(texts.join(": "))
    }
}

impl From<Failed> for SinkError {
    fn from(failed: Failed) -> Self {
        failed.error
    }
}

impl Fault {
    pub(crate) fn because(self, reason: impl Display) -> Failed {
        Failed { fault: self, error: reason.to_string().into() }
    }

    /// Whether a record may have caused it.
    pub(crate) fn may_be_of_row(self) -> bool {
        use Fault::{Dangling, KeyTaken, KeyTwice, Panicked, Rejected, Row, RowOrSetup, Unknown, Unplaced};
        matches!(self, Row | Rejected | KeyTwice | KeyTaken | Dangling | Unplaced | RowOrSetup | Unknown | Panicked)
    }
}

/// What becomes of a batch whose transaction failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remedy {
    /// Another transaction follows at once, and no attempt is spent.
    Again,
    /// Another transaction follows after these trials and a pause, and no attempt is spent.
    Wait(Option<TrialStrategy>),
    /// Another transaction follows as with `Wait`, but only an operator can end the failure.
    Escalate(Option<TrialStrategy>),
    /// The batch is halved. A single record spends an attempt.
    Halve,
    Reject,
    /// The shard is claimed and read again.
    Rewind,
    End,
}

/// What has shown that the statements work for other records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Witness {
    None,
    /// A transaction with other records, after the batch had first failed.
    Other,
    /// A trial of a later record of the shard, after the last failure.
    Later,
}

/// What is known of a failure besides its fault.
#[derive(Clone, Copy, Debug)]
pub(super) struct Signs {
    /// The batch is one record.
    pub(super) is_alone: bool,
    pub(super) history: EarlierFailures,
    /// Any transaction of the sink has succeeded.
    pub(super) has_written: bool,
    pub(super) has_max_attempts: bool,
}

pub(super) fn remedy(fault: Fault, signs: Signs) -> Remedy {
    let Signs {
        is_alone,
        history: EarlierFailures { failures, keeps_failing, witness },
        has_written,
        has_max_attempts,
    } = signs;
    match fault {
        Fault::Broken => Remedy::End,
        Fault::Stale => Remedy::Rewind,
        // A batch beyond a limit of the server may look like anything. MySQL closes the connection.
        _ if !is_alone && (fault.may_be_of_row() || fault == Fault::TooLarge || keeps_failing) => Remedy::Halve,
        Fault::Conflict | Fault::KeyTaken if failures < TRIES => Remedy::Again,
        Fault::Outage | Fault::Conflict | Fault::Overloaded(_) => Remedy::Wait(None),
        Fault::Row | Fault::Rejected | Fault::KeyTwice | Fault::KeyTaken => Remedy::Reject,
        Fault::Dangling if !has_max_attempts && failures >= TRIES_OF_DANGLING => Remedy::Reject,
        Fault::Dangling | Fault::Unknown | Fault::Panicked => Remedy::Halve,
        // Earlier records and other shards may still fit the last partition, so they prove nothing.
        Fault::Unplaced if witness == Witness::Later => Remedy::Reject,
        Fault::Unplaced => Remedy::Escalate((failures >= TRIES).then_some(TrialStrategy::Newest)),
        Fault::RowOrSetup if witness != Witness::None => Remedy::Reject,
        Fault::RowOrSetup if failures == 1 => Remedy::Wait(Some(TrialStrategy::Each)),
        Fault::RowOrSetup if has_written || failures <= TRIES => Remedy::Escalate(Some(TrialStrategy::Each)),
        Fault::Setup if has_written => Remedy::Escalate(None),
        Fault::TooLarge | Fault::Denied => Remedy::Escalate(None),
        Fault::RowOrSetup | Fault::Setup => Remedy::End,
    }
}

/// A transaction. A sink numbers them as they begin.
#[derive(Clone, Copy, Debug)]
pub(super) struct Try {
    pub(super) number: u64,
    pub(super) first: RecordKey,
    pub(super) last: RecordKey,
    /// The highest number of a transaction that had succeeded when this one began.
    pub(super) last_success: u64,
}

/// What the earlier failures of a shard say about a new one.
#[derive(Clone, Copy, Debug)]
pub(super) struct EarlierFailures {
    /// How often in a row the batch has failed like this, with this time.
    pub(super) failures: u32,
    /// Its records have failed like this before, and the database has begun and locked both times.
    pub(super) keeps_failing: bool,
    pub(super) witness: Witness,
}

impl EarlierFailures {
    pub(super) const FIRST: Self = Self { failures: 1, keeps_failing: false, witness: Witness::None };

    /// Whether the batch has failed too often, with a database that responds, for an outage to explain that.
    pub(super) fn is_no_outage(self) -> bool {
        self.keeps_failing && self.failures > TRIES
    }
}

/// The failures of one generation of a shard.
#[derive(Debug, Default)]
pub(super) struct ShardFailures {
    /// The last failure, and how often it came in a row.
    last: Option<((RecordKey, RecordKey, Fault), u32)>,
    /// The last record of the batch that is being halved, its fault, and how many transactions had begun at its
    /// failure.
    search: Option<(RecordKey, Fault, u64)>,
    has_later_witness: bool,
    /// The last failure was one of that search, and came after the lock.
    has_failed_after_lock: bool,
}

impl ShardFailures {
    /// Notes a failure at a time when this many transactions have begun.
    pub(super) fn failed(&mut self, failed: &Try, fault: Fault, is_after_lock: bool, begun: u64) -> EarlierFailures {
        // After a conflict, the batch is cut.
        let this = (failed.first, if fault == Fault::Conflict { failed.first } else { failed.last }, fault);
        let failures = self.last.filter(|(last, _)| *last == this).map_or(0, |(_, times)| times).saturating_add(1);
        self.last = Some((this, failures));
        self.search.take_if(|(until, of, _)| *of != fault || until.precedes(&failed.first));
        let keeps_failing = self.search.is_some() && self.has_failed_after_lock && is_after_lock;
        self.has_failed_after_lock = is_after_lock;
        let (.., since) = *self.search.get_or_insert((failed.last, fault, begun));
        let witness = if failed.last_success > since { Witness::Other } else { Witness::None };
        let is_later = std::mem::take(&mut self.has_later_witness) && failures > 1;
        EarlierFailures { failures, keeps_failing, witness: if is_later { Witness::Later } else { witness } }
    }

    pub(super) fn trial_succeeded(&mut self) {
        self.has_later_witness = true;
    }
}

#[cfg(test)]
mod tests {
    use Remedy::{Again, End, Escalate, Halve, Reject, Rewind, Wait};

    use super::*;
    use crate::delivery::step::RecordId;

    const ALONE: Signs =
        Signs { is_alone: true, history: EarlierFailures::FIRST, has_written: true, has_max_attempts: true };

    // Z6
    #[test]
    fn a_record_is_blamed_only_if_code_and_evidence_point_at_it() {
        let (each, newest) = (Some(TrialStrategy::Each), Some(TrialStrategy::Newest));
        let after = |failures, witness| EarlierFailures { failures, witness, ..EarlierFailures::FIRST };
        let cases = [
            Signs { is_alone: false, ..ALONE },
            ALONE,
            Signs { history: after(5, Witness::None), ..ALONE },
            Signs { history: after(5, Witness::None), has_written: false, has_max_attempts: false, ..ALONE },
            Signs { history: after(1, Witness::Other), ..ALONE },
            Signs { history: after(4, Witness::Later), ..ALONE },
        ];
        let table = [
            (Fault::Outage, [Wait(None); 6]),
            (Fault::Conflict, [Again, Again, Wait(None), Wait(None), Again, Wait(None)]),
            (Fault::TooLarge, [Halve, Escalate(None), Escalate(None), Escalate(None), Escalate(None), Escalate(None)]),
            (Fault::Row, [Halve, Reject, Reject, Reject, Reject, Reject]),
            (Fault::KeyTwice, [Halve, Reject, Reject, Reject, Reject, Reject]),
            (Fault::KeyTaken, [Halve, Again, Reject, Reject, Again, Reject]),
            (Fault::Dangling, [Halve, Halve, Halve, Reject, Halve, Halve]),
            (Fault::Unplaced, [Halve, Escalate(None), Escalate(newest), Escalate(newest), Escalate(None), Reject]),
            (Fault::RowOrSetup, [Halve, Wait(each), Escalate(each), End, Reject, Reject]),
            (Fault::Unknown, [Halve; 6]),
            (Fault::Panicked, [Halve; 6]),
            (Fault::Denied, [Escalate(None); 6]),
            (Fault::Setup, [Escalate(None), Escalate(None), Escalate(None), End, Escalate(None), Escalate(None)]),
            (Fault::Broken, [End; 6]),
            (Fault::Stale, [Rewind; 6]),
        ];
        for (fault, remedies) in table {
            assert_eq!(cases.map(|signs| remedy(fault, signs)), remedies, "{fault:?}");
        }
    }

    // Z6
    #[test]
    fn a_witness_began_after_the_batch_had_failed_and_ended_before_the_record_was_tried() {
        let record = |offset| RecordKey { shard: 1, record_id: RecordId::new(1, offset) };
        // The records, the last success at the beginning, the transactions begun at the end, and what follows.
        let table = [
            (0, 9, 3, 5, (1, Witness::None)),
            (0, 0, 5, 7, (1, Witness::None)),
            (0, 0, 5, 9, (2, Witness::None)),
            (0, 0, 6, 10, (3, Witness::Other)),
            (9, 9, 6, 12, (1, Witness::Other)),
            (10, 10, 12, 13, (1, Witness::None)),
        ];
        let mut failures = ShardFailures::default();
        for row @ (first, last, last_success, begun, expected) in table {
            let failed = Try { number: begun, first: record(first), last: record(last), last_success };
            let history = failures.failed(&failed, Fault::RowOrSetup, true, begun);
            assert_eq!((history.failures, history.witness), expected, "{row:?}");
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
        for fault in [Fault::Outage, Fault::Conflict, Fault::Denied, Fault::Setup] {
            let mut failures = ShardFailures::default();
            for row @ (first, last, is_after_lock, is_halved) in table {
                let failed = Try { number: 1, first: record(first), last: record(last), last_success: 0 };
                let history = failures.failed(&failed, fault, is_after_lock, 1);
                let remedy = remedy(fault, Signs { is_alone: first == last, history, ..ALONE });
                assert_eq!(remedy == Halve, is_halved, "{fault:?}, {row:?}");
            }
        }
    }
}
