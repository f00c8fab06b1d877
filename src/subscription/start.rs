//! Starts a subscription. `subscribe` returns once the stream is usable and the first shards are open.

use std::sync::Arc;

use tokio::{
    select,
    sync::{mpsc, oneshot},
    time::{Duration, Instant, sleep},
};

use super::{seek::Seeker, stream::Subscription};
#[cfg(feature = "metrics")]
use crate::engine::telemetry;
use crate::{
    client::kinesis::{
        StreamSize, StreamStatus, StreamSummary,
        describe_limiter::{DescribeLimiter, DescribeOutcome, MAX_RETRY_DELAY, retry_delays},
    },
    config::stream_arn::StreamArn,
    engine::{
        coordination::{
            coordinator::{self, StreamStartInfo},
            first_read::{UNREAD_TABLE_THRESHOLD, endpoints, log_unread_table},
            renewer,
        },
        dead_letters,
        reading::consumer,
        sink_check,
        state::{context::SubscriptionContext, job::JobStart, shard::Shards, watchdog},
    },
    error::{
        KinesisError,
        chain::{ErrorChain, root_cause},
        service::{Action, FailureKind, ServiceFailure, StoreErrorKind},
        work::Recovery,
    },
    lease::{Lease, Leases},
    monitoring::status::warnings::{WarningCause, log_failure},
    position::{StartSettings, service_now::ServiceNow, stop::StopPoint},
    subscription::job_start::{RetentionWindow, start_deadline},
    types::close_report::CloseReport,
    util::{clock, timer::notify_if_slow},
};

mod dead_letter_stream;

/// How long `subscribe` waits for a stream to become usable, and retries transient failures.
const START_TIMEOUT: Duration = Duration::from_mins(1);

/// How long `reject_switch_to_arn` retries reads of a slow lease table. Each read may take twice as long as the
/// previous read, up to 5 minutes.
const SLOW_TABLE_TIMEOUT: Duration = Duration::from_mins(10);

/// The delay between DescribeStreamSummary calls while waiting for a stream to become active. The service allows twenty
/// calls per second for a whole account.
const CREATION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Marks a subscription as finished on drop, if its start fails or is cancelled. Set the field to `None` to disarm it.
struct FailedStartGuard<'a>(Option<&'a SubscriptionContext>);

impl Drop for FailedStartGuard<'_> {
    fn drop(&mut self) {
        if let Some(context) = self.0 {
            context.lifecycle.finish(CloseReport::new(&context.stream, &context.consumer));
        }
    }
}

/// Starts a subscription that does not share a connection with other subscriptions.
#[cfg(any(test, feature = "testing"))]
pub(crate) async fn start(context: Arc<SubscriptionContext>) -> Result<Subscription, KinesisError> {
    start_with(context, &DescribeLimiter::default(), |_| {}).await
}

/// Starts a subscription that its connection has registered: checks the streams, spawns the background tasks, and waits
/// until the first shards are open. If the subscription is closed meanwhile, returns it immediately, with its stream
/// already ended.
///
/// `on_created` is called before the wait for the shards, so that an observer sees any loss that opening a shard
/// reveals.
///
/// # Cancel safety
///
/// Dropping the future stops the tasks that it started, and releases the leases that it took.
pub(crate) async fn start_with(
    context: Arc<SubscriptionContext>,
    limiter: &DescribeLimiter,
    on_created: impl FnOnce(&Subscription) + Send,
) -> Result<Subscription, KinesisError> {
    let mut guard = FailedStartGuard(Some(&context));
    let shards = Arc::new(Shards::default());
    start_deadline(&context, &shards);
    let planned = select! {
        biased;
        _ = context.lifecycle.wait_closing() => None,
        planned = plan_start(&context, limiter) => Some(planned?),
    };
    let (opened, pages) = mpsc::unbounded_channel();
    let (seeker, seeks) = mpsc::unbounded_channel();
    let seeker = Seeker::new(Arc::clone(&context), seeker);
    let Some((planned, encrypted_from)) = planned else {
        context.finish(CloseReport::new(&context.stream, &context.consumer), shards.totals());
        guard.0 = None;
        return Ok(Subscription::new(Arc::clone(&context), shards, pages, seeker));
    };
    let (ready, first_pass) = oneshot::channel();
    let coordinator = coordinator::start(Arc::clone(&context), Arc::clone(&shards), planned, (opened, seeks), ready);
    tokio::spawn(renewer::run(Arc::clone(&context), Arc::clone(&shards), coordinator));
    dead_letters::start(&context, &shards, encrypted_from);
    sink_check::start(&context);
    watchdog::start(&context, &shards);
    #[cfg(feature = "metrics")]
    telemetry::start(&context, &shards);
    guard.0 = None;
    let subscription = Subscription::new(Arc::clone(&context), shards, pages, seeker);
    on_created(&subscription);
    select! {
        biased;
        // The sender is dropped if the subscription is closed meanwhile.
        outcome = first_pass => outcome.unwrap_or(Ok(()))?,
        _ = context.lifecycle.wait_closing() => {}
    }
    Ok(subscription)
}

