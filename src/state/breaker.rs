//! The circuit breaker in front of the user's sink (B2, B3): pure, with the time passed in.
//!
//! **A success is the only proof that the sink works.** The failures between two successes are a *streak*. A record
//! that failed in an earlier streak, and fails again, is probably poison: it does not count towards an outage. So a run
//! of poison records opens the breaker once, and then spends its attempts.
//!
//! **A record that gets past the step that failed is a success of that step.** A fold acknowledges once a minute, so
//! its arrivals have to end the streak of a lookup above it. Only an acknowledgement ends one of the sink itself. A
//! step that retries in place reports each success, which ends a streak of that step alone.
//!
//! **Probes follow the clock, not their verdicts.** A probe may never get one: it can wait behind its key, or in a
//! chunk that fills by count. So probes grow until a verdict arrives.
//!
//! **Failed and new records take turns.** In one batch, the failed ones would fail the new ones, too. Even a declared
//! outage tries a new record now and then: the sink may be unavailable for one record alone.

use std::num::NonZeroU64;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::Reason,
        timing::{FAILURE_MEMORY, FIRST_OUTAGE_PAUSE, LARGEST_PROBE, LONGEST_OUTAGE_PAUSE, ONE_CALL},
    },
    state::stage::{Stage, StepId},
    status::stats::SinkFailure,
};

/// How many different records fail in a row before the sink is to blame.
const OUTAGE_RECORDS: u64 = 10;

/// Names the failures between two successes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreakId(NonZeroU64);

impl StreakId {
    /// Stands for a streak that is over. A record that first failed in it is probably poison.
    pub(crate) const EARLIER: Self = Self(NonZeroU64::MAX);
}

/// A failed attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedAttempt {
    /// How many records failed: one, or all records of an `AckSet`. Zero for a part whose record counts already.
    pub(crate) records: u64,
    /// The handler says that the sink is unavailable.
    pub(crate) is_declared: bool,
    /// The record is given up if this attempt counts.
    pub(crate) is_last: bool,
    /// The usual pause before the next attempt.
    pub(crate) pause: Duration,
    /// How far in the pipeline the delivery had come.
    pub(crate) stage: Stage,
    /// Set if the attempt failed in a step that retries in place.
    pub(crate) step: Option<StepId>,
}

/// Which records the stream may deliver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Admitted {
    pub(crate) new: bool,
    pub(crate) redeliveries: bool,
    /// None if the breaker is closed.
    pub(crate) next_probe: Option<Instant>,
}

impl Admitted {
    pub(super) const ALL: Self = Self { new: true, redeliveries: true, next_probe: None };
}

/// See the module.
#[derive(Debug)]
pub(super) struct Breaker {
    /// With `pause_on_outage`: how long a last attempt waits for a success or for an outage.
    grace: Option<Duration>,
    seed: u64,
    id: StreakId,
    streak: Option<Streak>,
    /// The last streak that opened the breaker, and whether one of its records has succeeded since. Then it was no run
    /// of poison, and its other records are not suspect.
    last_outage: Option<(StreakId, bool)>,
}

#[derive(Debug)]
struct Streak {
    since: Instant,
    /// How many records failed for the first time, and when the last of them did.
    records: u64,
    grew_at: Instant,
    /// The last failure.
    failed_at: Instant,
    reason: Reason,
    is_declared: bool,
    /// How far the records had come at most.
    stage: Stage,
    /// Set if all failures were in this step.
    step: Option<StepId>,
    /// A record kept its last attempt, because nothing showed that the sink works.
    has_spared: bool,
    /// Some while the breaker is open.
    probes: Option<Probes>,
}

#[derive(Debug)]
struct Probes {
    pauses: ExponentialBackoff,
    next_at: Instant,
    /// The records of the current probe, and how many of them are not delivered yet.
    size: usize,
    left: usize,
    has_failed: bool,
    turn: u64,
}

