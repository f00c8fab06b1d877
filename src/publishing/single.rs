//! One record with PutRecord.
//!
//! The accumulator decides what each response means, as it does for a sink. So both have one contract: the same
//! failures are retried, for the same time, and end in the same errors.

use std::sync::Arc;

use tokio::time::{Duration, Instant};
use tracing::Instrument;

use super::{prepared::Prepared, stats::PublishStats};
use crate::{
    connection::Connection,
    error::KinesisError,
    kinesis::Service,
    publishing::{
        accumulator::{Accumulator, PublishRules, Request},
        held::PendingRecord,
        meter::PublishMeter,
        options::PublishTo,
        record::{Outgoing, Published},
        shard_map::Route,
    },
    types::id::SequenceNumber,
    util::timer::sleep_until_some,
};

/// Publishes a record, and waits for its result.
pub(super) async fn publish(
    connection: &Connection,
    to: PublishTo,
    mut record: Outgoing,
) -> Result<Published, KinesisError> {
    let (name, rules, _) = to.checked()?;
    let previous = record.take_previous()?;
    let prepared = Prepared::new(&record)?;
    // Its payload may keep a whole page in memory.
    drop(record);
    let service = connection.service(&name)?;
    let stream: Arc<str> = name.into();
    let span = tracing::error_span!("publish", %stream);
    let bytes = prepared.room();
    let rules = PublishRules { linger: Duration::ZERO, across_keys: false, ..rules };
    let mut accumulator = Accumulator::new(Arc::clone(&stream), rules);
    accumulator.accept(PendingRecord::new(prepared, Route::default(), ()), Instant::now());
    let sending = SingleRecord { meter: PublishMeter::new(&stream), accumulator, bytes, previous };
    #[cfg(feature = "cloudwatch-metrics")]
    let watched = connection.reporter.get().and_then(|reporter| {
        let accepted = Instant::now();
        let snapshot =
            move || crate::cloudwatch::SenderStats { failed: 0, in_flight: 1, oldest: Some(accepted.elapsed()) };
        reporter.watch_sender(&stream, Box::new(snapshot))
    });
    let published = sending.send(connection, &*service, &stream).instrument(span).await?;
    #[cfg(feature = "cloudwatch-metrics")]
    if let Some(mut watched) = watched {
        watched.stored = 1;
    }
    Ok(published)
}

/// The record that is being sent.
struct SingleRecord {
    accumulator: Accumulator<()>,
    /// What it counts as in the metrics while it is in flight.
    bytes: usize,
    meter: PublishMeter,
    /// `SequenceNumberForOrdering`.
    previous: Option<SequenceNumber>,
}

impl SingleRecord {
    /// Sends the record until it is settled.
    async fn send(
        mut self,
        connection: &Connection,
        service: &dyn Service,
        stream: &str,
    ) -> Result<Published, KinesisError> {
        loop {
            let now = Instant::now();
            self.accumulator.pass(now);
            self.meter.export(now, || PublishStats { in_flight_bytes: self.bytes, ..self.accumulator.stats(now) });
            if let Some(Request { flight, batch }) = self.accumulator.take(now)
                && let Some(entry) = batch.entries().pop()
            {
                drop(batch);
                let call = match &self.previous {
                    Some(previous) => service.put_after(stream, entry, previous),
                    None => service.put(stream, entry),
                };
                let answer = call.await.map(|put| [Ok(put)].into_iter().collect());
                self.meter.call("PutRecord", now.elapsed(), answer.is_ok());
                connection.put_outages.record_response(stream, &answer, now.elapsed());
                let throttles = self.accumulator.throttles_in(flight, &answer);
                connection.full_shards.record_response(stream, &throttles, answer.as_ref().ok());
                self.accumulator.answer(flight, answer, Instant::now());
            }
            if let Some(outcome) = self.accumulator.settled().pop().and_then(|settled| settled.outcome.transpose()) {
                return Ok(outcome?);
            }
            sleep_until_some(self.accumulator.wake(Instant::now())).await;
        }
    }
}

impl Drop for SingleRecord {
    fn drop(&mut self) {
        // If the future was dropped, the record counts as interrupted.
        let interrupted = KinesisError::Interrupted { stream: self.accumulator.stream() };
        self.accumulator.abandon(&interrupted);
        self.meter.finish(|| self.accumulator.stats(Instant::now()));
    }
}
