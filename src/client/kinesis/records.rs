//! The records of one response, stored as one buffer plus each record's offsets into it.
//!
//! **Why one buffer.** A page has up to 10,000 records. One allocation per page costs far less than three per record,
//! because records are dropped on a different thread than the thread that read them, and allocators are slow when many
//! small blocks cross threads. A CBOR response body serves as the buffer itself, so no record is copied.
//!
//! **A record keeps its whole page in memory.** Records that the library retains for long are copied out of the page
//! ([`RetainedRecord::detached`](crate::types::record::RetainedRecord::detached)), and the statistics count the pages
//! that the user keeps alive.

use std::{fmt, ops::Range};

use bytes::Bytes;

/// The records of one response, in order.
#[derive(Clone, Default)]
pub(crate) struct PageRecords {
    buffer: Bytes,
    entries: Vec<RecordSpans>,
}

/// The locations of one record's fields in the page's buffer, and its arrival time.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordSpans {
    pub(super) data: Span,
    pub(super) partition_key: Option<Span>,
    pub(super) sequence_number: Span,
    pub(super) arrived_at: Option<i64>,
}

/// A byte range in the page's buffer. It is half the size of a `Range<usize>`, which matters because spans make up much
/// of a page of small records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Span {
    start: u32,
    end: u32,
}

impl Span {
    fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }

    fn len(self) -> usize {
        self.range().len()
    }
}

/// The error for a response larger than the 4 GiB that a [`Span`] can address. The service sends at most 10 MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the response is larger than 4 GiB")]
pub(crate) struct TooLarge;

/// One record of a [`PageRecords`], without its sequence number.
#[derive(Debug)]
pub(crate) struct RecordView {
    /// The record's data, as a slice of the page's buffer.
    pub(crate) data: Bytes,
    /// The partition key, as a valid UTF-8 slice of the page's buffer. The service omits the key if the stream
    /// distributes records over its shards automatically.
    pub(crate) partition_key: Option<Bytes>,
    /// The approximate arrival time, in Unix milliseconds.
    pub(crate) arrived_at: Option<i64>,
}

#[cfg(test)]
impl RecordView {
    pub(crate) fn key(&self) -> Option<&str> {
        self.partition_key.as_deref().map(|key| str::from_utf8(key).unwrap())
    }
}

/// A record with separate allocations, as the SDK returns it.
#[derive(Clone, Debug)]
pub(crate) struct RawRecord {
    pub(crate) data: Bytes,
    pub(crate) partition_key: Option<String>,
    pub(crate) sequence_number: String,
    /// The approximate arrival time, in Unix milliseconds.
    pub(crate) arrived_at: Option<i64>,
}

impl PageRecords {
    pub(crate) fn copy_from(records: &[RawRecord]) -> Result<Self, TooLarge> {
        let key = |record: &RawRecord| record.partition_key.as_ref().map_or(0, String::len);
        let bytes = records.iter().map(|record| record.data.len() + key(record) + record.sequence_number.len());
        let mut builder = RecordsBuilder::with_capacity(records.len(), bytes.sum());
        for record in records {
            let data = builder.copy(&record.data)?;
            builder.push_raw(record, data)?;
        }
        Ok(builder.finish())
    }

    /// Like [`copy_from`](Self::copy_from), but adjacent records whose data are clones of the same `Bytes` share one
    /// copy. This lets tests simulate a backlog of gigabytes without the time to copy it.
    #[cfg(test)]
    pub(crate) fn sharing_data(records: &[RawRecord]) -> Result<Self, TooLarge> {
        let mut builder = RecordsBuilder::with_capacity(records.len(), 0);
        for run in records.chunk_by(|one, next| std::ptr::eq(&raw const *one.data, &raw const *next.data)) {
            let data = builder.copy(&run[0].data)?;
            for record in run {
                builder.push_raw(record, data)?;
            }
        }
        Ok(builder.finish())
    }

