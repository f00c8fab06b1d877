//! The [`Breaker`] of a subscription, shared by its deliveries and its stream. While nothing fails, it costs a record
//! only loads of a flag and of the clock.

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
    state::failures::{
        breaker::{Breaker, Excuse, FailedAttempt},
        drawn_pauses::DrawnPauses,
        evidence::{FailureHistory, Success, Tick},
        probes::Admitted,
        streak::Symptom,
    },
    status::{stall::OutageKind, stats::SinkFailure},
    util::{backoff::Jitter, mutex::lock},
};

/// Puts the breaker behind a lock, which an ack takes only after a failure. [`Breaker`] documents the methods.
#[derive(Debug)]
pub(crate) struct SharedBreaker {
    /// Copies of what the breaker says, which change only under its lock.
    ///
    /// `Relaxed` suffices. A stale copy can only be read concurrently with a change of the breaker. It has the same
    /// effect as if the ack or the start of the call had come just before that change.
    awaits_success: AtomicBool,
    clock: AtomicU64,
    breaker: Mutex<Breaker>,
    /// For the pauses before retries.
    pub(crate) jitter: Jitter,
    pauses: Mutex<DrawnPauses>,
}

impl SharedBreaker {
    /// The names seed the jitter, so that instances probe at different times.
    pub(crate) fn new(settings: &Settings, owner: &str, stream: &str) -> Self {
        let seed = BuildHasherDefault::<DefaultHasher>::new().hash_one((owner, stream));
        let breaker = Breaker::new(settings.pause_on_outage, settings.outage_grace(), seed);
        Self {
            awaits_success: AtomicBool::new(false),
            clock: AtomicU64::new(0),
            breaker: Mutex::new(breaker),
            jitter: Jitter::new(seed),
            pauses: Mutex::default(),
        }
    }

    /// The tick of a call that begins now.
    #[inline]
    pub(crate) fn now(&self) -> Tick {
        Tick(self.clock.load(Relaxed))
    }

    #[inline]
    pub(crate) fn awaits_success(&self) -> bool {
        self.awaits_success.load(Relaxed)
    }

    pub(crate) fn failed(
        &self,
        attempt: FailedAttempt,
        history: &mut Option<FailureHistory>,
        reason: &NackReason,
    ) -> Option<Excuse> {
        self.change(|breaker| breaker.failed(attempt, history, reason, Instant::now()))
    }

    /// See [`DrawnPauses::after`].
    pub(crate) fn draw_pause(&self, attempts: u32, retries: &RetrySettings, retries_help: bool) -> Duration {
        lock(&self.pauses).after(attempts, (retries, &self.jitter), retries_help, Instant::now())
    }

    pub(crate) fn succeeded(&self, success: Success) -> Option<Duration> {
        self.change(|breaker| breaker.succeeded(success, Instant::now()))
    }

    fn change<R>(&self, change: impl FnOnce(&mut Breaker) -> R) -> R {
        let mut breaker = lock(&self.breaker);
        let result = change(&mut breaker);
        self.awaits_success.store(breaker.awaits_success(), Relaxed);
        self.clock.store(breaker.clock().0, Relaxed);
        result
    }

    pub(crate) fn review(&self, history: &mut Option<FailureHistory>) {
        if let Some(history) = history {
            lock(&self.breaker).review(history);
        }
    }

    pub(crate) fn recovered(&self, history: FailureHistory) {
        lock(&self.breaker).recovered(history);
    }

    pub(crate) fn suspects(&self, history: FailureHistory) -> bool {
        lock(&self.breaker).suspects(history)
    }

    #[inline]
    pub(crate) fn admitted(&self, now: Instant) -> Admitted {
        if self.awaits_success() { lock(&self.breaker).admitted(now) } else { Admitted::ALL }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.awaits_success() && lock(&self.breaker).is_open()
    }

    pub(crate) fn outage(&self) -> Option<OutageKind> {
        if self.awaits_success() { lock(&self.breaker).outage() } else { None }
    }

    pub(crate) fn fails_all(&self) -> bool {
        lock(&self.breaker).fails_all()
    }

    pub(crate) fn passing_over(&self) {
        lock(&self.breaker).passing_over(Instant::now());
    }

    pub(crate) fn is_broken(&self) -> bool {
        lock(&self.breaker).is_broken(Instant::now())
    }

    pub(crate) fn probed(&self) {
        lock(&self.breaker).probed();
    }

    pub(crate) fn failure(&self, has_unsettled: bool) -> Option<(SinkFailure, Symptom)> {
        lock(&self.breaker).failure(has_unsettled, Instant::now())
    }
}
