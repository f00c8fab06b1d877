//! Which waiting records a step with slots still starts while their shard is leaving (B1).
//!
//! Keys advance at different speeds, and a checkpoint stops at the first gap. A nack of a record from before one that
//! has begun makes the next holder repeat finished work. So gaps are filled, for half of the drain time; all later
//! records are nacked.

use std::collections::{BTreeMap, btree_map::Entry};

use tokio::time::Instant;

use crate::delivery::{
    Delivery,
    step::{Assignment, RecordKey},
};

/// How far work has begun in each shard, by serial number.
#[derive(Debug, Default)]
pub(super) struct Frontiers(BTreeMap<usize, Frontier>);

#[derive(Debug)]
struct Frontier {
    last_begun: RecordKey,
    fills_until: Option<Instant>,
}

impl Frontiers {
    /// Treats this record as begun, so that it and the earlier ones of its shard count as gaps.
    pub(super) fn advance_to(&mut self, record: RecordKey) {
        let frontier = self.0.entry(record.shard).or_insert(Frontier { last_begun: record, fills_until: None });
        if frontier.last_begun.precedes(&record) {
            *frontier = Frontier { last_begun: record, fills_until: None };
        }
    }

    /// Whether work on this record begins.
    pub(super) fn begins<T>(&mut self, delivery: &Delivery<T>) -> bool {
        let record = delivery.handle().key();
        let entry = self.0.entry(record.shard);
        let is_begun = matches!(&entry, Entry::Occupied(frontier) if frontier.get().last_begun == record);
        let frontier = entry.or_insert(Frontier { last_begun: record, fills_until: None });
        let is_gap = is_begun || record.precedes(&frontier.last_begun);
        let assignment = delivery.handle().assignment();
        if !assignment.starts_work() {
            let (now, drain) = (Instant::now(), delivery.handle().settings().drain_timeout);
            return (is_gap || delivery.handle().precedes_an_error())
                && assignment == Assignment::Draining
                && now < *frontier.fills_until.get_or_insert(now + drain / 2);
        }
        if !is_gap {
            *frontier = Frontier { last_begun: record, fills_until: None };
        }
        true
    }
}
