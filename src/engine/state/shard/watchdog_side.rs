//! The `Shard` methods for the [`watchdog`]: reporting failures and waits, checking for stalls, and logging the results
//! (L10).

use std::sync::atomic::Ordering;

use tokio::time::{Duration, Instant};

use crate::{
    config::{position_sink::PositionSink, redelivery::NackReason, timing::SILENCE_LIMIT},
    engine::state::{
        progress::tracker::{BlockingRecord, RecordId},
        shard::{
            ack_set_retries::AckSetRetries,
            inner::{Shard, ShardInner},
            lease_term::LeaseTerm,
        },
        watchdog::{
            self,
            calls::MIN_HANG_DURATION,
            failed_records::{AttemptFailure, FailedBatch},
            lag_trend::LagSample,
            rejections::RejectionRun,
            waits::{OldestProgress, WaitingAdapter},
            watch::StallUpdate,
        },
    },
    error::KinesisError,
    monitoring::status::{
        stall::{HeldBy, LastFailure, StallAction, StallAssessment, StallContext, WatchedRecord, assess},
        stats::SinkFailure,
        warnings::{WarningCause, log_failure},
    },
    util::mutex::lock,
};

impl Shard {
    /// Records a failed attempt for the watchdog, and logs the first failure of each cause. Has no effect if the record
    /// is not open. `is_reject` only selects the log message.
    pub(crate) fn on_attempt_failed(&self, record_id: RecordId, failure: &AttemptFailure<'_>, is_reject: bool) {
        // A close drops deliveries that no call has seen, such as those in a channel. They must not fail a job.
        if matches!(failure.reason, NackReason::Dropped) && !self.context.lifecycle.is_running() {
            return;
        }
        let is_in_outage = self.context.breaker.is_open();
        let number = self.with_lock(|inner| {
            let epoch = inner.term.as_ref().filter(|_| inner.tracker.is_open(record_id))?.held.epoch;
            let now = Instant::now();
            inner.watch.failed_records.on_failure((record_id, epoch), failure, &inner.tracker, now);
            inner.watch.failed_in_outage_at = is_in_outage.then_some(now);
            inner.tracker.sequence_number(record_id).cloned()
        });
        let (Some(number), context) = (number, &self.context) else { return };
        match failure.reason {
            // The failure was already logged for the whole batch.
            NackReason::Because(_) if failure.is_in_batch => {}
            NackReason::Because(_) => {
                let message = if is_reject { "a record was rejected" } else { "an attempt failed" };
                let error = failure.reason.redacted();
                log_failure!(
                    context.warnings.severity(WarningCause::for_message(message).with_reason(&error)),
                    stream = %context.stream, consumer = %context.consumer, shard = %self.id,
                    sequence_number = %number, ?error, "{message}"
                );
            }
            NackReason::Nacked => context.log_missing_nack_reason(&self.id),
            // The acker logs drops and panics.
            NackReason::Dropped | NackReason::Panicked => {}
        }
    }

    /// Logs the first failure of each cause that affects a whole batch. The batch's first record belongs to this shard.
    pub(crate) fn log_batch_failure(&self, batch: FailedBatch<'_>, reason: &NackReason) {
        let context = &self.context;
        let FailedBatch { shards, records, first, last } = batch;
        let message = "an attempt failed: a whole batch has failed, so any of its records may be the cause";
        let error = reason.redacted();
        log_failure!(
            context.warnings.severity(WarningCause::for_message(message).with_reason(&error)),
            stream = %context.stream, consumer = %context.consumer, shards, records, shard = %self.id, %first, %last,
            ?error, "{message}"
        );
    }

    /// Counts and logs a call in which the sink has refused `items` items because it is overloaded (B13).
    pub(crate) fn on_overloaded(&self, items: usize, reason: &NackReason) {
        self.update_counts(|counts| counts.overloaded += items as u64);
        let context = &self.context;
        let error = reason.redacted();
        let message = "the sink is overloaded: refused items are tried again, and the consumer slows down";
        log_failure!(
            context.warnings.severity(WarningCause::for_message(message).with_reason(&error)),
            stream = %context.stream, consumer = %context.consumer, shard = %self.id, ?error, "{message}"
        );
    }

    fn is_sink_overloaded(&self, now: Instant) -> bool {
        lock(&self.context.watchdog.overloads).has_any(now)
    }

    /// Records that a part has succeeded in the step in which it may have failed earlier.
    pub(crate) fn on_part_recovered(&self, record_id: RecordId, part: u64) {
        self.with_lock(|inner| inner.watch.failed_records.on_part_recovered(record_id, part, Instant::now()));
    }

