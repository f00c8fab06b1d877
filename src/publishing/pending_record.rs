//! A record inside a sink, and the pool that reuses its allocations.
//!
//! **In a busy sink, a plain record of up to 1 KiB needs no allocation.** One thread submits records and another
//! settles them, and allocators are slow when small blocks are freed on a different thread. So the box and the buffer
//! of a settled record are reused for a later record. The pool is first in, first out, which keeps records in memory in
//! the order in which they are sent.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::{prepared::PreparedRecord, shard_map::Route};

/// The maximum number of boxes in the pool: enough for the records of all requests in flight with default settings.
const MAX_POOLED_RECORDS: usize = 4_096;

/// A record from its submission until its result. It is boxed because it moves through several collections.
#[derive(Debug)]
pub(super) struct PendingRecord<T> {
    /// The record's position in the order in which the accumulator accepted its records.
    pub(super) serial: u64,
    pub(super) record: PreparedRecord,
    pub(super) route: Route,
    /// The index of the record's key in the `KeyTable`. It is valid while the record is unsettled.
    pub(super) key_index: usize,
    pub(super) accepted_at: Instant,
    /// The start of the delivery timeout: when the record was accepted, or when the service stored or refused the
    /// previous record of its key. Exempt waits, such as for a throttled shard that stores other records, move it
    /// later.
    pub(super) timeout_start: Instant,
    /// Whether a caller waits for the record's shard and sequence number.
    pub(super) wants_receipt: bool,
    pub(super) context: T,
}

impl<T> PendingRecord<T> {
    /// Creates a boxed record. The accumulator sets `serial`, `key_index` and the times when it accepts the record.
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

/// A FIFO pool of the boxes of settled records, which new records reuse together with their buffers.
#[derive(Debug, Default)]
pub(super) struct RecordPool<T>(VecDeque<Box<PendingRecord<T>>>);

impl<T: Default> RecordPool<T> {
    /// Returns a recycled box, or allocates an empty record if the pool is empty. The caller overwrites its contents.
    #[expect(clippy::unnecessary_box_returns, reason = "it lives in its box")]
    #[inline]
    pub(super) fn take(&mut self) -> Box<PendingRecord<T>> {
        self.0
            .pop_front()
            .unwrap_or_else(|| PendingRecord::new(PreparedRecord::default(), Route::default(), T::default()))
    }

    /// Moves boxes from `settled` into the pool, up to `MAX_POOLED_RECORDS`. The remaining boxes stay in `settled`.
    pub(super) fn recycle(&mut self, settled: &mut Vec<Box<PendingRecord<T>>>) {
        self.0.extend(settled.drain(..settled.len().min(MAX_POOLED_RECORDS - self.0.len())));
    }
}