    /// Copies the records of several responses into one buffer. The fan-out reader uses this to join small events into
    /// one page.
    pub(crate) fn concat(all: &[Self]) -> Result<Self, TooLarge> {
        let bytes = all.iter().map(|records| records.buffer.len()).sum();
        let mut builder = RecordsBuilder::with_capacity(all.iter().map(Self::len).sum(), bytes);
        for records in all {
            let offset = builder.copy(&records.buffer)?.start;
            let moved = |span: Span| Span { start: span.start + offset, end: span.end + offset };
            for entry in &records.entries {
                builder.push(RecordSpans {
                    data: moved(entry.data),
                    partition_key: entry.partition_key.map(moved),
                    sequence_number: moved(entry.sequence_number),
                    arrived_at: entry.arrived_at,
                });
            }
        }
        Ok(builder.finish())
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the total size of the records as the service counts it: data plus partition keys.
    pub(crate) fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.data.len() + entry.partition_key.map_or(0, Span::len)).sum()
    }

    pub(crate) fn sequence_number(&self, index: usize) -> Option<&str> {
        self.entries.get(index).map(|entry| self.text(entry.sequence_number))
    }

    pub(crate) fn last_sequence_number(&self) -> Option<&str> {
        self.sequence_number(self.len().checked_sub(1)?)
    }

    #[inline]
    pub(crate) fn data(&self, index: usize) -> Option<&[u8]> {
        self.entries.get(index).map(|entry| &self.buffer[entry.data.range()])
    }

    /// Returns the arrival time of the record at `index`, in Unix milliseconds.
    pub(crate) fn arrived_at(&self, index: usize) -> Option<i64> {
        self.entries.get(index)?.arrived_at
    }

    /// Returns each record's sequence number and arrival time in Unix milliseconds.
    pub(crate) fn positions(&self) -> impl DoubleEndedIterator<Item = (&str, Option<i64>)> {
        self.entries.iter().map(|entry| (self.text(entry.sequence_number), entry.arrived_at))
    }

    /// Keeps only the first `records` records. The bytes of the removed records stay in the buffer.
    pub(crate) fn truncate(&mut self, records: usize) {
        self.entries.truncate(records);
    }

    /// Removes the first record. Its bytes stay in the buffer.
    pub(crate) fn remove_first(&mut self) {
        self.entries.drain(..self.entries.len().min(1));
    }

    #[inline]
    pub(crate) fn get(&self, index: usize) -> Option<RecordView> {
        let entry = self.entries.get(index)?;
        Some(RecordView {
            data: self.buffer.slice(entry.data.range()),
            partition_key: entry.partition_key.map(|key| self.buffer.slice(key.range())),
            arrived_at: entry.arrived_at,
        })
    }

    /// Attaches `owned` to the buffer, so that it is dropped together with the last slice of the buffer. The reader
    /// attaches a guard that counts the page's bytes for as long as any of its records is alive.
    pub(crate) fn with_owned<T: Send + 'static>(self, owned: T) -> Self {
        let buffer = Bytes::from_owner(OwningBuffer { bytes: self.buffer, _owned: owned });
        Self { buffer, ..self }
    }

    fn text(&self, span: Span) -> &str {
        str::from_utf8(&self.buffer[span.range()]).expect("the builder takes only valid text")
    }
}

/// Omits the payload.
impl fmt::Debug for PageRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PageRecords")
            .field("records", &self.len())
            .field("bytes", &self.buffer.len())
            .finish_non_exhaustive()
    }
}

struct OwningBuffer<T> {
    bytes: Bytes,
    _owned: T,
}

impl<T> AsRef<[u8]> for OwningBuffer<T> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Builds a [`PageRecords`]. Spans refer either to the response body or to copied bytes, which are appended after the
/// body.
#[derive(Debug)]
pub(super) struct RecordsBuilder {
    response: Bytes,
    copied: Vec<u8>,
    entries: Vec<RecordSpans>,
}

impl RecordsBuilder {
    pub(super) fn new(response: Bytes) -> Self {
        Self { response, copied: Vec::new(), entries: Vec::new() }
    }

    pub(super) fn with_capacity(records: usize, bytes: usize) -> Self {
        Self { response: Bytes::new(), copied: Vec::with_capacity(bytes), entries: Vec::with_capacity(records) }
    }

    #[inline]
    pub(super) fn span_ending_at(position: usize, len: usize) -> Result<Span, TooLarge> {
        let end = u32::try_from(position).map_err(|_| TooLarge)?;
        Ok(Span { start: end.saturating_sub(u32::try_from(len).map_err(|_| TooLarge)?), end })
    }

