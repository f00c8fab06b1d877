//! The task that writes dead letters, and settles each record once its dead letter is stored. It runs whether or not
//! anyone polls the subscription.

use std::{collections::BTreeSet, error::Error, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{select, time::Instant};
use tracing::Instrument;

use crate::{
    dead_letters::{
        circuit::WriteCircuit,
        dead_letter::build_dead_letter,
        destination::{DeadLetterDestination, WriteFailure},
    },
    error::{
        KinesisError,
        service::{FailureKind, ServiceFailure},
        work::SubscriptionWork,
    },
    state::{
        context::{FailSubscriptionOnDrop, SubscriptionContext},
        failures::{
            nack::{Disposition, Nack},
            panics::{PanicPayload, PanickedCall, handle_panic},
            streak::MIN_OUTAGE_RECORDS,
        },
        progress::tracker::RecordId,
        queues::events::NackedRecord,
        shard::{DeliveryDecision, Recipient, Shard, Shards},
    },
    util::timer::sleep_until_some,
};

/// How long to wait before looking again whether the lease of a queued record is valid.
const LEASE_RECHECK_DELAY: Duration = Duration::from_secs(1);

/// A finished write: the shard, the record, when it was sent, and its result.
type WriteResult = (Arc<Shard>, NackedRecord, Instant, Result<(), WriteFailure>);

/// See the module.
struct DeadLetterWriter {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    destination: DeadLetterDestination,
    in_flight: FuturesUnordered<BoxFuture<'static, WriteResult>>,
    circuit: WriteCircuit,
    /// The records that have made the function panic since its last success, by the serial number of their shard.
    panicked_records: BTreeSet<(usize, RecordId)>,
}

/// Starts the task, if the subscription has a destination for dead letters. It ends with the subscription.
pub(crate) fn start(context: &Arc<SubscriptionContext>, shards: &Arc<Shards>) {
    let Some(destination) = DeadLetterDestination::from_settings(&context.settings.retries) else { return };
    let span = tracing::error_span!(
        "dead_letters", consumer = %context.consumer, stream = %context.stream, dead_letter = %destination.name()
    );
    let task = DeadLetterWriter {
        context: Arc::clone(context),
        shards: Arc::clone(shards),
        destination,
        in_flight: FuturesUnordered::new(),
        circuit: WriteCircuit::default(),
        panicked_records: BTreeSet::new(),
    };
    tokio::spawn(task.run().instrument(span));
}

impl DeadLetterWriter {
    async fn run(mut self) {
        let context = Arc::clone(&self.context);
        let _end_guard = FailSubscriptionOnDrop(Arc::clone(&context));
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

    /// Sends all writes that are allowed now. Returns when to try again, if nothing else happens before.
    fn start_writes(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let mut deferred = Vec::new();
        while self.in_flight.len() < self.circuit.concurrency_limit(now) {
            let Some(nacked) = self.context.dead_letter_queue.take() else { break };
            let shard = self.shards.get(&nacked.shard);
            match shard.map(|shard| (shard.dequeue(nacked.record_id, Recipient::DeadLetterWriter, now), shard)) {
                Some((DeliveryDecision::Granted(..), shard))
                    if shard.has_dead_letter(&nacked.record.extended_sequence_number()) =>
                {
                    shard.settle_given_up(nacked.record_id, nacked.settlement);
                    self.context.on_dead_letter_done();
                }
                Some((DeliveryDecision::Granted(..), shard)) => self.start_write(shard, nacked, now),
                Some((DeliveryDecision::NotNow, _)) => deferred.push(nacked),
                Some((
                    DeliveryDecision::Stale | DeliveryDecision::AlreadyAcked | DeliveryDecision::AckMarkMismatch,
                    _,
                ))
                | None => {
                    self.context.on_dead_letter_done();
                }
            }
        }
        let recheck_at = (!deferred.is_empty()).then(|| now + LEASE_RECHECK_DELAY);
        for nacked in deferred {
            self.context.dead_letter_queue.requeue(nacked);
            self.context.on_dead_letter_done();
        }
        if self.context.dead_letter_queue.is_idle() {
            // Those that failed are no longer due, for example because their shard moved.
            self.context.on_work_succeeded(SubscriptionWork::WriteDeadLetters);
        }
        let circuit_retry_at =
            self.circuit.retry_at().filter(|at| *at > now && !self.context.dead_letter_queue.is_empty());
        circuit_retry_at.or(recheck_at)
    }

    fn start_write(&self, shard: Arc<Shard>, nacked: NackedRecord, now: Instant) {
        let (context, destination) = (Arc::clone(&self.context), self.destination.clone());
        self.in_flight.push(
            async move {
                let result = destination.write(&context, build_dead_letter(&context, &nacked)).await;
                (shard, nacked, now, result)
            }
            .boxed(),
        );
    }

    /// Handles the result of a write.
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

    /// A panic that goes on ends this task, and so the subscription (A15).
    fn handle_panic(&mut self, shard: &Shard, nacked: &NackedRecord, panic: PanicPayload) -> KinesisError {
        self.panicked_records.insert((shard.serial, nacked.record_id));
        let call = PanickedCall {
            shard: &nacked.shard,
            first: nacked.record.extended_sequence_number(),
            last: None,
            panics_for_every_record: self.panicked_records.len() as u64 >= MIN_OUTAGE_RECORDS,
        };
        let source = Box::<dyn Error + Send + Sync>::from(handle_panic(&self.context, call, panic).redacted());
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

    /// The service will never accept this record, so the subscription's stream yields it as an error.
    fn on_rejected(shard: &Shard, nacked: NackedRecord, failure: ServiceFailure) {
        let (sequence_number, error) = (nacked.record.extended_sequence_number(), failure.to_string());
        match shard.nack(NackedRecord { dead_letter_error: Some(Box::new(failure)), ..nacked }, Nack::DeadLetterRefused)
        {
            Disposition::Stale => shard.log_lost_records(1),
            // Under `reliable`, `handle` or a sink that stores positions, the record stays unsettled (L12, Z7).
            Disposition::Error if !shard.context.keeps_error_records_unsettled() => tracing::error!(
                shard = %shard.id, %sequence_number, %error,
                "a record cannot become a dead letter and is skipped: only the error of the stream carries it"
            ),
            _ => {}
        }
    }

    /// The record goes to the end of the queue, to be retried.
    fn on_write_failed(&self, shard: &Shard, nacked: NackedRecord, error: KinesisError) {
        if shard.nack(nacked, Nack::DeadLetterFailed) == Disposition::Stale {
            shard.log_lost_records(1);
        } else {
            self.context.log_error("a dead letter was not written", &error);
            shard.report(error);
        }
    }
}
