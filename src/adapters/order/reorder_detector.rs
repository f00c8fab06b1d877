//! Notices that a step which keeps order gets its records out of order (A16).

use std::mem;

use foldhash::HashMap;

use crate::delivery::{
    Delivery,
    step::{RecordId, StepEvent},
};

/// How many keys are remembered at least. An upstream step holds no more records of a shard by default.
const MIN_TRACKED_KEYS: usize = 10_000;

/// The last record that has begun, for each recent key of each shard.
#[derive(Debug, Default)]
pub(crate) struct ReorderDetector {
    recent: HashMap<(u64, usize), RecordId>,
    older: HashMap<(u64, usize), RecordId>,
    /// No step follows, so a whole record that comes again cannot have been nacked behind this step.
    pub(crate) is_last_step: bool,
}

impl ReorderDetector {
    /// Notes that the work on a delivery with this key begins, and warns if that on a later one has begun before.
    pub(crate) fn record_start<T>(&mut self, key: u64, delivery: &Delivery<T>) {
        // The parts that have succeeded come again with their record.
        if delivery.is_redelivery() && (delivery.is_part() || !self.is_last_step) {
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
