//! A record while a sink holds it, and the memory that records leave for later ones.
//!
//! **A plain record of up to 1 KiB allocates nothing in a busy sink.** One thread submits and another settles, and
//! allocators are slow where small blocks change threads. So a settled record's box and buffer serve the next record.
//! They are reused first in, first out, which keeps records in memory in the order in which they are sent.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::{prepared::PreparedRecord, shard_map::Route};

/// The most boxes that are kept: the records of all requests under way, by default.
const MAX_POOLED_RECORDS: usize = 4_096;

/// A record from its submission to its result. It is boxed because it moves through several collections.
#[derive(Debug)]
pub(super) struct PendingRecord<T> {
    /// Grows with every accepted record.
    pub(super) serial: u64,
    pub(super) record: PreparedRecord,
    pub(super) route: Route,
    /// Where the key table has its key. That holds while the record is open.
    pub(super) key_index: usize,
    pub(super) accepted_at: Instant,
    /// Since when it may be sent: since it was accepted, or since the service stored or refused the record before it in
    /// its key. The delivery timeout counts from then on. Waiting for a shard that stores others postpones it.
    pub(super) timeout_start: Instant,
    /// Whether anybody waits for its shard and sequence number.
    pub(super) wants_receipt: bool,
    pub(super) context: T,
}

impl<T> PendingRecord<T> {
    /// The accumulator sets the ticket, the place and the times when it accepts the record.
    #[expect(clippy::unnecessary_box_returns, reason = "it lives in its box")]
    pub(super) fn new(record: PreparedRecord, route: Route, context: T) -> Box<Self> {
        let now = Instant::now();
        Box::new(Self {
            serial: 0,
            record,
            route,
            key_index: 0,
            accepted_at: now,
            timeout_start: now,
            wants_receipt: true,
            context,
        })
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct RecordPool<T>(VecDeque<Box<PendingRecord<T>>>);

impl<T: Default> RecordPool<T> {
    #[expect(clippy::unnecessary_box_returns, reason = "it lives in its box")]
    #[inline]
    pub(super) fn take(&mut self) -> Box<PendingRecord<T>> {
        self.0
            .pop_front()
            .unwrap_or_else(|| PendingRecord::new(PreparedRecord::default(), Route::default(), T::default()))
    }

    /// Keeps as many of these as it has room for, and leaves the others.
    pub(super) fn recycle(&mut self, settled: &mut Vec<Box<PendingRecord<T>>>) {
        self.0.extend(settled.drain(..settled.len().min(MAX_POOLED_RECORDS - self.0.len())));
    }
}
