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

use crate::{kinesis::FetchedPage, state::shard::Shard, types::id::SequenceNumber};

/// The target of the spans that this module makes.
const TARGET: &str = "kinesis_stream::trace";
/// OpenTelemetry has no name for Kinesis yet. This one follows `aws.sns`.
const SYSTEM: &str = "aws.kinesis";

/// The span of an operation on a shard, with the fields that all have. The brackets hold its parent and its level.
macro_rules! operation {
    ($name:literal, $kind:literal, $shard:ident, [$($start:tt)+], $($fields:tt)+) => {
        span!(
            target: TARGET,
            $($start)+,
            $name,
            otel.name = %format_args!("{} {}", $name, $shard.context.stream),
            otel.kind = $kind,
            otel.status_code = Empty,
            messaging.system = SYSTEM,
            messaging.operation.name = $name,
            messaging.operation.type = $name,
            messaging.destination.name = %$shard.context.stream,
            messaging.destination.partition.id = %$shard.id,
            messaging.consumer.group.name = %$shard.context.consumer,
            $($fields)+
        )
    };
}

/// One `GetRecords` call.
pub(crate) fn receive(shard: &Shard, epoch: u64) -> Span {
    operation!("receive", "client", shard, [parent: None, Level::DEBUG], messaging.batch.message_count = Empty, epoch)
}

/// One write of a checkpoint.
pub(crate) fn settle(shard: &Shard, epoch: u64) -> Span {
    operation!("settle", "client", shard, [parent: None, Level::DEBUG], epoch)
}

/// The work on one record, below the current span.
pub(crate) fn process(shard: &Shard, epoch: u64, record: &SequenceNumber, attempt: u32) -> Span {
    operation!("process", "consumer", shard, [Level::INFO], messaging.message.id = %record, epoch, attempt)
}

/// Notes the response of a read in its span.
pub(crate) fn record_receive_result<E>(span: &Span, response: &Result<FetchedPage, E>) {
    match response {
        Ok(fetched) => span.record("messaging.batch.message_count", fetched.records.len()),
        Err(_) => span.record("otel.status_code", "ERROR"),
    };
}

/// Notes the response of the store in its span.
pub(crate) fn record_settle_result<T, E>(span: &Span, response: &Result<T, E>) {
    if response.is_err() {
        span.record("otel.status_code", "ERROR");
    }
}
