//! Read probes, for an instance that can reach the lease store but failed to read from Kinesis (R10). See
//! [`read_health`](crate::engine::state::service::read_health).
//!
//! **A read probe is one small read of a shard that another instance holds.** With enhanced fan-out, the probe first
//! checks whether the service would accept a subscription. Without probes, an instance with no leases could never
//! detect that it can read again, because a healthy fleet leaves no lease free. A probe needs no lease, because its
//! records are discarded.

use std::sync::Arc;

use tokio::time::{Duration, Instant, timeout};

use crate::{
    engine::{reading::consumer, state::context::SubscriptionContext},
    error::{
        chain::ErrorChain,
        service::{FailureKind, ServiceFailure},
    },
    position::Origin,
    types::id::ShardId,
};

const READ_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

enum ReadProbeOutcome {
    ReadSucceeded,
    /// The service is reachable: it would accept a subscription, throttled the probe, or served the polling fallback of
    /// enhanced fan-out. This does not prove that a reader would receive records.
    RequestAccepted,
}

/// Tests with a read probe on `shard` whether this instance, which holds no lease and whose reads have failed, can read
/// from Kinesis again. After a success, requests a planner pass, so that the instance can take leases again.
pub(super) async fn run(context: Arc<SubscriptionContext>, shard: ShardId) {
    let outcome = match timeout(READ_PROBE_TIMEOUT, probe_shard(&context, &shard)).await {
        Ok(Ok(outcome)) => Ok(outcome),
        // A throttled call did reach the service. Readers do not count throttling as a failure either (R9).
        Ok(Err(failure)) if failure.kind() == FailureKind::Throttled => Ok(ReadProbeOutcome::RequestAccepted),
        Ok(Err(failure)) => Err(ErrorChain(&failure).to_string()),
        Err(_) => Err(format!("no answer within {READ_PROBE_TIMEOUT:?}")),
    };
    match outcome {
        Ok(ReadProbeOutcome::ReadSucceeded) => context.read_health.on_read_success(),
        Ok(ReadProbeOutcome::RequestAccepted) => context.read_health.on_empty_probe_success(),
        Err(error) => {
            tracing::warn!(%shard, error, "this instance still cannot read");
            return context.read_health.on_read_failure(Instant::now());
        }
    }
    tracing::info!(%shard, "this instance may be able to read again");
    context.wakeups.request_pass();
}

/// Tests whether this instance can read `shard`: makes the calls that a reader would make, and discards the records.
///
/// With enhanced fan-out, a real subscription would take the shard away from the instance that reads it, so this makes
/// a dry run instead. If the dry run fails and `or_polling` is set, falls back to a polling read.
async fn probe_shard(context: &SubscriptionContext, shard: &ShardId) -> Result<ReadProbeOutcome, ServiceFailure> {
    if let Some(current_consumer) = context.fan_out_consumer.get() {
        let mut subscribe_check = context.service.subscribe_dry_run(&current_consumer.arn, shard).await;
        let is_missing = subscribe_check
            .as_ref()
            .is_err_and(|failure| matches!(failure.kind(), FailureKind::NotFound | FailureKind::ConsumerNotFound));
        if is_missing {
            // The fan-out consumer may have been registered again. Readers normally detect that, but this instance has
            // no readers.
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
    // With enhanced fan-out, a successful poll proves less, because readers still try to subscribe first.
    Ok(if context.fan_out_consumer.get().is_some() {
        ReadProbeOutcome::RequestAccepted
    } else {
        ReadProbeOutcome::ReadSucceeded
    })
}