    /// Reports to the watchdog that the adapter `waiter` cannot continue until `record` has arrived or is settled.
    ///
    /// The wait counts as blocking only if the shard can deliver nothing more, and no pause, outage or overload
    /// explains it. Nor does it count during a call with a default timeout, which is longer than `patience`.
    pub(crate) fn report_wait(&self, record: &BlockingRecord, waiter: WaitingAdapter, now: Instant) {
        let is_exempt = self.is_paused()
            || self.context.breaker.is_open()
            || self.is_sink_overloaded(now)
            || self.calls.has_timed_call();
        self.with_lock(|inner| {
            let is_exhausted = inner.term.as_ref().is_some_and(LeaseTerm::is_exhausted);
            let is_stopped = is_exhausted || !self.is_within_bounds(&inner.tracker);
            inner.watch.report_wait(record, waiter, is_stopped && !is_exempt, now);
        });
    }

    /// Logs a warning about a run of rejections, in which nearly all consecutive records of the shard were given up.
    /// Ends the subscription if the runs of all shards together have reached `stop_after_rejections` (A13).
    pub(super) fn on_rejection_run(&self, run: &RejectionRun) {
        let (context, records, error) = (&self.context, run.records, run.reason.redacted());
        let message = "nearly all records are given up: look for a mistake in the program or a changed schema. If the \
                       error is that of a rate limit, answer it with `overloaded`, which uses no attempt";
        log_failure!(
            context.warnings.severity(WarningCause::for_message(message).with_reason(&error)),
            stream = %context.stream, consumer = %context.consumer, shard = %self.id, records, ?error, "{message}"
        );
        let Some(limit) = context.settings.retries.stop_after_rejections else { return };
        let (records, shards) = {
            let mut runs = lock(&context.watchdog.rejection_runs);
            runs.insert(self.serial, records);
            (runs.values().sum::<u64>(), runs.len())
        };
        if records >= limit.into() {
            let place = if shards == 1 { format!("shard {}", self.id) } else { format!("{shards} shards") };
            let problem = format!(
                "{records} records of {place} were given up with hardly a success between, so `stop_after_rejections` \
                 leaves the others unsettled. Fix the cause, or raise the setting if the records are bad. The last \
                 reason: {error:?}"
            );
            watchdog::stop_after_rejections(context, KinesisError::invalid("pipeline", problem));
        }
    }

    pub(crate) fn rejection_run_length(&self, now: Instant) -> Option<u64> {
        self.with_lock(|inner| inner.rejection_run(now).map(|run| run.records))
    }

    /// Returns whether any given-up record still waits for its dead letter or its error.
    pub(crate) fn has_given_up_records(&self) -> bool {
        self.with_lock(|inner| inner.tracker.given_up().any(|record_id| !inner.unresolved.contains_key(&record_id)))
    }

    /// Samples which of the shard's oldest records have advanced since the last check.
    ///
    /// This is the first phase of a watchdog check. The merged samples of all shards are passed to
    /// [`check_for_stall`](Self::check_for_stall).
    pub(crate) fn sample_progress(&self, now: Instant) -> OldestProgress {
        self.with_lock(|inner| {
            if cfg!(test) {
                assert_eq!(inner.tracker.find_inconsistency(), None, "{:?}", inner.tracker);
            }
            inner.watch.sample_calls(self.calls.progress(), now);
            let progress = inner.watch.sample(&inner.tracker, inner.term.is_some(), now);
            let overloads = lock(&self.context.watchdog.overloads);
            let refused = overloads
                .refused_in_shard(self.serial, now)
                .filter_map(|it| inner.tracker.unsettled_record(it.record_id));
            progress.with_refused(refused.map(|(_, delivered_at)| delivered_at).min())
        })
    }

    /// Returns the shard's sample for the lag trend. Intentional lag is excluded: the lag of a paused shard, and the
    /// configured wait in a batch or a fold.
    pub(crate) fn sample_lag(&self, now: Instant) -> LagSample {
        let context = &self.context;
        let (slack, service_time) = (context.response_slack(), context.service_clock.lower_bound(now));
        let (is_paused, intended) = (self.is_paused(), context.watchdog.intended_waits());
        self.with_lock(|inner| {
            let lag = inner.work_lag(now, slack, service_time).filter(|_| inner.term.is_some() && !is_paused);
            let lag = lag.unwrap_or_default().saturating_sub(intended.batches).saturating_sub(intended.folds);
            LagSample::new(lag, inner.counts.acked, inner.counts.overloaded)
        })
    }

