//! The loop of a [`DatabaseSink`](crate::DatabaseSink), without its database: each batch and its position are written
//! in one transaction (Z6).
//!
//! The loop is `in_order` with a handler that carries out what [`remedy`] decides, within the limits of a [`Throttle`].

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex},
};

use futures::{FutureExt, Stream};
use tokio::time::Instant;

use super::{
    blame::{EarlierFailures, Failed, Fault, Remedy, ShardFailures, Signs, Try, remedy},
    throttle::Throttle,
};
use crate::{
    adapters::{
        batches::batch::Batch,
        calls::handler_error::FailureClass,
        delivery_stream_ext::DeliveryStreamExt,
        process::{
            batch_failures::{BatchFailures, HandlerResponse},
            sub_batches::WriteLimits,
        },
    },
    config::{
        position_sink::{BuiltInSink, FinalReportFn, PositionSink, ReadKey},
        redelivery::NackReason,
    },
    delivery::{
        Delivery,
        step::{Assignment, Nack, ShardHandle},
    },
    error::KinesisError,
    position::resume::SinkKey,
    types::sink_position::SinkPosition,
    util::mutex::lock,
};

/// The log target that users' filters name. A target stays when its module moves.
const LOG_TARGET: &str = "kinesis_stream::adapters::transactions";

const LOSES_CONNECTION: &str = "the connection is lost each time that one record is written, so that may exceed a \
                                limit of the server, such as max_allowed_packet";

/// The work of one transaction.
pub(crate) struct BatchWrite<T> {
    batch: Arc<Batch<T>>,
    pub(crate) shard: ShardHandle,
    /// The position to store with the rows.
    pub(crate) to: SinkPosition,
    /// The last position that was committed in this generation.
    pub(crate) committed: Option<SinkPosition>,
    /// Write the rows and roll them back: the transaction only shows whether the function works (B3).
    pub(crate) is_trial: bool,
}

impl<T> BatchWrite<T> {
    /// The rows that a sink with this position lacks. There are none after a commit whose response was lost.
    pub(crate) fn rows(&self, stored: Option<&SinkPosition>) -> Result<&[Delivery<T>], Failed> {
        if self.committed.as_ref().is_some_and(|committed| stored.is_none_or(|stored| !stored.covers(committed))) {
            return Err(Fault::Stale.because("the sink has lost committed transactions, as in a failover"));
        }
        let (all, missing) = (self.batch.deliveries(), self.batch.not_in_sink(stored).count());
        Ok(&all[all.len() - missing..])
    }
}

/// Why the work of a transaction is not done.
pub(crate) struct FailedWrite {
    failed: Failed,
    reached: Reached,
}

/// How far a transaction has come that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reached {
    Nothing,
    /// The database has begun it and locked the row.
    Lock,
    /// After that, the user's function has lost the connection.
    Disconnect,
}

impl Reached {
    pub(crate) fn with(self, failed: Failed) -> FailedWrite {
        FailedWrite { failed, reached: self }
    }
}

/// What the sink knows of one generation of a shard.
struct ShardWrites {
    shard: ShardHandle,
    /// The last position that the sink has committed.
    committed: Option<SinkPosition>,
    failures: ShardFailures,
}

struct Writes {
    /// By the serial number of the shard.
    shards: HashMap<usize, ShardWrites>,
    /// The subscriptions of the items.
    reads: BTreeMap<ReadKey, Option<FinalReportFn>>,
    /// How many transactions have begun, and the number of the last one of those that have succeeded.
    begun: u64,
    last_success: u64,
    throttle: Throttle,
    /// A copy of the limits of the throttle, which `process` reads.
    limits: Arc<Mutex<WriteLimits>>,
    /// The faults whose remedy was logged.
    advised: Vec<Fault>,
    /// The error that ended the writes, which is returned even if a step of the pipeline drops errors.
    ended_by: Option<KinesisError>,
}

impl Writes {
    fn new(limits: WriteLimits) -> Self {
        Self {
            shards: HashMap::new(),
            reads: BTreeMap::new(),
            begun: 0,
            last_success: 0,
            throttle: Throttle::new(limits),
            limits: Arc::new(Mutex::new(limits)),
            advised: Vec::new(),
            ended_by: None,
        }
    }

