//! Spans for tracing systems, with the names and fields that OpenTelemetry gives to
//! [messaging](https://opentelemetry.io/docs/specs/semconv/messaging/messaging-spans/): `receive` for each read,
//! `process` for the work on a record, and `settle` for each write of a checkpoint.
//!
//! **They have their own target,** so that a program can export them without the log, and log without them. The other
//! spans of the library last as long as its tasks. They give fields to log lines, and would make useless traces.
//!
//! **`receive` and `settle` begin traces.** Below the span of their task, all reads of a shard would be one trace.
//!
//! A span that nobody wants costs one comparison. `process` is made only on request.

use tracing::{Level, Span, field::Empty, span};

use crate::{kinesis::Fetched, state::shard::Shard, types::id::SequenceNumber};

/// The target of the spans that this module makes.
const TARGET: &str = "kinesis_stream::trace";
/// OpenTelemetry has no name for Kinesis yet. This one follows `aws.sns`.
const SYSTEM: &str = "aws.kinesis";

/// One `GetRecords` call.
pub(crate) fn receive(shard: &Shard, epoch: u64) -> Span {
    span!(
        target: TARGET,
        parent: None,
        Level::DEBUG,
        "receive",
        otel.name = %format_args!("receive {}", shard.context.stream),
        otel.kind = "client",
        otel.status_code = Empty,
        messaging.system = SYSTEM,
        messaging.operation.name = "receive",
        messaging.operation.type = "receive",
        messaging.destination.name = %shard.context.stream,
        messaging.destination.partition.id = %shard.id,
        messaging.consumer.group.name = %shard.context.consumer,
        messaging.batch.message_count = Empty,
        epoch,
    )
}

/// One write of a checkpoint.
pub(crate) fn settle(shard: &Shard, epoch: u64) -> Span {
    span!(
        target: TARGET,
        parent: None,
        Level::DEBUG,
        "settle",
        otel.name = %format_args!("settle {}", shard.context.stream),
        otel.kind = "client",
        otel.status_code = Empty,
        messaging.system = SYSTEM,
        messaging.operation.name = "settle",
        messaging.operation.type = "settle",
        messaging.destination.name = %shard.context.stream,
        messaging.destination.partition.id = %shard.id,
        messaging.consumer.group.name = %shard.context.consumer,
        epoch,
    )
}

/// The work on one record, below the current span.
pub(crate) fn process(shard: &Shard, epoch: u64, record: &SequenceNumber, attempt: u32) -> Span {
    span!(
        target: TARGET,
        Level::INFO,
        "process",
        otel.name = %format_args!("process {}", shard.context.stream),
        otel.kind = "consumer",
        otel.status_code = Empty,
        messaging.system = SYSTEM,
        messaging.operation.name = "process",
        messaging.operation.type = "process",
        messaging.destination.name = %shard.context.stream,
        messaging.destination.partition.id = %shard.id,
        messaging.consumer.group.name = %shard.context.consumer,
        messaging.message.id = %record,
        epoch,
        attempt,
    )
}

/// Notes the response of a read in its span.
pub(crate) fn received<E>(span: &Span, response: &Result<Fetched, E>) {
    match response {
        Ok(fetched) => span.record("messaging.batch.message_count", fetched.records.len()),
        Err(_) => span.record("otel.status_code", "ERROR"),
    };
}

/// Notes the response of the store in its span.
pub(crate) fn settled<T, E>(span: &Span, response: &Result<T, E>) {
    if response.is_err() {
        span.record("otel.status_code", "ERROR");
    }
}
