//! A sink of the library that writes each batch and its position in one transaction (Z6), without its database.
//!
//! It is `in_order` with a handler that knows what each [`Fault`] means for a batch.

use std::{
    collections::{BTreeMap, HashMap},
    fmt::Display,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, Stream};

use super::{batch::Batch, batch_failures::BatchFailures, delivery_stream_ext::DeliveryStreamExt};
use crate::{
    config::{
        position_sink::{FinalReport, OwnSink, PositionSink, ReadKey},
        redelivery::Reason,
    },
    delivery::{
        Delivery,
        holder::{Assignment, ShardHandle},
    },
    error::KinesisError,
    position::resume::SinkKey,
    types::sink_position::SinkPosition,
    util::mutex::lock,
};

/// Why a transaction failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The database is unavailable. The transaction may have taken effect.
    Outage,
    /// The rows took too long. The transaction may have taken effect.
    Slow,
    /// The database refuses a row, and would do so again.
    Row,
    /// The user's function failed, for a reason that may lie in a row.
    Unknown,
    /// The credentials are missing or are not accepted.
    Denied,
    /// The schema or a permission does not fit the statements.
    Setup,
    /// The transaction was not atomic, so no other may follow.
    Broken,
    /// The position or the claim is not as this instance left it.
    Stale,
}

/// A fault, and its reason for dead letters and the log.
#[derive(Clone, Debug)]
pub(crate) struct Failed {
    pub(crate) fault: Fault,
    pub(crate) reason: Reason,
}

impl Fault {
    pub(crate) fn because(self, reason: impl Display) -> Failed {
        Failed { fault: self, reason: Reason::because(reason) }
    }
}

/// What becomes of a batch whose transaction failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    /// Another transaction follows, and no attempt is spent.
    Wait,
    /// Another transaction follows, but only an operator can end the failure.
    Escalate,
    /// It is halved. A single record spends an attempt.
    Halve,
    Reject,
    /// The shard is claimed and read again.
    Rewind,
    End,
}

/// `is_alone`: the batch is one record. `has_written`: any transaction has succeeded.
fn remedy(fault: Fault, is_alone: bool, has_written: bool) -> Remedy {
    match fault {
        Fault::Outage => Remedy::Wait,
        Fault::Slow if is_alone => Remedy::Escalate,
        Fault::Row if is_alone => Remedy::Reject,
        Fault::Slow | Fault::Row | Fault::Unknown => Remedy::Halve,
        Fault::Setup if has_written => Remedy::Escalate,
        Fault::Denied => Remedy::Escalate,
        Fault::Setup | Fault::Broken => Remedy::End,
        Fault::Stale => Remedy::Rewind,
    }
}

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

#[derive(Default)]
struct Writes {
    /// By the serial number of the shard: one generation, and the last position that it has committed.
    shards: HashMap<usize, (ShardHandle, Option<SinkPosition>)>,
    /// The subscriptions of the items.
    reads: BTreeMap<ReadKey, Option<FinalReport>>,
    has_written: bool,
    /// It is returned even if a step of the pipeline drops errors.
    ended_by: Option<KinesisError>,
}

impl Writes {
    /// The work for a batch, or the answer if it gets no transaction.
    fn begin<T>(&mut self, batch: Arc<Batch<T>>, own: &OwnSink) -> Result<BatchWrite<T>, BatchFailures> {
        let shard = batch.iter().next().ok_or_else(BatchFailures::none)?.handle().clone();
        let is_resumed = matches!(&shard.settings().position_sink, PositionSink::Own(sink) if sink == own);
        if !is_resumed && !shard.is_ephemeral() {
            let problem = "the sink has not claimed their shard; subscribe to `sink.resume(..)`";
            self.end(&shard, KinesisError::invalid("items", problem));
        }
        if let Some(error) = &self.ended_by {
            return Err(BatchFailures::unavailable(error));
        }
        let is_trial = batch.is_trial;
        let to = if is_trial { batch.iter().next().map(Delivery::own_position) } else { batch.sink_positions().pop() };
        let to = to.ok_or_else(|| BatchFailures::unavailable("the batch has no position"))?;
        let committed = self.of(&shard).cloned().unwrap_or_else(|| {
            let SinkKey { consumer, stream, .. } = shard.sink_key();
            self.reads.entry([consumer, stream]).or_insert_with_key(|key| own.take(key));
            self.shards.retain(|_, (known, _)| known.assignment() != Assignment::Revoked);
            self.shards.insert(shard.key().shard, (shard.clone(), None));
            None
        });
        Ok(BatchWrite { batch, shard, to, committed, is_trial })
    }

