//! Checks the dead-letter stream when a subscription starts, and sets it up under `dead_letter_if_missing` (L4).
//!
//! **Every start completes the setup.** CreateStream takes neither a key nor a retention, so these need further calls,
//! and the instance that created the stream may crash or lack a permission before it makes them. Nothing shows who
//! created a stream. So each start changes the settings that are still as CreateStream leaves them, and keeps a key or
//! a retention that somebody has chosen.

use std::sync::Arc;

use tokio::time::{Duration, Instant, sleep};

use super::{retry_delay_after, wait_until_usable};
use crate::{
    client::kinesis::{
        StreamSize, StreamSummary, StreamUpdate,
        describe_limiter::{DescribeLimiter, MAX_RETRY_DELAY, retry_delays},
    },
    config::stream_arn::StreamArn,
    engine::state::context::SubscriptionContext,
    error::{
        KinesisError,
        chain::ErrorChain,
        service::{Action, FailureKind, ServiceFailure},
    },
};

/// The default maximum record size of a Kinesis stream.
const DEFAULT_RECORD_KIB: i32 = 1_024;

/// The retention of a new Kinesis stream.
const DEFAULT_RETENTION: Duration = Duration::from_hours(24);

/// How long `subscribe` waits for one update of the stream. Setting up encryption usually takes seconds, but can take
/// minutes.
const UPDATE_TIMEOUT: Duration = Duration::from_mins(5);

/// How long a stream may still store plain records after it has become active with a key.
///
/// Source: <https://docs.aws.amazon.com/kinesis/latest/APIReference/API_StartStreamEncryption.html>.
const ENCRYPTION_LAG: Duration = Duration::from_secs(5);

/// Checks the dead-letter stream against `source`, and creates and updates it if the settings allow that. Returns the
/// time from which it certainly encrypts records, if it has to.
pub(super) async fn prepare(
    context: &SubscriptionContext,
    limiter: &DescribeLimiter,
    source: &StreamSummary,
) -> Result<Option<Instant>, KinesisError> {
    let Some(stream) = &context.settings.retries.dead_letter else { return Ok(None) };
    let updates = if context.settings.retries.create_dead_letter.is_some() { updates_for(source) } else { Vec::new() };
    // Only the ARN shows whether a stream of the same name is the source, or belongs to another account.
    let may_be_source = name_of(stream) == name_of(&context.stream);
    let is_required = may_be_source || !updates.is_empty();
    let Some(mut summary) = describe(context, limiter, stream, source, is_required).await? else { return Ok(None) };
    if may_be_source && summary.arn == source.arn {
        let problem = format!("expected another stream than the one that is read; given: {stream}");
        return Err(KinesisError::invalid("dead_letter", problem));
    }
    check_record_size(stream, &summary, source)?;
    let mut encrypted_from = None;
    for update in &updates {
        let result = apply(context, limiter, stream, summary, update).await;
        summary = result.map_err(|failure| KinesisError::from_stream_call(stream, failure))?;
        // This also applies if the stream had a key already, because another instance may have just set it.
        if let StreamUpdate::Encrypt(_) = update {
            encrypted_from = Some(Instant::now() + ENCRYPTION_LAG);
        }
    }
    if source.kms_key.is_some() && summary.kms_key.is_none() {
        let problem = format!(
            "expected an encrypted stream, as its source is, so encrypt it with `aws kinesis start-stream-encryption` \
             or set `dead_letter_if_missing`; given: {stream}"
        );
        return Err(KinesisError::invalid("dead_letter", problem));
    }
    Ok(encrypted_from)
}

/// Returns the updates that give a new stream the encryption and the retention of `source`.
fn updates_for(source: &StreamSummary) -> Vec<StreamUpdate> {
    let encrypt = source.kms_key.clone().map(StreamUpdate::Encrypt);
    let retention = source.retention.filter(|retention| *retention > DEFAULT_RETENTION);
    encrypt.into_iter().chain(retention.map(StreamUpdate::RaiseRetention)).collect()
}

fn name_of(stream: &str) -> &str {
    StreamArn::parse(stream).map_or(stream, |arn| arn.name)
}