    /// Appends bytes that do not appear verbatim in the response body, and returns their span.
    pub(super) fn copy(&mut self, bytes: &[u8]) -> Result<Span, TooLarge> {
        self.copied.extend_from_slice(bytes);
        Self::span_ending_at(self.response.len() + self.copied.len(), bytes.len())
    }

    /// Decodes `base64`, appends the bytes, and returns their span. Returns `None` if the input is malformed or the
    /// buffer grows too large.
    pub(super) fn decode_base64(&mut self, base64: &[u8]) -> Option<Span> {
        let start = self.copied.len();
        base64_simd::STANDARD.decode_append(base64, &mut self.copied).ok()?;
        Self::span_ending_at(self.response.len() + self.copied.len(), self.copied.len() - start).ok()
    }

    #[inline]
    pub(super) fn push(&mut self, entry: RecordSpans) {
        self.entries.push(entry);
    }

    /// Adds `record`, copying its key and sequence number. Its data has already been copied to the span `data`.
    fn push_raw(&mut self, record: &RawRecord, data: Span) -> Result<(), TooLarge> {
        let partition_key = record.partition_key.as_ref().map(|key| self.copy(key.as_bytes())).transpose()?;
        let sequence_number = self.copy(record.sequence_number.as_bytes())?;
        self.push(RecordSpans { data, partition_key, sequence_number, arrived_at: record.arrived_at });
        Ok(())
    }

    /// Returns the collected records. The response body is reused as their buffer, unless bytes were copied, in which
    /// case the body and the copied bytes are joined.
    pub(super) fn finish(self) -> PageRecords {
        let Self { response, copied, entries } = self;
        let buffer = match (response.is_empty(), copied.is_empty()) {
            (_, true) => response,
            (true, false) => copied.into(),
            (false, false) => [&response[..], &copied[..]].concat().into(),
        };
        PageRecords { buffer, entries }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::engine::budget::RECORD_OVERHEAD;

    fn raw(data: &'static str, partition_key: Option<&str>, number: &str) -> RawRecord {
        RawRecord {
            data: Bytes::from_static(data.as_bytes()),
            partition_key: partition_key.map(str::to_owned),
            sequence_number: number.to_owned(),
            arrived_at: Some(7),
        }
    }

    #[test]
    fn copied_records_have_the_same_content() {
        let records = PageRecords::copy_from(&[raw("abc", Some("k"), "1"), raw("", None, "2")]).unwrap();
        assert_eq!((records.len(), records.bytes(), records.last_sequence_number()), (2, 4, Some("2")));
        let first = records.get(0).unwrap();
        assert_eq!((&first.data[..], first.key(), records.sequence_number(0)), (&b"abc"[..], Some("k"), Some("1")));
        let second = records.get(1).unwrap();
        assert_eq!((second.data.len(), second.key(), second.arrived_at), (0, None, Some(7)));
        assert!(records.get(2).is_none());
        assert_eq!(records.positions().collect::<Vec<_>>(), [("1", Some(7)), ("2", Some(7))]);
        let mut cut = records.clone();
        cut.truncate(1);
        assert_eq!((cut.len(), cut.last_sequence_number()), (1, Some("1")));
        assert_eq!(PageRecords::default().last_sequence_number(), None);
    }

    // A5
    #[test]
    fn a_value_that_the_buffer_owns_lives_as_long_as_its_last_slice() {
        let owned = Arc::new(());
        let records = PageRecords::copy_from(&[raw("abc", None, "1"), raw("def", None, "2")]).unwrap();
        let records = records.with_owned(Arc::clone(&owned));
        let kept = records.get(1).unwrap().data;
        drop(records);
        assert_eq!((&kept[..], Arc::strong_count(&owned)), (&b"def"[..], 2));
        drop(kept);
        assert_eq!(Arc::strong_count(&owned), 1);
    }

    // A5
    #[test]
    fn the_budget_counts_what_an_empty_record_takes() {
        // In CBOR: the names of the four fields, 56 digits, a time with its tag, and the heads of the values.
        let wire = "SequenceNumberApproximateArrivalTimestampDataPartitionKey".len() + 56 + 10 + 11;
        assert!((wire + size_of::<RecordSpans>()..=wire + size_of::<RecordSpans>() + 16).contains(&RECORD_OVERHEAD));
    }
}