    /// The work for a batch, or the answer if it gets no transaction.
    fn begin<T>(&mut self, batch: Arc<Batch<T>>, own: &BuiltInSink) -> Result<(BatchWrite<T>, Try), BatchFailures> {
        let shard = batch.iter().next().ok_or_else(BatchFailures::none)?.handle().clone();
        let is_resumed = matches!(&shard.settings().position_sink, PositionSink::BuiltIn(sink) if sink == own);
        if !is_resumed && !shard.is_ephemeral() {
            let problem = "the sink has not claimed their shard; subscribe to `sink.resume(..)`";
            self.end(&shard, KinesisError::invalid("items", problem));
        }
        if let Some(error) = &self.ended_by {
            return Err(BatchFailures::unavailable(error));
        }
        let is_trial = batch.is_trial;
        let to =
            if is_trial { batch.iter().next().map(Delivery::unchecked_position) } else { batch.sink_positions().pop() };
        let to = to.ok_or_else(|| BatchFailures::unavailable("the batch has no position"))?;
        let known = self.of(&shard).map(|known| known.committed.clone());
        let committed = known.unwrap_or_else(|| {
            let SinkKey { consumer, stream, .. } = shard.sink_key();
            self.reads.entry([consumer, stream]).or_insert_with_key(|key| own.take_bounded_read(key));
            self.shards.retain(|_, known| known.shard.assignment() != Assignment::Revoked);
            let new = ShardWrites { shard: shard.clone(), committed: None, failures: ShardFailures::default() };
            self.shards.insert(shard.key().shard, new);
            None
        });
        self.begun += 1;
        let (first, last) = (shard.key(), batch.deliveries().last().map_or(&shard, Delivery::handle).key());
        let this = Try { number: self.begun, first, last, last_success: self.last_success };
        Ok((BatchWrite { batch, shard, to, committed, is_trial }, this))
    }

    fn of(&mut self, shard: &ShardHandle) -> Option<&mut ShardWrites> {
        self.shards.get_mut(&shard.key().shard).filter(|known| known.shard.shares_generation(shard))
    }

    /// Notes a success. A trial has stored no position.
    fn succeeded(&mut self, shard: &ShardHandle, this: &Try, stored: Option<SinkPosition>) {
        self.last_success = self.last_success.max(this.number);
        self.throttle.succeeded(Instant::now());
        *lock(&self.limits) = self.throttle.limits();
        if let Some(to) = &stored {
            shard.on_sink_commit(to);
        }
        match self.of(shard) {
            Some(known) if stored.is_some() => known.committed = stored,
            Some(known) => known.failures.trial_succeeded(),
            None => {}
        }
    }

    /// The answer of the handler, for a batch of this many items.
    fn failed(
        &mut self,
        shard: &ShardHandle,
        this: &Try,
        items: usize,
        FailedWrite { failed, reached }: FailedWrite,
    ) -> Result<HandlerResponse, NackReason> {
        let (mut fault, mut reason, begun) = (failed.fault, failed.reason(), self.begun);
        // A refusal shows nothing, so it must not restart the count of the batch's failures.
        if let Fault::Overloaded(retry_after) = fault {
            return Ok(HandlerResponse::Failed(FailureClass::Overloaded(retry_after), reason));
        }
        if fault == Fault::Rejected && !shard.settings().retries.has_dead_letters() {
            fault = Fault::Unknown;
        }
        if fault == Fault::Conflict {
            self.throttle.conflicted(this.number, begun, Instant::now());
            *lock(&self.limits) = self.throttle.limits();
        }
        self.advise(shard, fault, &reason);
        let known = self.of(shard).map(|known| known.failures.failed(this, fault, reached != Reached::Nothing, begun));
        let history = known.unwrap_or(EarlierFailures::FIRST);
        let has_max_attempts = shard.settings().retries.max_attempts.is_some();
        let (is_alone, has_written) = (this.first == this.last, self.last_success > 0);
        if fault == Fault::Outage && reached == Reached::Disconnect && is_alone && history.is_no_outage() {
            fault = Fault::TooLarge;
            reason = NackReason::from_message(format!("{LOSES_CONNECTION}: {reason}"));
        }
        let trial = match remedy(fault, Signs { is_alone, history, has_written, has_max_attempts }) {
            Remedy::Halve if fault == Fault::Panicked => {
                return Ok(HandlerResponse::Failed(FailureClass::Nack(Nack::Panicked), reason));
            }
            Remedy::Halve => return Err(reason),
            Remedy::Reject => {
                shard.on_sink_success();
                let mut rejected = BatchFailures::none();
                (0..items).for_each(|part| rejected.reject(part, &reason));
                return Ok(rejected.into());
            }
            Remedy::Again => {
                shard.on_call_failure(&reason);
                return Ok(HandlerResponse::RetryNow);
            }
            Remedy::Wait(trial) => trial,
            Remedy::Escalate(trial) => {
                shard.on_sink_denied(&reason);
                trial
            }
            Remedy::Rewind => {
                tracing::warn!(
                    target: LOG_TARGET, stream = %shard.stream(), shard = %shard.id(), %reason,
                    "the shard is claimed again"
                );
                shard.on_call_failure(&reason);
                shard.rewind();
                None
            }
            Remedy::End => {
                self.end(shard, KinesisError::invalid("sink", reason.redacted()));
                None
            }
        };
        Ok(HandlerResponse::Settle(BatchFailures::unavailable(&reason), trial))
    }

