//! The outages of a sink, and a `sink_check` that tells the truth about them (B3).

use std::{
    future::pending,
    ops::Range,
    panic::resume_unwind,
    sync::{Arc, Mutex},
};

use kinesis_stream_seeds::Rng;
use tokio::time::sleep;

use crate::{
    KinesisStream,
    simulation::model::{clock::Clock, harness::millis},
    util::mutex::lock,
};

/// How long a slow check takes, in milliseconds.
const SLOW: u64 = 3_000;

/// The shortest time between two checks, in milliseconds.
const INTERVAL: u64 = 1_000;

/// The longest step of an outer clock, in milliseconds. All that happens in a step gets the time of its end.
const STEP: u64 = 500;

/// The library repeats a failing check within this many milliseconds, for as long as records fail.
const REPEATED_WITHIN: u64 = 10_000;

/// When the sink is down. Times are milliseconds of the outer clock.
#[derive(Debug)]
pub(crate) struct Outages {
    clock: Clock,
    spans: Mutex<Vec<Range<u64>>>,
    /// When a process was stopped, which delays its next check.
    stops: Mutex<Vec<u64>>,
}

impl Outages {
    pub(crate) fn new(clock: Clock) -> Arc<Self> {
        Arc::new(Self { clock, spans: Mutex::default(), stops: Mutex::default() })
    }

    /// Takes the sink down for at least this long. Returns an entry for the log.
    pub(crate) fn begin(&self, duration: u64) -> String {
        let (mut spans, now) = (lock(&self.spans), self.clock.millis());
        let ongoing = spans.pop_if(|span| now <= span.end).unwrap_or(now..now);
        let end = ongoing.end.max(now + duration);
        spans.push(ongoing.start..end);
        format!("the sink is down until {end} ms")
    }

    pub(crate) fn end(&self) {
        if let Some(span) = lock(&self.spans).last_mut() {
            span.end = span.end.min(self.clock.millis());
        }
    }

    pub(crate) fn is_down(&self) -> bool {
        lock(&self.spans).last().is_some_and(|span| self.clock.millis() < span.end)
    }

    pub(crate) fn has_had_one(&self) -> bool {
        !lock(&self.spans).is_empty()
    }

    pub(crate) fn process_is_stopped(&self) {
        lock(&self.stops).push(self.clock.millis());
    }

    /// Whether the sink was down and every process ran during all this time.
    fn covers(&self, time: &Range<u64>) -> bool {
        lock(&self.spans).iter().any(|span| span.start < time.start && time.end < span.end)
            && !lock(&self.stops).iter().any(|stop| time.contains(stop))
    }
}

/// How a check answers. All of them pass while the sink works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Check {
    Quick,
    Slow,
    HangsInOutage,
    PanicsInOutage,
}

impl Check {
    pub(crate) fn draw(rng: &mut Rng) -> Self {
        *rng.pick(&[Self::Quick, Self::Quick, Self::Slow, Self::HangsInOutage, Self::PanicsInOutage])
    }

    /// How long after a failure the next check may start, on a clock that is a tenth slow. An outage that ends sooner
    /// can stay unseen.
    fn blind_spot(self) -> u64 {
        (if self == Self::Slow { SLOW } else { INTERVAL }) * 10 / 9 + STEP
    }
}

/// The check of one subscription, and what it has answered.
#[derive(Debug)]
pub(crate) struct Checker {
    /// None if the subscription has no check.
    check: Option<Check>,
    outages: Arc<Outages>,
    answers: Mutex<Answers>,
}

#[derive(Debug, Default)]
struct Answers {
    refunds: u64,
    /// The time of the last answer, if that was a failure.
    failed_at: Option<u64>,
}

impl Checker {
    pub(crate) fn new(check: Option<Check>, outages: &Arc<Outages>) -> Arc<Self> {
        Arc::new(Self { check, outages: Arc::clone(outages), answers: Mutex::default() })
    }

    pub(crate) fn attach(self: &Arc<Self>, stream: KinesisStream) -> KinesisStream {
        let checker = Arc::clone(self);
        if self.check.is_some() { stream.sink_check(move || Arc::clone(&checker).call()) } else { stream }
    }

    async fn call(self: Arc<Self>) -> anyhow::Result<()> {
        let mut answer = Answer { checker: &self, has_passed: false };
        let was_down = self.outages.is_down();
        match self.check {
            Some(Check::Slow) => sleep(millis(SLOW)).await,
            Some(Check::HangsInOutage) if was_down => pending().await,
            Some(Check::PanicsInOutage) if was_down => resume_unwind(Box::new("the check panics")),
            _ => {}
        }
        answer.has_passed = !was_down && !self.outages.is_down();
        anyhow::ensure!(answer.has_passed, "the sink is down");
        Ok(())
    }

    pub(crate) fn now(&self) -> u64 {
        self.outages.clock.millis()
    }

    /// How many answers have excused the attempts under way: the failures, and each pass that has ended an outage.
    pub(crate) fn refunds(&self) -> u64 {
        lock(&self.answers).refunds
    }

    pub(crate) fn has_last_failed(&self) -> bool {
        lock(&self.answers).failed_at.is_some()
    }

    /// Whether the sink is down, and the library knows that.
    pub(crate) fn has_shown_outage(&self) -> bool {
        self.outages.is_down() && lock(&self.answers).failed_at.is_some_and(|at| self.now() < at + REPEATED_WITHIN)
    }

    /// Whether the check that follows a failure at some point of this time has to fail.
    pub(crate) fn must_see_outage(&self, time: &Range<u64>) -> bool {
        self.check.is_some_and(|check| self.outages.covers(&(time.start..time.end + check.blind_spot())))
    }
}

/// Notes the answer when a call ends, be it by a panic or by the library's timeout.
struct Answer<'a> {
    checker: &'a Checker,
    has_passed: bool,
}

impl Drop for Answer<'_> {
    fn drop(&mut self) {
        let mut answers = lock(&self.checker.answers);
        answers.refunds += u64::from(!self.has_passed || answers.failed_at.is_some());
        answers.failed_at = (!self.has_passed).then(|| self.checker.now());
    }
}
