//! What the watchdog keeps for one shard, and the facts that it takes from that: pure, with the time passed in.

use tokio::time::{Duration, Instant};

use super::{
    calls::CallHangDetector,
    failed_records::FailedRecords,
    rejections::{RejectionRun, RejectionRunDetector},
    waits::{AwaitedRecord, HeadOfLineTimer, OldestProgress, WaitingAdapter},
};
use crate::{
    config::{
        redelivery::NackReason,
        timing::{RECOVERY_LOG_DELAY, STALL_LIMIT},
    },
    state::progress::{
        stage::{ResequenceStage, SinkId},
        tracker::{BlockingRecord, RecordId, Tracker},
    },
    status::stall::{HeldBy, StallAction, StallAssessment, StallContext, WatchedRecord, assess},
    types::id::SequenceNumber,
};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ShardWatchdogState {
    pub(crate) failed_records: FailedRecords,
    /// Set if the last failed attempt of any record came while the circuit breaker was open.
    pub(crate) failed_in_outage_at: Option<Instant>,
    first_open: HeadOfLineTimer,
    first_in_set: HeadOfLineTimer,
    awaited: Option<AwaitedRecord>,
    rejections: RejectionRunDetector,
    /// How many records the generation had delivered at the last check, and since when.
    delivered: Option<(u64, Instant)>,
    calls: CallHangDetector,
    /// The explanations that were logged for the current stall. None stands for a record that keeps failing.
    logged_causes: Vec<Option<HeldBy>>,
    /// The last check that found the current stall.
    stalled_at: Option<Instant>,
    /// The last record whose age was logged.
    logged_old_record: Option<SequenceNumber>,
}

/// What a check has found that the log does not say yet.
#[derive(Debug)]
pub(crate) enum StallUpdate {
    Raised(StallAssessment),
    Cleared,
}

impl ShardWatchdogState {
    /// The first step of a check. Returns what has advanced since the last one.
    pub(crate) fn sample(&mut self, tracker: &Tracker, is_held: bool, now: Instant) -> OldestProgress {
        self.failed_records.prune_settled(tracker, is_held, now);
        self.delivered.take_if(|(records, _)| *records != tracker.delivered_count());
        self.delivered.get_or_insert((tracker.delivered_count(), now));
        OldestProgress {
            open_delivered_at: self.first_open.sample(tracker.first_open(), tracker.generation()),
            set_delivered_at: self.first_in_set.sample(tracker.first_in_set(), tracker.generation()),
        }
    }

    /// Notes the progress of the calls, in the first step of a check.
    pub(crate) fn sample_calls(&mut self, progress: Option<usize>, now: Instant) {
        self.calls.sample(progress, now);
    }

    /// Whether calls run, and none has ended for unusually long.
    pub(crate) fn are_calls_hanging(&self, now: Instant) -> bool {
        self.calls.is_hanging(now)
    }

    /// The second step of a check, with the progress of all shards.
    pub(crate) fn apply_progress(&mut self, progress: OldestProgress, now: Instant) {
        self.first_open.restart_on_progress(progress.open_delivered_at, now);
        self.first_in_set.restart_on_progress(progress.set_delivered_at, now);
    }

    /// Notes that an overloaded sink refuses records. Neither a retry nor a fold that waits for a record is late then.
    pub(crate) fn on_overload(&mut self, now: Instant) {
        self.failed_records.discount_overload_wait(now);
        if self.awaited.is_some_and(|awaited| awaited.is_current(now) && !awaited.is_for_set) {
            self.first_in_set.restart(now);
        }
    }

    /// Starts all clocks anew, because no work may start: the shard is paused, or its lease is in doubt.
    pub(crate) fn reset_timers(&mut self, now: Instant) {
        self.first_open.restart(now);
        self.first_in_set.restart(now);
        self.failed_records.reset_timers(now);
    }

    /// Notes that an adapter waits for a record. `is_stopped`: the shard delivers nothing more, and no pause, outage
    /// or overload is to blame.
    pub(crate) fn report_wait(
        &mut self,
        record: &BlockingRecord,
        waiter: WaitingAdapter,
        is_stopped: bool,
        now: Instant,
    ) {
        let is_with_library =
            record.is_nacked || record.is_given_up || self.failed_records.awaits_retry(record.record_id, now);
        let is_for_set = waiter == WaitingAdapter::Sink && record.hold_count > 0;
        AwaitedRecord::report(&mut self.awaited, record.record_id, is_for_set, is_stopped && !is_with_library, now);
    }

    /// Notes a record that gets no more attempts. Returns the run of rejections that it belongs to.
    pub(crate) fn on_given_up(
        &mut self,
        record_id: RecordId,
        reason: &NackReason,
        tracker: &Tracker,
        now: Instant,
    ) -> Option<RejectionRun> {
        self.failed_records.mark_given_up(record_id, tracker);
        // The time of its attempts is no wait for its dead letter.
        if self.first_open.record_id() == Some(record_id) {
            self.first_open.restart(now);
        }
        self.rejections.record_given_up(record_id, reason, tracker, now)
    }

    pub(crate) fn rejection_run(&self, tracker: &Tracker, now: Instant) -> Option<&RejectionRun> {
        self.rejections.current_run(tracker, now)
    }