    fn of(&mut self, shard: &ShardHandle) -> Option<&mut Option<SinkPosition>> {
        let (known, committed) = self.shards.get_mut(&shard.key().shard)?;
        known.shares_generation(shard).then_some(committed)
    }

    fn succeeded(&mut self, shard: &ShardHandle, to: SinkPosition) {
        self.has_written = true;
        shard.committed(&to);
        if let Some(committed) = self.of(shard) {
            *committed = Some(to);
        }
    }

    /// The answer of the handler.
    fn failed<T>(&mut self, batch: &Batch<T>, shard: &ShardHandle, failed: Failed) -> Result<BatchFailures, Reason> {
        let Failed { fault, reason } = failed;
        let is_alone = batch.iter().all(|part| part.handle().key() == shard.key());
        match remedy(fault, is_alone, self.has_written) {
            Remedy::Halve => return Err(reason),
            Remedy::Reject => {
                let mut rejected = BatchFailures::none();
                (0..batch.len()).for_each(|part| rejected.reject(part, &reason));
                return Ok(rejected);
            }
            Remedy::Wait => {}
            Remedy::Escalate => shard.sink_denied(&reason),
            Remedy::Rewind => {
                tracing::warn!(stream = %shard.stream(), shard = %shard.id(), %reason, "the shard is claimed again");
                shard.call_failed(&reason);
                shard.rewind();
            }
            Remedy::End => self.end(shard, KinesisError::invalid("sink", reason.to_string())),
        }
        Ok(BatchFailures::unavailable(reason))
    }

    fn end(&mut self, shard: &ShardHandle, error: KinesisError) {
        shard.fail(error.clone());
        self.ended_by.get_or_insert(error);
    }
}

/// Writes the items in batches of at most `size`, up to `n` shards at a time, until their stream ends.
pub(crate) async fn write_all<T, E, Fut>(
    items: impl Stream<Item = Result<Delivery<T>, E>> + Send,
    own: &OwnSink,
    (size, n): (usize, usize),
    mut transact: impl FnMut(BatchWrite<T>) -> Fut + Send,
) -> Result<(), E>
where
    T: Send + Sync,
    E: From<KinesisError> + Send,
    Fut: Future<Output = Result<(), Failed>>,
{
    let writes = &Mutex::new(Writes::default());
    let handler = move |batch: Arc<Batch<T>>| {
        let write = lock(writes).begin(Arc::clone(&batch), own);
        let (shard, to, transaction) = match write {
            Ok(write) => (write.shard.clone(), write.to.clone(), transact(write)),
            Err(answer) => return std::future::ready(Ok(answer)).left_future(),
        };
        let answer = move |outcome| match outcome {
            Ok(()) if batch.is_trial => Ok(BatchFailures::none()),
            Err(Failed { reason, .. }) if batch.is_trial => Err(reason),
            Ok(()) => {
                lock(writes).succeeded(&shard, to);
                Ok(BatchFailures::none())
            }
            Err(failed) => lock(writes).failed(&batch, &shard, failed),
        };
        transaction.map(answer).right_future()
    };
    let written = items.batches(size)?.of_own_sink().process(n, handler).in_order().with_trials().await;
    let Writes { reads, ended_by, .. } = std::mem::take(&mut *lock(writes));
    let completion = own.completion(reads.into_values().flatten().collect());
    ended_by.map_or(written, |error| Err(error.into()))?;
    Ok(completion.await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z6
    #[test]
    fn only_a_fault_of_a_row_costs_a_record_anything() {
        use Remedy::{End, Escalate, Halve, Reject, Rewind, Wait};
        // For many records, for one, and for many before the first success.
        let table = [
            (Fault::Outage, [Wait, Wait, Wait]),
            (Fault::Slow, [Halve, Escalate, Halve]),
            (Fault::Row, [Halve, Reject, Halve]),
            (Fault::Unknown, [Halve, Halve, Halve]),
            (Fault::Denied, [Escalate, Escalate, Escalate]),
            (Fault::Setup, [Escalate, Escalate, End]),
            (Fault::Broken, [End, End, End]),
            (Fault::Stale, [Rewind, Rewind, Rewind]),
        ];
        for (fault, remedies) in table {
            let cases = [(false, true), (true, true), (false, false)];
            assert_eq!(
                cases.map(|(is_alone, has_written)| remedy(fault, is_alone, has_written)),
                remedies,
                "{fault:?}"
            );
        }
    }
}
