//! Decides what a failure means for its record (A7, B2, B3). The logic is pure.
//!
//! [`judge`] is the whole decision for every nack of a delivery: whether the attempt counts, what follows it, and where
//! the record waits. Asking the circuit breaker has effects, so the caller first judges without [`Evidence`], and asks
//! only if this instance can still act on the record.

use std::time::Duration;

use super::{
    breaker::AttemptVerdict,
    nack::{Disposition, Nack, apply_assignment, decide},
};
use crate::{
    config::{
        position_sink::PositionSink,
        settings::Settings,
        timing::{CHECK_ANSWER_POLL_INTERVAL, MAX_OUTAGE_BACKOFF},
    },
    engine::state::progress::assignment::Assignment,
};

/// Where a record waits for its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryLocation {
    /// In the subscription, which redelivers the record.
    Subscription,
    /// In the adapter that holds the delivery, provided that this instance gives the record another attempt.
    HoldingAdapter,
    /// In the adapter that holds the delivery, even if the record is left to the shard's next owner. In that case the
    /// adapter nacks the record together with all records queued behind it.
    HoldingAdapterInOrder,
    /// In the step that called the user's function, provided that this instance gives the record another attempt. The
    /// first retry delays are shorter than the usual backoff.
    CallingStep,
}

/// A nack, and the state of its record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failure {
    pub(crate) nack: Nack,
    /// The number of attempts that count towards `max_attempts`, including this one.
    pub(crate) attempts: u32,
    /// Replaces the usual backoff.
    pub(crate) jittered_backoff: Option<Duration>,
    pub(crate) location: RetryLocation,
    pub(crate) assignment: Assignment,
    /// Whether a shard that drains still writes dead letters.
    pub(crate) accepts_dead_letters: bool,
}

/// What is known about the cause of a failed attempt.
#[derive(Debug)]
pub(crate) struct Evidence {
    pub(crate) breaker_verdict: AttemptVerdict,
    /// Whether the record may have failed only with others: at a first drop, which may be a cancellation, or in a batch
    /// from which nothing has kept it apart.
    pub(crate) may_be_bystander: bool,
    /// Whether this is a part of a record that becomes a dead letter in any case.
    pub(crate) is_given_up: bool,
    pub(crate) failed_code: FailedCode,
}

/// The code that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailedCode {
    /// A sink that stores positions, and retries in place.
    PositionSink,
    /// A synchronous function, such as a decoder or an encoder, which calls no service.
    Computation,
    Other,
}

