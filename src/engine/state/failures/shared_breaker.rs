//! The subscription's [`Breaker`], shared by its deliveries and its stream. While nothing fails, the only cost per
//! record is atomic loads of a flag and of the logical clock.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use tokio::{
    sync::Notify,
    time::{Duration, Instant},
};

use crate::{
    config::{
        redelivery::{NackReason, RetrySettings},
        settings::Settings,
    },
    engine::state::failures::{
        breaker::{AttemptVerdict, Breaker, FailedAttempt},
        check::{CheckAnswer, StartedCheck},
        jittered_backoff::JitteredBackoff,
        probes::DeliveryFilter,
        successes::{FailureHistory, FailureTick, ObservedSuccess},
    },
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
    /// Wakes the task that calls the check.
    check_requests: Notify,
    pub(crate) jitter: Jitter,
    backoff: Mutex<JitteredBackoff>,
}

impl SharedBreaker {
    /// Creates a closed breaker. `owner` and `stream` seed the jitter, so that different instances probe at different
    /// times.
    pub(crate) fn new(settings: &Settings, owner: &str, stream: &str) -> Self {
        let seed = BuildHasherDefault::<DefaultHasher>::new().hash_one((owner, stream));
        let breaker = Breaker::new(settings, seed);
        Self {
            awaits_success: AtomicBool::new(false),
            clock: AtomicU64::new(0),
            breaker: Mutex::new(breaker),
            check_requests: Notify::new(),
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

    pub(crate) fn on_failure(
        &self,
        attempt: FailedAttempt,
        history: &mut Option<FailureHistory>,
        reason: &NackReason,
    ) -> AttemptVerdict {
        let verdict = self.update(|breaker| breaker.on_failure(attempt, history, reason, Instant::now()));
        self.check_requests.notify_one();
        verdict
    }

    pub(crate) fn request_check(&self) -> CheckAnswer {
        let answer = self.lock().check.request(Instant::now());
        self.check_requests.notify_one();
        answer
    }

    /// Waits until a call of the check is due, and starts it.
    pub(crate) async fn next_check(&self) -> StartedCheck {
        loop {
            if let Some(call) = self.update(|breaker| breaker.start_check(Instant::now())) {
                return call;
            }
            self.check_requests.notified().await;
        }
    }

    pub(crate) fn on_checked(&self, call: &StartedCheck, result: Result<(), NackReason>) -> Option<Duration> {
        self.update(|breaker| breaker.on_checked(call, result, Instant::now()))
    }

    /// Returns the jittered delay before a record's next attempt. See [`JitteredBackoff::delay_after`].
    pub(crate) fn jittered_delay(&self, attempts: u32, retries: &RetrySettings) -> Duration {
        lock(&self.backoff).delay_after(attempts, (retries, &self.jitter), Instant::now())
    }

    pub(crate) fn on_retry_succeeded(&self) {
        lock(&self.backoff).recovered_at = Some(Instant::now());
    }

    pub(crate) fn on_success(&self, success: ObservedSuccess) -> Option<Duration> {
        self.update(|breaker| breaker.on_success(success, Instant::now()))
    }

    /// Locks the breaker for a query or a probe. Failures, successes and checks go through the other methods, which
    /// keep the lock-free copies current.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Breaker> {
        lock(&self.breaker)
    }

    fn update<R>(&self, change: impl FnOnce(&mut Breaker) -> R) -> R {
        let mut breaker = lock(&self.breaker);
        let result = change(&mut breaker);
        self.awaits_success.store(breaker.awaits_success(), Relaxed);
        self.clock.store(breaker.clock.0, Relaxed);
        result
    }

    /// Returns which records the stream may deliver now. Takes the lock only if a failure is awaiting a success, since
    /// the breaker is otherwise closed.
    #[inline]
    pub(crate) fn delivery_filter(&self, max_probe: usize, now: Instant) -> DeliveryFilter {
        if self.awaits_success() { self.lock().delivery_filter(max_probe, now) } else { DeliveryFilter::ALL }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.awaits_success() && self.lock().is_open()
    }
}
