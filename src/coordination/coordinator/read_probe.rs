//! What an instance does that reaches the lease store and could not read from Kinesis (R10): see
//! [`read_health`](crate::state::service::read_health).
//!
//! **A trial is one small read of a shard that another instance holds.** With enhanced fan-out, it first asks whether
//! the service would accept a subscription. Without trials, an instance without leases would never learn that it can
//! read again, since a healthy fleet leaves no lease free. A trial needs no lease, because its records are dropped.

use std::sync::Arc;

use tokio::time::{Duration, Instant, timeout};

use crate::{
    error::{
        chain::ErrorChain,
        service::{FailureKind, ServiceFailure},
    },
    position::Origin,
    reading::consumer,
    state::context::SubscriptionContext,
    types::id::ShardId,
};

/// Users filter logs by target, so the target does not follow the path of this module.
const LOG_TARGET: &str = "kinesis_stream::coordination::coordinator::trial";

/// After this time without an answer, a trial read has failed.
const READ_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a trial showed.
enum ReadProbeOutcome {
    /// A read was good.
    ReadSucceeded,
    /// The service would accept a subscription. That says nothing about its events.
    RequestAccepted,
}

/// Makes a trial read of this shard.
pub(super) async fn run(context: Arc<SubscriptionContext>, shard: ShardId) {
    let outcome = match timeout(READ_PROBE_TIMEOUT, probe_shard(&context, &shard)).await {
        Ok(Ok(outcome)) => Ok(outcome),
        // The service answered. A reader does not fail on this either (R9).
        Ok(Err(failure)) if failure.kind() == FailureKind::Throttled => Ok(ReadProbeOutcome::RequestAccepted),
        Ok(Err(failure)) => Err(ErrorChain(&failure).to_string()),
        Err(_) => Err(format!("no answer within {READ_PROBE_TIMEOUT:?}")),
    };
    match outcome {
        Ok(ReadProbeOutcome::ReadSucceeded) => context.read_health.on_read_success(),
        Ok(ReadProbeOutcome::RequestAccepted) => context.read_health.on_empty_probe_success(),
        Err(error) => {
            tracing::warn!( target: LOG_TARGET, %shard, error, "this instance still cannot read");
            return context.read_health.on_read_failure(Instant::now());
        }
    }
    tracing::info!( target: LOG_TARGET, %shard, "this instance may be able to read again");
    context.wakeups.request_pass();
}

/// Tries what a reader would do. A real subscription would take the shard from the instance that reads it, so with
/// enhanced fan-out this only asks.
async fn probe_shard(context: &SubscriptionContext, shard: &ShardId) -> Result<ReadProbeOutcome, ServiceFailure> {
    if let Some(current_consumer) = context.fan_out_consumer.get() {
        let mut subscribe_check = context.service.subscribe_dry_run(&current_consumer.arn, shard).await;
        let is_missing = subscribe_check
            .as_ref()
            .is_err_and(|failure| matches!(failure.kind(), FailureKind::NotFound | FailureKind::ConsumerNotFound));
        if is_missing {
            // Readers look for a consumer that was registered again. This instance has none.
            match consumer::refresh(context, &current_consumer).await {
                Ok(true) => {
                    if let Some(new) = context.fan_out_consumer.get() {
                        subscribe_check = context.service.subscribe_dry_run(&new.arn, shard).await;
                    }
                }
                Ok(false) => {}
                Err(failure) => subscribe_check = Err(failure),
            }
        }
        let may_poll = context.settings.fan_out.as_ref().is_some_and(|fan_out| fan_out.or_polling);
        if subscribe_check.is_ok() || !may_poll {
            return subscribe_check.map(|()| ReadProbeOutcome::RequestAccepted);
        }
    }
    let response = context.service.get_shard_iterator(&context.stream, shard, &Origin::Latest).await?;
    context.service.read(&context.stream, &response.iterator, 1).await?;
    // Readers still try enhanced fan-out first.
    Ok(if context.fan_out_consumer.get().is_some() {
        ReadProbeOutcome::RequestAccepted
    } else {
        ReadProbeOutcome::ReadSucceeded
    })
}
