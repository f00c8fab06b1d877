//! Parses an ordinary page, either a GetRecords response or a subscription event, and stores its records in one buffer.

use aws_sdk_kinesis::primitives::DateTime;
use serde_core::de::{IgnoredAny, MapAccess};

use super::object::{JsonMembers, JsonObject, JsonText};
use crate::client::kinesis::{
    FanOutEvent, FetchedPage, PageRecords,
    records::{RecordSpans, RecordsBuilder},
    sdk::unix_millis,
};

/// Parses a GetRecords response. Returns `None` if the page is malformed, lists child shards or uses unusual JSON, such
/// as escaped member names. In that case, the SDK must parse it.
pub(in crate::client::kinesis) fn parse_page(body: &[u8]) -> Option<FetchedPage> {
    let page = JsonPage::parse(body)?;
    let (records, next_iterator) = (page.records()?, page.iterator.map(|next_iterator| next_iterator.0.into_owned()));
    Some(FetchedPage {
        records,
        next_iterator,
        millis_behind: page.millis_behind.map(|behind| behind.max(0)),
        children: Vec::new(),
    })
}

/// Parses a subscription event. Returns `None` in the same cases as [`parse_page`], and then the SDK must parse it.
pub(in crate::client::kinesis) fn parse_event(payload: &[u8]) -> Option<FanOutEvent> {
    let page = JsonPage::parse(payload)?;
    Some(FanOutEvent {
        records: page.records()?,
        continuation: page.continuation.filter(|number| !number.0.is_empty()).map(|number| (*number.0).into()),
        millis_behind: page.millis_behind.unwrap_or_default().max(0),
        children: Vec::new(),
    })
}

#[derive(Default)]
struct JsonPage<'j> {
    records: Vec<JsonObject<JsonRecord<'j>>>,
    iterator: Option<JsonText<'j>>,
    continuation: Option<JsonText<'j>>,
    millis_behind: Option<i64>,
    children: Option<Vec<IgnoredAny>>,
}

impl<'j> JsonMembers<'j> for JsonPage<'j> {
    /// Reads one member of a GetRecords response or a subscription event. Returns the member's bit, with which the
    /// caller detects duplicates, or 0 for an unknown member.
    fn read_member<A: MapAccess<'j>>(&mut self, name: &[u8], value: &mut A) -> Result<u8, A::Error> {
        let bit;
        match name {
            b"Records" => (self.records, bit) = (value.next_value()?, 1),
            b"NextShardIterator" => (self.iterator, bit) = (value.next_value()?, 2),
            b"ContinuationSequenceNumber" => (self.continuation, bit) = (value.next_value()?, 4),
            b"MillisBehindLatest" => (self.millis_behind, bit) = (value.next_value()?, 8),
            b"ChildShards" => (self.children, bit) = (value.next_value()?, 16),
            _ => (IgnoredAny, bit) = (value.next_value()?, 0),
        }
        Ok(bit)
    }
}

impl<'j> JsonPage<'j> {
    /// Parses a page. Returns `None` if it does not parse or if it lists child shards, which are left to the SDK's
    /// parser.
    fn parse(json: &'j [u8]) -> Option<Self> {
        let JsonObject(page): JsonObject<Self> = serde_json::from_slice(json).ok()?;
        page.children.as_ref().is_none_or(Vec::is_empty).then_some(page)
    }

    /// Decodes all records into one buffer. Returns `None` if a record has no sequence number or invalid base64 data,
    /// or if the buffer would be too large.
    fn records(&self) -> Option<PageRecords> {
        let bytes = self.records.iter().map(|record| record.0.max_decoded_size()).sum();
        let mut builder = RecordsBuilder::with_capacity(self.records.len(), bytes);
        for JsonObject(record) in &self.records {
            let key = record.partition_key.as_ref().map(|key| builder.copy(key.0.as_bytes()));
            let spans = RecordSpans {
                partition_key: key.transpose().ok()?,
                sequence_number: builder.copy(record.sequence_number?.as_bytes()).ok()?,
                data: builder.decode_base64(record.base64)?,
                arrived_at: record.arrival_seconds.and_then(|seconds| unix_millis(&DateTime::from_secs_f64(seconds))),
            };
            builder.push(spans);
        }
        Some(builder.finish())
    }
}

#[derive(Default)]
struct JsonRecord<'j> {
    /// The base64-encoded data. It is borrowed as bytes, without UTF-8 validation, since decoding validates it anyway.
    base64: &'j [u8],
    partition_key: Option<JsonText<'j>>,
    sequence_number: Option<&'j str>,
    arrival_seconds: Option<f64>,
}

impl<'j> JsonMembers<'j> for JsonRecord<'j> {
    /// Reads one member of a record. Returns the member's bit, with which the caller detects duplicates, or 0 for an
    /// unknown member.
    fn read_member<A: MapAccess<'j>>(&mut self, name: &[u8], value: &mut A) -> Result<u8, A::Error> {
        let bit;
        match name {
            b"Data" => (self.base64, bit) = (value.next_value()?, 1),
            b"PartitionKey" => (self.partition_key, bit) = (value.next_value()?, 2),
            b"SequenceNumber" => (self.sequence_number, bit) = (Some(value.next_value()?), 4),
            b"ApproximateArrivalTimestamp" => (self.arrival_seconds, bit) = (value.next_value()?, 8),
            _ => (IgnoredAny, bit) = (value.next_value()?, 0),
        }
        Ok(bit)
    }
}

impl JsonRecord<'_> {
    /// Returns an upper bound on the bytes that this record occupies in the page's buffer.
    fn max_decoded_size(&self) -> usize {
        let key = self.partition_key.as_ref().map_or(0, |key| key.0.len());
        self.base64.len() / 4 * 3 + key + self.sequence_number.map_or(0, str::len)
    }
}

#[cfg(test)]
mod tests;
