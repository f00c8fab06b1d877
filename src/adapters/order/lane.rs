//! The records that a resequencer holds for one generation of one shard (A12).

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::delivery::{
    Delivery,
    step::{Buffered, GapWatch, RecordId, ResequenceStage, ShardHandle},
};

/// One lane of a resequencer. No handler has seen its records, so dropping the lane nacks them.
pub(super) struct ResequencerLane<T> {
    pub(super) shard: ShardHandle,
    held: BTreeMap<RecordId, HeldRecord<T>>,
    /// The value of [`ShardHandle::failed_part_count`] at the last recheck.
    failed_parts: usize,
    gap_watch: GapWatch,
}

/// A whole record, or the parts of a record that have arrived so far. Never empty.
struct HeldRecord<T> {
    parts: Buffered<Vec<Delivery<T>>>,
    /// The minimum stage among the parts.
    stage: ResequenceStage,
}

impl<T> ResequencerLane<T> {
    pub(super) fn new(shard: &ShardHandle) -> Self {
        Self { shard: shard.clone(), held: BTreeMap::new(), failed_parts: 0, gap_watch: GapWatch::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns the number of held deliveries, counting each part separately.
    pub(super) fn len(&self) -> usize {
        self.held.values().map(|record| record.parts.records.len()).sum()
    }

    /// Holds a delivery in its shard's lane until the resequencer can release it in order, grouped with any other held
    /// parts of its record.
    pub(super) fn hold(&mut self, delivery: Delivery<T>) {
        let (record_id, stage) = (delivery.handle().key().record_id, delivery.stage());
        let record = self.held.entry(record_id).or_insert_with(|| HeldRecord { parts: Buffered::default(), stage });
        record.stage = record.stage.min(stage);
        record.parts.push(delivery);
    }

    /// Nacks the held parts of a record. The record cannot be redelivered while the lane holds any of its parts.
    pub(super) fn nack_record(&mut self, record_id: RecordId) {
        self.held.remove(&record_id);
    }

    /// Removes the first record if it is complete and no earlier record is missing, and returns its parts in the order
    /// in which they were split. Nacks records along the way that have failed or whose generation is over.
    pub(super) fn pop_ready(&mut self) -> Option<Vec<Delivery<T>>> {
        loop {
            let first = self.held.first_entry()?;
            match self.shard.first_gap(first.get().stage) {
                Ok(Some(gap)) if gap.record_id <= *first.key() => return None,
                // A record can still count as having reached its stage after a part has failed in another branch.
                Ok(_) if !first.get().parts.records[0].has_failed_sibling() => {
                    let mut parts = first.remove().parts.take();
                    parts.sort_by_key(Delivery::rank);
                    return Some(parts);
                }
                Ok(_) | Err(_) => drop(first.remove()),
            }
        }
    }

    /// Runs the resequencer's periodic check of one shard's held records. Nacks the records that can never pass:
    /// records with a failed part, and all records behind a gap that this instance will not fill. A gap is an unsettled
    /// record that has not reached the resequencer. If the lane waits for any other gap, reports the wait to the
    /// watchdog.
    pub(super) fn recheck(&mut self, now: Instant) {
        let failed_parts = self.shard.failed_part_count();
        if std::mem::replace(&mut self.failed_parts, failed_parts) != failed_parts {
            self.held.retain(|_, record| !record.parts.records[0].has_failed_sibling());
        }
        let Some((record_id, first)) = self.held.first_key_value() else { return };
        match self.shard.first_gap(first.stage) {
            Ok(Some(gap)) if gap.is_nacked && !self.shard.assignment().allows_delivery() => {
                drop(self.held.split_off(&gap.record_id));
            }
            Ok(Some(gap)) if gap.record_id <= *record_id => self.gap_watch.report_wait(&self.shard, &gap, now),
            Ok(_) | Err(_) => {}
        }
    }
}
