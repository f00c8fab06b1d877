//! An aggregated record whose user records are being delivered (R12).

use crate::{
    client::{
        kinesis::RecordView,
        wire::{aggregate::UserRecords, envelope, hash_keys::ShardHashRange},
    },
    engine::state::page::page_entry::PageEntry,
    types::{
        extended_sequence_number::ExtendedSequenceNumber,
        id::SequenceNumber,
        record::{AggregateInfo, RetainedRecord},
    },
};

/// A cursor over the user records of one aggregated record.
///
/// It has at least one entry, because an aggregated record without user records must be settled too.
#[derive(Debug)]
pub(super) struct OpenAggregate {
    sequence_number: SequenceNumber,
    arrived_at: Option<i64>,
    user_records: UserRecords,
    /// The sub-sequence number of the next entry. `remaining` is the number of entries left.
    next: u64,
    remaining: u64,
}

/// Returns the number of page entries for an aggregated record with `user_records` user records. An empty aggregated
/// record still has one entry, so that it gets settled.
pub(super) fn entry_count(user_records: u64) -> u64 {
    user_records.max(1)
}

/// Returns whether the aggregated `record` contains a user record whose hash key is outside `hash_range`.
pub(super) fn has_foreign_records(record: &RecordView, hash_range: ShardHashRange) -> bool {
    UserRecords::new(&record.data)
        .any(|user| !hash_range.contains_record(&user.partition_key, user.explicit_hash_key.as_deref()))
}

impl OpenAggregate {
    /// Opens an aggregated `record` that contains `user_records` user records, and skips to the sub-sequence number
    /// `first`.
    pub(super) fn new(sequence_number: SequenceNumber, record: &RecordView, user_records: u64, first: u64) -> Self {
        let mut open = Self {
            sequence_number,
            arrived_at: record.arrived_at,
            user_records: UserRecords::new(&record.data),
            next: first,
            remaining: entry_count(user_records).saturating_sub(first),
        };
        (0..first).for_each(|_| drop(open.user_records.next()));
        open
    }

    pub(super) fn position(&self) -> ExtendedSequenceNumber {
        ExtendedSequenceNumber::new(self.sequence_number.clone(), self.next)
    }

    pub(super) fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Removes and returns the next user record of the aggregated record. A user record whose hash key is outside
    /// `hash_range` belongs to another shard, and is returned as [`PageEntry::OutsideHashRange`] so that it is
    /// discarded.
    pub(super) fn take(&mut self, hash_range: Option<ShardHashRange>) -> PageEntry {
        let sub_sequence_number = self.next;
        self.next += 1;
        self.remaining = self.remaining.saturating_sub(1);
        let Some(user_record) = self.user_records.next() else { return PageEntry::EmptyAggregate };
        let explicit_hash_key = user_record.explicit_hash_key;
        if hash_range
            .is_some_and(|keys| !keys.contains_record(&user_record.partition_key, explicit_hash_key.as_deref()))
        {
            return PageEntry::OutsideHashRange;
        }
        let (headers, payload) = envelope::decode(user_record.data);
        PageEntry::Plain(RetainedRecord {
            payload,
            headers,
            partition_key: Some(String::from(user_record.partition_key).into()),
            sequence_number: self.sequence_number.clone(),
            arrived_at: self.arrived_at,
            aggregated: Some(Box::new(AggregateInfo { sub_sequence_number, explicit_hash_key })),
        })
    }
}
