//! The task that writes dead letters, and settles each record once its dead letter is stored. It runs whether or not
//! anyone polls the subscription.

use std::{collections::BTreeSet, error::Error, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{select, time::Instant};
use tracing::Instrument;

use crate::{
    dead_letters::{
        circuit::WriteCircuit,
        dead_letter::letter_of,
        destination::{Destination, WriteFailure},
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
const DOUBT_PAUSE: Duration = Duration::from_secs(1);

/// A finished write: the shard, the record, when it was sent, and its result.
type WriteResult = (Arc<Shard>, NackedRecord, Instant, Result<(), WriteFailure>);

/// See the module.
struct DeadLetterWriter {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    to: Destination,
    writes: FuturesUnordered<BoxFuture<'static, WriteResult>>,
    circuit: WriteCircuit,
    /// The records that have made the function panic since its last success, by the serial number of their shard.
    panicked: BTreeSet<(usize, RecordId)>,
}

/// Starts the task, if the subscription has a destination for dead letters. It ends with the subscription.
pub(crate) fn start(context: &Arc<SubscriptionContext>, shards: &Arc<Shards>) {
    let Some(to) = Destination::of(&context.settings.retries) else { return };
    let span = tracing::error_span!(
        "dead_letters", consumer = %context.consumer, stream = %context.stream, dead_letter = %to.name()
    );
    let task = DeadLetterWriter {
        context: Arc::clone(context),
        shards: Arc::clone(shards),
        to,
        writes: FuturesUnordered::new(),
        circuit: WriteCircuit::default(),
        panicked: BTreeSet::new(),
    };
    tokio::spawn(task.run().instrument(span));
}

impl DeadLetterWriter {
    async fn run(mut self) {
        let context = Arc::clone(&self.context);
        let _ends = FailSubscriptionOnDrop(Arc::clone(&context));
        loop {
            let retry_at = self.send();
            select! {
                biased;
                _ = context.lifecycle.wait_over() => return,
                Some(result) = self.writes.next() => self.settle(result),
                () = context.dead_letter_queue.wait_for_push() => {}
                () = sleep_until_some(retry_at) => {}
            }
        }
    }

    /// Sends all writes that are allowed now. Returns when to try again, if nothing else happens before.
    fn send(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let mut in_doubt = Vec::new();
        while self.writes.len() < self.circuit.allowed(now) {
            let Some(spent) = self.context.dead_letter_queue.take() else { break };
            let shard = self.shards.get(&spent.shard);
            match shard.map(|shard| (shard.dequeue(spent.record_id, Recipient::DeadLetterWriter, now), shard)) {
                Some((DeliveryDecision::Granted(..), shard))
                    if shard.has_dead_letter(&spent.record.extended_sequence_number()) =>
                {
                    shard.settle_given_up(spent.record_id, spent.settlement);
                    self.context.on_dead_letter_done();
                }
                Some((DeliveryDecision::Granted(..), shard)) => self.write(shard, spent, now),
                Some((DeliveryDecision::NotNow, _)) => in_doubt.push(spent),
                Some((
                    DeliveryDecision::Stale | DeliveryDecision::AlreadyAcked | DeliveryDecision::AckMarkMismatch,
                    _,
                ))
                | None => {
                    self.context.on_dead_letter_done();
                }
            }
        }
        let doubt = (!in_doubt.is_empty()).then(|| now + DOUBT_PAUSE);
        for spent in in_doubt {
            self.context.dead_letter_queue.requeue(spent);
            self.context.on_dead_letter_done();
        }
        if self.context.dead_letter_queue.is_idle() {
            // Those that failed are no longer due, for example because their shard moved.
            self.context.on_work_succeeded(SubscriptionWork::WriteDeadLetters);
        }
        let circuit = self.circuit.retry_at().filter(|at| *at > now && !self.context.dead_letter_queue.is_empty());
        circuit.or(doubt)
    }

    fn write(&self, shard: Arc<Shard>, spent: NackedRecord, now: Instant) {
        let (context, to) = (Arc::clone(&self.context), self.to.clone());
        self.writes.push(
            async move {
                let result = to.write(&context, letter_of(&context, &spent)).await;
                (shard, spent, now, result)
            }
            .boxed(),
        );
    }

    /// Handles the result of a write.
    fn settle(&mut self, (shard, spent, sent_at, result): WriteResult) {
        match result {
            Ok(()) => {
                self.circuit.succeeded();
                self.panicked.clear();
                self.context.on_work_succeeded(SubscriptionWork::WriteDeadLetters);
                Self::written(&shard, spent);
            }
            Err(WriteFailure::Rejected(failure)) => Self::refused(&shard, spent, failure),
            Err(WriteFailure::Transient(kind, error)) => {
                self.circuit.failed(kind, sent_at, Instant::now());
                self.unwritten(&shard, spent, error);
            }
            Err(WriteFailure::Panicked(panic)) => {
                let error = self.error_of_panic(&shard, &spent, panic);
                self.circuit.failed(FailureKind::Other, sent_at, Instant::now());
                self.unwritten(&shard, spent, error);
            }
        }
        self.context.on_dead_letter_done();
    }

    /// A panic that goes on ends this task, and so the subscription (A15).
    fn error_of_panic(&mut self, shard: &Shard, spent: &NackedRecord, panic: PanicPayload) -> KinesisError {
        self.panicked.insert((shard.serial, spent.record_id));
        let call = PanickedCall {
            shard: &spent.shard,
            first: spent.record.extended_sequence_number(),
            last: None,
            panics_for_every_record: self.panicked.len() as u64 >= MIN_OUTAGE_RECORDS,
        };
        let source = Box::<dyn Error + Send + Sync>::from(handle_panic(&self.context, call, panic).redacted());
        KinesisError::DeadLetterFunction {
            stream: Arc::clone(&self.context.stream),
            shard: spent.shard.clone(),
            sequence_number: spent.record.sequence_number.clone(),
            source: source.into(),
        }
    }

    fn written(shard: &Shard, spent: NackedRecord) {
        tracing::info!(
            shard = %spent.shard, sequence_number = %spent.record.sequence_number, attempts = spent.attempts,
            rejected = spent.is_rejected, reason = %spent.reason.redacted().escape_debug(),
            "a record was given up and written as a dead letter"
        );
        shard.on_dead_letter_written(spent.record_id, spent.record.extended_sequence_number());
        shard.settle_given_up(spent.record_id, spent.settlement);
    }

    /// The service will never accept this record, so the subscription's stream yields it as an error.
    fn refused(shard: &Shard, spent: NackedRecord, failure: ServiceFailure) {
        let (sequence_number, error) = (spent.record.extended_sequence_number(), failure.to_string());
        match shard.nack(NackedRecord { dead_letter_error: Some(Box::new(failure)), ..spent }, Nack::DeadLetterRefused)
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
    fn unwritten(&self, shard: &Shard, spent: NackedRecord, error: KinesisError) {
        if shard.nack(spent, Nack::DeadLetterFailed) == Disposition::Stale {
            shard.log_lost_records(1);
        } else {
            self.context.log_error("a dead letter was not written", &error);
            shard.report(error);
        }
    }
}
