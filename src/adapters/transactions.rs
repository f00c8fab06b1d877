//! A sink of the library that writes each batch and its position in one transaction (Z6), without its database.
//!
//! It is `in_order` with a handler that knows what each [`Fault`] means for a batch.

use std::{
    collections::{BTreeSet, HashMap},
    fmt::Display,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, Stream};
use tokio::time::Instant;

use super::{batch::Batch, batch_failures::BatchFailures, delivery_stream_ext::DeliveryStreamExt};
use crate::{
    config::{
        position_sink::{OwnSink, PositionSink},
        redelivery::Reason,
    },
    delivery::{
        Delivery,
        holder::{Assignment, ShardHandle},
    },
    error::KinesisError,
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
    /// The same, but only a person can end the failure.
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
        Fault::Slow if is_alone => Remedy::Wait,
        Fault::Row if is_alone => Remedy::Reject,
        Fault::Slow | Fault::Row | Fault::Unknown => Remedy::Halve,
        Fault::Setup if has_written => Remedy::Escalate,
        Fault::Denied => Remedy::Escalate,
        Fault::Setup | Fault::Broken => Remedy::End,
        Fault::Stale => Remedy::Rewind,
    }
}

/// The work of one transaction.
pub(crate) struct Unit<T> {
    batch: Arc<Batch<T>>,
    pub(crate) shard: ShardHandle,
    /// The position to store with the rows.
    pub(crate) to: SinkPosition,
    /// The last position that was committed in this generation.
    pub(crate) committed: Option<SinkPosition>,
}

impl<T> Unit<T> {
    /// The rows that a sink with this position lacks. There are none after a commit whose response was lost.
    pub(crate) fn rows(&self, stored: Option<&SinkPosition>) -> Result<&[Delivery<T>], Failed> {
        if self.committed.as_ref().is_some_and(|committed| stored.is_none_or(|stored| !stored.covers(committed))) {
            return Err(Fault::Stale.because("the sink has lost committed transactions, as in a failover"));
        }
        let (all, missing) = (self.batch.deliveries(), self.batch.not_in_sink(stored).count());
        Ok(&all[all.len() - missing..])
    }
}

/// What is remembered of one generation of a shard.
struct ShardWrites {
    shard: ShardHandle,
    committed: Option<SinkPosition>,
    needs_person: Option<Escalation>,
}

/// Failures since the last success of a shard that only a person can end.
struct Escalation {
    since: Instant,
    /// When the stream was told last, or the first failure.
    told_at: Instant,
    failures: u32,
}

#[derive(Default)]
struct Writes {
    /// By serial number.
    shards: HashMap<usize, ShardWrites>,
    streams: BTreeSet<Arc<str>>,
    has_written: bool,
    /// It is returned even if a step of the pipeline drops errors.
    ended_by: Option<KinesisError>,
}

impl Writes {
    fn of(&mut self, shard: &ShardHandle) -> &mut ShardWrites {
        let new = || ShardWrites { shard: shard.clone(), committed: None, needs_person: None };
        if !self.shards.get(&shard.key().shard).is_some_and(|known| known.shard.shares_generation(shard)) {
            self.shards.retain(|_, known| known.shard.assignment() != Assignment::Revoked);
            self.streams.insert(Arc::clone(shard.stream()));
        }
        self.shards.entry(shard.key().shard).or_insert_with(new)
    }

    /// The work for a batch, or the answer if it gets no transaction.
    fn begin<T>(&mut self, batch: Arc<Batch<T>>, own: &OwnSink) -> Result<Unit<T>, BatchFailures> {
        let shard = batch.iter().next().ok_or_else(BatchFailures::none)?.handle().clone();
        let is_resumed = matches!(&shard.settings().position_sink, PositionSink::Own(sink) if sink == own);
        if !is_resumed && !shard.is_ephemeral() {
            let problem = "the sink has not claimed their shard; subscribe to `sink.resume(..)`";
            self.end(&shard, KinesisError::invalid("items", problem));
        }
        if let Some(error) = &self.ended_by {
            return Err(BatchFailures::unavailable(error));
        }
        let to = batch.sink_positions().pop().ok_or_else(|| BatchFailures::unavailable("the batch has no position"))?;
        let committed = self.of(&shard).committed.clone();
        Ok(Unit { batch, shard, to, committed })
    }

    fn succeeded(&mut self, shard: &ShardHandle, to: SinkPosition) {
        self.has_written = true;
        let writes = self.of(shard);
        (writes.committed, writes.needs_person) = (Some(to), None);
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
            Remedy::Escalate => self.of(shard).escalate(&reason, Instant::now()),
            Remedy::Rewind => {
                tracing::warn!(stream = %shard.stream(), shard = %shard.id(), %reason, "the shard is claimed again");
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

impl ShardWrites {
    /// Counts by shard, because the others may write to tables that are in order.
    fn escalate(&mut self, reason: &Reason, now: Instant) {
        let failing = self.needs_person.get_or_insert(Escalation { since: now, told_at: now, failures: 0 });
        failing.failures = failing.failures.saturating_add(1);
        if now >= failing.told_at + self.shard.settings().patience {
            failing.told_at = now;
            self.shard.report_lasting(now - failing.since, failing.failures, reason);
        }
    }
}

/// Writes the items in batches of at most `size`, up to `n` shards at a time, until their stream ends.
pub(crate) async fn write_all<T, E, Fut>(
    items: impl Stream<Item = Result<Delivery<T>, E>> + Send,
    own: &OwnSink,
    (size, n): (usize, usize),
    mut transact: impl FnMut(Unit<T>) -> Fut + Send,
) -> Result<(), E>
where
    T: Send + Sync,
    E: From<KinesisError> + Send,
    Fut: Future<Output = Result<(), Failed>>,
{
    let writes = &Mutex::new(Writes::default());
    let handler = move |batch: Arc<Batch<T>>| {
        let unit = lock(writes).begin(Arc::clone(&batch), own);
        let (shard, to, transaction) = match unit {
            Ok(unit) => (unit.shard.clone(), unit.to.clone(), transact(unit)),
            Err(answer) => return std::future::ready(Ok(answer)).left_future(),
        };
        let answer = move |outcome| match outcome {
            Ok(()) => {
                lock(writes).succeeded(&shard, to);
                Ok(BatchFailures::none())
            }
            Err(failed) => lock(writes).failed(&batch, &shard, failed),
        };
        transaction.map(answer).right_future()
    };
    let written = items.batches(size)?.of_own_sink().process(n, handler).in_order().await;
    let Writes { streams, ended_by, .. } = std::mem::take(&mut *lock(writes));
    ended_by.map_or(written, |error| Err(error.into()))?;
    Ok(own.completion(&streams).await?)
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
            (Fault::Slow, [Halve, Wait, Halve]),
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
