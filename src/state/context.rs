//! What the tasks of one subscription share: its names and clients, its settings, the queues between its tasks, and
//! how the tasks wake each other.

use std::{
    error::Error,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures::FutureExt;
use tokio::{sync::OnceCell, time::Instant};

use crate::{
    budget::{CatchUpTurns, ReadBudget, ShardCount, WaitingBytes},
    config::{
        max_age::TooOld,
        position_sink::PositionSink,
        redelivery::NackReason,
        settings::{OnDrop, Settings},
        timing::SAME_CALL_WINDOW,
    },
    error::{
        ErrorClass, KinesisError,
        chain::{ErrorChain, root_cause},
        service::StoreError,
        work::SubscriptionWork,
    },
    kinesis::Service,
    lease::{Consistency, LeaseKey, LeaseStore, Leases, StoreFuture},
    position::stop::StopPoint,
    state::{
        context::{advice::GivenAdvice, gauges::Gauges, pipeline_state::PipelineState},
        failures::{
            evidence::ObservedSuccess, failing_shard::FailingShardDetector, shared_breaker::SharedBreaker,
            streak::FailureSymptom,
        },
        lifecycle::{CloseCause, Lifecycle},
        pauses::ShardPauses,
        progress::{intake::SinkIntakeWatch, stage::ResequenceStage},
        queues::{dead_letter_queue::DeadLetterQueue, events::SubscriptionEvents, wakeups::Wakeups},
        service::{
            fan_out_state::FanOutState, key_distribution::KeyDistribution, lease_reads::LeaseReadTimeout,
            read_health::ReadHealth, retention::RetentionCache, service_clock::ServiceClock,
            siblings::SiblingSubscriptions,
        },
        verdicts::VerdictLog,
        watchdog::subscription_watch::SubscriptionWatchdogState,
    },
    status::{
        failure_tracker::FailureTracker,
        metering::CallMeter,
        stall::OutageKind,
        stats::{ErrorCounts, OngoingFailure},
        warnings::{WarningCause, WarningLimiter, log_failure},
    },
    types::{
        close_report::CloseReport,
        id::{SequenceNumber, ShardId},
    },
    util::{
        mutex::lock,
        pool_wait::{CallTimedOut, timeout_with_pool_wait},
    },
};

mod advice;
pub(crate) mod gauges;
mod pipeline_state;

/// What the tasks, the stream and the deliveries of one subscription share.
#[derive(Debug)]
pub(crate) struct SubscriptionContext {
    pub(crate) consumer: Arc<str>,
    pub(crate) stream: Arc<str>,
    pub(crate) owner: Arc<str>,
    pub(crate) settings: Settings,
    pub(crate) service: Arc<dyn Service>,
    pub(crate) store: Arc<dyn LeaseStore>,
    /// Set before the subscription starts, if it has siblings already.
    pub(crate) siblings: OnceLock<Arc<SiblingSubscriptions>>,
    pub(crate) budget: ReadBudget,
    /// Further room for the small events of enhanced fan-out, while large ones fill the `budget` (B10).
    pub(crate) small_event_budget: ReadBudget,
    pub(crate) returned_bytes: WaitingBytes,
    pub(crate) catch_up_turns: CatchUpTurns,
    /// The shards that are being read, among which the bounds are shared.
    pub(crate) shard_count: ShardCount,
    /// From all tasks to the subscription's stream.
    pub(crate) events: SubscriptionEvents,
    /// From the deliveries to the dead-letter writer.
    pub(crate) dead_letter_queue: DeadLetterQueue,
    /// From all tasks to the renewer and the coordinator.
    pub(crate) wakeups: Wakeups,
    /// Running, closing, or over: all tasks watch it.
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) gauges: Gauges,
    pub(crate) pipeline: PipelineState,
    /// Where reading stops. Set before the first reader starts, if it stops at all.
    pub(crate) stop_point: OnceLock<StopPoint>,
    /// The time of the consumer's first start, while the coordinator has yet to write it into some lease row (R5).
    pub(crate) unstored_first_start: Mutex<Option<i64>>,
    pub(crate) retention: RetentionCache,
    pub(crate) distribution: KeyDistribution,
    pub(crate) service_clock: ServiceClock,
    /// How the readers read.
    pub(crate) fan_out_consumer: FanOutState,
    /// Whether this instance can read.
    pub(crate) read_health: ReadHealth,
    /// Whether the user's sink works.
    pub(crate) breaker: SharedBreaker,
    pub(crate) failing_shard: Mutex<FailingShardDetector>,
    /// See [`Answers::has_outlived_leases`](crate::position::sink::lineage_snapshot::Answers::has_outlived_leases).
    pub(crate) sink_outlived_leases: OnceCell<bool>,
    /// Whether the sink has progress in any shard under this spelling of the stream (S2).
    pub(crate) sink_has_progress: OnceCell<bool>,
    pub(crate) pauses: ShardPauses,
    pub(crate) watchdog: SubscriptionWatchdogState,
    /// How many leases were taken so far.
    leases_taken: AtomicU32,
    /// The limit that the user has given for the next read of any shard, or 0 (R7).
    read_limit: AtomicU32,
    lease_read_limit: LeaseReadTimeout,
    failures: Mutex<FailureTracker>,
    pub(crate) warnings: WarningLimiter,
    /// The ARN of the stream, once the stream is described.
    pub(crate) arn: OnceLock<Arc<str>>,
    pub(crate) meter: CallMeter,
    pub(crate) verdicts: VerdictLog,
    /// The first error that has ended the subscription.
    pub(crate) fatal_error: OnceLock<KinesisError>,
    given_advice: GivenAdvice,
}

