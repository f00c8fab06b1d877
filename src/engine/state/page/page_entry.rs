//! One entry of a page: a record as the subscription delivers it.

use crate::{
    client::{
        kinesis::RecordView,
        wire::{aggregate::AggregateSummary, envelope},
    },
    types::{
        id::SequenceNumber,
        record::{Headers, RetainedRecord},
    },
};

/// A record of a page, decoded from its wire form.
#[derive(Debug)]
pub(crate) enum PageEntry {
    /// An ordinary record, or one user record of an aggregated record.
    Plain(RetainedRecord),
    /// An aggregated record that is not split into its user records (R12). `lacks_keys` is `true` if it cannot be
    /// split, because a user record refers to a key that the record does not contain, or a key is too long.
    Aggregated {
        record: RetainedRecord,
        lacks_keys: bool,
    },
    EmptyAggregate,
    /// A user record that belongs to another shard, and that the subscription discards.
    OutsideHashRange,
}

impl PageEntry {
    #[inline]
    pub(super) fn new(
        record: RecordView,
        sequence_number: SequenceNumber,
        aggregate: Option<AggregateSummary>,
    ) -> Self {
        let RecordView { data, partition_key, arrived_at } = record;
        let (headers, payload) = if aggregate.is_some() { (Headers::default(), data) } else { envelope::decode(data) };
        let record = RetainedRecord { payload, headers, partition_key, sequence_number, arrived_at, aggregated: None };
        match aggregate {
            Some(aggregate) => Self::Aggregated { record, lacks_keys: !aggregate.has_all_keys },
            None => Self::Plain(record),
        }
    }
}