/// Checks the streams, and resolves the start and stop positions against the service's clock. Waits if the start is
/// slightly in the future. Returns the stream information and the start positions with which the coordinator starts,
/// and the time from which the dead-letter stream encrypts records, if it has to.
async fn plan_start(
    context: &SubscriptionContext,
    limiter: &DescribeLimiter,
) -> Result<((StreamStartInfo, StartSettings), Option<Instant>), KinesisError> {
    let (start_info, encrypted_from) = prepare_streams(context, limiter).await?;
    let service_now = start_info.service_now;
    let plan =
        service_now.start_settings(context.settings.start_at.clone(), context.settings.initial_position.clone())?;
    if let Some(stop_at) = context.settings.stop_at.clone() {
        let stop = StopPoint::from(service_now.resolve(stop_at));
        stop.check_start(plan.forced.as_ref().unwrap_or(&plan.initial))?;
        // Only this function sets `stop_point`.
        context.stop_point.get_or_init(|| stop);
    }
    sleep(service_now.time_until_start(&plan)).await;
    Ok(((start_info, plan), encrypted_from))
}

/// Waits until the stream is readable, its dead-letter stream is usable, and its enhanced fan-out consumer is active.
/// Creates any of these that are missing if the settings allow it (L4). Also stores the stream's ARN, retention and
/// service time in `context`.
async fn prepare_streams(
    context: &SubscriptionContext,
    limiter: &DescribeLimiter,
) -> Result<(StreamStartInfo, Option<Instant>), KinesisError> {
    let create = context.settings.create_if_missing.map(|shards| StreamSize { shards, max_record_kib: None });
    let first = limiter.describe_queued(&*context.service, &context.stream).await;
    let summary = match first.result {
        // Keys that no call has accepted yet are more often wrong than new.
        Err(failure) if failure.has_unknown_credentials() => Err(failure),
        _ => wait_until_usable(context, limiter, &context.stream, create, first).await,
    };
    let summary = summary.map_err(|failure| KinesisError::from_stream_call(&context.stream, failure))?;
    context.key_distribution.on_described(&context.stream, &summary);
    let StreamSummary { created_at, service_time, retention, .. } = summary;
    context.arn.get_or_init(|| Arc::clone(&summary.arn));
    context.retention.at_start.get_or_init(|| retention);
    let service_now = ServiceNow::new(service_time.map(|service_time| service_time.0), clock::unix_millis());
    context.service_clock.calibrate(service_now.at_least, Instant::now());
    if context.settings.stop_at.is_some() {
        _ = context.job.start.set(JobStart { at: service_now.at_least, stream_created: created_at.unwrap_or(0) });
    }
    if let Some(retention) = retention {
        check_start_age(context, RetentionWindow { now: service_now, created: created_at, retention }).await?;
    }
    let encrypted_from = Box::pin(dead_letter_stream::prepare(context, limiter, &summary)).await?;
    reject_switch_to_arn(context, created_at).await?;
    consumer::initialize(context, &summary.arn).await?;
    Ok((StreamStartInfo::new(service_now, created_at), encrypted_from))
}