impl SubscriptionContext {
    pub(crate) fn new(
        identity: SubscriptionIdentity,
        settings: Settings,
        service: Arc<dyn Service>,
        store: Arc<dyn LeaseStore>,
    ) -> Arc<Self> {
        let SubscriptionIdentity { consumer, stream, owner } = identity;
        let lifecycle = Lifecycle::new();
        if let PositionSink::BuiltIn(sink) = &settings.position_sink {
            let lifecycle = Arc::clone(&lifecycle);
            let report = move || {
                let lifecycle = Arc::clone(&lifecycle);
                (!lifecycle.is_running()).then(|| async move { lifecycle.wait_over().await }.boxed())
            };
            sink.attach([&consumer, &stream].map(Arc::clone), settings.must_reach_stop.then(|| Box::new(report) as _));
        }
        let shard_count = ShardCount::default();
        Arc::new(Self {
            meter: CallMeter::new(&stream, &consumer),
            breaker: SharedBreaker::new(&settings, &owner, &stream),
            failing_shard: Mutex::default(),
            sink_has_progress: OnceCell::new(),
            sink_outlived_leases: OnceCell::new(),
            pauses: ShardPauses::default(),
            watchdog: SubscriptionWatchdogState::default(),
            consumer,
            stream,
            owner,
            budget: ReadBudget::new(settings.max_buffered_bytes),
            small_event_budget: ReadBudget::new(settings.max_buffered_bytes / 8),
            returned_bytes: WaitingBytes::new(settings.max_buffered_bytes, shard_count.clone()),
            catch_up_turns: CatchUpTurns::new(settings.max_buffered_bytes),
            shard_count,
            read_health: ReadHealth::new(2 * settings.renew_interval),
            read_limit: AtomicU32::new(settings.read_limit.unwrap_or(0)),
            lease_read_limit: LeaseReadTimeout::new(settings.renew_interval),
            failures: Mutex::new(FailureTracker::new(settings.patience)),
            leases_taken: AtomicU32::new(0),
            settings,
            service,
            store,
            siblings: OnceLock::new(),
            events: SubscriptionEvents::default(),
            dead_letter_queue: DeadLetterQueue::default(),
            wakeups: Wakeups::default(),
            lifecycle,
            gauges: Gauges::default(),
            pipeline: PipelineState::default(),
            stop_point: OnceLock::new(),
            unstored_first_start: Mutex::default(),
            retention: RetentionCache::default(),
            distribution: KeyDistribution::default(),
            service_clock: ServiceClock::new(),
            fan_out_consumer: FanOutState::default(),
            warnings: WarningLimiter::default(),
            arn: OnceLock::new(),
            verdicts: VerdictLog::default(),
            fatal_error: OnceLock::new(),
            given_advice: GivenAdvice::default(),
        })
    }

