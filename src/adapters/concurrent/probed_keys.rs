//! Keeps the future of a probe apart from the other futures of its key (B3).
//!
//! A probe is older than the failing records that block its key, so it bypasses the key's queue. But a newer record
//! that ran at the same time could be overwritten by it, so each waits for the other's future to end.

use super::waiting::{SlotWaiter, StartKind};

/// The keys for which a probe is running, and the probes and deliveries that wait for each other.
pub(super) struct ProbedKeys<T> {
    running: Vec<u64>,
    waiting: Vec<SlotWaiter<T>>,
}

impl<T> ProbedKeys<T> {
    pub(super) fn new() -> Self {
        Self { running: Vec::new(), waiting: Vec::new() }
    }

    #[inline]
    pub(super) fn is_running(&self, queue: u64) -> bool {
        self.running.contains(&queue)
    }

    #[inline]
    pub(super) fn has_waiting_probe(&self, queue: u64) -> bool {
        self.waiting.iter().any(|waiter| matches!(waiter.start_kind, StartKind::Probe(id) if id == queue))
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn on_start(&mut self, queue: u64) {
        self.running.push(queue);
    }

    /// Holds a delivery until the running future of its key has ended.
    pub(super) fn wait(&mut self, waiter: SlotWaiter<T>) {
        self.waiting.push(waiter);
    }

    /// Records that the running future of `queue` has ended, and returns the deliveries that have waited for it.
    pub(super) fn on_end(&mut self, queue: u64) -> Vec<SlotWaiter<T>> {
        self.running.retain(|running| *running != queue);
        self.waiting.extract_if(.., |waiter| waiter.start_kind.queue_id() == Some(queue)).collect()
    }
}
