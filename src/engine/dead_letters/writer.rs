//! The task that writes dead letters, and settles each record once its dead letter is stored. It runs whether or not
//! the subscription is being polled.

use std::{collections::BTreeSet, error::Error, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    select,
    time::{Instant, sleep_until},
};
use tracing::Instrument;

use crate::{
    engine::{
        dead_letters::{
            circuit::WriteCircuit,
            dead_letter::build_dead_letter,
            destination::{DeadLetterDestination, WriteFailure},
        },
        state::{
            context::SubscriptionContext,
            failures::{
                nack::{Disposition, Nack},
                panics::{PanicPayload, PanickedCall, handle_panic},
                streak::MIN_OUTAGE_RECORDS,
            },
            progress::tracker::RecordId,
            queues::events::NackedRecord,
            shard::{Dequeued, Recipient, Shard, Shards},
        },
    },
    error::{
        KinesisError,
        service::{FailureKind, ServiceFailure},
        work::SubscriptionWork,
    },
    util::{escape::escape, on_drop::OnDrop, timer::sleep_until_some},
};

/// How long to wait before checking again whether the lease for a queued record's shard is valid.
const LEASE_RECHECK_DELAY: Duration = Duration::from_secs(1);

/// A finished write: the shard, the record, the time at which the write was sent, and its result.
type WriteResult = (Arc<Shard>, NackedRecord, Instant, Result<(), WriteFailure>);

struct DeadLetterWriter {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    destination: DeadLetterDestination,
    encrypted_from: Option<Instant>,
    in_flight: FuturesUnordered<BoxFuture<'static, WriteResult>>,
    circuit: WriteCircuit,
    /// The records for which the user's function has panicked since its last success, as pairs of shard serial number
    /// and record id.
    panicked_records: BTreeSet<(usize, RecordId)>,
}

/// Spawns the writer task if the subscription has a dead-letter destination. The task ends when the subscription ends.
///
/// `encrypted_from` is the time from which the dead-letter stream certainly encrypts records, if it has to. Earlier
/// writes wait in flight, so that a close waits for them too.
pub(crate) fn start(context: &Arc<SubscriptionContext>, shards: &Arc<Shards>, encrypted_from: Option<Instant>) {
    let Some(destination) = DeadLetterDestination::from_settings(&context.settings.retries) else { return };
    let span = tracing::error_span!(
        "dead_letters", consumer = %context.consumer, stream = %context.stream, dead_letter = %destination.name()
    );
    let task = DeadLetterWriter {
        context: Arc::clone(context),
        shards: Arc::clone(shards),
        destination,
        encrypted_from,
        in_flight: FuturesUnordered::new(),
        circuit: WriteCircuit::default(),
        panicked_records: BTreeSet::new(),
    };
    tokio::spawn(task.run().instrument(span));
}

impl DeadLetterWriter {
    async fn run(mut self) {
        let context = Arc::clone(&self.context);
        let _end_guard = OnDrop(|| context.fail_if_running());
        loop {
            let retry_at = self.start_writes();
            select! {
                biased;
                _ = context.lifecycle.wait_over() => return,
                Some(result) = self.in_flight.next() => self.on_write_finished(result),
                () = context.dead_letter_queue.wait_for_push() => {}
                () = sleep_until_some(retry_at) => {}
            }
        }
    }

    /// Starts writes for queued records, as far as the circuit breaker allows. Returns the time at which to call this
    /// again, or `None` if the task only needs to wait for a new record or a finished write.
    ///
    /// A record whose dead letter was already written is settled without a write, and a record from an ended generation
    /// is dropped. A record is requeued if its shard's lease has expired but may still be renewed.
    fn start_writes(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let mut deferred = Vec::new();
        while self.in_flight.len() < self.circuit.concurrency_limit(now) {
            let Some(nacked) = self.context.dead_letter_queue.take() else { break };
            let shard = self.shards.get(&nacked.shard);
            match shard.map(|shard| (shard.dequeue(nacked.record_id, Recipient::DeadLetterWriter, now), shard)) {
                Some((Dequeued::Granted(_), shard))
                    if shard.has_dead_letter(&nacked.record.extended_sequence_number()) =>
                {
                    shard.settle_given_up(nacked.record_id, nacked.settlement);
                    self.context.on_dead_letter_done();
                }
                Some((Dequeued::Granted(_), shard)) => self.start_write(shard, nacked, now),
                Some((Dequeued::NotNow, _)) => deferred.push(nacked),
                Some((Dequeued::Stale, _)) | None => self.context.on_dead_letter_done(),
            }
        }
        let recheck_at = (!deferred.is_empty()).then(|| now + LEASE_RECHECK_DELAY);
        for nacked in deferred {
            self.context.dead_letter_queue.requeue(nacked);
            self.context.on_dead_letter_done();
        }
        if self.context.dead_letter_queue.is_idle() {
            // Nothing is left to write, so clear any reported failure. The failed records may have been dropped, for
            // example because their shard moved.
            self.context.on_work_succeeded(SubscriptionWork::WriteDeadLetters);
        }
        let circuit_retry_at =
            self.circuit.retry_at().filter(|at| *at > now && !self.context.dead_letter_queue.is_empty());
        circuit_retry_at.or(recheck_at)
    }

