//! Parses records from the JSON of the AWS CLI and of Lambda events. Does no I/O.
//!
//! **The data in this JSON is exactly what Kinesis stores,** including any KPL aggregation and header envelope. Both
//! must be unpacked here: the publisher escapes a payload that looks like an aggregate or an envelope, so consumers
//! would otherwise receive it still packed.

use std::{iter, ops::ControlFlow};

use aws_smithy_types::base64;
use kinesis_stream::{Headers, Outgoing};
use serde::Deserialize;
use serde_json::{Deserializer, value::RawValue};

use super::{
    aggregate::Aggregate,
    entries::{InputLocation, TOO_LARGE},
};
use crate::{json_record, stream_client::MAX_RECORD_BYTES};

/// A record as Kinesis stores it, or a user record of an aggregate.
#[derive(Debug)]
pub(super) struct AwsRecord {
    key: Option<String>,
    hash_key: Option<u128>,
    data: Vec<u8>,
}

impl AwsRecord {
    pub(super) fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    /// Converts this into a record to publish, unpacking any header envelope. `key` supplies the partition key if the
    /// record has none.
    pub(super) fn into_outgoing(self, key: impl FnOnce() -> String) -> Outgoing {
        let (headers, payload) = Headers::parse(&self.data).unwrap_or_else(|| (Headers::default(), &self.data));
        let mut record = Outgoing::new(self.key.unwrap_or_else(key), payload.to_vec());
        if let Some(hash_key) = self.hash_key {
            record = record.explicit_hash_key(hash_key);
        }
        headers.iter().fold(record, |record, (name, value)| record.header(name, value.clone()))
    }
}

#[derive(Deserialize)]
struct List<'a> {
    #[serde(alias = "Records", borrow)]
    records: &'a RawValue,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", expecting = "an object with Data and PartitionKey")]
struct AwsJsonRecord {
    #[serde(alias = "Data")]
    data: Option<String>,
    #[serde(alias = "PartitionKey")]
    partition_key: Option<String>,
    #[serde(alias = "ExplicitHashKey")]
    explicit_hash_key: Option<String>,
    /// The nested object in which a Lambda event has the key and the data. A Firehose event has only the key in it.
    #[serde(alias = "kinesisRecordMetadata")]
    kinesis: Option<Box<Self>>,
}

/// An entry in the input of `aws kinesis put-records`. The AWS CLI accepts no other fields or spellings.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct RequestEntry {
    data: String,
    #[serde(rename = "PartitionKey")]
    _partition_key: String,
    #[serde(rename = "ExplicitHashKey")]
    _explicit_hash_key: Option<String>,
}

/// Returns whether `json` is an AWS CLI or Lambda record with a partition key, or a list that starts with such a
/// record.
pub(super) fn has_records(json: &str) -> bool {
    let first = parse_list(json).and_then(|mut records| records.next()).unwrap_or(json);
    parse(first).is_ok_and(|record| record.key.is_some())
}

/// Returns whether the JSON value at `location` is `put-records` input with plain text in `Data`, which version 1 of
/// the AWS CLI accepts.
///
/// Without Base64 as evidence, the check is strict: the entries must be in a list, and have exactly the fields of a
/// request entry. `put` uses the result only to decide whether and how to suggest `--format aws`.
pub(super) fn has_plain_text_records(json: &str, location: InputLocation) -> bool {
    // Require an object, because Serde would also deserialize the struct from an array of its fields.
    let parse_entry = |json: &str| serde_json::from_str::<RequestEntry>(json).ok().filter(|_| json.starts_with('{'));
    let is_plain_text = |entry: RequestEntry| decode_base64(&entry.data).is_none();
    match parse_list(json) {
        Some(entries) => entries.map_while(parse_entry).any(is_plain_text),
        None => matches!(location, InputLocation::Element(_)) && parse_entry(json).is_some_and(is_plain_text),
    }
}

/// Returns whether `json` is an empty list of records, which is often the first page that `get-records` returns.
pub(super) fn is_empty_page(json: &str) -> bool {
    parse_list(json).is_some_and(|mut records| records.next().is_none())
}

/// Emits the records in the JSON value at `location`, which is a single record or a list of records.
///
/// `record_count` numbers the list elements across the whole input, so that errors can identify them.
pub(super) fn split(
    json: &str,
    location: InputLocation,
    record_count: &mut u64,
    emit: &mut dyn FnMut(InputLocation, Result<AwsRecord, String>) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let Some(mut records) = parse_list(json) else { return unpack(json, |record| emit(location, record)) };
    records.try_for_each(|json| {
        *record_count += 1;
        unpack(json, |record| emit(InputLocation::Record(*record_count), record))
    })
}

/// Returns the elements of a JSON array, or of an object's `Records` array, one at a time.
fn parse_list(json: &str) -> Option<impl Iterator<Item = &str>> {
    let value = serde_json::from_str::<&RawValue>(json).ok()?.get();
    let array = if value.starts_with('[') { value } else { serde_json::from_str::<List>(value).ok()?.records.get() };
    let mut rest = array.strip_prefix('[')?;
    // The array is valid JSON, so only its closing bracket fails to parse as an element.
    Some(iter::from_fn(move || {
        let mut values = Deserializer::from_str(rest).into_iter::<&RawValue>();
        let element = values.next()?.ok()?;
        rest = rest[values.byte_offset()..].trim_ascii_start().trim_start_matches(',');
        Some(element.get())
    }))
}

fn unpack(json: &str, mut emit: impl FnMut(Result<AwsRecord, String>) -> ControlFlow<()>) -> ControlFlow<()> {
    let record = match parse(json) {
        Ok(record) => record,
        Err(problem) => return emit(Err(problem)),
    };
    let Some(aggregate) = Aggregate::parse(&record.data) else { return emit(Ok(record)) };
    if let Err(problem) = aggregate.check_keys(record.key()) {
        return emit(Err(problem));
    }
    aggregate.user_records().try_for_each(|(key, hash_key, data)| {
        let key = key.or(record.key.as_deref()).map(str::to_owned);
        emit(Ok(AwsRecord { key, hash_key, data: data.to_vec() }))
    })
}

fn parse(json: &str) -> Result<AwsRecord, String> {
    let mut parsed: AwsJsonRecord = serde_json::from_str(json).map_err(|error| {
        format!("not a record in the JSON of the AWS CLI or Lambda: {}", json_record::format_error(&error))
    })?;
    if let Some(inner) = parsed.kinesis {
        parsed.data = inner.data.or(parsed.data);
        parsed.partition_key = inner.partition_key.or(parsed.partition_key);
    }
    let data = parsed.data.ok_or("it has no Data, no kinesis.data and no list of Records; is --format aws right?")?;
    let data = decode_base64(&data).ok_or("Data is not Base64: encode it, for example with @base64 of jq")?;
    if data.len() + parsed.partition_key.as_ref().map_or(0, String::len) > MAX_RECORD_BYTES {
        return Err(TOO_LARGE.to_owned());
    }
    // The AWS CLI's request skeleton has an empty hash key, so treat that as absent.
    let hash_key = parsed.explicit_hash_key.filter(|text| !text.is_empty()).map(|text| text.parse());
    let hash_key = hash_key.transpose().map_err(|_| "ExplicitHashKey is not a 128-bit number")?;
    Ok(AwsRecord { key: parsed.partition_key, hash_key, data })
}

/// Decodes Base64, ignoring the line breaks that the `base64` tool inserts.
fn decode_base64(data: &str) -> Option<Vec<u8>> {
    base64::decode(data.replace(['\r', '\n'], "")).ok()
}
