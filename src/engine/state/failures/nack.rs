//! Decides what happens to a record that is not acknowledged. The logic is pure.
//!
//! [`decide`] applies the limit on attempts to whole records and parts, and to dead letters that could not be written.
//! For the nack of a delivery, [`judge`](super::judge) adds what is known about the cause.
//!
//! **An attempt counts only once a handler has received the record.** A record that an adapter only buffered keeps its
//! previous attempt count, so a record that no handler saw never becomes a dead letter.
//!
//! **A rejected record is treated like a record that has exhausted its attempts,** even if attempts are unlimited.
//!
//! **With `resume_from`, a dead letter is written even while its shard drains.** The next owner starts after the sink's
//! position, which may already have passed the record. The same applies under an ending of the library, which
//! guarantees that its dead letters are written.

use std::time::Duration;

use crate::{
    config::{max_age::TooOld, redelivery::MAX_REDELIVERY_DELAY, settings::Settings},
    engine::state::{failures::streak::FailureSymptom, progress::assignment::Assignment},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Nack {
    /// With `None`, the attempt failed, and the next follows after the normal backoff. With a delay, the record is
    /// postponed, which uses no attempt.
    Retry(Option<Duration>),
    TimedOut,
    /// The call panicked (A15).
    Panicked,
    /// The handler reported that the sink is down.
    Unavailable,
    Reject,
    /// The delivery was dropped without an outcome.
    Dropped,
    /// No handler received the delivery.
    NeverReachedHandler,
    /// The record is older than `max_age` (A8).
    TooOld(TooOld),
    /// Writing the record's dead letter failed, but may succeed later.
    DeadLetterFailed,
    /// The destination will never accept the record's dead letter.
    DeadLetterRefused,
}

impl Nack {
    /// Returns the explicit retry delay, if any. It comes from the user, or from the circuit breaker for an exempt
    /// attempt.
    pub(crate) fn requested_delay(self) -> Option<Duration> {
        if let Self::Retry(delay) = self { delay } else { None }
    }

    /// Returns whether the record gets another attempt if it has one left.
    pub(crate) fn may_retry(self) -> bool {
        self.symptom().is_some() || self == Self::NeverReachedHandler
    }

    /// Returns the kind of failure to report to the circuit breaker. Returns `None` if no attempt failed, as when no
    /// handler received the record (`Nack::NeverReachedHandler`), or if the record will not be retried in any case.
    pub(crate) fn symptom(self) -> Option<FailureSymptom> {
        match self {
            Self::Retry(_) | Self::Dropped | Self::TimedOut => Some(FailureSymptom::Error),
            Self::Panicked => Some(FailureSymptom::Panic),
            Self::Unavailable => Some(FailureSymptom::Unavailable),
            Self::Reject
            | Self::NeverReachedHandler
            | Self::TooOld(_)
            | Self::DeadLetterFailed
            | Self::DeadLetterRefused => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    /// This instance retries the record after the given delay.
    Redeliver(Duration),
    /// The record is settled once its dead letter is written.
    DeadLetter,
    /// The stream yields the record inside an error, and the record stays unsettled.
    YieldInError,
    /// The record is settled immediately.
    Skip,
    /// The record stays unsettled, for the shard's next owner. `is_given_up` is `true` if this instance would not have
    /// retried it.
    LeaveToNextOwner { is_given_up: bool },
    /// The record's generation has ended, so the nack has no effect.
    Stale,
}

impl Disposition {
    /// Returns whether the record has attempts left, either on this instance or for the next owner.
    pub(crate) fn is_retry(self) -> bool {
        matches!(self, Self::Redeliver(_) | Self::LeaveToNextOwner { is_given_up: false })
    }

    /// Returns whether this instance remains responsible for the record.
    pub(crate) fn is_local(self) -> bool {
        !matches!(self, Self::LeaveToNextOwner { .. } | Self::Stale)
    }
}

/// Decides what happens to a nacked record, assuming that its shard is still being delivered (A7, A8). `attempts` is
/// the number of attempts that count towards `max_attempts`.
///
/// Pass the result to [`apply_assignment`] to account for a shard that is draining or lost.
pub(crate) fn decide(nack: Nack, attempts: u32, settings: &Settings) -> Disposition {
    let retries = &settings.retries;
    let is_exhausted = retries.max_attempts.is_some_and(|max_attempts| attempts >= max_attempts);
    match nack {
        _ if nack.may_retry() && !is_exhausted => Disposition::Redeliver(
            nack.requested_delay().map_or_else(|| retries.backoff(attempts), |delay| delay.min(MAX_REDELIVERY_DELAY)),
        ),
        Nack::TooOld(TooOld::Skip) => Disposition::Skip,
        Nack::DeadLetterRefused => Disposition::YieldInError,
        _ if retries.has_dead_letters() => Disposition::DeadLetter,
        _ => Disposition::YieldInError,
    }
}

/// Adjusts `decided`, the result of [`decide`], for the shard's current `assignment` (B1).
///
/// A nack on a revoked shard has no effect. A shard that no longer delivers leaves the record to its next owner, with
/// two exceptions: a skip still applies, and so does a dead letter if the drain waits for dead letters
/// (`awaits_dead_letters`) and the delivery was not merely dropped.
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
        _ => Disposition::LeaveToNextOwner { is_given_up: !decided.is_retry() },
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{
        Assignment::{Active, AllDelivered, BoundedReadEnded, Draining, Revoked},
        Disposition::{DeadLetter, LeaveToNextOwner, Redeliver, Skip, Stale, YieldInError},
        *,
    };
    use crate::KinesisStream;

    const RETRIED: Disposition = LeaveToNextOwner { is_given_up: false };
    const GIVEN_UP: Disposition = LeaveToNextOwner { is_given_up: true };

    fn settings(max_attempts: Option<u32>, has_dead_letters: bool) -> Settings {
        let (_, mut settings) = KinesisStream::reliable("orders").into_validated().unwrap();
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
            (retry, 3, false, [YieldInError, GIVEN_UP, GIVEN_UP]),
            (retry_after, 2, true, [after(90), RETRIED, RETRIED]),
            (Nack::TimedOut, 2, true, [after(2), RETRIED, RETRIED]),
            (Nack::Panicked, 3, true, [DeadLetter, GIVEN_UP, DeadLetter]),
            (Nack::Unavailable, 2, true, [after(2), RETRIED, RETRIED]),
            (Nack::NeverReachedHandler, 0, true, [after(1), RETRIED, RETRIED]),
            (Nack::NeverReachedHandler, 2, true, [after(2), RETRIED, RETRIED]),
            (Nack::Dropped, 2, true, [after(2), RETRIED, RETRIED]),
            (Nack::Dropped, 3, true, [DeadLetter, GIVEN_UP, GIVEN_UP]),
            (Nack::Dropped, 3, false, [YieldInError, GIVEN_UP, GIVEN_UP]),
            (Nack::Reject, 1, true, [DeadLetter, GIVEN_UP, DeadLetter]),
            (Nack::Reject, 1, false, [YieldInError, GIVEN_UP, GIVEN_UP]),
            (Nack::TooOld(TooOld::DeadLetter), 0, true, [DeadLetter, GIVEN_UP, DeadLetter]),
            (Nack::TooOld(TooOld::Skip), 0, true, [Skip, Skip, Skip]),
            (Nack::DeadLetterFailed, 1, true, [DeadLetter, GIVEN_UP, DeadLetter]),
            (Nack::DeadLetterRefused, 1, true, [YieldInError, GIVEN_UP, GIVEN_UP]),
        ];
        for (nack, attempts, has_dead_letters, [here, draining, resumed]) in table {
            for (is_resumed, leaving) in [(false, draining), (true, resumed)] {
                let local = decide(nack, attempts, &settings(Some(3), has_dead_letters));
                assert_eq!(
                    [Active, AllDelivered, BoundedReadEnded, Draining, Revoked]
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
            (Some(1), [YieldInError; 3]),
            (Some(3), [after(1), after(2), YieldInError]),
            (Some(u32::MAX), [after(1), after(2), after(4)]),
        ];
        for (most, expected) in table {
            let (without, with) = (settings(most, false), settings(most, true));
            assert_eq!([1, 2, 3].map(|attempts| decide(Nack::Retry(None), attempts, &without)), expected);
            assert_eq!([without, with].map(|settings| decide(Nack::Reject, 1, &settings)), [YieldInError, DeadLetter]);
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