impl Breaker {
    pub(super) fn new(grace: Option<Duration>, seed: u64) -> Self {
        Self { grace, seed, id: StreakId(NonZeroU64::MIN), streak: None, last_outage: None }
    }

    /// Notes a failure. `first` is the streak in which the record first failed; this sets it. If the attempt does not
    /// count, returns the pause before the next one.
    pub(super) fn failed(
        &mut self,
        attempt: FailedAttempt,
        first: &mut Option<StreakId>,
        reason: &Reason,
        now: Instant,
    ) -> Option<Duration> {
        let FailedAttempt { records, is_declared, is_last, pause, stage, step } = attempt;
        first.take_if(|first| self.last_outage == Some((*first, true)));
        if self.suspects(*first) && !is_declared {
            return None;
        }
        let streak = self.streak.get_or_insert(Streak {
            since: now,
            records: 0,
            grew_at: now,
            failed_at: now,
            reason: Reason::Nacked,
            is_declared,
            stage,
            step,
            has_spared: false,
            probes: None,
        });
        (streak.failed_at, streak.reason, streak.is_declared) = (now, reason.clone(), is_declared);
        streak.stage = streak.stage.max(stage);
        streak.step.take_if(|only| Some(*only) != step);
        if first.is_none() {
            (*first, streak.records, streak.grew_at) = (Some(self.id), streak.records + records, now);
        }
        if is_declared || self.grace.is_some() && streak.records >= OUTAGE_RECORDS {
            streak.probes.get_or_insert_with(|| Probes::new(self.seed ^ self.id.0.get(), now));
        }
        let excused = match &mut streak.probes {
            Some(probes) => {
                probes.has_failed = true;
                (is_declared || self.grace.is_some()).then(|| pause.max(probes.next_at - now).min(LONGEST_OUTAGE_PAUSE))
            }
            None => self.grace.filter(|_| is_last).and_then(|grace| spared_pause(pause, now - streak.grew_at, grace)),
        };
        streak.has_spared |= excused.is_some();
        excused
    }

    /// Notes a success. Returns how long the sink failed, if the breaker was open.
    pub(super) fn succeeded(&mut self, now: Instant) -> Option<Duration> {
        let streak = self.streak.take()?;
        if streak.probes.is_some() {
            self.last_outage = Some((self.id, false));
        }
        self.id = StreakId(self.id.0.saturating_add(1));
        streak.probes.map(|_| now - streak.since)
    }

    /// Whether a record that reaches this stage has passed every step that failed in the streak.
    pub(super) fn is_ended_by(&self, stage: Stage) -> bool {
        self.streak.as_ref().is_some_and(|streak| streak.stage < stage)
    }

    /// Whether all failures of the streak were in this step.
    pub(super) fn is_of_step(&self, step: StepId) -> bool {
        self.streak.as_ref().is_some_and(|streak| streak.step == Some(step))
    }

    /// The streak to which the next failure belongs.
    pub(super) fn streak_id(&self) -> StreakId {
        self.id
    }

    /// Notes the success of a record that first failed in this streak.
    pub(super) fn recovered(&mut self, first: StreakId) {
        if let Some((outage, is_confirmed)) = &mut self.last_outage {
            *is_confirmed |= *outage == first;
        }
    }

    /// Whether a record is probably poison: the sink has worked since it first failed, and is not known to be down.
    pub(super) fn suspects(&self, first: Option<StreakId>) -> bool {
        !self.is_open() && first.is_some_and(|first| first != self.id && self.last_outage != Some((first, true)))
    }

    /// Whether only probes are delivered.
    pub(super) fn is_open(&self) -> bool {
        self.streak.as_ref().is_some_and(|streak| streak.probes.is_some())
    }