    pub(crate) fn lease_key(&self, shard: &ShardId) -> LeaseKey {
        LeaseKey { consumer: Arc::clone(&self.consumer), stream: Arc::clone(&self.stream), shard: shard.clone() }
    }

    /// The response of a call on the lease store. A call is abandoned after one renewal interval: a store that hangs
    /// has failed. The meter knows the call by this name.
    pub(crate) async fn call_store_with_timeout<T>(
        &self,
        name: &'static str,
        call: StoreFuture<'_, T>,
    ) -> Result<T, StoreError> {
        let (sent_at, limit) = (Instant::now(), self.settings.renew_interval);
        let timed_out =
            |timed_out: CallTimedOut| Err(StoreError::new(format!("no answer within {limit:?}{}", timed_out.advice())));
        let response = timeout_with_pool_wait(limit, call).await.unwrap_or_else(timed_out);
        self.meter.record_store_call(name, sent_at.elapsed(), response.is_ok());
        response
    }

    /// What this subscription shares with the other subscriptions of its consumer, owner and lease store (E7).
    pub(crate) fn siblings(&self) -> &Arc<SiblingSubscriptions> {
        self.siblings.get_or_init(Arc::default)
    }

    /// Whether the other subscription is of the same consumer and owner, on the same lease store.
    pub(crate) fn is_sibling_of(&self, other: &Self) -> bool {
        self.consumer == other.consumer && self.owner == other.owner && Arc::ptr_eq(&self.store, &other.store)
    }

    /// All lease rows of this consumer and stream, in one call with those of its siblings.
    pub(crate) async fn read_leases(&self, consistency: Consistency) -> Result<Leases, StoreError> {
        let window = self.settings.renew_interval / 100;
        self.await_lease_read(self.siblings().read_leases(
            &*self.store,
            (&self.consumer, &self.stream),
            consistency,
            window,
        ))
        .await
    }

    /// All lease rows of this consumer and a stream.
    pub(crate) async fn read_leases_for_stream(&self, stream: &str) -> Result<Leases, StoreError> {
        self.await_lease_read(self.store.read_leases(&self.consumer, stream)).await
    }

    /// A read that takes longer than the ones before is abandoned, and the next one may take twice as long.
    async fn await_lease_read(
        &self,
        read: impl Future<Output = Result<Leases, StoreError>> + Send,
    ) -> Result<Leases, StoreError> {
        let (started_at, limit) = (Instant::now(), self.lease_read_limit.current());
        let response = timeout_with_pool_wait(limit, read).await;
        self.meter.record_store_call("read_leases", started_at.elapsed(), matches!(response, Ok(Ok(_))));
        let advice = match response {
            Ok(response) => return response.inspect(|_| self.lease_read_limit.on_response(started_at.elapsed())),
            Err(late) => late.advice(),
        };
        let next = self.lease_read_limit.on_timeout(limit);
        Err(StoreError::new(format!(
            "the rows were not read within {limit:?}: the table is unreachable, slow, large or throttled{advice}; the \
             next read may take {next:?}"
        )))
    }

    /// Yields a failure of the lease store that concerns no single shard.
    pub(crate) fn report_store_failure(&self, action: &'static str, source: StoreError) {
        self.log_store_failure(None, action, &source);
        let error = KinesisError::Store { stream: Arc::clone(&self.stream), shard: None, action, source };
        self.report(None, error);
    }

    /// Logs an error of the stream: once for each cause, and at ERROR if waiting does not help. Called by tasks, whose
    /// spans name stream and consumer.
    pub(crate) fn log_error(&self, message: &'static str, error: &KinesisError) {
        let reason = root_cause(error);
        let severity = self.warnings.severity(WarningCause::for_error(message, error).with_reason(&reason));
        log_failure!(severity, error = %ErrorChain(error), "{message}");
    }