    /// `now` is returned with the result, so that the circuit breaker counts concurrent failures only once.
    fn start_write(&self, shard: Arc<Shard>, nacked: NackedRecord, now: Instant) {
        let (context, destination) = (Arc::clone(&self.context), self.destination.clone());
        let encrypted_from = self.encrypted_from;
        self.in_flight.push(
            async move {
                if let Some(encrypted_from) = encrypted_from {
                    sleep_until(encrypted_from).await;
                }
                let result = destination.write(&context, build_dead_letter(&context, &nacked)).await;
                (shard, nacked, now, result)
            }
            .boxed(),
        );
    }

    fn on_write_finished(&mut self, (shard, nacked, sent_at, result): WriteResult) {
        match result {
            Ok(()) => {
                self.circuit.on_success();
                self.panicked_records.clear();
                self.context.on_work_succeeded(SubscriptionWork::WriteDeadLetters);
                Self::on_written(&shard, nacked);
            }
            Err(WriteFailure::Rejected(failure)) => Self::on_rejected(&shard, nacked, failure),
            Err(WriteFailure::Transient(kind, error)) => {
                self.circuit.on_failure(kind, sent_at, Instant::now());
                self.on_write_failed(&shard, nacked, error);
            }
            Err(WriteFailure::Panicked(panic)) => {
                let error = self.handle_panic(&shard, &nacked, panic);
                self.circuit.on_failure(FailureKind::Other, sent_at, Instant::now());
                self.on_write_failed(&shard, nacked, error);
            }
        }
        self.context.on_dead_letter_done();
    }

    /// Converts a panic in the user's dead-letter function to an error, so that the write is retried.
    ///
    /// Rethrows a fatal panic, as when the function has panicked for `MIN_OUTAGE_RECORDS` different records in a row.
    /// That ends this task, and with it the subscription (A15).
    fn handle_panic(&mut self, shard: &Shard, nacked: &NackedRecord, panic: PanicPayload) -> KinesisError {
        self.panicked_records.insert((shard.serial, nacked.record_id));
        let call = PanickedCall {
            shard: &nacked.shard,
            first: nacked.record.extended_sequence_number(),
            last: None,
            panics_for_every_record: self.panicked_records.len() >= MIN_OUTAGE_RECORDS,
        };
        let source = Box::<dyn Error + Send + Sync>::from(escape(&handle_panic(&self.context, call, panic).redacted()));
        KinesisError::DeadLetterFunction {
            stream: Arc::clone(&self.context.stream),
            shard: nacked.shard.clone(),
            sequence_number: nacked.record.sequence_number.clone(),
            source: source.into(),
        }
    }

    fn on_written(shard: &Shard, nacked: NackedRecord) {
        tracing::info!(
            shard = %nacked.shard, sequence_number = %nacked.record.sequence_number, attempts = nacked.attempts,
            rejected = nacked.is_rejected, reason = %nacked.reason.redacted().escape_debug(),
            "a record was given up and written as a dead letter"
        );
        shard.on_dead_letter_written(nacked.record_id, nacked.record.extended_sequence_number());
        shard.settle_given_up(nacked.record_id, nacked.settlement);
    }

    /// Handles a dead letter that the service will never accept. The record is nacked so that the subscription yields
    /// it in an error.
    fn on_rejected(shard: &Shard, nacked: NackedRecord, failure: ServiceFailure) {
        let refused = NackedRecord { dead_letter_error: Some(Box::new(failure)), ..nacked };
        if shard.nack(refused, Nack::DeadLetterRefused) == Disposition::Stale {
            shard.log_lost_records(1);
        }
    }

    /// Handles a dead-letter write that may succeed later: moves the record to the end of the dead-letter queue for a
    /// retry, and reports `error`. If the record's generation has ended, because its shard was lost or repositioned,
    /// the record is dropped instead, and `log_lost_records` logs it if a custom sink may have passed it.
    fn on_write_failed(&self, shard: &Shard, nacked: NackedRecord, error: KinesisError) {
        if shard.nack(nacked, Nack::DeadLetterFailed) == Disposition::Stale {
            shard.log_lost_records(1);
        } else {
            self.context.log_error("a dead letter was not written", &error);
            shard.report(error);
        }
    }
}
