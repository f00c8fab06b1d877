//! One entry of a page: a record as the subscription delivers it.

use crate::{
    kinesis::RecordView,
    types::{
        id::SequenceNumber,
        record::{Headers, RetainedRecord},
    },
    wire::{aggregate::AggregateSummary, envelope},
};

/// A record of a page, decoded from its wire form.
#[derive(Debug)]
pub(crate) enum PageEntry {
    /// One user record.
    Plain(RetainedRecord),
    /// An aggregated record that is not split into its user records (R12).
    Aggregated { record: RetainedRecord, lacks_keys: bool },
    /// An aggregated record without user records.
    EmptyAggregate,
    /// A user record that belongs to another shard, and that the subscription discards.
    Foreign,
}

impl PageEntry {
    /// An entry for a whole record. `aggregate`: what it holds, if it is an aggregated one.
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