    pub(super) fn admitted(&mut self, now: Instant) -> Admitted {
        let Some(Streak { probes: Some(probes), is_declared, failed_at, .. }) = &mut self.streak else {
            return Admitted::ALL;
        };
        if now >= probes.next_at {
            probes.begin(if *is_declared { 1 } else { LARGEST_PROBE }, now);
        }
        let takes_new = if *is_declared { probes.turn.is_multiple_of(4) } else { !probes.turn.is_multiple_of(2) };
        // After the longest pause, no failed record is left to probe with.
        let has_no_other = *is_declared && now - *failed_at > LONGEST_OUTAGE_PAUSE;
        Admitted {
            new: probes.left > 0 && (takes_new || has_no_other),
            redeliveries: probes.left > 0 && !takes_new,
            next_probe: Some(probes.next_at),
        }
    }

    /// Notes that the stream delivered a record of a probe.
    pub(super) fn probed(&mut self) {
        if let Some(Streak { probes: Some(probes), .. }) = &mut self.streak {
            probes.left = probes.left.saturating_sub(1);
        }
    }

    /// The streak, if the sink is to blame for it.
    pub(super) fn failure(&self, has_unsettled: bool, now: Instant) -> Option<SinkFailure> {
        let streak = self.streak.as_ref().filter(|streak| has_unsettled || now - streak.failed_at < FAILURE_MEMORY)?;
        let is_paused = streak.probes.is_some();
        let fails_all = streak.records >= OUTAGE_RECORDS && streak.failed_at - streak.since >= ONE_CALL;
        (is_paused || fails_all || streak.has_spared && has_unsettled).then(|| SinkFailure {
            reason: streak.reason.redacted(),
            lasted: now - streak.since,
            is_paused,
        })
    }
}

/// The pause of a record that keeps its last attempt and has `waited` for a success. None once the grace is over.
///
/// The pause doubles up to a quarter of the grace, because an ordered shard stays stopped for as long after an outage.
fn spared_pause(usual: Duration, waited: Duration, grace: Duration) -> Option<Duration> {
    (waited < grace).then(|| usual.max(waited.min(grace / 4)).min(grace.saturating_sub(waited)))
}

impl Probes {
    fn new(seed: u64, now: Instant) -> Self {
        // Jitter adds up to the pause itself.
        let pauses =
            ExponentialBuilder::new().with_min_delay(FIRST_OUTAGE_PAUSE).with_max_delay(LONGEST_OUTAGE_PAUSE / 2);
        let mut pauses = pauses.without_max_times().with_jitter().with_jitter_seed(seed).build();
        let next_at = now + pauses.next().unwrap_or(LONGEST_OUTAGE_PAUSE);
        Self { pauses, next_at, size: 1, left: 0, has_failed: true, turn: 0 }
    }