    /// Logs the remedy, once, of a fault that slows the sink down and loses nothing.
    fn advise(&mut self, shard: &ShardHandle, fault: Fault, reason: &NackReason) {
        let message = match fault {
            Fault::Conflict => {
                "transactions conflict, so the sink writes fewer shards and rows at once: sort the rows of each \
                 statement by key, or set max_connections(1)"
            }
            Fault::KeyTwice => {
                "a statement meets several rows where it expects one, so the sink halves its batches: give an upsert \
                 each key once, as with DISTINCT ON"
            }
            _ => return,
        };
        if !self.advised.contains(&fault) {
            self.advised.push(fault);
            tracing::warn!(target: LOG_TARGET, stream = %shard.stream(), error = %reason.redacted(), "{message}");
        }
    }

    fn end(&mut self, shard: &ShardHandle, error: KinesisError) {
        shard.fail(error.clone());
        self.ended_by.get_or_insert(error);
    }
}

/// Writes the items in batches of at most `size`, up to `n` shards at a time, until their stream ends.
pub(crate) async fn write_all<T, E, Fut>(
    items: impl Stream<Item = Result<Delivery<T>, E>> + Send,
    own: &BuiltInSink,
    (size, n): (usize, usize),
    mut transact: impl FnMut(BatchWrite<T>) -> Fut + Send,
) -> Result<(), E>
where
    T: Send + Sync,
    E: From<KinesisError> + Send,
    Fut: Future<Output = Result<(), FailedWrite>>,
{
    let writes = &Mutex::new(Writes::new(WriteLimits { max_shards: n, max_items: size }));
    let limits = Arc::clone(&lock(writes).limits);
    let handler = move |batch: Arc<Batch<T>>| {
        let (items, is_trial) = (batch.len(), batch.is_trial);
        let begun = lock(writes).begin(batch, own);
        let (shard, to, this, transaction) = match begun {
            Ok((write, this)) => (write.shard.clone(), write.to.clone(), this, transact(write)),
            Err(answer) => return std::future::ready(Ok(answer.into())).left_future(),
        };
        let answer = move |outcome: Result<(), FailedWrite>| match outcome {
            Ok(()) => {
                lock(writes).succeeded(&shard, &this, (!is_trial).then_some(to));
                Ok(BatchFailures::none().into())
            }
            Err(failed) if !is_trial => lock(writes).failed(&shard, &this, items, failed),
            Err(FailedWrite { failed, .. }) if failed.fault.may_be_of_row() => Err(failed.reason()),
            Err(FailedWrite { failed, .. }) => Ok(BatchFailures::unavailable(failed.reason()).into()),
        };
        transaction.map(answer).right_future()
    };
    let written = items.batches(size)?.process_for_builtin_sink(limits, handler).await;
    let (reads, ended_by) = {
        let mut writes = lock(writes);
        (std::mem::take(&mut writes.reads), writes.ended_by.take())
    };
    let completion = own.completion(reads.into_values().flatten().collect());
    ended_by.map_or(written, |error| Err(error.into()))?;
    Ok(completion.await?)
}
