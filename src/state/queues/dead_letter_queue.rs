//! Spent records, those that have used up their attempts, on their way to the dead-letter stream.
//!
//! Any thread may push a record, without a runtime: dropping a delivery may end up here.

use std::sync::Mutex;

use tokio::sync::{Notify, futures::Notified};

use crate::{
    state::queues::{events::NackedRecord, shard_queue::ShardQueue},
    types::id::ShardId,
    util::mutex::lock,
};

/// See the module. The shards bound it: it never holds more than their unsettled records.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterQueue {
    state: Mutex<DeadLetterQueueState>,
    notify: Notify,
}

#[derive(Debug, Default)]
struct DeadLetterQueueState {
    /// Ordered by arrival.
    waiting: ShardQueue<u64, NackedRecord>,
    last_sequence: u64,
    /// How many records were taken and are not [done](DeadLetterQueue::mark_done).
    in_flight: usize,
}

impl DeadLetterQueue {
    /// Queues a record and wakes the writer.
    pub(crate) fn push(&self, record: NackedRecord) {
        self.requeue(record);
        self.notify.notify_one();
    }

    /// Queues a record at the end and wakes no one: the writer calls this, and it looks at the queue afterwards.
    pub(crate) fn requeue(&self, record: NackedRecord) {
        let mut state = lock(&self.state);
        state.last_sequence += 1;
        let sequence = state.last_sequence;
        state.waiting.insert(sequence, record);
    }

    /// Takes the first record. The caller has to call [`done`](Self::mark_done) afterwards.
    pub(crate) fn take(&self) -> Option<NackedRecord> {
        let mut state = lock(&self.state);
        let record = state.waiting.pop_first()?;
        state.in_flight += 1;
        Some(record)
    }

    /// The outcome of a taken record is known: it is settled, queued here again, in the events, or dropped.
    pub(crate) fn mark_done(&self) {
        let mut state = lock(&self.state);
        state.in_flight = state.in_flight.saturating_sub(1);
    }

    /// Drops queued records of a shard that need no dead letter, because this generation and all before it are over.
    /// Returns how many.
    pub(crate) fn remove_stale(&self, shard: &ShardId, generation: u64) -> usize {
        // Dropping a record may wake a task, which must not happen under the lock.
        let stale = lock(&self.state).waiting.remove(shard, generation);
        stale.len()
    }

    /// Whether no record is queued.
    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.state).waiting.is_empty()
    }

    /// Whether no record is queued or being written, so that nothing more comes from here.
    pub(crate) fn is_idle(&self) -> bool {
        let state = lock(&self.state);
        state.waiting.is_empty() && state.in_flight == 0
    }

    /// Notified when a record is pushed.
    pub(crate) fn wait_for_push(&self) -> Notified<'_> {
        self.notify.notified()
    }
}