    /// Begins the next probe. After a failed one it has at most `largest` records.
    fn begin(&mut self, largest: usize, now: Instant) {
        let grown = if self.left == 0 { self.size.saturating_mul(2) } else { self.size };
        self.size = if self.has_failed { grown.min(largest) } else { grown };
        (self.left, self.has_failed, self.turn) = (self.size, false, self.turn + 1);
        self.next_at = now + self.pauses.next().unwrap_or(LONGEST_OUTAGE_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_mins(2);
    const NACK: FailedAttempt = FailedAttempt {
        records: 1,
        is_declared: false,
        is_last: false,
        pause: Duration::from_secs(1),
        stage: Stage::DELIVERED,
        step: None,
    };
    const LAST: FailedAttempt = FailedAttempt { is_last: true, ..NACK };
    const DECLARED: FailedAttempt = FailedAttempt { is_declared: true, ..LAST };

    // B2, B3
    #[test]
    fn an_attempt_counts_unless_the_sink_may_be_to_blame() {
        // The grace; other records that failed; whether a success follows; seconds; the attempt; counts; is open.
        let table = [
            (None, 50, false, 0, LAST, true, false),
            (None, 0, true, 0, DECLARED, false, true),
            (Some(GRACE), 8, false, 0, NACK, true, false),
            (Some(GRACE), 9, false, 0, NACK, false, true),
            (Some(GRACE), 9, false, 999, LAST, false, true),
            (Some(GRACE), 0, false, 119, LAST, false, false),
            (Some(GRACE), 0, false, 120, LAST, true, false),
            (Some(GRACE), 200, true, 0, LAST, true, false),
        ];
        for row @ (grace, others, succeeds, seconds, attempt, counts, is_open) in table {
            let (mut breaker, mut first, start) = (Breaker::new(grace, 1), None, Instant::now());
            breaker.failed(NACK, &mut first, &Reason::Nacked, start);
            for _ in 0..others {
                breaker.failed(NACK, &mut None, &Reason::Nacked, start);
            }
            if succeeds {
                breaker.succeeded(start);
            }
            let now = start + Duration::from_secs(seconds);
            let excused = breaker.failed(attempt, &mut first, &Reason::Nacked, now);
            assert_eq!((excused.is_none(), breaker.admitted(now) != Admitted::ALL), (counts, is_open), "{row:?}");
        }
    }

    // B3
    #[test]
    fn the_pause_of_a_record_that_keeps_its_last_attempt_doubles_until_the_grace_is_over() {
        // The usual pause, the wait so far, and the next pause, in seconds.
        let table = [
            (1, 0, Some(1)),
            (1, 8, Some(8)),
            (16, 15, Some(16)),
            (1, 64, Some(30)),
            (60, 100, Some(20)),
            (1, 120, None),
        ];
        for (usual, waited, next) in table {
            let pause = spared_pause(Duration::from_secs(usual), Duration::from_secs(waited), GRACE);
            assert_eq!(pause, next.map(Duration::from_secs), "{usual}, {waited}");
        }
    }

    // B2
    #[test]
    fn a_streak_is_that_of_a_step_only_if_nothing_else_has_failed() {
        let (own, other) = (StepId::unique(), StepId::unique());
        let table = [([Some(own); 2], true), ([Some(own), Some(other)], false), ([None, Some(own)], false)];
        for (steps, is_own) in table {
            let mut breaker = Breaker::new(None, 1);
            for step in steps {
                breaker.failed(FailedAttempt { step, ..NACK }, &mut None, &Reason::Nacked, Instant::now());
            }
            assert_eq!(breaker.is_of_step(own), is_own, "{steps:?}");
        }
    }

    /// The sizes of the first probes, if each gets this verdict, and the pauses before them.
    fn probes(seed: u64, verdict: Option<FailedAttempt>) -> (Vec<usize>, Vec<Duration>) {
        let (mut breaker, mut now) = (Breaker::new(Some(GRACE), seed), Instant::now());
        breaker.failed(DECLARED, &mut None, &Reason::Nacked, now);
        let probe = |_| {
            let pause = breaker.admitted(now).next_probe.unwrap() - now;
            now += pause;
            let mut size = 0;
            while breaker.admitted(now).new || breaker.admitted(now).redeliveries {
                breaker.probed();
                size += 1;
            }
            if let Some(verdict) = verdict {
                breaker.failed(verdict, &mut None, &Reason::Nacked, now);
            }
            (size, pause)
        };
        (0..9).map(probe).unzip()
    }

    // B2, B3
    #[test]
    fn probes_back_off_with_jitter_and_grow_unless_the_sink_is_declared_unavailable() {
        assert_eq!(probes(1, Some(DECLARED)).0, [1; 9]);
        assert_eq!(probes(1, Some(NACK)).0, [1, 2, 4, 8, 16, 32, 64, 64, 64]);
        assert_eq!(probes(1, None).0, [1, 2, 4, 8, 16, 32, 64, 128, 256]);
        let pauses = probes(1, None).1;
        assert!(
            pauses[0] <= 2 * FIRST_OUTAGE_PAUSE
                && (LONGEST_OUTAGE_PAUSE / 2..=LONGEST_OUTAGE_PAUSE).contains(&pauses[8]),
            "{pauses:?}"
        );
        assert_ne!(pauses, probes(2, None).1);
    }
}