/// Whether a failed attempt counts towards `max_attempts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Charge {
    Counts,
    /// The attempt is refunded if the sink's check fails.
    UnlessCheckFails,
    /// A database sink decides by its trials (Z6).
    UnlessTrialsFail,
    /// The attempt does not count, and the next one follows after this delay.
    Exempt(Duration),
    /// The same, because only a check could tell, and the subscription has none.
    LacksCheck(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NackDecision {
    pub(crate) charge: Charge,
    pub(crate) attempts: u32,
    /// Whether this was the last attempt, and the record is given up unless that is refunded.
    pub(crate) is_undecided: bool,
    /// The nack to carry out. It is a postponement if the attempt is exempt or undecided.
    pub(crate) nack: Nack,
    /// What happens to the record, provided that its shard is still being delivered.
    pub(crate) decided: Disposition,
    /// What happens to the record if it stays in its step. `None` if it goes back to its shard or its split record.
    pub(crate) in_step: Option<Disposition>,
}

pub(crate) fn judge(failure: Failure, evidence: Option<&Evidence>, settings: &Settings) -> NackDecision {
    let Failure { nack, attempts, .. } = failure;
    let decided = match decide(nack, attempts, settings) {
        Disposition::Redeliver(backoff) => Disposition::Redeliver(failure.jittered_backoff.unwrap_or(backoff)),
        decided => decided,
    };
    let is_last = !decided.is_retry();
    let charge = evidence.map_or(Charge::Counts, |evidence| charge(evidence, attempts, is_last, settings));
    let is_undecided = is_last && matches!(charge, Charge::UnlessCheckFails | Charge::UnlessTrialsFail);
    let postponed = |delay, attempts| (Nack::Retry(Some(delay)), Disposition::Redeliver(delay), attempts);
    let (nack, decided, attempts) = match charge {
        Charge::Exempt(delay) | Charge::LacksCheck(delay) => postponed(delay, attempts.saturating_sub(1)),
        _ if is_undecided => postponed(CHECK_ANSWER_POLL_INTERVAL, attempts),
        _ => (nack, decided, attempts),
    };
    let in_step = match (failure.location, failure.restrict(nack, decided)) {
        (RetryLocation::Subscription, _) => None,
        (RetryLocation::CallingStep, Disposition::Redeliver(backoff)) if nack.requested_delay().is_none() => {
            // Without a limit on attempts, jitter may have shortened the backoff.
            let (delay, is_limited) = (settings.retries.step_backoff(attempts), settings.retries.has_attempt_limit());
            Some(Disposition::Redeliver(if is_limited { delay } else { delay.min(backoff) }))
        }
        (_, retry @ Disposition::Redeliver(_)) => Some(retry),
        (RetryLocation::HoldingAdapterInOrder, blocked) if !blocked.is_local() => Some(blocked),
        _ => None,
    };
    NackDecision { charge, attempts, is_undecided, nack, decided, in_step }
}

impl Failure {
    /// Restricts `decided` to what this instance may still do with the record's shard.
    pub(crate) fn restrict(self, nack: Nack, decided: Disposition) -> Disposition {
        apply_assignment(self.assignment, nack, decided, self.accepts_dead_letters)
    }
}

fn charge(evidence: &Evidence, attempts: u32, is_last: bool, settings: &Settings) -> Charge {
    let backoff = settings.retries.backoff(attempts).min(MAX_OUTAGE_BACKOFF);
    match (&evidence.breaker_verdict, evidence.failed_code) {
        (AttemptVerdict::Exempt(until_probe), _) => Charge::Exempt(backoff.max(*until_probe)),
        _ if is_last && evidence.may_be_bystander => Charge::Exempt(backoff),
        // No answer could save the record any more.
        _ if evidence.is_given_up => Charge::Counts,
        (AttemptVerdict::CountsIfCheckPasses(_), _) => Charge::UnlessCheckFails,
        // Only a subscription with a built-in sink may have dead letters and no check.
        _ if !is_last || !matches!(settings.position_sink, PositionSink::BuiltIn(_)) => Charge::Counts,
        (_, FailedCode::PositionSink) => Charge::UnlessTrialsFail,
        (_, FailedCode::Other) if settings.retries.has_dead_letters() => Charge::LacksCheck(backoff),
        _ => Charge::Counts,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KinesisStream, config::position_sink::BuiltInSink, engine::state::failures::check::CheckAnswer};

    const SECOND: Duration = Duration::from_secs(1);

    const FIRST: Failure = Failure {
        nack: Nack::Retry(None),
        attempts: 1,
        jittered_backoff: None,
        location: RetryLocation::Subscription,
        assignment: Assignment::Active,
        accepts_dead_letters: true,
    };
    const LAST: Failure = Failure { attempts: 2, ..FIRST };

    const OWN: Evidence = Evidence {
        breaker_verdict: AttemptVerdict::Counts,
        may_be_bystander: false,
        is_given_up: false,
        failed_code: FailedCode::Other,
    };

    fn settings(position_sink: PositionSink) -> Settings {
        let stream = KinesisStream::reliable("s").dead_letter("dead").max_attempts(2);
        let (_, settings) = stream.sink_check(async || anyhow::Ok(())).into_validated().unwrap();
        Settings { position_sink, ..settings }
    }

    // B2, B3, Z6
    #[test]
    fn a_last_attempt_gives_its_record_up_only_with_evidence_against_it() {
        use Disposition::{DeadLetter, Redeliver};
        let checked =
            || Evidence { breaker_verdict: AttemptVerdict::CountsIfCheckPasses(CheckAnswer::default()), ..OWN };
        let (outage, waits) = (
            Evidence { breaker_verdict: AttemptVerdict::Exempt(9 * SECOND), ..OWN },
            Redeliver(CHECK_ANSWER_POLL_INTERVAL),
        );
        // The failure, its evidence and whether the sink is built in. Then the charge, the attempts and what follows.
        let table = [
            (FIRST, checked(), false, Charge::UnlessCheckFails, 1, Redeliver(SECOND)),
            (LAST, checked(), false, Charge::UnlessCheckFails, 2, waits),
            (LAST, Evidence { is_given_up: true, ..checked() }, false, Charge::Counts, 2, DeadLetter),
            (LAST, outage, false, Charge::Exempt(9 * SECOND), 1, Redeliver(9 * SECOND)),
            (FIRST, Evidence { may_be_bystander: true, ..OWN }, false, Charge::Counts, 1, Redeliver(SECOND)),
            (
                LAST,
                Evidence { may_be_bystander: true, ..checked() },
                false,
                Charge::Exempt(2 * SECOND),
                1,
                Redeliver(2 * SECOND),
            ),
            (LAST, OWN, false, Charge::Counts, 2, DeadLetter),
            (FIRST, OWN, true, Charge::Counts, 1, Redeliver(SECOND)),
            (LAST, OWN, true, Charge::LacksCheck(2 * SECOND), 1, Redeliver(2 * SECOND)),
            (LAST, Evidence { failed_code: FailedCode::Computation, ..OWN }, true, Charge::Counts, 2, DeadLetter),
            (LAST, Evidence { failed_code: FailedCode::PositionSink, ..OWN }, true, Charge::UnlessTrialsFail, 2, waits),
        ];
        for row @ &(failure, ref evidence, is_built_in, charge, attempts, decided) in &table {
            let sink = if is_built_in { PositionSink::BuiltIn(BuiltInSink::default()) } else { PositionSink::None };
            let verdict = judge(failure, Some(evidence), &settings(sink));
            assert_eq!((verdict.charge, verdict.attempts, verdict.decided), (charge, attempts, decided), "{row:?}");
            assert_eq!(verdict.is_undecided, decided == waits, "{row:?}");
        }
    }

    // A7, A14, B1
    #[test]
    fn a_record_stays_in_its_step_for_a_retry_or_to_block_the_records_behind_it() {
        use RetryLocation::{CallingStep, HoldingAdapter, HoldingAdapterInOrder, Subscription};
        let (draining, settings) =
            (Failure { assignment: Assignment::Draining, ..FIRST }, settings(PositionSink::None));
        let last_in_drain = Failure { attempts: 2, ..draining };
        let left = |is_given_up| Some(Disposition::LeaveToNextOwner { is_given_up });
        let table = [
            (FIRST, Subscription, None),
            (FIRST, HoldingAdapter, Some(Disposition::Redeliver(SECOND))),
            (
                Failure { jittered_backoff: Some(SECOND / 2), ..FIRST },
                HoldingAdapter,
                Some(Disposition::Redeliver(SECOND / 2)),
            ),
            (FIRST, CallingStep, Some(Disposition::Redeliver(settings.retries.step_backoff(1)))),
            (LAST, HoldingAdapterInOrder, None),
            (draining, HoldingAdapter, None),
            (draining, HoldingAdapterInOrder, left(false)),
            (last_in_drain, HoldingAdapterInOrder, None),
            (Failure { accepts_dead_letters: false, ..last_in_drain }, HoldingAdapterInOrder, left(true)),
        ];
        for row @ (failure, location, in_step) in table {
            assert_eq!(judge(Failure { location, ..failure }, None, &settings).in_step, in_step, "{row:?}");
        }
    }
}
