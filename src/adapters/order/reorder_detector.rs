//! Detects when an order-preserving step receives its records out of order (A16).

use std::mem;

use foldhash::HashMap;

use crate::delivery::{
    Delivery,
    step::{RecordId, StepEvent},
};

/// The minimum number of recent keys that are tracked. By default, an upstream step holds at most this many records of
/// a shard.
const MIN_TRACKED_KEYS: usize = 10_000;

/// Tracks the last started record for each recent key of each shard.
#[derive(Debug, Default)]
pub(crate) struct ReorderDetector {
    recent: HashMap<(u64, usize), RecordId>,
    older: HashMap<(u64, usize), RecordId>,
    /// Whether this is the last step. If so, a redelivered whole record cannot have been nacked downstream, so its
    /// order is checked too.
    pub(crate) is_last_step: bool,
}

impl ReorderDetector {
    /// Records that work starts on a delivery with this `key`. Warns if work on a later record with the same key and
    /// shard has already started.
    pub(crate) fn record_start<T>(&mut self, key: u64, delivery: &Delivery<T>) {
        // Skip redeliveries that may repeat finished work: parts that succeeded are redelivered with their record, and
        // a downstream step may have nacked a whole record. A probe has no place in the order.
        if delivery.is_redelivery() && (delivery.is_part() || delivery.is_probe() || !self.is_last_step) {
            return;
        }
        let record = delivery.handle().key();
        let key = (key, record.shard);
        let last = self.recent.insert(key, record.record_id).or_else(|| self.older.get(&key).copied());
        if last.is_some_and(|last| record.record_id.shares_generation(last) && record.record_id < last) {
            delivery.handle().report(StepEvent::OutOfOrder(delivery.sequence_number()));
        }
        if self.recent.len() >= MIN_TRACKED_KEYS {
            mem::swap(&mut self.recent, &mut self.older);
            self.recent.clear();
        }
    }
}
