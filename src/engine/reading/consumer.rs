//! Manages the enhanced fan-out consumer: registers it if it is missing, and waits until it is active.
//!
//! **The library never deregisters the consumer automatically.** Other instances may be using it, and registering it
//! again gives it a different ARN.

use std::sync::Arc;

use tokio::time::{Duration, Instant, sleep};

use crate::{
    client::kinesis::{ConsumerRef, ConsumerStatus, RegisteredConsumer, Service},
    config::fan_out::{FanOut, FanOutConsumer},
    engine::state::{context::SubscriptionContext, service::fan_out_state::ActiveConsumer},
    error::{
        KinesisError,
        chain::ErrorChain,
        service::{Action, FailureKind, ServiceFailure},
    },
};

const ACTIVATION_TIMEOUT: Duration = Duration::from_mins(1);

/// The delay between two attempts. Kinesis allows five registrations per second per account.
const ACTIVATION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the result of a consumer check is cached. All readers of a subscription request the check at the same time.
const CHECK_CACHE_TTL: Duration = Duration::from_secs(5);

/// Prepares the fan-out consumer when a subscription starts. Does nothing if fan-out is not configured.
///
/// If the consumer cannot be used and `or_polling` is set, logs a warning and returns `Ok`, so that the subscription
/// polls.
pub(crate) async fn initialize(context: &SubscriptionContext, stream_arn: &str) -> Result<(), KinesisError> {
    let Some(fan_out) = &context.settings.fan_out else { return Ok(()) };
    match wait_until_active(&*context.service, fan_out, stream_arn).await {
        Ok(consumer) => context.fan_out_consumer.set(consumer),
        Err(source) if fan_out.or_polling => {
            tracing::warn!(
                stream = %context.stream, consumer = %fan_out.consumer, error = %ErrorChain(&source),
                "enhanced fan-out cannot be used, so the subscription polls"
            );
        }
        Err(source) => {
            let (stream, consumer) = (Arc::clone(&context.stream), fan_out.consumer.to_string().into());
            return Err(KinesisError::FanOut { stream, consumer, source });
        }
    }
    Ok(())
}

/// Checks whether `used`, the fan-out consumer that a reader subscribed with, still exists, and registers a named
/// consumer again if it does not. Called after an attempt to subscribe has failed with "not found".
///
/// Returns `true` if the subscription has stopped using `used`, through this call or an earlier change, so that a retry
/// can succeed.
pub(crate) async fn refresh(context: &SubscriptionContext, used: &ActiveConsumer) -> Result<bool, ServiceFailure> {
    let mut last_check = context.fan_out_consumer.last_check.lock().await;
    if context.fan_out_consumer.get().as_ref() != Some(used) {
        return Ok(true);
    }
    let Some(fan_out) = &context.settings.fan_out else { return Ok(false) };
    if let Some((at, result)) = &*last_check
        && at.elapsed() < CHECK_CACHE_TTL
    {
        return result.clone().map(|()| false);
    }
    let found = wait_until_active(&*context.service, fan_out, &used.stream_arn).await;
    *last_check = Some((Instant::now(), found.as_ref().map(drop).map_err(Clone::clone)));
    let consumer = found?;
    let has_changed = consumer != *used;
    if has_changed {
        tracing::warn!(
            stream = %context.stream, consumer = %fan_out.consumer, arn = %consumer.arn,
            "the consumer of enhanced fan-out was deregistered while it was used; it is registered again"
        );
        context.fan_out_consumer.replace(used, consumer);
    }
    Ok(has_changed)
}

/// Deregisters the enhanced fan-out consumer, for `deregister_fan_out`. A consumer that does not exist is not an error.
pub(crate) async fn deregister(service: &dyn Service, stream: &str, fan_out: &FanOut) -> Result<(), ServiceFailure> {
    let arn = match &fan_out.consumer {
        FanOutConsumer::Arn(arn) => Arc::clone(arn),
        FanOutConsumer::Named(name) => {
            let stream_arn = service.describe(stream).await?.arn;
            match service.describe_consumer(ConsumerRef::Named { stream_arn: &stream_arn, name }).await {
                Ok(consumer) => consumer.arn,
                Err(failure) if failure.kind() == FailureKind::NotFound => return Ok(()),
                Err(failure) => return Err(failure),
            }
        }
    };
    match service.deregister_consumer(&arn).await {
        Err(failure) if failure.kind() != FailureKind::NotFound => Err(failure),
        _ => Ok(()),
    }
}

/// Polls until the consumer is active, and registers a named consumer if it is missing. Retries calls that may
/// succeed soon, and fails after [`ACTIVATION_TIMEOUT`].
async fn wait_until_active(
    service: &dyn Service,
    fan_out: &FanOut,
    stream_arn: &str,
) -> Result<ActiveConsumer, ServiceFailure> {
    let deadline = Instant::now() + ACTIVATION_TIMEOUT;
    loop {
        let timeout_error = match find_or_register(service, &fan_out.consumer, stream_arn).await {
            Ok(Some(RegisteredConsumer { arn, status: ConsumerStatus::Active })) => {
                return Ok(ActiveConsumer { stream_arn: stream_arn.into(), arn });
            }
            Ok(_) => {
                let detail = format!("the consumer did not become active within {ACTIVATION_TIMEOUT:?}");
                ServiceFailure::new(Action::DescribeStreamConsumer, FailureKind::NotReady, detail)
            }
            Err(failure) if failure.may_pass_soon() => failure,
            Err(failure) => return Err(failure),
        };
        if Instant::now() >= deadline {
            return Err(timeout_error);
        }
        sleep(ACTIVATION_POLL_INTERVAL).await;
    }
}

/// Describes the consumer, and registers a named consumer if it does not exist. Returns `None` if another instance has
/// just registered it.
async fn find_or_register(
    service: &dyn Service,
    consumer: &FanOutConsumer,
    stream_arn: &str,
) -> Result<Option<RegisteredConsumer>, ServiceFailure> {
    let name = match consumer {
        FanOutConsumer::Named(name) => name,
        FanOutConsumer::Arn(arn) => {
            return match service.describe_consumer(ConsumerRef::Arn(arn)).await {
                Err(failure) if failure.kind() == FailureKind::NotFound => {
                    let missing = "the stream has no consumer with this ARN";
                    Err(ServiceFailure::new(failure.action(), FailureKind::ConsumerNotFound, missing)
                        .caused_by(failure))
                }
                found => found.map(Some),
            };
        }
    };
    match service.describe_consumer(ConsumerRef::Named { stream_arn, name }).await {
        Err(failure) if failure.kind() == FailureKind::NotFound => {}
        found => return found.map(Some),
    }
    match service.register_consumer(stream_arn, name).await {
        Err(failure) if failure.kind() == FailureKind::NotReady => Ok(None),
        registered => registered.map(Some),
    }
}
