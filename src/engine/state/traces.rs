//! Spans for distributed tracing, with the names and fields from OpenTelemetry's conventions for
//! [messaging](https://opentelemetry.io/docs/specs/semconv/messaging/messaging-spans/): `receive` for each read,
//! `process` for the work on a record, and `settle` for each checkpoint write.
//!
//! **These spans have a separate target,** so that a program can export them without the log, and log without them. The
//! library's other spans last as long as their tasks. They add fields to log lines, and would make useless traces.
//!
//! **`receive` and `settle` are root spans.** As children of their task's span, all reads of a shard would form a
//! single trace.
//!
//! A disabled span costs one comparison. `process` spans are created only on request.

use tracing::{Level, Span, field::Empty, span};

use crate::{client::kinesis::FetchedPage, engine::state::shard::Shard, types::id::SequenceNumber};

/// The target of the spans that this module creates.
const TARGET: &str = "kinesis_stream::trace";
/// The value of `messaging.system`. OpenTelemetry defines no value for Kinesis yet, so this is modelled on `aws.sns`.
const SYSTEM: &str = "aws.kinesis";

/// Creates the span for an operation on a shard, with the fields common to all operations. The brackets hold the span's
/// parent and level.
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

/// Creates the root span for one `GetRecords` call.
pub(crate) fn receive(shard: &Shard, epoch: u64) -> Span {
    operation!("receive", "client", shard, [parent: None, Level::DEBUG], messaging.batch.message_count = Empty, epoch)
}

/// Creates the root span for one checkpoint write.
pub(crate) fn settle(shard: &Shard, epoch: u64) -> Span {
    operation!("settle", "client", shard, [parent: None, Level::DEBUG], epoch)
}

/// Creates the span for processing one record, as a child of the current span.
pub(crate) fn process(shard: &Shard, epoch: u64, record: &SequenceNumber, attempt: u32) -> Span {
    operation!("process", "consumer", shard, [Level::INFO], messaging.message.id = %record, epoch, attempt)
}

/// Records the result of a read in its `receive` span: the number of records, or an error status.
pub(crate) fn record_receive_result<E>(span: &Span, response: &Result<FetchedPage, E>) {
    match response {
        Ok(fetched) => span.record("messaging.batch.message_count", fetched.records.len()),
        Err(_) => span.record("otel.status_code", "ERROR"),
    };
}

/// Marks a `settle` span as failed if the lease store returned an error.
pub(crate) fn record_settle_result<T, E>(span: &Span, response: &Result<T, E>) {
    if response.is_err() {
        span.record("otel.status_code", "ERROR");
    }
}
