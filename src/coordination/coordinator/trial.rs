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

/// After this time without an answer, a trial read has failed.
const TRIAL_LIMIT: Duration = Duration::from_secs(10);

/// What a trial showed.
enum Trial {
    /// A read was good.
    Read,
    /// The service would accept a subscription. That says nothing about its events.
    Accepted,
}

/// Makes a trial read of this shard.
pub(super) async fn try_read(context: Arc<SubscriptionContext>, shard: ShardId) {
    let shown = match timeout(TRIAL_LIMIT, trial(&context, &shard)).await {
        Ok(Ok(shown)) => Ok(shown),
        // The service answered. A reader does not fail on this either (R9).
        Ok(Err(failure)) if failure.kind() == FailureKind::Throttled => Ok(Trial::Accepted),
        Ok(Err(failure)) => Err(ErrorChain(&failure).to_string()),
        Err(_) => Err(format!("no answer within {TRIAL_LIMIT:?}")),
    };
    match shown {
        Ok(Trial::Read) => context.read_health.on_read_success(),
        Ok(Trial::Accepted) => context.read_health.on_empty_probe_success(),
        Err(error) => {
            tracing::warn!(%shard, error, "this instance still cannot read");
            return context.read_health.on_read_failure(Instant::now());
        }
    }
    tracing::info!(%shard, "this instance may be able to read again");
    context.wakeups.request_pass();
}

/// Tries what a reader would do. A real subscription would take the shard from the instance that reads it, so with
/// enhanced fan-out this only asks.
async fn trial(context: &SubscriptionContext, shard: &ShardId) -> Result<Trial, ServiceFailure> {
    if let Some(used) = context.fan_out_consumer.get() {
        let mut asked = context.service.subscribe_dry_run(&used.arn, shard).await;
        let is_missing = asked
            .as_ref()
            .is_err_and(|failure| matches!(failure.kind(), FailureKind::NotFound | FailureKind::ConsumerNotFound));
        if is_missing {
            // Readers look for a consumer that was registered again. This instance has none.
            match consumer::refresh(context, &used).await {
                Ok(true) => {
                    if let Some(new) = context.fan_out_consumer.get() {
                        asked = context.service.subscribe_dry_run(&new.arn, shard).await;
                    }
                }
                Ok(false) => {}
                Err(failure) => asked = Err(failure),
            }
        }
        let may_poll = context.settings.fan_out.as_ref().is_some_and(|fan_out| fan_out.or_polling);
        if asked.is_ok() || !may_poll {
            return asked.map(|()| Trial::Accepted);
        }
    }
    let placed = context.service.get_shard_iterator(&context.stream, shard, &Origin::Latest).await?;
    context.service.read(&context.stream, &placed.iterator, 1).await?;
    // Readers still try enhanced fan-out first.
    Ok(if context.fan_out_consumer.get().is_some() { Trial::Accepted } else { Trial::Read })
}
