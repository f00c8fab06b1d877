//! Publishes a single record with PutRecord.
//!
//! An accumulator handles each response, as it does for a sink. So both paths have the same contract: they retry the
//! same failures for the same time, and return the same errors.

use std::sync::Arc;

use tokio::time::{Duration, Instant};
use tracing::Instrument;

use super::{prepared::PreparedRecord, stats::PublishStats};
use crate::{
    client::kinesis::Service,
    engine::connection::Connection,
    error::KinesisError,
    publishing::{
        accumulator::{Accumulator, PublishRules, PutRequest},
        meter::PublishMeter,
        options::PublishTo,
        pending_record::PendingRecord,
        record::{Outgoing, Published},
        shard_map::Route,
    },
    types::id::SequenceNumber,
    util::timer::sleep_until_some,
};

/// Publishes one record with PutRecord, retrying transient failures, and returns its receipt.
pub(super) async fn publish(
    connection: &Connection,
    to: PublishTo,
    mut record: Outgoing,
) -> Result<Published, KinesisError> {
    let (name, rules, _) = to.validate()?;
    let ordering_sequence_number = record.take_ordering_sequence_number()?;
    let prepared = PreparedRecord::new(&record)?;
    // Drop the original early, because its payload may keep a whole page in memory.
    drop(record);
    let service = connection.service(&name)?;
    let stream: Arc<str> = name.into();
    let span = tracing::error_span!("publish", %stream);
    let bytes = prepared.reservation_size();
    let rules = PublishRules { linger: Duration::ZERO, across_keys: false, ..rules };
    let mut accumulator = Accumulator::new(Arc::clone(&stream), rules);
    accumulator.accept(PendingRecord::new(prepared, Route::default(), ()), Instant::now());
    let sending = SingleRecord { meter: PublishMeter::new(&stream), accumulator, bytes, ordering_sequence_number };
    #[cfg(feature = "cloudwatch-metrics")]
    let watched = connection.reporter.get().and_then(|reporter| {
        let accepted = Instant::now();
        let snapshot = move || crate::monitoring::cloudwatch::SenderStats {
            failed: 0,
            in_flight: 1,
            oldest: Some(accepted.elapsed()),
        };
        reporter.watch_sender(&stream, Box::new(snapshot))
    });
    let published = sending.send(connection, &*service, &stream).instrument(span).await?;
    #[cfg(feature = "cloudwatch-metrics")]
    if let Some(mut watched) = watched {
        watched.stored = 1;
    }
    Ok(published)
}

/// The state of one `Publisher::publish` call.
struct SingleRecord {
    accumulator: Accumulator<()>,
    /// The record's size in the `in_flight_bytes` metric.
    bytes: usize,
    meter: PublishMeter,
    /// The `SequenceNumberForOrdering` parameter of PutRecord.
    ordering_sequence_number: Option<SequenceNumber>,
}

impl SingleRecord {
    /// Sends the record, and retries as the accumulator schedules, until it is stored or has failed.
    async fn send(
        mut self,
        connection: &Connection,
        service: &dyn Service,
        stream: &str,
    ) -> Result<Published, KinesisError> {
        loop {
            let now = Instant::now();
            self.accumulator.handle_timeouts(now);
            self.meter.export(now, || PublishStats { in_flight_bytes: self.bytes, ..self.accumulator.stats(now) });
            if let Some(PutRequest { request_id, batch }) = self.accumulator.take_request(now)
                && let Some(entry) = batch.entries().pop()
            {
                drop(batch);
                let call = match &self.ordering_sequence_number {
                    Some(previous) => service.put_after(stream, entry, previous),
                    None => service.put(stream, entry),
                };
                let response = call.await.map(|put| [Ok(put)].into_iter().collect());
                self.meter.record_call("PutRecord", now.elapsed(), response.is_ok());
                connection.put_outages.record_response(stream, &response, now.elapsed());
                let throttles = self.accumulator.throttles_by_shard(request_id, &response);
                connection.full_shards.record_response(stream, &throttles, response.as_ref().ok());
                self.accumulator.on_response(request_id, response, Instant::now());
            }
            if let Some(outcome) = self.accumulator.take_settled().pop().and_then(|settled| settled.outcome.transpose())
            {
                return Ok(outcome?);
            }
            sleep_until_some(self.accumulator.next_wakeup(Instant::now())).await;
        }
    }
}

impl Drop for SingleRecord {
    fn drop(&mut self) {
        // If the future was dropped before the record had a result, count the record as interrupted in the metrics.
        self.accumulator.abandon();
        self.meter.finish(|| self.accumulator.stats(Instant::now()));
    }
}
