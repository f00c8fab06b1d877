//! What becomes of a record that is not acknowledged: pure. [`decide`] is the only place that decides a retry: for
//! whole records and parts, for redeliveries and retries in place, and for dead letters that were not written.
//!
//! **A record counts as attempted only once a handler has received it.** One that an adapter buffered keeps the
//! attempts it had before, so it never becomes a dead letter that no handler saw.
//!
//! **A rejected record has one rule with a record whose attempts are spent,** also if its attempts have no limit.
//!
//! **With `resume_from`, a dead letter is written even while its shard drains.** The next owner begins behind the
//! position of the sink, which may have passed the record. So it is under `handle`, which promises its dead letters.

use std::time::Duration;

use crate::{
    config::{max_age::TooOld, redelivery::MAX_REDELIVERY_DELAY, settings::Settings},
    state::{failures::streak::FailureSymptom, progress::assignment::Assignment},
};

/// Why a record is not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Nack {
    /// The attempt has failed. The next one follows after this pause, or after the usual one.
    Retry(Option<Duration>),
    /// The library has cancelled the call at its timeout.
    TimedOut,
    /// The call has panicked (A15).
    Panicked,
    /// The sink is down.
    Unavailable,
    /// No attempt can succeed.
    Reject,
    /// The delivery was dropped, which decides nothing about the record.
    Dropped,
    /// No handler has received the delivery.
    Unseen,
    /// The record is older than `max_age` (A8).
    TooOld(TooOld),
    /// The write of the record's dead letter has failed, and may succeed later.
    DeadLetterFailed,
    /// The destination will never accept the record's dead letter.
    DeadLetterRefused,
}

impl Nack {
    /// The pause that was asked for.
    pub(crate) fn requested_delay(self) -> Option<Duration> {
        if let Self::Retry(delay) = self { delay } else { None }
    }

    /// What the failure says about its cause. None if no attempt has failed, or if the record gets no other.
    pub(crate) fn symptom(self) -> Option<FailureSymptom> {
        match self {
            Self::Retry(_) | Self::Dropped => Some(FailureSymptom::Error),
            Self::TimedOut => Some(FailureSymptom::Timeout),
            Self::Panicked => Some(FailureSymptom::Panic),
            Self::Unavailable => Some(FailureSymptom::Unavailable),
            Self::Reject | Self::Unseen | Self::TooOld(_) | Self::DeadLetterFailed | Self::DeadLetterRefused => None,
        }
    }
}

/// What becomes of a nacked record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    /// The record gets another attempt here, after this pause.
    Redeliver(Duration),
    /// The record is settled once its dead letter is written.
    DeadLetter,
    /// The record is settled once the stream has yielded an error that carries it.
    Error,
    /// The record is settled at once.
    Skip,
    /// The record stays unsettled, for the next owner of its shard. `is_given_up`: it would have had no other attempt
    /// here.
    NextOwner { is_given_up: bool },
    /// The record's generation is over, so the nack has no effect.
    Stale,
}

impl Disposition {
    /// Whether the record has attempts left, here or at the next owner.
    pub(crate) fn is_retry(self) -> bool {
        matches!(self, Self::Redeliver(_) | Self::NextOwner { is_given_up: false })
    }

    /// Whether this instance deals with the record.
    pub(crate) fn is_local(self) -> bool {
        !matches!(self, Self::NextOwner { .. } | Self::Stale)
    }
}

/// What becomes of a record after the attempts that count, while its shard is delivered (A7, A8).
pub(crate) fn decide(nack: Nack, attempts: u32, settings: &Settings) -> Disposition {
    let retries = &settings.retries;
    let is_exhausted = retries.max_attempts.is_some_and(|max_attempts| attempts >= max_attempts);
    let may_retry = nack.symptom().is_some() || nack == Nack::Unseen;
    match nack {
        _ if may_retry && !is_exhausted => Disposition::Redeliver(
            nack.requested_delay().map_or_else(|| retries.backoff(attempts), |delay| delay.min(MAX_REDELIVERY_DELAY)),
        ),
        Nack::TooOld(TooOld::Skip) => Disposition::Skip,
        Nack::DeadLetterRefused => Disposition::Error,
        _ if retries.has_dead_letters() => Disposition::DeadLetter,
        _ => Disposition::Error,
    }
}

