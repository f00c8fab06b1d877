//! What the watchdog keeps for one shard, and the facts that it takes from that: pure, with the time passed in.

use tokio::time::{Duration, Instant};

use super::{
    calls::CallSilences,
    failed_records::FailedRecords,
    rejections::{RejectionRun, Rejections},
    waits::{Advanced, AwaitedRecord, FirstRecord, Waiter},
};
use crate::{
    config::{
        redelivery::NackReason,
        timing::{RECOVERY_LOG_DELAY, STALL_LIMIT},
    },
    state::progress::{
        stage::{SinkId, Stage},
        tracker::{Obstacle, Ticket, Tracker},
    },
    status::stall::{HeldBy, StallAction, StallAssessment, StallContext, WatchedRecord, assess},
    types::id::SequenceNumber,
};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ShardWatch {
    pub(crate) failed: FailedRecords,
    /// Set if the last failed attempt of any record came while the circuit breaker was open.
    pub(crate) failed_in_outage_at: Option<Instant>,
    first_open: FirstRecord,
    first_in_set: FirstRecord,
    awaited: Option<AwaitedRecord>,
    rejections: Rejections,
    /// How many records the generation had delivered at the last check, and since when.
    delivered: Option<(u64, Instant)>,
    calls: CallSilences,
    /// The explanations that were logged for the current stall. None stands for a record that keeps failing.
    explained: Vec<Option<HeldBy>>,
    /// The last check that found the current stall.
    stalled_at: Option<Instant>,
    /// The last record whose age was logged.
    old_record: Option<SequenceNumber>,
}

/// What a check has found that the log does not say yet.
#[derive(Debug)]
pub(crate) enum News {
    Trouble(StallAssessment),
    StallOver,
}

impl ShardWatch {
    /// The first step of a check. Returns what has advanced since the last one.
    pub(crate) fn sample(&mut self, tracker: &Tracker, is_held: bool, now: Instant) -> Advanced {
        self.failed.sample(tracker, is_held, now);
        self.delivered.take_if(|(records, _)| *records != tracker.delivered());
        self.delivered.get_or_insert((tracker.delivered(), now));
        Advanced {
            of_open: self.first_open.sample(tracker.first_open(), tracker.generation()),
            of_sets: self.first_in_set.sample(tracker.first_pinned(), tracker.generation()),
        }
    }

    /// Notes the progress of the calls, in the first step of a check.
    pub(crate) fn sample_calls(&mut self, progress: Option<usize>, now: Instant) {
        self.calls.sample(progress, now);
    }

    /// Whether calls run, and none has ended for unusually long.
    pub(crate) fn are_calls_silent(&self, now: Instant) -> bool {
        self.calls.is_unusual(now)
    }

    /// The second step of a check, with the progress of all shards.
    pub(crate) fn follow(&mut self, progress: Advanced, now: Instant) {
        self.first_open.follow(progress.of_open, now);
        self.first_in_set.follow(progress.of_sets, now);
    }

    /// Notes that an overloaded sink refuses records. Neither a retry nor a fold that waits for a record is late then.
    pub(crate) fn note_overload(&mut self, now: Instant) {
        self.failed.excuse_overdue(now);
        if self.awaited.is_some_and(|awaited| awaited.is_current(now) && !awaited.is_for_set) {
            self.first_in_set.restart(now);
        }
    }

    /// Starts all clocks anew, because no work may start: the shard is paused, or its lease is in doubt.
    pub(crate) fn suspend(&mut self, now: Instant) {
        self.first_open.restart(now);
        self.first_in_set.restart(now);
        self.failed.relieve(now);
    }

    /// Notes that an adapter waits for a record. `is_stopped`: the shard delivers nothing more, and no pause, outage
    /// or overload is to blame.
    pub(crate) fn report_wait(&mut self, record: &Obstacle, waiter: Waiter, is_stopped: bool, now: Instant) {
        let is_with_library = record.is_nacked || record.is_given_up || self.failed.awaits_retry(record.ticket, now);
        let is_for_set = waiter == Waiter::Sink && record.pins > 0;
        AwaitedRecord::report(&mut self.awaited, record.ticket, is_for_set, is_stopped && !is_with_library, now);
    }

    /// Notes a record that gets no more attempts. Returns the run of rejections that it belongs to.
    pub(crate) fn give_up(
        &mut self,
        ticket: Ticket,
        reason: &NackReason,
        tracker: &Tracker,
        now: Instant,
    ) -> Option<RejectionRun> {
        self.failed.give_up(ticket, tracker);
        // The time of its attempts is no wait for its dead letter.
        if self.first_open.ticket() == Some(ticket) {
            self.first_open.restart(now);
        }
        self.rejections.add(ticket, reason, tracker, now)
    }

    pub(crate) fn rejection_run(&self, tracker: &Tracker, now: Instant) -> Option<&RejectionRun> {
        self.rejections.current(tracker, now)
    }