/// Describes the dead-letter stream, and creates it if it is missing and the settings allow that.
///
/// Unless the description `is_required`, returns `None` with a warning if the call fails. The credentials may allow
/// only writes, and an outage may end before the stream is needed. A stream that is missing, is not ready, or cannot be
/// created is always an error.
async fn describe(
    context: &SubscriptionContext,
    limiter: &DescribeLimiter,
    stream: &Arc<str>,
    source: &StreamSummary,
    is_required: bool,
) -> Result<Option<StreamSummary>, KinesisError> {
    let max_record_kib = source.max_record_kib.filter(|kib| *kib > DEFAULT_RECORD_KIB);
    let create = context.settings.retries.create_dead_letter.map(|shards| StreamSize { shards, max_record_kib });
    // A cached description would repeat a refusal after the stream has been mended.
    let is_fresh = is_required || max_record_kib.is_some() || source.kms_key.is_some();
    let cached = if is_fresh { None } else { Some(limiter.describe_cached(&*context.service, stream).await) };
    let first = match cached {
        // A mere existence check is not worth the quota for retrying a throttled call.
        Some(cached) if create.is_none() || !cached.is_throttled() => cached,
        _ => limiter.describe_queued(&*context.service, stream).await,
    };
    let failure = match wait_until_usable(context, limiter, stream, create, first).await {
        Ok(summary) => return Ok(Some(summary)),
        Err(failure) => failure,
    };
    if matches!(failure.kind(), FailureKind::NotFound | FailureKind::NotReady) {
        let (stream, dead_letter) = (Arc::clone(&context.stream), Arc::clone(stream));
        return Err(KinesisError::DeadLetterStream { stream, dead_letter, source: failure });
    }
    if is_required || failure.action() == Action::CreateStream {
        return Err(KinesisError::from_stream_call(stream, failure));
    }
    tracing::warn!(
        stream = %context.stream, dead_letter = %stream, error = %ErrorChain(&failure),
        "it is not known whether the dead-letter stream exists"
    );
    Ok(None)
}

/// Fails if the dead-letter stream takes smaller records than `source`, because large dead letters would then lack
/// their payload.
fn check_record_size(stream: &str, summary: &StreamSummary, source: &StreamSummary) -> Result<(), KinesisError> {
    match summary.max_record_kib.zip(source.max_record_kib) {
        Some((kib, source_kib)) if kib < source_kib => {
            let problem = format!(
                "expected a stream that takes records of {source_kib} KiB, as its source does, so raise its limit with \
                 `aws kinesis update-max-record-size`; given: {stream}, which takes {kib} KiB"
            );
            Err(KinesisError::invalid("dead_letter", problem))
        }
        _ => Ok(()),
    }
}

/// Requests `update` unless the stream has that setting already, and waits until the setting is in effect. `summary` is
/// the stream's last description, and the result is its new one.
async fn apply(
    context: &SubscriptionContext,
    limiter: &DescribeLimiter,
    stream: &str,
    mut summary: StreamSummary,
    update: &StreamUpdate,
) -> Result<StreamSummary, ServiceFailure> {
    let (deadline, mut delays) = (Instant::now() + UPDATE_TIMEOUT, retry_delays());
    // The final result of this instance's request. A stream accepts only 25 new keys a day, so it is not repeated.
    let mut requested = None;
    while !is_in_effect(update, &summary) {
        let mut delay = delays.next().unwrap_or(MAX_RETRY_DELAY);
        match requested {
            _ if summary.is_updating => {}
            // A refusal counts only after another description, because another instance may have made the change.
            Some(Err(refusal)) => return Err(refusal),
            Some(Ok(())) => {}
            None => match context.service.update(stream, update).await {
                Err(failure) if matches!(failure.kind(), FailureKind::NotReady | FailureKind::Unreadable) => {}
                Err(failure) if failure.may_pass_soon() => {
                    delay = retry_delay_after(context, stream, failure, deadline, &mut delays)?;
                }
                result => requested = Some(result),
            },
        }
        if Instant::now() >= deadline {
            let detail = "the update did not take effect within five minutes";
            return Err(ServiceFailure::new(update.action(), FailureKind::NotReady, detail));
        }
        sleep(delay).await;
        let first = limiter.describe_queued(&*context.service, stream).await;
        summary = wait_until_usable(context, limiter, stream, None, first).await?;
    }
    Ok(summary)
}

/// Returns whether the stream has the setting that `update` changes, with any value other than that of a new stream.
fn is_in_effect(update: &StreamUpdate, summary: &StreamSummary) -> bool {
    match update {
        // A stream may show its key before it uses it.
        StreamUpdate::Encrypt(_) => summary.kms_key.is_some() && !summary.is_updating,
        StreamUpdate::RaiseRetention(_) => summary.retention.is_none_or(|retention| retention > DEFAULT_RETENTION),
    }
}
