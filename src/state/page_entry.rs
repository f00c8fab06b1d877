//! One entry of a page: a record as the subscription delivers it.

use bytes::Bytes;

use crate::{
    kinesis::RecordView,
    types::{id::SequenceNumber, record::Kept},
    wire::{aggregate::Contents, envelope},
};

/// A record of a page, decoded from its wire form.
#[derive(Debug)]
pub(crate) enum PageEntry {
    /// One user record.
    Plain(Kept),
    /// An aggregated record that is not split into its user records (R12).
    Aggregated { sequence_number: SequenceNumber, partition_key: Option<Box<str>>, data: Bytes, lacks_keys: bool },
    /// An aggregated record without user records.
    Nothing,
    /// A user record that belongs to another shard, and that the subscription discards.
    Foreign,
}

impl PageEntry {
    /// An entry for a whole record. `aggregate`: what it holds, if it is an aggregated one.
    #[inline]
    pub(super) fn new(record: RecordView, sequence_number: SequenceNumber, aggregate: Option<Contents>) -> Self {
        let RecordView { data, partition_key, arrived_at } = record;
        if let Some(aggregate) = aggregate {
            let partition_key = partition_key.map(|key| String::from_utf8_lossy(&key).into());
            let lacks_keys = !aggregate.has_all_keys;
            return Self::Aggregated { sequence_number, partition_key, data, lacks_keys };
        }
        let (headers, payload) = envelope::decode(data);
        Self::Plain(Kept { payload, headers, partition_key, sequence_number, arrived_at, aggregated: None })
    }
}