    /// How long the oldest unsettled record was queued behind older ones that advanced, or its shard was paused.
    pub(crate) fn queued_for(&self, tracker: &Tracker, now: Instant) -> Duration {
        let idle = [&self.first_open, &self.first_in_set].map(|first| first.ticket().map(|it| first.idle(it, now)));
        let (Some(idle), Some((_, since))) = (idle.into_iter().flatten().max(), tracker.oldest()) else {
            return Duration::ZERO;
        };
        (now - since).saturating_sub(idle)
    }

    /// The time since the shard last delivered a new record.
    pub(crate) fn silence(&self, now: Instant) -> Duration {
        self.delivered.map_or(Duration::ZERO, |(_, since)| now - since)
    }

    /// The gravest judgement of the records that may hold the shard up. `last_stage` is that of the pipeline.
    pub(crate) fn judge(
        &self,
        tracker: &Tracker,
        around: &StallContext,
        last_stage: Stage,
        now: Instant,
    ) -> Option<StallAssessment> {
        let awaited = self.awaited.filter(|awaited| awaited.is_current(now));
        let watched = |ticket| {
            let (record, delivered_at) = tracker.unsettled(ticket)?;
            // A record that has joined a set since the last report is no longer what its adapter waited for.
            let awaited = awaited.filter(|awaited| {
                awaited.ticket == ticket && if awaited.is_for_set { record.pins > 0 } else { record.stage.is_some() }
            });
            let first = if record.stage.is_some() { &self.first_open } else { &self.first_in_set };
            let last_failure = self.failed.of_just_given_up(ticket, now);
            let holder = match record.stage {
                _ if last_failure.is_some() => HeldBy::Retry,
                _ if record.is_given_up => around.exhausted_holder,
                _ if record.is_nacked || self.failed.awaits_retry(ticket, now) => HeldBy::Retry,
                _ if awaited.is_some_and(|awaited| awaited.is_for_set) => HeldBy::AckSet,
                None if record.sink.is_some_and(|sink| sink != SinkId::default()) => HeldBy::Fold,
                None => HeldBy::AckSet,
                Some(stage) if stage < last_stage => HeldBy::Step,
                // Behind a mere resequencer there may be more steps, of which no record has told yet.
                Some(Stage::SINK) if around.is_exactly_once => HeldBy::Sink,
                Some(_) => around.user_code_holder,
            };
            let failure =
                if record.stage.is_some() { last_failure.or_else(|| self.failed.of(ticket, now)) } else { None };
            Some(WatchedRecord {
                sequence_number: tracker.number_of(ticket)?.clone(),
                holder,
                age: now - delivered_at,
                idle_for: self.failed.letter_owed_for(ticket, now).unwrap_or_else(|| first.idle(ticket, now)),
                awaited_for: awaited.map_or(Duration::ZERO, |awaited| awaited.lasted),
                failure,
            })
        };
        // A fold that has long waited for a record in a step is not to blame, although its own records are older.
        let is_in_step = |record: WatchedRecord| record.holder == HeldBy::Step && record.idle_for >= STALL_LIMIT / 2;
        let is_fold_held_up = awaited.and_then(|awaited| watched(awaited.ticket)).is_some_and(is_in_step);
        let tickets = [
            awaited.map(|awaited| awaited.ticket),
            self.failed.first_repeated(tracker),
            self.first_open.ticket(),
            self.first_in_set.ticket(),
        ];
        let records = self.failed.carried(around.exhausted_holder, now).into_iter();
        let records = records.chain(tickets.into_iter().flatten().filter_map(watched));
        let records = records.filter(|record| !(is_fold_held_up && record.holder == HeldBy::Fold));
        records.map(|record| assess(record, around)).max_by_key(StallAssessment::severity_key)
    }

    /// What is new in a judgement. A stall is logged once for each explanation, and an old record once.
    pub(crate) fn news(&mut self, judgement: Option<StallAssessment>, now: Instant) -> Option<News> {
        let alarm = judgement.as_ref().map_or(StallAction::None, |judgement| judgement.action);
        if alarm >= StallAction::WarnStalled {
            self.stalled_at = Some(now);
        } else if self.stalled_at.is_some() {
            self.stalled_at.take_if(|at| now - *at >= RECOVERY_LOG_DELAY)?;
            self.explained.clear();
            return Some(News::StallOver);
        }
        let judgement = judgement?;
        let WatchedRecord { sequence_number, holder, .. } = &judgement.record;
        let is_new = match alarm {
            StallAction::None => false,
            StallAction::WarnOld => self.old_record.replace(sequence_number.clone()).as_ref() != Some(sequence_number),
            StallAction::WarnStalled => {
                let explanation = Some(*holder).filter(|_| !judgement.keeps_failing());
                let is_new = !self.explained.contains(&explanation);
                self.explained.extend(is_new.then_some(explanation));
                is_new
            }
            StallAction::EndSubscription => true,
        };
        is_new.then_some(News::Trouble(judgement))
    }
}