    /// Logs a failed call on the lease store. Called by tasks, whose spans name stream and consumer.
    pub(crate) fn log_store_failure(&self, shard: Option<&ShardId>, action: &'static str, error: &StoreError) {
        let message = "the lease store failed while";
        let severity = self
            .warnings
            .severity(WarningCause::for_store_error(message, action, error).with_reason(&root_cause(error)));
        log_failure!(severity, shard = shard.map(ShardId::as_str), error = %ErrorChain(error), "{message} {action}");
    }

    /// Logs that `subscribe` waits for the lease store, and counts the repeats.
    pub(crate) fn log_start_without_leases(&self, error: &(dyn Error + 'static)) {
        let message = "the leases cannot be read, and the start waits";
        let severity = self.warnings.severity(WarningCause::for_consumer(message).with_reason(&root_cause(error)));
        log_failure!(severity, stream = %self.stream, error = %ErrorChain(error), "{message}");
        self.warnings.log_repeats(Some(&self.stream));
    }

    /// Yields an error about one shard, or about the stream.
    pub(crate) fn report(&self, shard: Option<ShardId>, error: KinesisError) {
        let error = lock(&self.failures).on_failure(error, Instant::now());
        if error.class() == ErrorClass::Lasting {
            tracing::error!(
                stream = %self.stream, consumer = %self.consumer, error = %ErrorChain(&error),
                "retries have not ended a failure: fix the cause that the error names"
            );
        }
        self.events.push_error(shard, error);
    }

    /// Counts an error that the stream yields without reporting it: one that carries a record.
    pub(crate) fn count_error(&self, error: &KinesisError) {
        lock(&self.failures).count_error(error);
    }

    /// Shows a loss in the statistics and in the health, before it is yielded.
    pub(crate) fn record_loss(&self, lost: &KinesisError) {
        lock(&self.failures).on_failure(lost.clone(), Instant::now());
    }

    /// Notes the error about a shard that its lease row holds back. None if there is no such shard.
    pub(crate) fn set_held_back_error(&self, error: Option<KinesisError>) {
        lock(&self.failures).set_row_error(error, Instant::now());
    }

    /// Notes that a call of this work succeeded.
    pub(crate) fn on_work_succeeded(&self, work: SubscriptionWork) {
        lock(&self.failures).on_success(work);
    }

    /// Tells the circuit breaker of a success, which may end an outage (B2). Call it only while the breaker
    /// [awaits one](SharedBreaker::awaits_success). `shard` is the serial number of the record's shard.
    #[cold]
    pub(crate) fn on_sink_success(&self, shard: usize, success: ObservedSuccess) {
        lock(&self.failing_shard).on_success(shard, success);
        if let Some(lasted) = self.breaker.on_success(success) {
            self.warnings.reset_repeats("the sink is unavailable");
            tracing::info!(stream = %self.stream, consumer = %self.consumer, ?lasted, "the sink is available again");
            self.events.wake();
        }
    }

    /// Whether so many records wait for the sink that shards have to catch up in turns (B10).
    pub(crate) fn is_sink_behind(&self) -> bool {
        self.returned_bytes.is_quarter_full()
            || matches!(&self.settings.position_sink, PositionSink::BuiltIn(sink) if sink.memory.is_half_full())
    }

    /// Notes that the pipeline has this stage.
    #[inline]
    pub(crate) fn register_stage(&self, stage: ResequenceStage) {
        if self.pipeline.last_stage.load(Ordering::Relaxed) < stage.0 {
            self.pipeline.last_stage.fetch_max(stage.0, Ordering::Relaxed);
        }
    }

    /// Notes that deliveries reach a resequencer with this intake.
    pub(crate) fn set_intake(&self, intake: SinkIntakeWatch) {
        *lock(&self.pipeline.intake) = Some(intake);
    }

    pub(crate) fn intake(&self) -> Option<SinkIntakeWatch> {
        lock(&self.pipeline.intake).clone()
    }

    /// The last stage of the pipeline, as far as it is known. One that stores positions has a stage before any record
    /// has reached it.
    pub(crate) fn last_stage(&self) -> ResequenceStage {
        let min_stage = u8::from(self.settings.position_sink != PositionSink::None);
        ResequenceStage(self.pipeline.last_stage.load(Ordering::Relaxed).max(min_stage))
    }

    /// Warns if the sink is to blame for a failure (B2, B3).
    pub(crate) fn warn_if_sink_fails(&self) {
        // The failures of one batch come before its successes.
        let lasting_failure =
            self.breaker.sink_failure(false).filter(|(failure, _)| failure.lasted >= SAME_CALL_WINDOW);
        let Some((failure, symptom)) = lasting_failure else { return };
        if !self.lifecycle.is_running() {
            return;
        }
        let message = if failure.outage == Some(OutageKind::Inferred) {
            "the sink is unavailable: delivery is paused until a probe succeeds. The outage is inferred from ten \
             records that failed in a row. If the sink is down, restore it. If the records are bad, reject them, as \
             with `HandlerError::reject`"
        } else if failure.is_paused {
            "the sink is unavailable: delivery is paused until a probe succeeds"
        } else if symptom == FailureSymptom::Timeout {
            "every call times out: the sink may hang. These calls spend no attempts until one succeeds, or until no \
             new record has failed for twice the longest `retry_backoff`. Set `pause_on_outage` for longer outages"
        } else {
            "every record fails: if the sink is down, good records spend their attempts. Set `pause_on_outage`, or \
             settle with `unavailable`. If the records are bad, reject them, as with `HandlerError::reject`"
        };
        let severity = self.warnings.severity(WarningCause::for_consumer(message).with_reason(&failure.reason));
        log_failure!(severity, stream = %self.stream, consumer = %self.consumer, reason = ?failure.reason, "{message}");
    }

    /// Warns if a record keeps its last attempt although no outage is known (B3).
    pub(crate) fn warn_of_exempt_last_attempt(
        &self,
        shard: &ShardId,
        sequence_number: &SequenceNumber,
        reason: &NackReason,
    ) {
        if !self.lifecycle.is_running() {
            return;
        }
        let message = "a record keeps its last attempt: the sink may be down, so the record is given up only once a \
                    later call has succeeded, or after the grace. Reject a record that no attempt can help";
        let (error, grace) = (reason.redacted(), self.settings.outage_grace());
        log_failure!(
            self.warnings.severity(WarningCause::for_consumer(message).with_reason(&error)),
            stream = %self.stream, consumer = %self.consumer, %shard, %sequence_number, ?grace, ?error, "{message}"
        );
    }

    /// Warns that the records which block the end of a shard use their attempts during an inferred outage (L12).
    pub(crate) fn warn_of_attempts_in_outage(&self, shard: &ShardId, reason: &NackReason) {
        let message = "failures use attempts again: no new record has failed for the grace period, and the failing \
                    records block a closed shard or the end of a bounded read. If the sink is down, report that with \
                    `unavailable`, or good records are given up";
        let error = reason.redacted();
        log_failure!(
            self.warnings.severity(WarningCause::for_consumer(message).with_reason(&error)),
            stream = %self.stream, consumer = %self.consumer, %shard, grace = ?self.settings.outage_grace(), ?error,
            "{message}"
        );
    }

    /// Warns of calls that a step or a sink cancels, unless the close has warned of their records (L9).
    pub(crate) fn warn_of_cancelled_calls(&self) {
        tracing::warn!(
            stream = %self.stream, consumer = %self.consumer, drain = ?self.settings.drain_timeout,
            "the drain ran out: calls that still run are cancelled. Give them a timeout, or raise `drain_timeout`"
        );
    }

    /// Whether a close or a hand-over waits for dead letters, as for deliveries in flight (A7).
    pub(crate) fn drain_awaits_dead_letters(&self) -> bool {
        self.settings.resumes_from_sink() || self.pipeline.protects_given_up_records()
    }

    /// Whether a record that an error carries stays unsettled: for good (L12), or until the program has handled the
    /// error (Z7).
    pub(crate) fn keeps_error_records_unsettled(&self) -> bool {
        self.settings.is_reliable
            || self.settings.position_sink != PositionSink::None
            || self.pipeline.protects_given_up_records()
    }

    /// Whether no lease row outlives the process. False before the first lease is taken.
    pub(crate) fn has_leases_in_memory(&self) -> bool {
        self.pipeline.leases_in_memory.load(Ordering::Relaxed)
    }

    /// Whether dropping a delivery acknowledges it now (A2).
    pub(crate) fn acks_on_drop(&self) -> bool {
        if self.settings.on_drop != OnDrop::Ack {
            return false;
        }
        if self.lifecycle.is_running() {
            return true;
        }
        if !self.lifecycle.can_settle() {
            return false;
        }
        let is_abandoned = self.pipeline.abandonment.is_drop_abandoned();
        // `handle` gives its own account of what it leaves.
        if is_abandoned && !self.pipeline.ends_in_handle.load(Ordering::Relaxed) {
            self.warn_of_abandoned_delivery();
        }
        !is_abandoned
    }

    /// Ends the subscription with this report.
    pub(crate) fn finish(&self, mut report: CloseReport) {
        report.reached_stop = self.lifecycle.has_reached_stop();
        if !report.unfinished.is_empty() {
            tracing::warn!(%report, "the bounded read is incomplete: run it again to deliver the rest");
        }
        self.events.end();
        self.lifecycle.finish(report);
    }

    /// How old the last response of a shard may be although the shard is read at its tip.
    pub(crate) fn response_slack(&self) -> Duration {
        /// Enhanced fan-out sends an event of an idle shard about this often.
        const HEARTBEAT: Duration = Duration::from_secs(5);
        let poll_interval = self.settings.poll_interval.max(Duration::from_secs(1));
        2 * if self.fan_out_consumer.get().is_some() { HEARTBEAT } else { poll_interval }
    }

    /// What fails now.
    pub(crate) fn ongoing_failures(&self) -> Vec<OngoingFailure> {
        lock(&self.failures).ongoing(Instant::now())
    }

    /// Why dead letters are not written, if they fail.
    pub(crate) fn dead_letter_failure(&self) -> Option<NackReason> {
        lock(&self.failures)
            .last_error(SubscriptionWork::WriteDeadLetters)
            .map(|error| NackReason::from_message(ErrorChain(error)))
    }

    /// How many errors of each class there were.
    pub(crate) fn error_counts(&self) -> ErrorCounts {
        lock(&self.failures).error_counts()
    }

    /// The last loss, with its age.
    pub(crate) fn last_loss(&self) -> Option<(KinesisError, Duration)> {
        lock(&self.failures).last_loss(Instant::now())
    }

    /// Begins every close: stops reading, and ends the stream. Deliveries in flight may be settled during the drain.
    pub(crate) fn close_because(&self, cause: &CloseCause) {
        let (CloseCause::Failed(error) | CloseCause::Rejections(error)) = cause else {
            self.lifecycle.close(cause, self.settings.drain_timeout);
            return self.events.end();
        };
        tracing::error!(
            stream = %self.stream, consumer = %self.consumer, error = %ErrorChain(error), "the subscription ends"
        );
        self.count_error(error);
        // The error comes first, so that whoever sees the close also finds the error.
        self.fatal_error.get_or_init(|| error.clone());
        self.events.set_fatal_error(error.clone());
        self.lifecycle.close(cause, self.settings.drain_timeout);
    }

    /// Closes the subscription, and waits for its report.
    ///
    /// # Cancel safety
    ///
    /// Once this was polled, closing continues without it.
    pub(crate) async fn close(&self) -> CloseReport {
        self.close_because(&CloseCause::Request);
        (*self.lifecycle.wait_over().await).clone()
    }

    /// Ends the subscription with this error, at once.
    pub(crate) fn fail(&self, error: KinesisError) {
        self.close_because(&CloseCause::Failed(error));
    }

    /// Ends a subscription whose tasks end although no one closed it.
    pub(crate) fn fail_if_running(&self) {
        if self.lifecycle.is_running() {
            self.fail(KinesisError::Interrupted { stream: Arc::clone(&self.stream) });
        }
    }

    /// The part of the renewal interval by which the first renewal of the next lease moves forward. Multiples of the
    /// golden ratio spread any number of leases evenly.
    pub(crate) fn next_renewal_phase(&self) -> f64 {
        const GOLDEN: f64 = 0.618_033_988_749_895;
        (f64::from(self.leases_taken.fetch_add(1, Ordering::Relaxed)) * GOLDEN).fract()
    }

    /// How many leases were taken so far.
    pub(crate) fn leases_taken(&self) -> u64 {
        self.leases_taken.load(Ordering::Relaxed).into()
    }

    /// What becomes of a record that arrived at this time, if it is too old now (A8). That is decided at each delivery,
    /// and not when the record is read: it may wait in its page, or for a redelivery, until it is too old.
    pub(crate) fn check_max_age(&self, arrived_at: Option<i64>, now: Instant) -> Option<TooOld> {
        self.settings.max_age.limit?;
        let has_dead_letter = self.settings.retries.has_dead_letters();
        self.settings.max_age.action_if_too_old(arrived_at, self.service_clock.lower_bound(now), has_dead_letter)
    }

    /// Warns of a record that is too old, and returns why it is given up. `before` is the reason of its last attempt.
    pub(crate) fn report_too_old(
        &self,
        shard: &ShardId,
        action: TooOld,
        last_reason: Option<&NackReason>,
    ) -> NackReason {
        self.warn_of_too_old(shard, action);
        let limit = self.settings.max_age.limit.unwrap_or_default();
        match last_reason {
            None => NackReason::from_message(format_args!("older than {limit:?}")),
            Some(last_reason) => {
                NackReason::from_message(format_args!("older than {limit:?}; the reason before: {last_reason}"))
            }
        }
    }

    /// The most records that a read asks for, if the user has given a `read_limit` or a batch size.
    pub(crate) fn read_limit(&self) -> Option<u32> {
        Some(self.read_limit.load(Ordering::Relaxed)).filter(|records| *records > 0)
    }

    /// Sets the most records that a read asks for. Each shard uses it from its next read.
    pub(crate) fn set_read_limit(&self, records: Option<u32>) {
        self.read_limit.store(records.unwrap_or(0), Ordering::Relaxed);
    }

    /// Whether reading has ended, the stream has nothing left to yield, and no handler may still nack a record.
    pub(crate) fn is_finished(&self) -> bool {
        // In this order: a record that is nacked enters a queue first, and only then its work is done.
        self.pipeline.pending_work.load(Ordering::Acquire) == 0 && self.has_yielded_all()
    }

    /// Whether reading has ended and the stream has nothing left to yield, not even the error that replaces a rejected
    /// dead letter.
    pub(crate) fn has_yielded_all(&self) -> bool {
        // In this order: a rejected dead letter enters the events first, and only then leaves the dead-letter queue.
        self.dead_letter_queue.is_idle() && self.events.is_finished()
    }

    /// Notes that the outcome of a record taken from the dead-letter queue is known.
    pub(crate) fn on_dead_letter_done(&self) {
        self.dead_letter_queue.mark_done();
        if self.dead_letter_queue.is_idle() {
            self.events.wake();
        }
    }
}

/// Ends the subscription if the task that holds this guard ends before the subscription closes: by a panic in a call,
/// or with its runtime.
pub(crate) struct FailSubscriptionOnDrop(pub(crate) Arc<SubscriptionContext>);

impl Drop for FailSubscriptionOnDrop {
    fn drop(&mut self) {
        self.0.fail_if_running();
    }
}

/// Which stream a subscription reads, for which consumer, and as which owner of leases.
#[derive(Clone, Debug)]
pub(crate) struct SubscriptionIdentity {
    pub(crate) consumer: Arc<str>,
    pub(crate) stream: Arc<str>,
    pub(crate) owner: Arc<str>,
}
