//! Tracks which work of a subscription is failing and since when, and the last loss of records. The logic is pure:
//! callers pass the time in.
//!
//! **A failure that needs an operator is escalated periodically.** Each failed call is an error of class `Transient`,
//! which the stream hides by default. Once such failures have persisted for the subscription's `patience`, one
//! transient error per `patience` interval is replaced by an error of class `Lasting`.
//!
//! **Only a success clears a failure.** A throttle or a timeout in between does not show that a missing permission has
//! been granted.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    config::timing::UNCERTAIN_FAILURE_GRACE,
    error::{
        ErrorClass, KinesisError,
        service::StoreError,
        work::{Recovery, SubscriptionWork},
    },
    monitoring::status::stats::{ErrorCounts, OngoingFailure},
};

#[derive(Debug)]
pub(crate) struct FailureTracker {
    /// The subscription's `patience`: the time until the first `Lasting` error, and between later `Lasting` errors.
    escalation_interval: Duration,
    ongoing: BTreeMap<SubscriptionWork, FailingWork>,
    error_counts: ErrorCounts,
    last_loss: Option<(KinesisError, Instant)>,
}

/// The failure state of one kind of work that has not succeeded since `since`.
#[derive(Debug)]
struct FailingWork {
    since: Instant,
    /// The time of the first failure in this streak that may need an operator.
    needs_operator_since: Option<Instant>,
    escalated_at: Option<Instant>,
    last_error: KinesisError,
}

impl FailureTracker {
    pub(crate) fn new(escalation_interval: Duration) -> Self {
        Self { escalation_interval, ongoing: BTreeMap::new(), error_counts: ErrorCounts::default(), last_loss: None }
    }

    /// Records an error, and returns the error that the subscription should yield: either `error` itself, or a
    /// `Lasting` error that wraps it if an escalation is due.
    pub(crate) fn on_failure(&mut self, error: KinesisError, now: Instant) -> KinesisError {
        if error.class() == ErrorClass::Loss {
            self.last_loss = Some((error.clone(), now));
        }
        let error = match error.interrupted_work() {
            // Individual reads can fail while other reads succeed, so a transient read error does not mark reading as
            // failing. Only a cause that affects all reads does.
            None | Some((SubscriptionWork::ReadShards, Recovery::Automatic)) => error,
            Some((work, recovery)) => self.on_work_failure(work, recovery, error, now),
        };
        self.count_error(&error);
        error
    }

    pub(crate) fn count_error(&mut self, error: &KinesisError) {
        let count = match error.class() {
            ErrorClass::Transient => &mut self.error_counts.transient,
            ErrorClass::Loss => &mut self.error_counts.loss,
            ErrorClass::Lasting => &mut self.error_counts.lasting,
            ErrorClass::Record => &mut self.error_counts.record,
            ErrorClass::Fatal => &mut self.error_counts.fatal,
        };
        *count += 1;
    }

    /// Records `error` as the latest failure of `work`, and returns the error to yield.
    ///
    /// If the failure may need an operator, the error is wrapped in a `Lasting` error once `escalation_interval` has
    /// passed since the first such failure or the last escalation.
    fn on_work_failure(
        &mut self,
        work: SubscriptionWork,
        recovery: Recovery,
        error: KinesisError,
        now: Instant,
    ) -> KinesisError {
        let patience = self.escalation_interval;
        let new =
            || FailingWork { since: now, needs_operator_since: None, escalated_at: None, last_error: error.clone() };
        let ongoing = self.ongoing.entry(work).or_insert_with(new);
        ongoing.last_error = error.clone();
        if recovery == Recovery::Automatic {
            return error;
        }
        let since = *ongoing.needs_operator_since.get_or_insert(now);
        if now < ongoing.escalated_at.unwrap_or(since) + patience {
            return error;
        }
        ongoing.escalated_at = Some(now);
        error.into_lasting(now - since)
    }

    /// Sets the error for a shard that cannot be read because its lease row is malformed or is held for another stream,
    /// as a failure that needs an operator. `None` means that there is no such shard, and clears the failure.
    pub(crate) fn set_row_error(&mut self, error: Option<KinesisError>, now: Instant) {
        let Some(last_error) = error else { return self.on_success(SubscriptionWork::ReadShardWithBadRow) };
        let since = self.ongoing.get(&SubscriptionWork::ReadShardWithBadRow).map_or(now, |ongoing| ongoing.since);
        let ongoing = FailingWork { since, needs_operator_since: Some(since), escalated_at: None, last_error };
        self.ongoing.insert(SubscriptionWork::ReadShardWithBadRow, ongoing);
    }

    pub(crate) fn on_success(&mut self, work: SubscriptionWork) {
        self.ongoing.remove(&work);
    }

    /// Returns the last error of `work`, or `None` if a call has succeeded since.
    pub(crate) fn last_error(&self, work: SubscriptionWork) -> Option<&KinesisError> {
        self.ongoing.get(&work).map(|ongoing| &ongoing.last_error)
    }

    pub(crate) fn ongoing(&self, now: Instant) -> Vec<OngoingFailure> {
        let ongoing = self.ongoing.values();
        let failing = |ongoing: &FailingWork| OngoingFailure {
            error: ongoing.last_error.clone(),
            lasted: now - ongoing.since,
            needs_person: ongoing.needs_operator_since.is_some(),
        };
        ongoing.map(failing).collect()
    }

