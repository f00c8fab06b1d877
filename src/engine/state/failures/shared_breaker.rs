//! The subscription's [`Breaker`], shared by its deliveries and its stream. While nothing fails, the only cost per
//! record is atomic loads of a flag and of the logical clock.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::{NackReason, RetrySettings},
        settings::Settings,
    },
    engine::state::failures::{
        breaker::{AttemptExemption, Breaker, FailedAttempt},
        evidence::{FailureHistory, FailureTick, ObservedSuccess, UserFunction},
        evidence_wait::{EvidenceSource, ProbeRequest, WaitStatus},
        jittered_backoff::JitteredBackoff,
        probes::DeliveryFilter,
        streak::FailureSymptom,
    },
    monitoring::status::{stall::OutageKind, stats::SinkFailure},
    util::{backoff::Jitter, mutex::lock},
};

/// Wraps the [`Breaker`] in a lock, which an ack takes only after a failure. Most methods delegate to [`Breaker`], and
/// are documented there.
#[derive(Debug)]
pub(crate) struct SharedBreaker {
    /// Lock-free copies of the breaker's `awaits_success` and `clock`. They are written only under the breaker's lock.
    ///
    /// `Relaxed` suffices. A stale copy can only be read concurrently with a change of the breaker. It has the same
    /// effect as if the ack or the start of the call had come just before that change.
    awaits_success: AtomicBool,
    clock: AtomicU64,
    breaker: Mutex<Breaker>,
    pub(crate) jitter: Jitter,
    backoff: Mutex<JitteredBackoff>,
}

impl SharedBreaker {
    /// Creates a closed breaker. `owner` and `stream` seed the jitter, so that different instances probe at different
    /// times.
    pub(crate) fn new(settings: &Settings, owner: &str, stream: &str) -> Self {
        let seed = BuildHasherDefault::<DefaultHasher>::new().hash_one((owner, stream));
        let breaker = Breaker::new(settings.retries.max_backoff, seed);
        Self {
            awaits_success: AtomicBool::new(false),
            clock: AtomicU64::new(0),
            breaker: Mutex::new(breaker),
            jitter: Jitter::new(seed),
            backoff: Mutex::default(),
        }
    }

    #[inline]
    pub(crate) fn current_tick(&self) -> FailureTick {
        FailureTick(self.clock.load(Relaxed))
    }

    #[inline]
    pub(crate) fn awaits_success(&self) -> bool {
        self.awaits_success.load(Relaxed)
    }

    /// Reports a failed attempt to the circuit breaker, and updates the record's `history`. Returns the reason why the
    /// attempt does not count towards `max_attempts`, or `None` if it counts.
    pub(crate) fn on_failure(
        &self,
        attempt: FailedAttempt,
        history: &mut Option<FailureHistory>,
        reason: &NackReason,
    ) -> Option<AttemptExemption> {
        self.update(|breaker| breaker.on_failure(attempt, history, reason, Instant::now()))
    }

    /// Returns the jittered delay before a record's next attempt. See [`JitteredBackoff::delay_after`].
    pub(crate) fn jittered_delay(&self, attempts: u32, retries: &RetrySettings, has_recent_recovery: bool) -> Duration {
        lock(&self.backoff).delay_after(attempts, (retries, &self.jitter), has_recent_recovery, Instant::now())
    }

    pub(crate) fn on_success(&self, success: ObservedSuccess) -> Option<Duration> {
        self.update(|breaker| breaker.on_success(success, Instant::now()))
    }

    fn update<R>(&self, change: impl FnOnce(&mut Breaker) -> R) -> R {
        let mut breaker = lock(&self.breaker);
        let result = change(&mut breaker);
        self.awaits_success.store(breaker.awaits_success(), Relaxed);
        self.clock.store(breaker.clock().0, Relaxed);
        result
    }

    /// Updates a record's failure `history`, if it has failed before, with the successes that the circuit breaker has
    /// seen since. Call this when the record's next attempt starts.
    pub(crate) fn refresh_history(&self, history: &mut Option<FailureHistory>) {
        if let Some(history) = history {
            lock(&self.breaker).refresh_history(history);
        }
    }

    pub(crate) fn on_record_recovered(&self, history: FailureHistory) {
        lock(&self.breaker).on_record_recovered(history);
    }

    pub(crate) fn is_suspected_poison(&self, history: FailureHistory) -> bool {
        lock(&self.breaker).is_suspected_poison(history)
    }

    /// Returns which records the stream may deliver now. Takes the lock only if a failure is awaiting a success, since
    /// the breaker is otherwise closed.
    #[inline]
    pub(crate) fn delivery_filter(&self, max_probe: usize, now: Instant) -> DeliveryFilter {
        if self.awaits_success() { lock(&self.breaker).delivery_filter(max_probe, now) } else { DeliveryFilter::ALL }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.awaits_success() && lock(&self.breaker).is_open()
    }

    pub(crate) fn outage(&self) -> Option<OutageKind> {
        if self.awaits_success() { lock(&self.breaker).outage() } else { None }
    }

    pub(crate) fn fails_every_record(&self) -> bool {
        lock(&self.breaker).fails_every_record()
    }

    pub(crate) fn await_evidence(&self, history: FailureHistory, source: EvidenceSource) -> Option<WaitStatus> {
        lock(&self.breaker).await_evidence(history, source, Instant::now())
    }

    pub(crate) fn awaits_evidence(&self) -> bool {
        self.awaits_success() && lock(&self.breaker).awaits_evidence()
    }

    pub(crate) fn take_probe_request(&self) -> Option<ProbeRequest> {
        lock(&self.breaker).take_probe_request()
    }

    pub(crate) fn needs_probe(&self, function: UserFunction) -> bool {
        lock(&self.breaker).needs_probe(function)
    }

    pub(crate) fn on_probe_ended(&self, function: UserFunction, exists: bool) {
        lock(&self.breaker).on_probe_ended(function, exists, Instant::now());
    }

    pub(crate) fn on_probe_failure(&self, function: UserFunction, symptom: FailureSymptom) {
        lock(&self.breaker).on_probe_failure(function, symptom, Instant::now());
    }

    pub(crate) fn needs_isolation(&self, history: FailureHistory) -> bool {
        lock(&self.breaker).needs_isolation(history)
    }

    pub(crate) fn panics_for_every_record(&self) -> bool {
        lock(&self.breaker).panics_for_every_record(Instant::now())
    }

    pub(crate) fn on_probe_delivered(&self) {
        lock(&self.breaker).on_probe_delivered();
    }

    pub(crate) fn sink_failure(&self, has_unsettled: bool) -> Option<SinkFailure> {
        lock(&self.breaker).sink_failure(has_unsettled, Instant::now())
    }
}
