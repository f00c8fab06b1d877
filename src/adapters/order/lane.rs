//! The records of one generation of one shard that a resequencer holds (A12).

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::delivery::{
    Delivery,
    step::{Buffered, GapWatch, RecordId, ResequenceStage, ShardHandle},
};

/// One lane of a resequencer. No handler has seen these records, so dropping it nacks them.
pub(super) struct ResequencerLane<T> {
    pub(super) shard: ShardHandle,
    held: BTreeMap<RecordId, HeldRecord<T>>,
    /// [`ShardHandle::failed_part_count`] at the last check.
    failed_parts: usize,
    gap_watch: GapWatch,
}

/// A record, or the parts of it that have arrived: at least one.
struct HeldRecord<T> {
    parts: Buffered<Vec<Delivery<T>>>,
    /// The least stage of the parts.
    stage: ResequenceStage,
}

impl<T> ResequencerLane<T> {
    pub(super) fn new(shard: &ShardHandle) -> Self {
        Self { shard: shard.clone(), held: BTreeMap::new(), failed_parts: 0, gap_watch: GapWatch::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.held.values().map(|record| record.parts.records.len()).sum()
    }

    pub(super) fn hold(&mut self, delivery: Delivery<T>) {
        let (record_id, stage) = (delivery.handle().key().record_id, delivery.stage());
        let record = self.held.entry(record_id).or_insert_with(|| HeldRecord { parts: Buffered::default(), stage });
        record.stage = record.stage.min(stage);
        record.parts.push(delivery);
    }

    /// Nacks the parts of a record. It is redelivered only once all of them are.
    pub(super) fn nack_record(&mut self, record_id: RecordId) {
        self.held.remove(&record_id);
    }

    /// The first record, if it is whole and nothing is missing before it. Its parts have the order of their split.
    pub(super) fn pop_ready(&mut self) -> Option<Vec<Delivery<T>>> {
        loop {
            let first = self.held.first_entry()?;
            match self.shard.first_gap(first.get().stage) {
                Ok(Some(gap)) if gap.record_id <= *first.key() => return None,
                // A part that failed in another branch may have left the record at its stage.
                Ok(_) if !first.get().parts.records[0].has_failed_sibling() => {
                    let mut parts = first.remove().parts.take();
                    parts.sort_by_key(Delivery::rank);
                    return Some(parts);
                }
                Ok(_) | Err(_) => drop(first.remove()),
            }
        }
    }

    /// Nacks what can never pass: failed attempts, and all behind a gap that this instance will not close.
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