    /// Returns whether the shard has undelivered records, but has delivered nothing for `MIN_HANG_DURATION` although
    /// the user has not paused it. The watchdog attributes a wait to a shard's hung calls only while this holds for
    /// some shard.
    pub(crate) fn is_delivery_blocked(&self, now: Instant) -> bool {
        let is_silent = self.with_lock(|inner| {
            inner.tracker.has_undelivered() && inner.watch.since_last_delivery(now) >= MIN_HANG_DURATION
        });
        is_silent && !self.is_paused()
    }

    /// Evaluates whether the shard is stalled, and reports a new or cleared stall.
    ///
    /// This is the second phase of a watchdog check. `progress` is merged from the samples of all shards.
    pub(crate) fn check_for_stall(&self, progress: OldestProgress, now: Instant) {
        let is_paused = self.is_paused();
        let update = self.with_lock(|inner| {
            inner.watch.apply_progress(progress, now);
            if self.is_sink_overloaded(now) {
                inner.watch.on_overload(now);
            }
            if is_paused || inner.term.as_ref().is_some_and(|term| !term.timer.is_valid_at(now)) {
                inner.watch.reset_timers(now);
                return None;
            }
            let assessment = self.assess(inner, now);
            Some((
                inner.watch.stall_update(assessment, now)?,
                inner.tracker.unsettled_count(),
                self.reached_bound(inner),
            ))
        });
        match update {
            None => {}
            Some((StallUpdate::Cleared, ..)) => tracing::info!(shard = %self.id, "the shard is no longer stalled"),
            Some((StallUpdate::Raised(assessment), open, bound)) => {
                self.raise_alarm(&self.with_dead_letter_failure(assessment), open, bound);
            }
        }
    }

    /// Performs the action of a stall assessment: logs a warning, or ends the subscription.
    ///
    /// `open` is the number of unsettled records, and `bound` names the setting whose limit the shard has reached, if
    /// any.
    fn raise_alarm(&self, assessment: &StallAssessment, open: usize, bound: Option<&str>) {
        let (context, shard) = (&self.context, &self.id);
        let (sequence_number, age) =
            (&assessment.record.sequence_number, assessment.record.age.max(assessment.stalled_for));
        let error = assessment.failure_reason();
        match assessment.action {
            StallAction::None => {}
            StallAction::WarnLongUnsettled => {
                let message = "a record is not settled for long";
                let severity = context.warnings.severity(WarningCause::for_message(message));
                log_failure!(severity, %shard, %sequence_number, ?age, open, error, "{message}: {assessment}");
            }
            StallAction::WarnStalled => {
                tracing::warn!(
                    %shard, %sequence_number, ?age, open, bound, error, "the shard is stalled: {assessment}"
                );
            }
            StallAction::EndSubscription => context.fail(assessment.error(shard)),
        }
    }

    /// Assesses the shard's unsettled records for a stall, and returns the most severe assessment, or `None` if there
    /// is no record to assess. The oldest unresolved record, which the subscription has yielded in an error and
    /// never settles, takes precedence unless another assessment ends the subscription.
    pub(super) fn assess(&self, inner: &ShardInner, now: Instant) -> Option<StallAssessment> {
        let (context, intended) = (&self.context, self.context.watchdog.intended_waits());
        let is_at_end = inner.has_delivered_to_the_end();
        let shard_calls_hang =
            inner.watch.are_calls_hanging(now) && context.watchdog.is_delivery_blocked.load(Ordering::Relaxed);
        // Only one chunk call runs at a time, so a hanging chunk call always blocks the later records.
        let calls_hang = shard_calls_hang || context.watchdog.is_chunk_call_hanging.load(Ordering::Relaxed);
        let user_code_holder = match calls_hang {
            true => HeldBy::HungCall,
            false if context.pipeline.is_inside_drop_scope.load(Ordering::Relaxed) => HeldBy::DropScope,
            false => HeldBy::UserCode,
        };
        let is_yielded_in_error = !context.settings.retries.has_dead_letters();
        let stall_context = StallContext {
            is_exactly_once: context.settings.position_sink != PositionSink::None,
            is_delivery_stopped: inner.watch.since_last_delivery(now) >= SILENCE_LIMIT
                && (is_at_end || self.reached_bound(inner).is_some()),
            outage: context.breaker.lock().outage(),
            user_code_holder,
            exhausted_holder: if is_yielded_in_error { HeldBy::YieldedError } else { HeldBy::DeadLetter },
            batch_wait: intended.batches,
            fold_wait: intended.folds,
            await_timeout: context.settings.patience,
        };
        let wait_assessment = inner.watch.assess(&inner.tracker, &stall_context, context.last_stage(), now);
        let overload_assessment = self.longest_refused(inner, now).map(|record| assess(record, &stall_context));
        let worst = overload_assessment.into_iter().chain(wait_assessment).max_by_key(StallAssessment::severity_key);
        if worst.as_ref().is_some_and(|assessment| assessment.action == StallAction::EndSubscription) {
            return worst;
        }
        // Prefer an unresolved record: it is never settled, and the other records may be waiting only because of it.
        inner.oldest_unresolved(now).map(|record| assess(record, &stall_context)).or(worst)
    }