/// What becomes of a record under this assignment, if `local` is what [`decide`] says (B1). `drain_awaits_dead_letters`: a drain
/// waits for dead letters.
pub(crate) fn apply_assignment(
    assignment: Assignment,
    nack: Nack,
    decided: Disposition,
    awaits_dead_letters: bool,
) -> Disposition {
    match decided {
        _ if assignment == Assignment::Revoked => Disposition::Stale,
        _ if assignment.allows_delivery() => decided,
        Disposition::Skip => decided,
        Disposition::DeadLetter if awaits_dead_letters && nack != Nack::Dropped => decided,
        _ => Disposition::NextOwner { is_given_up: !decided.is_retry() },
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{
        Assignment::{Active, Draining, Exhausted, Finishing, Revoked},
        Disposition::{DeadLetter, Error, NextOwner, Redeliver, Skip, Stale},
        *,
    };
    use crate::KinesisStream;

    const RETRIED: Disposition = NextOwner { is_given_up: false };
    const GIVEN_UP: Disposition = NextOwner { is_given_up: true };

    fn settings(max_attempts: Option<u32>, has_dead_letters: bool) -> Settings {
        let (_, mut settings) = KinesisStream::new("orders").into_validated().unwrap();
        settings.retries.max_attempts = max_attempts;
        settings.retries.dead_letter = has_dead_letters.then(|| Arc::from("dead"));
        settings
    }

    fn after(seconds: u64) -> Disposition {
        Redeliver(Duration::from_secs(seconds))
    }

    // A7, A8, B1, Z2
    #[test]
    fn each_nack_has_its_disposition_under_each_assignment() {
        let (retry, retry_after) = (Nack::Retry(None), Nack::Retry(Some(Duration::from_secs(90))));
        // With three attempts: the nack, the attempt, whether dead letters have a destination. Then what becomes of the
        // record while the shard is delivered; while it drains; while it drains under `resume_from`.
        let table = [
            (retry, 1, true, [after(1), RETRIED, RETRIED]),
            (retry, 2, false, [after(2), RETRIED, RETRIED]),
            (retry, 3, true, [DeadLetter, GIVEN_UP, DeadLetter]),
            (retry, 4, true, [DeadLetter, GIVEN_UP, DeadLetter]),
            (retry, 3, false, [Error, GIVEN_UP, GIVEN_UP]),
            (retry_after, 2, true, [after(90), RETRIED, RETRIED]),
            (retry_after, 3, true, [DeadLetter, GIVEN_UP, DeadLetter]),
            (retry_after, 3, false, [Error, GIVEN_UP, GIVEN_UP]),
            (Nack::TimedOut, 2, true, [after(2), RETRIED, RETRIED]),
            (Nack::Panicked, 3, true, [DeadLetter, GIVEN_UP, DeadLetter]),
            (Nack::Unavailable, 2, true, [after(2), RETRIED, RETRIED]),
            (Nack::Unseen, 0, true, [after(1), RETRIED, RETRIED]),
            (Nack::Unseen, 2, true, [after(2), RETRIED, RETRIED]),
            (Nack::Dropped, 2, true, [after(2), RETRIED, RETRIED]),
            (Nack::Dropped, 3, true, [DeadLetter, GIVEN_UP, GIVEN_UP]),
            (Nack::Dropped, 3, false, [Error, GIVEN_UP, GIVEN_UP]),
            (Nack::Reject, 1, true, [DeadLetter, GIVEN_UP, DeadLetter]),
            (Nack::Reject, 1, false, [Error, GIVEN_UP, GIVEN_UP]),
            (Nack::TooOld(TooOld::DeadLetter), 0, true, [DeadLetter, GIVEN_UP, DeadLetter]),
            (Nack::TooOld(TooOld::Skip), 0, true, [Skip, Skip, Skip]),
            (Nack::DeadLetterFailed, 1, true, [DeadLetter, GIVEN_UP, DeadLetter]),
            (Nack::DeadLetterRefused, 1, true, [Error, GIVEN_UP, GIVEN_UP]),
        ];
        for (nack, attempts, has_dead_letters, [here, draining, resumed]) in table {
            for (is_resumed, leaving) in [(false, draining), (true, resumed)] {
                let local = decide(nack, attempts, &settings(Some(3), has_dead_letters));
                assert_eq!(
                    [Active, Exhausted, Finishing, Draining, Revoked]
                        .map(|of| apply_assignment(of, nack, local, is_resumed)),
                    [here, here, leaving, leaving, Stale],
                    "{nack:?}, attempt {attempts}, dead letters: {has_dead_letters}, resume_from: {is_resumed}"
                );
            }
        }
    }

    // A7
    #[test]
    fn only_a_limit_or_a_reject_ends_the_attempts() {
        let table = [
            (None, [after(1), after(2), after(4)]),
            (Some(1), [Error; 3]),
            (Some(3), [after(1), after(2), Error]),
            (Some(u32::MAX), [after(1), after(2), after(4)]),
        ];
        for (most, expected) in table {
            let (without, with) = (settings(most, false), settings(most, true));
            assert_eq!([1, 2, 3].map(|attempts| decide(Nack::Retry(None), attempts, &without)), expected);
            assert_eq!([without, with].map(|settings| decide(Nack::Reject, 1, &settings)), [Error, DeadLetter]);
        }
    }

    // A7
    #[test]
    fn a_pause_of_the_user_replaces_the_usual_one_up_to_a_day() {
        for (asked, given) in [(0, 0), (90, 90), (86_400, 86_400), (86_401, 86_400), (u64::MAX, 86_400)] {
            let nack = Nack::Retry(Some(Duration::from_secs(asked)));
            assert_eq!(decide(nack, 7, &settings(None, false)), after(given), "{asked} s");
        }
    }
}
