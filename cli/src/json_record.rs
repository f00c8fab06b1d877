//! The JSON form of a record. `tail --json` writes it, and `put` reads it back without loss.

use std::{borrow::Cow, collections::BTreeMap, fmt};

use aws_smithy_types::base64;
use kinesis_stream::{ExtendedSequenceNumber, Outgoing, Record, ShardId};
use serde::{
    Deserialize, Deserializer as _, Serialize, Serializer,
    de::{IgnoredAny, MapAccess, Visitor},
};
use serde_json::value::RawValue;

use crate::{output, stream_client::MAX_RECORD_BYTES};

/// The most headers that the library publishes with a record.
const MAX_HEADERS: usize = 1_024;

/// A record in JSON, with its payload as stored.
#[derive(Serialize)]
pub(crate) struct JsonRecord<'a> {
    arrived_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    explicit_hash_key: Option<&'a str>,
    /// The lossless form of the headers, which keeps order, duplicate names and binary values.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    header_list: Vec<ListedHeader<'a>>,
    /// The form that is convenient for people and `jq`.
    headers: BTreeMap<&'a str, Cow<'a, str>>,
    partition_key: Option<&'a str>,
    #[serde(flatten)]
    payload: BytesField<'a>,
    sequence_number: ExtendedSequenceNumber,
    shard: &'a ShardId,
}

#[derive(Serialize)]
struct ListedHeader<'a> {
    name: &'a str,
    #[serde(flatten)]
    value: BytesField<'a>,
}

impl<'a> From<&'a Record> for JsonRecord<'a> {
    fn from(record: &'a Record) -> Self {
        let headers = || record.headers().iter();
        Self {
            arrived_at: record.arrived_at().and_then(output::format_system_time),
            explicit_hash_key: record.explicit_hash_key(),
            header_list: headers()
                .map(|(name, value)| ListedHeader { name, value: BytesField("value", value) })
                .collect(),
            headers: headers().map(|(name, value)| (name, String::from_utf8_lossy(value))).collect(),
            partition_key: record.partition_key(),
            payload: BytesField("payload", record.payload()),
            sequence_number: record.extended_sequence_number(),
            shard: record.shard(),
        }
    }
}

/// A name and some bytes, to flatten into a JSON object. They become the field `name` if they are valid UTF-8, and
/// otherwise Base64 in `{name}_base64`.
pub(crate) struct BytesField<'a>(pub(crate) &'static str, pub(crate) &'a [u8]);

impl Serialize for BytesField<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(name, bytes) = self;
        match str::from_utf8(bytes) {
            Ok(text) => serializer.collect_map([(name, text)]),
            Err(_) => serializer.collect_map([(format!("{name}_base64"), base64::encode(bytes))]),
        }
    }
}

/// Returns whether `text` is a record from `tail --json`, which has all the fields that a [`JsonRecord`] always has. A
/// dead letter also has these fields, and is excluded by its additional `format` field. `put` checks the first entry of
/// an input with this, to decide whether to restore records or to publish the lines as payloads.
pub(crate) fn is_record(text: &str) -> bool {
    let names =
        ["arrived_at", "shard", "sequence_number", "partition_key", "headers", "payload", "payload_base64", "format"];
    find_fields(text, names).is_ok_and(|[required @ .., payload, payload_base64, format]| {
        required.iter().all(Option::is_some) && payload.or(payload_base64).is_some() && format.is_none()
    })
}

/// Returns the values of some fields of a JSON object. Its memory does not grow with the number of other fields.
pub(crate) fn find_fields<'a, const N: usize>(
    object: &'a str,
    names: [&str; N],
) -> serde_json::Result<[Option<&'a RawValue>; N]> {
    struct Finder<'n, const N: usize>([&'n str; N]);

    impl<'de, const N: usize> Visitor<'de> for Finder<'_, N> {
        type Value = [Option<&'de RawValue>; N];

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a map")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
            let mut found = [None; N];
            while let Some((name, value)) = fields.next_entry::<String, &RawValue>()? {
                for (slot, _) in found.iter_mut().zip(self.0).filter(|(_, wanted)| *wanted == name) {
                    *slot = Some(value);
                }
            }
            Ok(found)
        }
    }

    let mut parser = serde_json::Deserializer::from_str(object);
    let found = parser.deserialize_map(Finder(names))?;
    parser.end().map(|()| found)
}

/// The fields of a `tail --json` record that `put` reads.
#[derive(Deserialize)]
struct Written<'a> {
    partition_key: Option<String>,
    explicit_hash_key: Option<String>,
    #[serde(borrow)]
    headers: Option<&'a RawValue>,
    #[serde(borrow)]
    header_list: Option<&'a RawValue>,
    payload: Option<String>,
    payload_base64: Option<String>,
}

#[derive(Deserialize)]
struct Header {
    name: String,
    value: Option<String>,
    value_base64: Option<String>,
}

/// Parses a record from the output of `tail --json`. `key` supplies the partition key if the record has none.
pub(crate) fn read(text: &str, key: impl FnOnce() -> String) -> Result<Outgoing, String> {
    let parsed: Written = parse(text)?;
    let payload = decode_bytes("payload", parsed.payload, parsed.payload_base64)?;
    let mut record = Outgoing::new(parsed.partition_key.unwrap_or_else(key), payload);
    for header in parse_headers(parsed.header_list, parsed.headers)? {
        record = record.header(header.name, decode_bytes("value", header.value, header.value_base64)?);
    }
    if let Some(hash) = parsed.explicit_hash_key {
        match hash.parse() {
            Ok(hash) => record = record.explicit_hash_key(hash),
            // `tail` prints an aggregate's hash keys verbatim, and some producers write `undefined` for a missing hash
            // key.
            Err(_) if is_record(text) => {}
            Err(_) => return Err("explicit_hash_key is not a 128-bit number".to_owned()),
        }
    }
    Ok(record)
}

fn parse<'a, T: Deserialize<'a>>(json: &'a str) -> Result<T, String> {
    serde_json::from_str(json).map_err(|error| format!("not a record of `tail --json`: {}", format_error(&error)))
}

/// Parses the field `header_list`, or else `headers`. Checks the size first, because a short header takes many times
/// its text in memory.
fn parse_headers(list: Option<&RawValue>, object: Option<&RawValue>) -> Result<Vec<Header>, String> {
    match (list.map(RawValue::get), object.map(RawValue::get)) {
        (Some(list), _) => match parse::<Vec<IgnoredAny>>(list)?.len() {
            ..=MAX_HEADERS => parse(list),
            count => Err(format!("a record has at most {MAX_HEADERS} headers, and this one {count}")),
        },
        (None, Some(object)) if object.len() > MAX_RECORD_BYTES => Err("its headers have over 10 MiB".to_owned()),
        (None, Some(object)) => {
            let plain = |(name, value)| Header { name, value: Some(value), value_base64: None };
            Ok(parse::<BTreeMap<String, String>>(object)?.into_iter().map(plain).collect())
        }
        (None, None) => Ok(Vec::new()),
    }
}

fn decode_bytes(name: &str, text: Option<String>, encoded: Option<String>) -> Result<Vec<u8>, String> {
    match (text, encoded) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(encoded)) => base64::decode(encoded).map_err(|_| format!("{name}_base64 is not Base64")),
        _ => Err(format!("expected either {name} or {name}_base64")),
    }
}

/// Formats a parse error for a single line of JSON, omitting the line number, which is always 1.
pub(crate) fn format_error(error: &serde_json::Error) -> String {
    error.to_string().replace(" at line 1 column ", " at column ")
}