    /// How long the oldest unsettled record was queued behind older ones that advanced, or its shard was paused.
    pub(crate) fn queued_for(&self, tracker: &Tracker, now: Instant) -> Duration {
        let idle =
            [&self.first_open, &self.first_in_set].map(|first| first.record_id().map(|it| first.idle_for(it, now)));
        let (Some(idle), Some((_, since))) = (idle.into_iter().flatten().max(), tracker.oldest_unsettled()) else {
            return Duration::ZERO;
        };
        (now - since).saturating_sub(idle)
    }

    /// The time since the shard last delivered a new record.
    pub(crate) fn since_last_delivery(&self, now: Instant) -> Duration {
        self.delivered.map_or(Duration::ZERO, |(_, since)| now - since)
    }

    /// The gravest judgement of the records that may hold the shard up. `last_stage` is that of the pipeline.
    pub(crate) fn assess(
        &self,
        tracker: &Tracker,
        stall_context: &StallContext,
        last_stage: ResequenceStage,
        now: Instant,
    ) -> Option<StallAssessment> {
        let awaited = self.awaited.filter(|awaited| awaited.is_current(now));
        let watched = |record_id| {
            let (record, delivered_at) = tracker.unsettled_record(record_id)?;
            // A record that has joined a set since the last report is no longer what its adapter waited for.
            let awaited = awaited.filter(|awaited| {
                awaited.record_id == record_id
                    && if awaited.is_for_set { record.hold_count > 0 } else { record.stage.is_some() }
            });
            let first = if record.stage.is_some() { &self.first_open } else { &self.first_in_set };
            let last_failure = self.failed_records.just_given_up_failure(record_id, now);
            let holder = match record.stage {
                _ if last_failure.is_some() => HeldBy::Retry,
                _ if record.is_given_up => stall_context.exhausted_holder,
                _ if record.is_nacked || self.failed_records.awaits_retry(record_id, now) => HeldBy::Retry,
                _ if awaited.is_some_and(|awaited| awaited.is_for_set) => HeldBy::AckSet,
                None if record.sink.is_some_and(|sink| sink != SinkId::default()) => HeldBy::Fold,
                None => HeldBy::AckSet,
                Some(stage) if stage < last_stage => HeldBy::Step,
                // Behind a mere resequencer there may be more steps, of which no record has told yet.
                Some(ResequenceStage::SINK) if stall_context.is_exactly_once => HeldBy::Sink,
                Some(_) => stall_context.user_code_holder,
            };
            let failure = if record.stage.is_some() {
                last_failure.or_else(|| self.failed_records.last_failure(record_id, now))
            } else {
                None
            };
            Some(WatchedRecord {
                sequence_number: tracker.sequence_number(record_id)?.clone(),
                holder,
                age: now - delivered_at,
                idle_for: self
                    .failed_records
                    .dead_letter_pending_for(record_id, now)
                    .unwrap_or_else(|| first.idle_for(record_id, now)),
                awaited_for: awaited.map_or(Duration::ZERO, |awaited| awaited.blocked_for),
                failure,
            })
        };
        // A fold that has long waited for a record in a step is not to blame, although its own records are older.
        let is_in_step = |record: WatchedRecord| record.holder == HeldBy::Step && record.idle_for >= STALL_LIMIT / 2;
        let is_fold_held_up = awaited.and_then(|awaited| watched(awaited.record_id)).is_some_and(is_in_step);
        let record_ids = [
            awaited.map(|awaited| awaited.record_id),
            self.failed_records.first_repeatedly_failing(tracker),
            self.first_open.record_id(),
            self.first_in_set.record_id(),
        ];
        let records = self.failed_records.carried_over_record(stall_context.exhausted_holder, now).into_iter();
        let records = records.chain(record_ids.into_iter().flatten().filter_map(watched));
        let records = records.filter(|record| !(is_fold_held_up && record.holder == HeldBy::Fold));
        records.map(|record| assess(record, stall_context)).max_by_key(StallAssessment::severity_key)
    }

    /// What is new in a judgement. A stall is logged once for each explanation, and an old record once.
    pub(crate) fn stall_update(&mut self, assessment: Option<StallAssessment>, now: Instant) -> Option<StallUpdate> {
        let alarm = assessment.as_ref().map_or(StallAction::None, |assessment| assessment.action);
        if alarm >= StallAction::WarnStalled {
            self.stalled_at = Some(now);
        } else if self.stalled_at.is_some() {
            self.stalled_at.take_if(|at| now - *at >= RECOVERY_LOG_DELAY)?;
            self.logged_causes.clear();
            return Some(StallUpdate::Cleared);
        }
        let assessment = assessment?;
        let WatchedRecord { sequence_number, holder, .. } = &assessment.record;
        let is_new = match alarm {
            StallAction::None => false,
            StallAction::WarnOld => {
                self.logged_old_record.replace(sequence_number.clone()).as_ref() != Some(sequence_number)
            }
            StallAction::WarnStalled => {
                let cause = Some(*holder).filter(|_| !assessment.keeps_failing());
                let is_new = !self.logged_causes.contains(&cause);
                self.logged_causes.extend(is_new.then_some(cause));
                is_new
            }
            StallAction::EndSubscription => true,
        };
        is_new.then_some(StallUpdate::Raised(assessment))
    }
}
