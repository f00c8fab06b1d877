//! The records that a reliable subscription has yielded in an error (L12).
//!
//! Such a record is neither settled nor redelivered in its generation. Only the next opening of the shard delivers it
//! again.

use std::collections::BTreeMap;

use crate::state::progress::{settlement::Settlement, tracker::Ticket};

/// The records of a shard that were yielded in an error, and stay unsettled.
#[derive(Debug, Default)]
pub(super) struct UnresolvedRecords {
    /// A keyed step holds back the later records of the key for as long as the settlement lives.
    records: BTreeMap<Ticket, Option<Settlement>>,
}

impl UnresolvedRecords {
    pub(super) fn insert(&mut self, ticket: Ticket, settlement: Option<Settlement>) {
        self.records.insert(ticket, settlement);
    }

    pub(super) fn contains(&self, ticket: Ticket) -> bool {
        self.records.contains_key(&ticket)
    }

    /// The oldest record.
    pub(super) fn first(&self) -> Option<Ticket> {
        self.records.keys().next().copied()
    }

    /// Removes the records of this generation and of earlier generations. Dropping the result wakes keyed steps, so the
    /// caller must release the shard's lock first.
    pub(super) fn remove_through(&mut self, generation: u64) -> Self {
        let later = self.records.split_off(&Ticket::first_of(generation + 1));
        Self { records: std::mem::replace(&mut self.records, later) }
    }
}
