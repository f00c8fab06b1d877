//! The [`Breaker`] of a subscription, shared by its deliveries and its stream. While nothing fails, it costs a record
//! two loads of a flag.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use tokio::time::{Duration, Instant};

use crate::{
    config::{redelivery::Reason, settings::Settings},
    state::{
        breaker::{Admitted, Breaker, FailedAttempt, StreakId},
        stage::{Stage, StepId},
    },
    status::stats::SinkFailure,
    util::mutex::lock,
};

/// See the module. [`Breaker`] documents the methods.
#[derive(Debug)]
pub(crate) struct SinkWatch {
    /// Something failed since the last success. It changes only under the lock.
    is_failing: AtomicBool,
    breaker: Mutex<Breaker>,
}

impl SinkWatch {
    /// The names seed the jitter, so that instances probe at different times.
    pub(crate) fn new(settings: &Settings, owner: &str, stream: &str) -> Self {
        let grace = settings.pause_on_outage.then(|| settings.outage_grace());
        let seed = BuildHasherDefault::<DefaultHasher>::new().hash_one((owner, stream));
        Self { is_failing: AtomicBool::new(false), breaker: Mutex::new(Breaker::new(grace, seed)) }
    }

    pub(crate) fn failed(
        &self,
        attempt: FailedAttempt,
        first: &mut Option<StreakId>,
        why: &Reason,
    ) -> Option<Duration> {
        let mut breaker = lock(&self.breaker);
        self.is_failing.store(true, Relaxed);
        breaker.failed(attempt, first, why, Instant::now())
    }

    #[inline]
    pub(crate) fn succeeded(&self) -> Option<Duration> {
        if self.is_failing.load(Relaxed) { self.end_streak() } else { None }
    }

    #[cold]
    fn end_streak(&self) -> Option<Duration> {
        let mut breaker = lock(&self.breaker);
        self.is_failing.store(false, Relaxed);
        breaker.succeeded(Instant::now())
    }

    #[inline]
    pub(crate) fn is_ended_by(&self, stage: Stage) -> bool {
        self.is_failing.load(Relaxed) && lock(&self.breaker).is_ended_by(stage)
    }

    #[inline]
    pub(crate) fn is_of_step(&self, step: StepId) -> bool {
        self.is_failing.load(Relaxed) && lock(&self.breaker).is_of_step(step)
    }

    pub(crate) fn streak_id(&self) -> StreakId {
        lock(&self.breaker).streak_id()
    }

    pub(crate) fn recovered(&self, first: StreakId) {
        lock(&self.breaker).recovered(first);
    }

    pub(crate) fn suspects(&self, first: Option<StreakId>) -> bool {
        lock(&self.breaker).suspects(first)
    }

    #[inline]
    pub(crate) fn admitted(&self, now: Instant) -> Admitted {
        if self.is_failing.load(Relaxed) { lock(&self.breaker).admitted(now) } else { Admitted::ALL }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_failing.load(Relaxed) && lock(&self.breaker).is_open()
    }

    pub(crate) fn probed(&self) {
        lock(&self.breaker).probed();
    }

    pub(crate) fn failure(&self, has_unsettled: bool) -> Option<SinkFailure> {
        lock(&self.breaker).failure(has_unsettled, Instant::now())
    }
}
