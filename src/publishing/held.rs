//! A record while a sink holds it, and the memory that records leave for later ones.
//!
//! **A plain record of up to 1 KiB allocates nothing in a busy sink.** One thread submits and another settles, and
//! allocators are slow where small blocks change threads. So a settled record's box and buffer serve the next record.
//! They are reused first in, first out, which keeps records in memory in the order in which they are sent.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::{prepared::Prepared, shard_map::Route};

/// The most boxes that are kept: the records of all requests under way, by default.
const MOST_SPARES: usize = 4_096;

/// A record from its submission to its result. It is boxed because it moves through several collections.
#[derive(Debug)]
pub(super) struct PendingRecord<T> {
    /// Grows with every accepted record.
    pub(super) ticket: u64,
    pub(super) record: Prepared,
    pub(super) route: Route,
    /// Where the key table has its key. That holds while the record is open.
    pub(super) key_place: usize,
    pub(super) accepted: Instant,
    /// Since when it may be sent: since it was accepted, or since the service stored or refused the record before it in
    /// its key. The delivery timeout counts from then on. Waiting for a shard that stores others postpones it.
    pub(super) since: Instant,
    /// Whether anybody waits for its shard and sequence number.
    pub(super) wants_receipt: bool,
    pub(super) completion: T,
}

impl<T> PendingRecord<T> {
    /// The accumulator sets the ticket, the place and the times when it accepts the record.
    #[expect(clippy::unnecessary_box_returns, reason = "it lives in its box")]
    pub(super) fn new(record: Prepared, route: Route, completion: T) -> Box<Self> {
        let now = Instant::now();
        Box::new(Self {
            ticket: 0,
            record,
            route,
            key_place: 0,
            accepted: now,
            since: now,
            wants_receipt: true,
            completion,
        })
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Spares<T>(VecDeque<Box<PendingRecord<T>>>);

impl<T: Default> Spares<T> {
    #[expect(clippy::unnecessary_box_returns, reason = "it lives in its box")]
    #[inline]
    pub(super) fn take(&mut self) -> Box<PendingRecord<T>> {
        self.0.pop_front().unwrap_or_else(|| PendingRecord::new(Prepared::default(), Route::default(), T::default()))
    }

    /// Keeps as many of these as it has room for, and leaves the others.
    pub(super) fn keep(&mut self, settled: &mut Vec<Box<PendingRecord<T>>>) {
        self.0.extend(settled.drain(..settled.len().min(MOST_SPARES - self.0.len())));
    }
}
