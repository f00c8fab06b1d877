//! The records of one `GetRecords` response, delivered one at a time. Each record becomes a [`page_entry`], and an
//! [`open_aggregate`] yields the user records of an aggregated record.

mod open_aggregate;
pub(crate) mod page_entry;

use std::vec;

use crate::{
    client::{
        kinesis::PageRecords,
        wire::{
            aggregate::{self, AggregateSummary},
            hash_keys::ShardHashRange,
        },
    },
    engine::{
        budget::ReadGrant,
        state::page::{open_aggregate::OpenAggregate, page_entry::PageEntry},
    },
    types::{extended_sequence_number::ExtendedSequenceNumber, record::RetainedRecord},
    util::count_guard::CountGuard,
};

/// The location and summary of an aggregated record in a page.
#[derive(Clone, Copy, Debug)]
struct Aggregate {
    index: usize,
    contents: AggregateSummary,
}

/// How a page delivers aggregated records.
#[derive(Clone, Copy, Debug, Default)]
struct Deaggregation {
    /// Whether the user records inside aggregated records are delivered.
    is_enabled: bool,
    /// If set, only user records whose hash key is in this range are delivered.
    hash_keys: Option<ShardHashRange>,
}

/// The undelivered records of one read. The size of the whole page counts against the subscription's budget until the
/// page is dropped.
///
/// The page's memory may live longer, because each delivered record is a slice of it. The budget does not limit that
/// memory (see [`budget`](crate::engine::budget)). The `page_bytes` gauge counts the page until its last slice is
/// dropped.
#[derive(Debug)]
pub(crate) struct Page {
    generation: u64,
    records: PageRecords,
    next: usize,
    /// The remaining aggregated records, in page order.
    aggregates: vec::IntoIter<Aggregate>,
    deaggregation: Deaggregation,
    /// The aggregated record whose user records are currently being delivered. `next` already points past it.
    open_aggregate: Option<Box<OpenAggregate>>,
    grant: ReadGrant,
    /// Counts the page's size in its shard's `bytes_held`.
    _held: CountGuard,
}

/// Returns the user record `number` if it is in the first of `records`.
pub(crate) fn first_user_record(records: &PageRecords, number: &ExtendedSequenceNumber) -> Option<RetainedRecord> {
    let sequence_number = number.sequence_number().clone();
    let record = records.get(0).filter(|_| records.sequence_number(0) == Some(sequence_number.as_str()))?;
    let entry = match aggregate::contents(&record.data) {
        Some(contents) if contents.has_all_keys => {
            OpenAggregate::new(sequence_number, &record, contents.user_records, number.sub_sequence_number()).take(None)
        }
        contents => PageEntry::new(record, sequence_number, contents),
    };
    if let PageEntry::Plain(record) = entry { Some(record.detached()) } else { None }
}

impl Page {
    /// Creates a page from the records of one read, and finds the KPL aggregated records in it. They are split only
    /// after a call to [`deaggregated`](Self::deaggregated).
    pub(crate) fn new(generation: u64, records: PageRecords, grant: ReadGrant, held: CountGuard) -> Self {
        let aggregate = |index| Some(Aggregate { index, contents: aggregate::contents(records.data(index)?)? });
        let aggregates: Vec<_> = (0..records.len()).filter_map(aggregate).collect();
        let (aggregates, deaggregation) = (aggregates.into_iter(), Deaggregation::default());
        Self { generation, records, next: 0, aggregates, deaggregation, open_aggregate: None, grant, _held: held }
    }

    /// Makes the page deliver the user records inside its aggregated records.
    ///
    /// If the page's first record is aggregated, delivery starts at its user record with the sub-sequence number
    /// `first`. If `hash_range` is set, user records outside that range belong to another shard, and become
    /// [`PageEntry::OutsideHashRange`] so that they are discarded.
    pub(crate) fn deaggregated(mut self, first: u64, hash_range: Option<ShardHashRange>) -> Self {
        self.deaggregation = Deaggregation { is_enabled: true, hash_keys: hash_range };
        self.open_next_aggregate(first);
        self
    }

    /// Returns whether any user record in the page's aggregated records has a hash key outside `hash_range`, and so
    /// belongs to another shard. Call this before [`deaggregated`](Self::deaggregated).
    pub(crate) fn has_foreign_records(&self, hash_range: ShardHashRange) -> bool {
        let splittable = self.aggregates.as_slice().iter().filter(|aggregate| aggregate.contents.has_all_keys);
        let mut records = splittable.filter_map(|aggregate| self.records.get(aggregate.index));
        records.any(|record| open_aggregate::has_foreign_records(&record, hash_range))
    }

    /// Returns the number of entries left, counting each user record of an aggregated record that will be split.
    pub(crate) fn len(&self) -> usize {
        let open = self.open_aggregate.as_ref().map_or(0, |open| open.remaining());
        let split = self.aggregates.as_slice().iter().filter(|aggregate| self.should_deaggregate(aggregate));
        let extra_entries: u64 =
            split.map(|aggregate| open_aggregate::entry_count(aggregate.contents.user_records) - 1).sum();
        self.records.len() - self.next + usize::try_from(open + extra_entries).unwrap_or(usize::MAX)
    }

    fn should_deaggregate(&self, aggregate: &Aggregate) -> bool {
        self.deaggregation.is_enabled && aggregate.contents.has_all_keys
    }

    /// If the next record is an aggregated record that should be split, makes it the `open_aggregate` and skips its
    /// user records before `first`. Otherwise clears `open_aggregate`.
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

    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the position of the next entry, or `None` if the page is empty.
    ///
    /// An aggregated record that is not split has the position of its last user record, so that a checkpoint after it
    /// covers all its user records.
    #[inline]
    pub(crate) fn peek(&self) -> Option<ExtendedSequenceNumber> {
        if let Some(open) = &self.open_aggregate {
            return Some(open.position());
        }
        let number = self.records.sequence_number(self.next)?;
        let last = self.next_aggregate().map_or(0, |aggregate| aggregate.contents.user_records.saturating_sub(1));
        Some(ExtendedSequenceNumber::new(number, last))
    }

    /// Returns the page's total number of records and their size in bytes, as Kinesis counts them.
    pub(crate) fn size(&self) -> (u64, u64) {
        (self.records.len() as u64, self.records.bytes() as u64)
    }

    /// Returns the arrival time of the next entry, in Unix milliseconds.
    pub(crate) fn arrived_at(&self) -> Option<i64> {
        self.records.arrived_at(self.next - usize::from(self.open_aggregate.is_some()))
    }

    fn next_aggregate(&self) -> Option<&Aggregate> {
        self.aggregates.as_slice().first().filter(|aggregate| aggregate.index == self.next)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open_aggregate.is_none() && self.next >= self.records.len()
    }

    /// Removes and returns the page's next entry: a Kinesis record, or one user record of an aggregated record that is
    /// being split. `position` must be the result of [`peek`](Self::peek).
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

    /// Marks the page's bytes as parked in the read budget while none of its records can be delivered, so that other
    /// shards can still be read.
    pub(crate) fn park(&mut self) {
        self.grant.park();
    }

    /// Undoes [`park`](Self::park) once the page's records can be delivered again.
    pub(crate) fn unpark(&mut self) {
        self.grant.unpark();
    }
}
