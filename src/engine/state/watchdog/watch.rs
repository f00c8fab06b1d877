//! The watchdog's per-shard state, and the inputs for the stall assessment that are derived from it. The logic is pure:
//! callers pass the time in.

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
    engine::state::progress::{
        stage::{ResequenceStage, SinkId},
        tracker::{BlockingRecord, RecordId, Tracker},
    },
    monitoring::status::stall::{HeldBy, StallAction, StallAssessment, StallContext, WatchedRecord, assess},
    types::id::SequenceNumber,
};

/// The timers, failure histories and logging state that the watchdog keeps for one shard.
#[derive(Debug, Default)]
pub(crate) struct ShardWatchdogState {
    pub(crate) failed_records: FailedRecords,
    /// The time of the shard's last failed attempt, if the circuit breaker was open at that time.
    pub(crate) failed_in_outage_at: Option<Instant>,
    first_open: HeadOfLineTimer,
    first_in_set: HeadOfLineTimer,
    awaited: Option<AwaitedRecord>,
    rejections: RejectionRunDetector,
    /// The number of records that the generation had delivered at the last check, and when that number was first seen.
    delivered: Option<(u64, Instant)>,
    calls: CallHangDetector,
    /// The causes already logged for the current stall. `None` stands for a record that keeps failing.
    logged_causes: Vec<Option<HeldBy>>,
    /// The time of the last check that found the current stall.
    stalled_at: Option<Instant>,
    /// The last record for which an age warning was logged.
    logged_old_record: Option<SequenceNumber>,
}

/// A change in a shard's stall status that has not been logged yet.
#[derive(Debug)]
pub(crate) enum StallUpdate {
    /// A stall or an old record must be reported.
    Raised(StallAssessment),
    /// A reported stall has ended.
    Cleared,
}

impl ShardWatchdogState {
    /// Runs the first phase of a watchdog check: samples the tracker, and prunes the failures of settled records.
    /// `is_held` is whether this instance holds the lease.
    ///
    /// Returns the delivery times of the first records that have advanced since the last check.
    pub(crate) fn sample(&mut self, tracker: &Tracker, is_held: bool, now: Instant) -> OldestProgress {
        self.failed_records.prune_settled(tracker, is_held, now);
        self.delivered.take_if(|(records, _)| *records != tracker.delivered_count());
        self.delivered.get_or_insert((tracker.delivered_count(), now));
        OldestProgress {
            open_delivered_at: self.first_open.sample(tracker.first_open(), tracker.generation()),
            set_delivered_at: self.first_in_set.sample(tracker.first_in_set(), tracker.generation()),
        }
    }

    /// Samples the shard's call progress counter, in the first phase of a watchdog check.
    pub(crate) fn sample_calls(&mut self, progress: Option<usize>, now: Instant) {
        self.calls.sample(progress, now);
    }

    /// Returns whether calls are running and none has ended for unusually long.
    pub(crate) fn are_calls_hanging(&self, now: Instant) -> bool {
        self.calls.is_hanging(now)
    }

    /// Runs the second phase of a watchdog check: restarts the timers of records that are queued behind advancing
    /// records. `progress` is merged over all shards.
    pub(crate) fn apply_progress(&mut self, progress: OldestProgress, now: Instant) {
        self.first_open.restart_on_progress(progress.open_delivered_at, now);
        self.first_in_set.restart_on_progress(progress.set_delivered_at, now);
    }

    /// Adjusts the timers at a check during which an overloaded sink refuses records. That time does not count against
    /// an overdue retry, or against a fold that is waiting for a record.
    pub(crate) fn on_overload(&mut self, now: Instant) {
        self.failed_records.discount_overload_wait(now);
        if self.awaited.is_some_and(|awaited| awaited.is_current(now) && !awaited.is_for_set) {
            self.first_in_set.restart(now);
        }
    }

    /// Restarts all timers. Called while no work may start, because the shard is paused or its lease may have expired.
    pub(crate) fn reset_timers(&mut self, now: Instant) {
        self.first_open.restart(now);
        self.first_in_set.restart(now);
        self.failed_records.reset_timers(now);
    }

