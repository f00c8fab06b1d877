//! Reads an ordinary page: a response of GetRecords, or an event of a subscription. Its records go into one buffer.

use aws_sdk_kinesis::primitives::DateTime;
use serde_core::de::{IgnoredAny, MapAccess};

use super::object::{Members, Object, Text};
use crate::kinesis::{
    Fetched, Pushed, Records,
    records::{RecordSpans, RecordsBuilder},
    sdk::millis,
};

/// A response of GetRecords. None if it is not ordinary.
pub(in crate::kinesis) fn fetched(body: &[u8]) -> Option<Fetched> {
    let page = JsonPage::parse(body)?;
    let (records, next) = (page.records()?, page.iterator.map(|next| next.0.into_owned()));
    Some(Fetched { records, next, behind: page.behind.map(|behind| behind.max(0)), children: Vec::new() })
}

/// An event of a subscription. None if it is not ordinary.
pub(in crate::kinesis) fn pushed(payload: &[u8]) -> Option<Pushed> {
    let page = JsonPage::parse(payload)?;
    Some(Pushed {
        records: page.records()?,
        continuation: page.continuation.filter(|number| !number.0.is_empty()).map(|number| (*number.0).into()),
        behind: page.behind.unwrap_or_default().max(0),
        children: Vec::new(),
    })
}

#[derive(Default)]
struct JsonPage<'j> {
    records: Vec<Object<JsonRecord<'j>>>,
    iterator: Option<Text<'j>>,
    continuation: Option<Text<'j>>,
    behind: Option<i64>,
    children: Option<Vec<IgnoredAny>>,
}

impl<'j> Members<'j> for JsonPage<'j> {
    fn read<A: MapAccess<'j>>(&mut self, name: &[u8], value: &mut A) -> Result<u8, A::Error> {
        let bit;
        match name {
            b"Records" => (self.records, bit) = (value.next_value()?, 1),
            b"NextShardIterator" => (self.iterator, bit) = (value.next_value()?, 2),
            b"ContinuationSequenceNumber" => (self.continuation, bit) = (value.next_value()?, 4),
            b"MillisBehindLatest" => (self.behind, bit) = (value.next_value()?, 8),
            b"ChildShards" => (self.children, bit) = (value.next_value()?, 16),
            _ => (IgnoredAny, bit) = (value.next_value()?, 0),
        }
        Ok(bit)
    }
}

impl<'j> JsonPage<'j> {
    fn parse(json: &'j [u8]) -> Option<Self> {
        let Object(page): Object<Self> = serde_json::from_slice(json).ok()?;
        page.children.as_ref().is_none_or(Vec::is_empty).then_some(page)
    }

    fn records(&self) -> Option<Records> {
        let bytes = self.records.iter().map(|record| record.0.bytes()).sum();
        let mut builder = RecordsBuilder::with_capacity(self.records.len(), bytes);
        for Object(record) in &self.records {
            let key = record.partition_key.as_ref().map(|key| builder.copy(key.0.as_bytes()));
            let spans = RecordSpans {
                partition_key: key.transpose().ok()?,
                sequence_number: builder.copy(record.sequence_number?.as_bytes()).ok()?,
                data: builder.decode(record.base64)?,
                arrived_at: record.seconds.and_then(|seconds| millis(&DateTime::from_secs_f64(seconds))),
            };
            builder.push(spans);
        }
        Some(builder.finish())
    }
}

#[derive(Default)]
struct JsonRecord<'j> {
    /// As bytes, since decoding checks them anyway.
    base64: &'j [u8],
    partition_key: Option<Text<'j>>,
    sequence_number: Option<&'j str>,
    seconds: Option<f64>,
}

impl<'j> Members<'j> for JsonRecord<'j> {
    fn read<A: MapAccess<'j>>(&mut self, name: &[u8], value: &mut A) -> Result<u8, A::Error> {
        let bit;
        match name {
            b"Data" => (self.base64, bit) = (value.next_value()?, 1),
            b"PartitionKey" => (self.partition_key, bit) = (value.next_value()?, 2),
            b"SequenceNumber" => (self.sequence_number, bit) = (Some(value.next_value()?), 4),
            b"ApproximateArrivalTimestamp" => (self.seconds, bit) = (value.next_value()?, 8),
            _ => (IgnoredAny, bit) = (value.next_value()?, 0),
        }
        Ok(bit)
    }
}

impl JsonRecord<'_> {
    /// The most bytes that it takes in the buffer.
    fn bytes(&self) -> usize {
        let key = self.partition_key.as_ref().map_or(0, |key| key.0.len());
        self.base64.len() / 4 * 3 + key + self.sequence_number.map_or(0, str::len)
    }
}

#[cfg(test)]
mod tests;