    pub(crate) fn error_counts(&self) -> ErrorCounts {
        self.error_counts
    }

    /// Returns the last error of class `Loss`, and the time since it occurred.
    pub(crate) fn last_loss(&self, now: Instant) -> Option<(KinesisError, Duration)> {
        self.last_loss.as_ref().map(|(error, at)| (error.clone(), now - *at))
    }
}

impl OngoingFailure {
    /// Returns whether this failure may still clear without an operator, as one expired token does. That holds until
    /// `UNCERTAIN_FAILURE_GRACE`, or until a shorter `patience` makes it a `Lasting` error.
    pub(crate) fn may_still_clear(&self, patience: Duration) -> bool {
        let may_clear = match &self.error {
            KinesisError::Resume { source, .. } => {
                source.downcast_ref::<StoreError>().is_some_and(|error| error.recovery() == Recovery::Uncertain)
            }
            error => error.interrupted_work().is_some_and(|(_, recovery)| recovery != Recovery::NeedsOperator),
        };
        may_clear && self.lasted < UNCERTAIN_FAILURE_GRACE.min(patience)
    }
}

impl KinesisError {
    fn into_lasting(self, duration: Duration) -> Self {
        let (Self::Store { stream, .. }
        | Self::List { stream, .. }
        | Self::Read { stream, .. }
        | Self::DeadLetter { stream, .. }) = &self
        else {
            return self;
        };
        Self::Lasting { stream: Arc::clone(stream), lasted: duration, source: Arc::new(self) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::service::{Action, FailureKind, ServiceFailure};

    fn list(kind: FailureKind) -> KinesisError {
        KinesisError::List { stream: "s".into(), source: ServiceFailure::new(Action::ListShards, kind, "no") }
    }

    // X2
    #[test]
    fn a_failure_that_only_a_person_can_end_becomes_lasting_once_per_patience() {
        let (denied, timeout) = (FailureKind::Denied, FailureKind::Unreachable);
        // Second, what happens then (None is a success), and how long it has lasted if the error is a lasting one.
        let table = [
            (0, Some(timeout), None),
            (5, Some(denied), None),
            (65, Some(timeout), None),
            (124, Some(denied), None),
            (125, Some(denied), Some(120)),
            (126, Some(denied), None),
            (244, Some(timeout), None),
            (246, Some(timeout), None),
            (247, Some(denied), Some(242)),
            (366, Some(denied), None),
            (367, Some(denied), Some(362)),
            (368, None, None),
            (500, Some(denied), None),
            (619, Some(denied), None),
            (620, Some(denied), Some(120)),
        ];
        let (mut failures, start) = (FailureTracker::new(Duration::from_mins(2)), Instant::now());
        for (second, event, expected) in table {
            let now = start + Duration::from_secs(second);
            let lasted = match event {
                None => {
                    failures.on_success(SubscriptionWork::ListShards);
                    assert!(failures.ongoing(now).is_empty());
                    None
                }
                Some(kind) => match failures.on_failure(list(kind), now) {
                    KinesisError::Lasting { lasted, .. } => Some(lasted.as_secs()),
                    error => {
                        assert_eq!(error.class(), ErrorClass::Transient);
                        None
                    }
                },
            };
            assert_eq!(lasted, expected, "at {second} s");
        }
    }

    // L8
    #[test]
    fn what_fails_is_listed_with_its_age_until_it_works_again() {
        let (mut failures, start) = (FailureTracker::new(Duration::from_mins(2)), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        failures.on_failure(list(FailureKind::Unreachable), at(0));
        failures.on_failure(list(FailureKind::Throttled), at(7));
        let ongoing = failures.ongoing(at(10));
        assert_eq!((ongoing.len(), ongoing[0].lasted.as_secs()), (1, 10));
        assert!(
            matches!(&ongoing[0].error, KinesisError::List { source, .. } if source.kind() == FailureKind::Throttled)
        );
        failures.on_success(SubscriptionWork::ReadLeases);
        assert_eq!(failures.ongoing(at(10)).len(), 1);
        failures.on_success(SubscriptionWork::ListShards);
        assert!(failures.ongoing(at(11)).is_empty());
    }

    // X2
    #[test]
    fn losses_are_counted_and_dated() {
        let (mut failures, start) = (FailureTracker::new(Duration::from_mins(2)), Instant::now());
        assert!(failures.last_loss(start).is_none());
        failures.on_failure(KinesisError::StreamRecreated { stream: "s".into() }, start);
        failures.on_failure(
            KinesisError::ShardGone { stream: "s".into(), shard: "a".into() },
            start + Duration::from_secs(1),
        );
        let (error, age) = failures.last_loss(start + Duration::from_secs(5)).unwrap();
        assert!(matches!(error, KinesisError::ShardGone { .. }));
        assert_eq!(age.as_secs(), 4);
        failures.on_failure(list(FailureKind::Throttled), start);
        failures.count_error(&KinesisError::NotConnected);
        assert_eq!(failures.error_counts(), ErrorCounts { loss: 2, transient: 1, fatal: 1, ..ErrorCounts::default() });
    }
}