    /// Returns the record of this shard that an overloaded sink has refused for the longest time.
    fn longest_refused(&self, inner: &ShardInner, now: Instant) -> Option<WatchedRecord> {
        let overloads = lock(&self.context.watchdog.overloads);
        let refused = overloads.refused_in_shard(self.serial, now).min_by_key(|record| record.since)?;
        let (_, delivered_at) = inner.tracker.unsettled_record(refused.record_id)?;
        Some(WatchedRecord {
            sequence_number: inner.tracker.sequence_number(refused.record_id)?.clone(),
            holder: HeldBy::Overload,
            age: now - delivered_at,
            idle_for: overloads.stuck_for(refused.since, now),
            awaited_for: Duration::ZERO,
            failure: Some(LastFailure::single(refused.reason.clone())),
        })
    }

    /// If the assessed record waits for its dead letter, replaces its failure with the failure of the dead-letter
    /// destination, which is the actual cause of the stall.
    pub(super) fn with_dead_letter_failure(&self, mut assessment: StallAssessment) -> StallAssessment {
        if assessment.record.holder == HeldBy::DeadLetter {
            let failure = self.context.dead_letter_failure();
            assessment.record.failure = failure.map(LastFailure::single);
        }
        assessment
    }

    /// Returns the name of the setting whose limit stops the shard from delivering, or `None` if the shard is within
    /// its bounds.
    fn reached_bound(&self, inner: &ShardInner) -> Option<&'static str> {
        let bound = if self.returned_bytes.is_full() { "max_buffered_bytes" } else { "max_in_flight" };
        (!self.is_within_bounds(&inner.tracker)).then_some(bound)
    }

    /// Returns a failure for the health status while the shard's `AckSet`s are nacked repeatedly, or while nearly all
    /// its records are given up.
    pub(crate) fn sink_failure(&self) -> Option<SinkFailure> {
        let now = Instant::now();
        let failure = |prefix: &str, reason: &NackReason, elapsed| SinkFailure {
            reason: format!("shard {}: {prefix}{}", self.id, reason.redacted()),
            lasted: elapsed,
            is_paused: false,
            outage: None,
        };
        self.with_lock(|inner| {
            let set_failure = inner
                .watch
                .failed_records
                .last_ack_set_failure(now)
                .and_then(|last| Some(failure("", &last.reason, last.repeated_for?)));
            set_failure.or_else(|| {
                let run = inner.rejection_run(now)?;
                Some(failure(
                    &format!("{} records were given up, the last for: ", run.records),
                    &run.reason,
                    now - run.since,
                ))
            })
        })
    }
}

impl ShardInner {
    pub(super) fn rejection_run(&self, now: Instant) -> Option<&RejectionRun> {
        self.watch.rejection_run(&self.tracker, now).filter(|_| self.term.is_some())
    }

    /// Returns the oldest record that the subscription has yielded in an error (L12), as a candidate for the
    /// stall assessment. Such a record stays unsettled, and so holds back the checkpoint.
    fn oldest_unresolved(&self, now: Instant) -> Option<WatchedRecord> {
        let record_id = *self.unresolved.keys().next()?;
        let (_, delivered_at) = self.tracker.unsettled_record(record_id)?;
        let age = now - delivered_at;
        Some(WatchedRecord {
            sequence_number: self.tracker.sequence_number(record_id)?.clone(),
            holder: HeldBy::YieldedError,
            age,
            idle_for: age,
            awaited_for: Duration::ZERO,
            failure: self.watch.failed_records.last_failure(record_id, now),
        })
    }

    /// Ends the current generation, which makes all its record ids stale, and returns the number of the next
    /// generation.
    pub(super) fn start_generation(&mut self, now: Instant) -> u64 {
        if let Some(term) = &self.term {
            self.watch.failed_records.end_generation(&self.tracker, term.held.epoch, now);
        }
        self.tracker.start_generation()
    }

    /// Clears the failures from earlier leases, because the shard has made progress or was repositioned.
    pub(super) fn clear_past_failures(&mut self) {
        self.set_retries = AckSetRetries::default();
        self.watch.failed_records.clear_carried_over();
    }
}