    /// Records that an adapter is waiting for `record`. `is_stopped` is whether the shard can deliver nothing more, for
    /// a reason other than a pause, an outage or overload.
    ///
    /// The wait does not count as blocked while the library itself holds the record, for a retry or after giving it up.
    pub(crate) fn report_wait(
        &mut self,
        record: &BlockingRecord,
        waiter: WaitingAdapter,
        is_stopped: bool,
        now: Instant,
    ) {
        let is_with_library =
            record.is_nacked || record.is_given_up || self.failed_records.awaits_retry(record.record_id, now);
        let is_for_set = waiter == WaitingAdapter::InOrderSink && record.hold_count > 0;
        AwaitedRecord::report(&mut self.awaited, record.record_id, is_for_set, is_stopped && !is_with_library, now);
    }

    /// Records that a record gets no more attempts. Returns the run of rejections, a range of the shard in which nearly
    /// all records were given up, if this record started or extended such a run.
    pub(crate) fn on_given_up(
        &mut self,
        record_id: RecordId,
        reason: &NackReason,
        tracker: &Tracker,
        now: Instant,
    ) -> Option<RejectionRun> {
        self.failed_records.mark_given_up(record_id, tracker);
        // Restart the timer, so that the time spent on attempts does not count as waiting for the dead letter.
        if self.first_open.record_id() == Some(record_id) {
            self.first_open.restart(now);
        }
        self.rejections.record_given_up(record_id, reason, tracker, now)
    }

    pub(crate) fn rejection_run(&self, tracker: &Tracker, now: Instant) -> Option<&RejectionRun> {
        self.rejections.current_run(tracker, now)
    }

    /// Returns the part of the oldest unsettled record's age that does not count towards a stall, because the record
    /// was queued behind older records that advanced, or its shard was paused.
    pub(crate) fn queued_for(&self, tracker: &Tracker, now: Instant) -> Duration {
        let idle =
            [&self.first_open, &self.first_in_set].map(|first| first.record_id().map(|it| first.idle_for(it, now)));
        let (Some(idle), Some((_, since))) = (idle.into_iter().flatten().max(), tracker.oldest_unsettled()) else {
            return Duration::ZERO;
        };
        (now - since).saturating_sub(idle)
    }

    /// Returns the time since the shard last delivered a new record.
    pub(crate) fn since_last_delivery(&self, now: Instant) -> Duration {
        self.delivered.map_or(Duration::ZERO, |(_, since)| now - since)
    }

    /// Assesses the records that may be holding up the shard, and returns the most severe assessment. Returns `None` if
    /// there is no such record. `last_stage` is the pipeline's last resequencing stage.
    ///
    /// The candidates are a failure carried over from an earlier lease, the record that an adapter is waiting for, the
    /// first record that keeps failing, the first open record, and the first record in an `AckSet`.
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
            // Ignore an outdated report: if the record has joined an `AckSet` since, the adapter is not waiting for it
            // to arrive any more.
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
                Some(_) if stall_context.user_code_holder == HeldBy::DropScope => HeldBy::DropScope,
                Some(stage) if stage < last_stage => HeldBy::StepBeforeSink,
                // Only an exactly-once sink is known to be last. A plain resequencer may be followed by more steps that
                // no record has reached yet.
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
        // Do not blame a fold that has been waiting a long time for a record in an upstream step, even though the
        // fold's own records are older.
        let is_in_step =
            |record: WatchedRecord| record.holder == HeldBy::StepBeforeSink && record.idle_for >= STALL_LIMIT / 2;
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

    /// Compares `assessment` with what has been logged, and returns the update to log, if any.
    ///
    /// A stall is reported once per cause, and an old record is reported once. A stall is reported as cleared only
    /// after `RECOVERY_LOG_DELAY` without a stall.
    pub(crate) fn stall_update(&mut self, assessment: Option<StallAssessment>, now: Instant) -> Option<StallUpdate> {
        let action = assessment.as_ref().map_or(StallAction::None, |assessment| assessment.action);
        if action >= StallAction::WarnStalled {
            self.stalled_at = Some(now);
        } else if self.stalled_at.is_some() {
            self.stalled_at.take_if(|at| now - *at >= RECOVERY_LOG_DELAY)?;
            self.logged_causes.clear();
            return Some(StallUpdate::Cleared);
        }
        let assessment = assessment?;
        let WatchedRecord { sequence_number, holder, .. } = &assessment.record;
        let is_new = match action {
            StallAction::None => false,
            StallAction::WarnLongUnsettled => {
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
