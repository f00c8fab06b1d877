//! The records of one generation of one shard that a resequencer holds (A12).

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::Instant;

use super::gap_watch::GapWatch;
use crate::{
    budget::CountedBytes,
    delivery::Delivery,
    state::{shard::Shard, stage::Stage, tracker::Ticket},
};

/// See the module. No handler has seen these records, so dropping it gives them back.
pub(super) struct HeldRecords<T> {
    pub(super) shard: Arc<Shard>,
    held: BTreeMap<Ticket, HeldRecord<T>>,
    /// [`Shard::failed_parts`] at the last look.
    failed_parts: usize,
    watch: GapWatch,
}

/// A record, or the parts of it that have arrived: at least one.
struct HeldRecord<T> {
    parts: Vec<Delivery<T>>,
    /// The least stage of the parts.
    stage: Stage,
    bytes: CountedBytes,
}

impl<T> Drop for HeldRecord<T> {
    fn drop(&mut self) {
        self.parts.drain(..).for_each(Delivery::nack_unseen);
    }
}

impl<T> HeldRecords<T> {
    pub(super) fn new(shard: &Arc<Shard>) -> Self {
        Self { shard: Arc::clone(shard), held: BTreeMap::new(), failed_parts: 0, watch: GapWatch::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.held.values().map(|record| record.parts.len()).sum()
    }

    /// Whether the next holder of the shard is to have its records (B1).
    pub(super) fn is_recalled(&self) -> bool {
        self.held.values().next().is_none_or(|record| !record.parts[0].assignment().starts_work())
    }

    pub(super) fn hold(&mut self, delivery: Delivery<T>) {
        let (stage, bytes) = (delivery.stage(), delivery.bytes());
        let record = self.held.entry(delivery.record_key().ticket).and_modify(|record| record.bytes.add(bytes));
        let record = record.or_insert_with(|| HeldRecord {
            parts: Vec::new(),
            stage,
            bytes: self.shard.returned_bytes.count_bytes(bytes),
        });
        record.stage = record.stage.min(stage);
        record.parts.push(delivery);
    }

    /// Gives back the parts of a record. It is redelivered only once all of them are.
    pub(super) fn release(&mut self, ticket: Ticket) {
        self.held.remove(&ticket);
    }

    /// The first record, if it is whole and nothing is missing before it. Its parts have the order of their split.
    pub(super) fn pass(&mut self) -> Option<Vec<Delivery<T>>> {
        loop {
            let first = self.held.first_entry()?;
            match self.shard.gap(first.key().generation(), first.get().stage) {
                Ok(Some(gap)) if gap.ticket <= *first.key() => return None,
                // A part that failed in another branch may have left the record at its stage.
                Ok(_) if !first.get().parts[0].has_failed_sibling() => {
                    let mut parts = std::mem::take(&mut first.remove().parts);
                    parts.sort_by_key(Delivery::rank);
                    return Some(parts);
                }
                Ok(_) | Err(_) => drop(first.remove()),
            }
        }
    }

    /// Gives back what can never pass: failed attempts, and all behind a gap that this instance will not close.
    pub(super) fn look(&mut self, now: Instant) {
        let failed_parts = self.shard.failed_parts();
        if std::mem::replace(&mut self.failed_parts, failed_parts) != failed_parts {
            self.held.retain(|_, record| !record.parts[0].has_failed_sibling());
        }
        let Some((ticket, first)) = self.held.first_key_value() else { return };
        match self.shard.gap(ticket.generation(), first.stage) {
            Ok(Some(gap)) if gap.is_nacked && !self.shard.assignment(gap.ticket.generation()).redelivers() => {
                drop(self.held.split_off(&gap.ticket));
            }
            Ok(Some(gap)) if gap.ticket <= *ticket => self.watch.look(&self.shard, &gap, now),
            Ok(_) | Err(_) => {}
        }
    }
}
