//! The records of one GetRecords response, delivered one by one. Each is a [`page_entry`], and the user records of an
//! aggregated one come out of an [`open_aggregate`].

mod open_aggregate;
pub(crate) mod page_entry;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    vec,
};

use crate::{
    budget::ReadGrant,
    kinesis::PageRecords,
    state::page::{open_aggregate::OpenAggregate, page_entry::PageEntry},
    types::extended_sequence_number::ExtendedSequenceNumber,
    wire::{
        aggregate::{self, AggregateSummary},
        hash_keys::ShardHashRange,
    },
};

/// An aggregated record of a page.
#[derive(Clone, Copy, Debug)]
struct Aggregate {
    /// The index of the record in the page.
    index: usize,
    contents: AggregateSummary,
}

/// How a page delivers aggregated records.
#[derive(Clone, Copy, Debug, Default)]
struct Deaggregation {
    /// Whether the user records inside aggregated records are delivered.
    is_enabled: bool,
    /// Only those user records that belong to these hash keys; all if it is none.
    hash_keys: Option<ShardHashRange>,
}

/// The bytes of a page, added to a gauge as long as this lives.
#[derive(Debug)]
pub(crate) struct HeldBytes {
    gauge: Arc<AtomicUsize>,
    bytes: usize,
}

impl HeldBytes {
    pub(crate) fn new(gauge: &Arc<AtomicUsize>, bytes: usize) -> Self {
        gauge.fetch_add(bytes, Ordering::Relaxed);
        Self { gauge: Arc::clone(gauge), bytes }
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.gauge.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The records of one read that are not delivered yet. The bytes of the whole page count against the subscription's
/// budget until the page is dropped.
///
/// The page's memory may live longer: each delivered record is a slice of it. The budget does not bound that (see
/// [`budget`](crate::budget)). The gauge `page_bytes` counts the page until its last slice is gone.
#[derive(Debug)]
pub(crate) struct Page {
    generation: u64,
    records: PageRecords,
    /// The index of the next record.
    next: usize,
    /// The aggregated ones among the records, in order.
    aggregates: vec::IntoIter<Aggregate>,
    deaggregation: Deaggregation,
    /// The next record, if its user records are delivered.
    open_aggregate: Option<Box<OpenAggregate>>,
    grant: ReadGrant,
    _held: HeldBytes,
}

impl Page {
    pub(crate) fn new(generation: u64, records: PageRecords, grant: ReadGrant, held: HeldBytes) -> Self {
        let aggregate = |index| Some(Aggregate { index, contents: aggregate::contents(records.data(index)?)? });
        let aggregates: Vec<_> = (0..records.len()).filter_map(aggregate).collect();
        let (aggregates, deaggregation) = (aggregates.into_iter(), Deaggregation::default());
        Self { generation, records, next: 0, aggregates, deaggregation, open_aggregate: None, grant, _held: held }
    }

    /// Delivers the user records of aggregated records: of the first record from this one on, and only those that
    /// belong to these hash keys, if there are any.
    pub(crate) fn deaggregated(mut self, first: u64, hash_keys: Option<ShardHashRange>) -> Self {
        self.deaggregation = Deaggregation { is_enabled: true, hash_keys };
        self.open_next_aggregate(first);
        self
    }

    /// Whether a user record does not belong to these hash keys. Asked before the page is deaggregated.
    pub(crate) fn has_foreign_records(&self, hash_keys: ShardHashRange) -> bool {
        let whole = self.aggregates.as_slice().iter().filter(|aggregate| aggregate.contents.has_all_keys);
        let mut records = whole.filter_map(|aggregate| self.records.get(aggregate.index));
        records.any(|record| open_aggregate::has_foreign_records(&record, hash_keys))
    }

    /// How many entries are left.
    pub(crate) fn len(&self) -> usize {
        let open = self.open_aggregate.as_ref().map_or(0, |open| open.remaining());
        let split = self.aggregates.as_slice().iter().filter(|aggregate| self.should_deaggregate(aggregate));
        let extra_entries: u64 =
            split.map(|aggregate| open_aggregate::entry_count(aggregate.contents.user_records) - 1).sum();
        self.records.len() - self.next + usize::try_from(open + extra_entries).unwrap_or(usize::MAX)
    }

    /// Whether the user records of this record are delivered.
    fn should_deaggregate(&self, aggregate: &Aggregate) -> bool {
        self.deaggregation.is_enabled && aggregate.contents.has_all_keys
    }

    /// Opens the next record if its user records are delivered, without those before `first`.
    fn open_next_aggregate(&mut self, first: u64) {
        self.open_aggregate = None;
        let Some(aggregate) = self.next_aggregate().filter(|aggregate| self.should_deaggregate(aggregate)) else {
            return;
        };
        let user_records = aggregate.contents.user_records;
        let (number, record) = (self.records.sequence_number(self.next), self.records.get(self.next));
        self.open_aggregate = number
            .zip(record)
            .map(|(number, record)| Box::new(OpenAggregate::new(number.into(), &record, user_records, first)));
        self.aggregates.next();
        self.next += 1;
    }

    /// The generation of the shard in which it was read.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// The position of the next entry. An aggregated record that is not split has the position of its last user record:
    /// a checkpoint after it covers all of them.
    #[inline]
    pub(crate) fn peek(&self) -> Option<ExtendedSequenceNumber> {
        if let Some(open) = &self.open_aggregate {
            return Some(open.position());
        }
        let number = self.records.sequence_number(self.next)?;
        let last = self.next_aggregate().map_or(0, |aggregate| aggregate.contents.user_records.saturating_sub(1));
        Some(ExtendedSequenceNumber::new(number, last))
    }

    /// The number of records in the page and their bytes, as the service counts them.
    pub(crate) fn size(&self) -> (u64, u64) {
        (self.records.len() as u64, self.records.bytes() as u64)
    }

    /// When the next entry arrived, in Unix milliseconds.
    pub(crate) fn arrived_at(&self) -> Option<i64> {
        self.records.arrived_at(self.next - usize::from(self.open_aggregate.is_some()))
    }

    /// The next record, if it is an aggregated one.
    fn next_aggregate(&self) -> Option<&Aggregate> {
        self.aggregates.as_slice().first().filter(|aggregate| aggregate.index == self.next)
    }

    /// Whether all entries are taken.
    pub(crate) fn is_empty(&self) -> bool {
        self.open_aggregate.is_none() && self.next >= self.records.len()
    }

    /// The next entry. Its position comes from [`peek`](Self::peek).
    #[inline]
    pub(crate) fn take(&mut self, position: ExtendedSequenceNumber) -> Option<PageEntry> {
        if let Some(open) = &mut self.open_aggregate {
            let entry = open.take(self.deaggregation.hash_keys);
            if open.remaining() == 0 {
                self.open_next_aggregate(0);
            }
            return Some(entry);
        }
        let aggregate = self.next_aggregate().copied();
        if aggregate.is_some() {
            self.aggregates.next();
        }
        let record = self.records.get(self.next)?;
        let contents = aggregate.map(|aggregate| aggregate.contents);
        let entry = PageEntry::new(record, position.into_sequence_number(), contents);
        self.next += 1;
        if self.deaggregation.is_enabled {
            self.open_next_aggregate(0);
        }
        Some(entry)
    }

    /// Parks the bytes of the page while none of its records can be delivered, so that other shards can still be read.
    pub(crate) fn park(&mut self) {
        self.grant.park();
    }

    /// Ends that: its records can be delivered again.
    pub(crate) fn unpark(&mut self) {
        self.grant.unpark();
    }
}