/// Warns of a start that is older than the retention. A bounded read fails instead if the start is clearly older, and
/// applies because the consumer has no progress (R6).
async fn check_start_age(context: &SubscriptionContext, window: RetentionWindow) -> Result<(), KinesisError> {
    let (settings, is_bounded) = (&context.settings, context.settings.stop_at.is_some());
    let (name, start) = match &settings.start_at {
        Some(start) => ("start_at", start),
        None if is_bounded => ("initial_position", &settings.initial_position),
        // A long-running consumer outlives its initial position.
        None => return Ok(()),
    };
    let Some(refusal) = window.refusal(name, start).filter(|_| is_bounded) else {
        if let Some(expired) = window.expired(start) {
            tracing::warn!(
                stream = %context.stream, retention = ?window.retention, ?expired,
                "the start is older than the retention: its first records have expired"
            );
        }
        return Ok(());
    };
    if settings.start_at.is_none() {
        let leases = Box::pin(endpoints(context).scope(read_leases_with_retry(context, &context.stream))).await?;
        if !leases.unreadable.is_empty() || leases.rows.iter().any(|row| window.has_progress(row)) {
            return Ok(());
        }
        if settings.resumes_from_sink() {
            _ = context.job.expired_start.set(refusal);
            return Ok(());
        }
    }
    Err(refusal)
}

/// Fails if the stream is specified by its ARN, but this consumer has read it only by its name. Leases are keyed by the
/// text that the user passed, so the consumer would start over and skip records that its checkpoints do not cover.
///
/// `created` is the stream's creation time, which distinguishes it from other streams with the same name.
async fn reject_switch_to_arn(context: &SubscriptionContext, created: Option<i64>) -> Result<(), KinesisError> {
    let (Some(StreamArn { name, .. }), Some(_)) = (StreamArn::parse(&context.stream), created) else { return Ok(()) };
    let by_arn = Box::pin(endpoints(context).scope(read_leases_with_retry(context, &context.stream)));
    if !notify_if_slow(UNREAD_TABLE_THRESHOLD, by_arn, || log_unread_table(context)).await?.rows.is_empty() {
        return Ok(());
    }
    let by_name = match read_leases_with_retry(context, name).await {
        // The lease store has just accepted the ARN. If it rejects the name, it serves only one stream, and holds no
        // leases under the name.
        Err(KinesisError::Store { source, .. }) if source.kind() == StoreErrorKind::Unusable => return Ok(()),
        leases => leases?,
    };
    let has_checkpoint =
        |row: &Lease| row.stream_created.is_some() && row.is_of_stream(created) && row.checkpoint.is_some();
    if by_name.rows.iter().any(has_checkpoint) {
        let problem = format!(
            "consumer {} has its checkpoints of this stream under the name {name:?}, so the name or another consumer is \
             needed; given: {:?}",
            context.consumer, context.stream
        );
        return Err(KinesisError::invalid("stream ARN", problem));
    }
    Ok(())
}

/// Reads this consumer's leases for `stream`. Retries a failed read until `START_TIMEOUT`, or until
/// `SLOW_TABLE_TIMEOUT` if the read was slow. A failure that needs an operator is returned immediately.
async fn read_leases_with_retry(context: &SubscriptionContext, stream: &str) -> Result<Leases, KinesisError> {
    let (started_at, mut delays) = (Instant::now(), retry_delays());
    loop {
        let sent_at = Instant::now();
        let source = match context.read_leases_for_stream(stream).await {
            Ok(leases) => return Ok(leases),
            Err(source) => source,
        };
        let is_slow = sent_at.elapsed() >= context.settings.renew_interval;
        let limit = if is_slow { SLOW_TABLE_TIMEOUT } else { START_TIMEOUT };
        if source.recovery() == Recovery::NeedsOperator || started_at.elapsed() >= limit {
            let (stream, source) = (Arc::clone(&context.stream), source.into_start_failure());
            return Err(KinesisError::Store { stream, shard: None, action: "reading the leases", source });
        }
        context.log_start_without_leases(&source);
        sleep(delays.next().unwrap_or(MAX_RETRY_DELAY)).await;
    }
}

