//! The queue of given-up records that are waiting to be written as dead letters.
//!
//! Any thread may push a record, even without a runtime, because dropping a delivery can push its record.

use std::sync::Mutex;

use tokio::sync::{Notify, futures::Notified};

use crate::{
    engine::state::queues::{events::NackedRecord, shard_queue::ShardQueue},
    types::id::ShardId,
    util::mutex::lock,
};

/// A FIFO queue of records for the dead-letter writer. It needs no limit itself: every queued record is unsettled, and
/// each shard limits its unsettled records.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterQueue {
    state: Mutex<DeadLetterQueueState>,
    notify: Notify,
}

#[derive(Debug, Default)]
struct DeadLetterQueueState {
    /// The queued records, in order of arrival.
    waiting: ShardQueue<u64, NackedRecord>,
    last_sequence: u64,
    /// The number of records that were taken and are not yet [marked done](DeadLetterQueue::mark_done).
    in_flight: usize,
}

impl DeadLetterQueue {
    /// Queues a record and wakes the writer.
    pub(crate) fn push(&self, record: NackedRecord) {
        self.requeue(record);
        self.notify.notify_one();
    }

    /// Adds a record to the back of the queue without waking the writer. The writer calls this itself, and checks the
    /// queue afterwards.
    pub(crate) fn requeue(&self, record: NackedRecord) {
        let mut state = lock(&self.state);
        state.last_sequence += 1;
        let sequence = state.last_sequence;
        state.waiting.insert(sequence, record);
    }

    /// Takes the oldest record that waits to be written as a dead letter, or returns `None` if the queue is empty. The
    /// caller must call [`mark_done`](Self::mark_done) once it has finished with the record.
    pub(crate) fn take(&self) -> Option<NackedRecord> {
        let mut state = lock(&self.state);
        let record = state.waiting.pop_first()?;
        state.in_flight += 1;
        Some(record)
    }

    /// Marks a record from [`take`](Self::take) as finished: it was settled, requeued, passed to the stream's events,
    /// or dropped.
    pub(crate) fn mark_done(&self) {
        let mut state = lock(&self.state);
        state.in_flight = state.in_flight.saturating_sub(1);
    }

    /// Drops the queued records of `shard` from `generation` and all earlier generations. These generations have ended,
    /// so the records need no dead letter. Returns the number of records dropped.
    pub(crate) fn remove_stale(&self, shard: &ShardId, generation: u64) -> usize {
        // Dropping a record may wake a task, which must not happen under the lock.
        let stale = lock(&self.state).waiting.remove(shard, generation);
        stale.len()
    }

    /// Returns whether no record is queued. Records may still be in the process of being written.
    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.state).waiting.is_empty()
    }

    /// Returns whether no record is queued or being written, so that the writer can produce no further event.
    pub(crate) fn is_idle(&self) -> bool {
        let state = lock(&self.state);
        state.waiting.is_empty() && state.in_flight == 0
    }

    /// Returns a future that completes when a record is pushed.
    pub(crate) fn wait_for_push(&self) -> Notified<'_> {
        self.notify.notified()
    }
}
