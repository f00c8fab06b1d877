//! Writes a single dead letter, either to a stream or by calling the user's function.

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures::FutureExt;
use tokio::time::timeout;

use crate::{
    config::{
        dead_letter_function::DeadLetterFunction,
        redelivery::{DeadLetterFormat, RetrySettings},
    },
    engine::{
        dead_letters::record::{encode_record, without_payload},
        state::{context::SubscriptionContext, failures::panics::PanicPayload},
    },
    error::{
        KinesisError,
        service::{Action, FailureKind, ServiceFailure, printable_source},
    },
    types::dead_letter::DeadLetter,
};

/// The timeout for the user's function. It equals the default timeout of a Kinesis call.
const FUNCTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The record size that every stream accepts. A stream can be configured to accept larger records, up to 10 MiB.
///
/// Source: <https://docs.aws.amazon.com/kinesis/latest/APIReference/API_UpdateMaxRecordSize.html>.
const DEFAULT_MAX_RECORD_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub(super) enum DeadLetterDestination {
    Stream(Arc<str>),
    Function(DeadLetterFunction),
}

pub(super) enum WriteFailure {
    /// The destination will never accept this dead letter.
    Rejected(ServiceFailure),
    /// A retry may succeed. The `FailureKind` determines the backoff.
    Transient(FailureKind, KinesisError),
    Panicked(PanicPayload),
}

impl DeadLetterDestination {
    pub(super) fn from_settings(retries: &RetrySettings) -> Option<Self> {
        retries.dead_letter.clone().map(Self::Stream).or_else(|| retries.dead_letter_with.clone().map(Self::Function))
    }

    pub(super) fn name(&self) -> &str {
        match self {
            Self::Stream(name) => name,
            Self::Function(_) => "(function)",
        }
    }

    /// Makes one attempt to write `letter` to the dead-letter stream or the user's function, and classifies any
    /// failure. An error or a timeout of the user's function always counts as transient.
    pub(super) async fn write(&self, context: &SubscriptionContext, letter: DeadLetter) -> Result<(), WriteFailure> {
        let stream = Arc::clone(&context.stream);
        let (shard, sequence_number) = (letter.record.shard.clone(), letter.record.sequence_number.clone());
        match self {
            Self::Stream(target_stream) => {
                put_with_fallback(context, target_stream, &letter).await.map_err(|source| match source.kind() {
                    FailureKind::Rejected => WriteFailure::Rejected(source),
                    kind => {
                        // Unlike a missing permission, new keys work within seconds.
                        let kind = if source.has_unknown_credentials() { FailureKind::Credentials } else { kind };
                        let dead_letter = Arc::clone(target_stream);
                        let error = KinesisError::DeadLetter { stream, shard, sequence_number, dead_letter, source };
                        WriteFailure::Transient(kind, error)
                    }
                })
            }
            Self::Function(function) => {
                let call = AssertUnwindSafe(async { function.call(letter).await }).catch_unwind();
                let source = match timeout(FUNCTION_TIMEOUT, call).await {
                    Ok(Ok(Ok(()))) => return Ok(()),
                    Ok(Ok(Err(source))) => source,
                    Ok(Err(panic)) => return Err(WriteFailure::Panicked(panic)),
                    Err(_) => format!("it did not return within {FUNCTION_TIMEOUT:?}").into(),
                };
                let source = printable_source(source.into());
                let error = KinesisError::DeadLetterFunction { stream, shard, sequence_number, source };
                Err(WriteFailure::Transient(FailureKind::Other, error))
            }
        }
    }
}

/// Puts a dead letter into `target_stream`, falling back to a smaller form if the record is rejected and may be too
/// large.
///
/// Tries the configured format, then the more compact envelope, and finally a reference without the payload.
async fn put_with_fallback(
    context: &SubscriptionContext,
    target_stream: &str,
    letter: &DeadLetter,
) -> Result<(), ServiceFailure> {
    let formats = match context.settings.retries.format {
        DeadLetterFormat::Json => &[DeadLetterFormat::Json, DeadLetterFormat::Envelope][..],
        DeadLetterFormat::Envelope => &[DeadLetterFormat::Envelope],
    };
    for format in formats {
        match put_in_format(context, target_stream, letter, *format).await {
            Err(PutFailure { source, may_be_too_large: true }) if source.kind() == FailureKind::Rejected => {}
            result => return result.map_err(|failure| failure.source),
        }
    }
    put_in_format(context, target_stream, &without_payload(letter), DeadLetterFormat::Json)
        .await
        .map_err(|failure| failure.source)?;
    tracing::warn!(
        shard = %letter.record.shard, sequence_number = %letter.record.sequence_number,
        "a dead letter lacks its payload: the record is too large for the dead-letter stream, so the letter only names \
         it. Redrive or copy the record before it expires, and raise the maximum record size of that stream"
    );
    Ok(())
}

struct PutFailure {
    source: ServiceFailure,
    /// Whether a smaller form may succeed: the record exceeded the size that every stream accepts, or could not be
    /// encoded in its format.
    may_be_too_large: bool,
}

/// Encodes `letter` in `format` and puts it into `target_stream`. An encoding failure is reported as a rejection, so
/// that the caller tries a smaller form.
async fn put_in_format(
    context: &SubscriptionContext,
    target_stream: &str,
    letter: &DeadLetter,
    format: DeadLetterFormat,
) -> Result<(), PutFailure> {
    let rejected = |error: KinesisError| PutFailure {
        source: ServiceFailure::new(Action::PutRecord, FailureKind::Rejected, format!("nothing was sent: {error}")),
        may_be_too_large: true,
    };
    let entry = encode_record(letter, format).map_err(rejected)?;
    let may_be_too_large = entry.partition_key.len() + entry.data.len() > DEFAULT_MAX_RECORD_BYTES;
    context.service.put(target_stream, entry).await.map(drop).map_err(|source| PutFailure { source, may_be_too_large })
}
