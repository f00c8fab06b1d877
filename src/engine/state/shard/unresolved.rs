//! The records that the subscription has yielded in an error (L12).
//!
//! Such a record is neither settled nor redelivered in its generation. Only the next opening of the shard delivers it
//! again.

use std::collections::BTreeMap;

use crate::engine::state::progress::{settlement::SettlementNotifier, tracker::RecordId};

#[derive(Debug, Default)]
pub(super) struct UnresolvedRecords {
    /// The records with their notifiers. A keyed step holds back the later records of a key for as long as the notifier
    /// is alive.
    records: BTreeMap<RecordId, Option<SettlementNotifier>>,
}

impl UnresolvedRecords {
    pub(super) fn insert(&mut self, record_id: RecordId, settlement: Option<SettlementNotifier>) {
        self.records.insert(record_id, settlement);
    }

    pub(super) fn contains(&self, record_id: RecordId) -> bool {
        self.records.contains_key(&record_id)
    }

    pub(super) fn first(&self) -> Option<RecordId> {
        self.records.keys().next().copied()
    }

    /// Removes and returns the records of `generation` and all earlier generations. Dropping the result wakes keyed
    /// steps, so the caller must release the shard's lock first.
    pub(super) fn remove_through(&mut self, generation: u64) -> Self {
        let later = self.records.split_off(&RecordId::first_in(generation + 1));
        Self { records: std::mem::replace(&mut self.records, later) }
    }
}