/// Waits until `stream` is active and returns its summary. If the stream does not exist and `create` is set, creates it
/// with that size.
///
/// `first` is the result of the caller's first describe call. `START_TIMEOUT` counts from when that call was sent,
/// because the wait in the `DescribeLimiter` has a separate timeout.
async fn wait_until_usable(
    context: &SubscriptionContext,
    limiter: &DescribeLimiter,
    stream: &str,
    create: Option<StreamSize>,
    first: DescribeOutcome,
) -> Result<StreamSummary, ServiceFailure> {
    let (deadline, mut summary) = (first.sent_at + START_TIMEOUT, first.result);
    let mut create = create;
    let mut may_appear = create.is_some();
    let mut delays = retry_delays();
    loop {
        let delay = match summary {
            Ok(summary @ StreamSummary { status: StreamStatus::Usable, .. }) => return Ok(summary),
            Ok(StreamSummary { status: StreamStatus::Creating, .. }) => {
                may_appear = true;
                CREATION_POLL_INTERVAL
            }
            Ok(StreamSummary { status: StreamStatus::Deleting, .. }) if may_appear => CREATION_POLL_INTERVAL,
            Ok(StreamSummary { status: StreamStatus::Deleting, .. }) => {
                return Err(not_ready("it is being deleted"));
            }
            Err(failure) if may_appear && failure.kind() == FailureKind::NotFound => {
                match create_stream(context, stream, create).await {
                    Ok(()) => {
                        create = None;
                        CREATION_POLL_INTERVAL
                    }
                    Err(failure) => retry_delay_after(context, stream, failure, deadline, &mut delays)?,
                }
            }
            Err(failure) if failure.kind() == FailureKind::Throttled => return Err(failure),
            Err(failure) => retry_delay_after(context, stream, failure, deadline, &mut delays)?,
        };
        if Instant::now() >= deadline {
            return Err(not_ready("it did not become active within a minute"));
        }
        sleep(delay).await;
        summary = limiter.describe_queued(&*context.service, stream).await.result;
    }
}

/// Creates the stream with `size`. Does nothing if `size` is `None`, which means that there is nothing left to create.
///
/// It is not an error if another instance has just created the stream, or if the response is unreadable: the next
/// describe call shows whether the stream exists.
async fn create_stream(
    context: &SubscriptionContext,
    stream: &str,
    size: Option<StreamSize>,
) -> Result<(), ServiceFailure> {
    let Some(size) = size else { return Ok(()) };
    match context.service.create(stream, size).await {
        Err(failure) if !matches!(failure.kind(), FailureKind::NotReady | FailureKind::Unreadable) => Err(failure),
        _ => Ok(()),
    }
}

/// Logs a failed startup call, and returns the delay before the retry. Returns `failure` as the error if it is not
/// retryable, or if `deadline` has passed.
fn retry_delay_after(
    context: &SubscriptionContext,
    stream: &str,
    failure: ServiceFailure,
    deadline: Instant,
    delays: &mut impl Iterator<Item = Duration>,
) -> Result<Duration, ServiceFailure> {
    if !failure.may_pass_soon() || Instant::now() >= deadline {
        return Err(failure);
    }
    let message = "a call of the start failed: the library repeats it";
    let severity = context.warnings.severity(WarningCause::for_message(message).with_reason(&root_cause(&failure)));
    log_failure!(severity, stream, error = %ErrorChain(&failure), "{message}");
    context.warnings.log_repeats(Some(stream));
    let remaining = deadline.saturating_duration_since(Instant::now());
    Ok(delays.next().unwrap_or(MAX_RETRY_DELAY).min(remaining))
}

fn not_ready(detail: &str) -> ServiceFailure {
    ServiceFailure::new(Action::DescribeStreamSummary, FailureKind::NotReady, detail)
}
