//! Recovers records with a field that does not parse (R1).
//!
//! The service returns such a record again on every read, so an error would stall the shard until the record expires.
//! The record is delivered instead: a malformed partition key gets replacement characters, a malformed arrival time is
//! omitted, and malformed data is passed on undecoded. Only a record without a sequence number fails its page, since no
//! checkpoint could refer to it.
//!
//! The `cbor` module applies these rules to every response. The `json` module leaves a malformed page to the SDK, and
//! this module recovers the page if the SDK rejects it.

use std::sync::{Arc, Mutex};

use aws_smithy_types::base64;
use serde_json::Value;
use tokio::time::{Duration, Instant};

use crate::{
    client::{
        kinesis::{FanOutEvent, FetchedPage, ListedShard, PageRecords, RawRecord},
        wire::hash_keys::ShardHashRange,
    },
    types::id::ShardId,
    util::{mutex::lock, surrogates::replace_lone_surrogates},
};

/// The minimum interval between warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Logs rate-limited warnings about malformed records. Clones share the rate limit.
#[derive(Clone, Debug, Default)]
pub(super) struct MalformedLog(Arc<Mutex<Option<Instant>>>);

impl MalformedLog {
    /// Warns that at least one of `records` is malformed, unless a warning was logged within [`WARNING_INTERVAL`].
    pub(super) fn warn(&self, records: &PageRecords) {
        let mut warned_at = lock(&self.0);
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(
                from = records.sequence_number(0),
                to = records.last_sequence_number(),
                "a record has a malformed field: it is delivered with replacement characters in its key, without its \
                 arrival time, or with its data as it came (logged twice a minute at most)"
            );
        }
    }
}

/// Decodes UTF-8, replacing each run of invalid bytes with a single replacement character.
///
/// Replacing each byte separately could grow a partition key beyond its length limit, because an unpaired surrogate has
/// three invalid bytes.
pub(super) fn decode_utf8_lossy(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let continues_a_run = chunk.valid().is_empty() && !text.is_empty();
        text.push_str(chunk.valid());
        if !chunk.invalid().is_empty() && !continues_a_run {
            text.push(char::REPLACEMENT_CHARACTER);
        }
    }
    text
}

/// Leniently parses a JSON GetRecords response that the SDK rejected. Returns `None` if it has no records, or if the
/// damage is not limited to record fields.
pub(super) fn recover_page(body: &[u8]) -> Option<FetchedPage> {
    parse_lenient(body, "NextShardIterator")
}

/// Leniently parses a subscription event that the SDK rejected, like [`recover_page`].
pub(super) fn recover_event(payload: &[u8]) -> Option<FanOutEvent> {
    let FetchedPage { records, next_iterator, millis_behind, children } =
        parse_lenient(payload, "ContinuationSequenceNumber")?;
    let continuation = next_iterator.filter(|number| !number.is_empty()).map(Into::into);
    Some(FanOutEvent { records, continuation, millis_behind: millis_behind.unwrap_or_default(), children })
}

/// Parses a JSON page, tolerating malformed record fields. `next` names the member that holds the continuation, which
/// is returned as `next_iterator`. Returns `None` if the page has no records or cannot be recovered.
fn parse_lenient(json: &[u8], next: &str) -> Option<FetchedPage> {
    let json = decode_utf8_lossy(json).into_bytes();
    let page: Value = serde_json::from_slice(&replace_lone_surrogates(&json).unwrap_or(json)).ok()?;
    let records = parse_list(&page["Records"], parse_record).filter(|records| !records.is_empty())?;
    Some(FetchedPage {
        records: PageRecords::copy_from(&records).ok()?,
        next_iterator: if page[next].is_null() { None } else { Some(page[next].as_str()?.to_owned()) },
        millis_behind: page["MillisBehindLatest"].as_i64().map(|behind| behind.max(0)),
        children: parse_list(&page["ChildShards"], parse_child_shard)?,
    })
}

/// Parses each element of a JSON array with `item`, treating null as an empty array. Returns `None` if `value` is not
/// an array or any element fails to parse.
fn parse_list<T>(value: &Value, item: impl Fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    if value.is_null() { Some(Vec::new()) } else { value.as_array()?.iter().map(item).collect() }
}

/// Leniently parses one record. Data that is not valid base64 is kept undecoded, and an invalid key or timestamp is
/// omitted. Returns `None` only if the sequence number is missing or invalid.
fn parse_record(record: &Value) -> Option<RawRecord> {
    let data = match &record["Data"] {
        Value::Null => Vec::new(),
        Value::String(text) => base64::decode(text).unwrap_or_else(|_| text.clone().into()),
        other => other.to_string().into(),
    };
    let seconds = record["ApproximateArrivalTimestamp"].as_f64();
    let arrived_at = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    Some(RawRecord {
        data: data.into(),
        partition_key: record["PartitionKey"].as_str().map(str::to_owned),
        sequence_number: record["SequenceNumber"].as_str().filter(|number| number.is_ascii())?.to_owned(),
        arrived_at: arrived_at.and_then(|time| i64::try_from((time.as_micros() + 500) / 1_000).ok()),
    })
}

/// Parses an entry of `ChildShards` as an open shard. Returns `None` if its id or its parents are invalid.
fn parse_child_shard(shard: &Value) -> Option<ListedShard> {
    let id = |id: &Value| id.as_str().map(ShardId::from);
    let range = shard["HashKeyRange"]["StartingHashKey"].as_str().zip(shard["HashKeyRange"]["EndingHashKey"].as_str());
    Some(ListedShard {
        id: id(&shard["ShardId"])?,
        parents: parse_list(&shard["ParentShards"], id)?,
        closed: false,
        hash_keys: range.and_then(|(first, last)| ShardHashRange::parse(first, last)),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    // R1
    #[test]
    fn a_run_of_bytes_that_are_no_text_is_one_replacement_character() {
        assert_eq!(decode_utf8_lossy(b"\xed\xa0\xbda\xff\xc3\xa4\xed\xa0\xbd"), "\u{fffd}a\u{fffd}\u{e4}\u{fffd}");
    }

    // R1, H4
    #[test]
    fn the_last_event_of_a_shard_keeps_its_children() {
        let event =
            br#"{"Records":[{"SequenceNumber":"1","PartitionKey":"\ud83d"}],"MillisBehindLatest":7,"ChildShards":[
            {"ShardId":"c","ParentShards":["a"],"HashKeyRange":{"StartingHashKey":"0","EndingHashKey":"9"}}]}"#;
        let FanOutEvent { records, continuation, millis_behind, children } = recover_event(event).unwrap();
        let hash_keys = ShardHashRange::parse("0", "9");
        let child = ListedShard { id: "c".into(), parents: vec!["a".into()], closed: false, hash_keys };
        assert_eq!((records.len(), continuation, millis_behind, children), (1, None, 7, vec![child]));
    }

    // R1
    #[test]
    fn a_response_with_other_faults_stays_an_error() {
        let bodies = [
            "<html>",
            r#"{"Records":[],"MillisBehindLatest":"x"}"#,
            r#"{"Records":[{"Data":"YQ=="}]}"#,
            r#"{"Records":[{"SequenceNumber":"\ud83d"}]}"#,
            r#"{"Records":[{"SequenceNumber":"1"}],"NextShardIterator":7}"#,
            r#"{"Records":[{"SequenceNumber":"1"}],"ChildShards":[{}]}"#,
            r#"{"Records":[{"SequenceNumber":"1"}"#,
        ];
        for body in bodies {
            assert!(recover_page(body.as_bytes()).is_none(), "{body}");
        }
    }

    proptest! {
        // R1
        #[test]
        fn a_key_of_any_code_units_is_read_as_the_standard_library_reads_it(
            units in prop::collection::vec(prop_oneof![0xd7fe..0xe002_u16, Just(0x5c), any::<u16>()], 0..8),
        ) {
            let key = units.iter().map(|unit| format!("\\u{unit:04x}")).collect::<Vec<_>>().concat();
            let body = format!(r#"{{"Records":[{{"SequenceNumber":"1","PartitionKey":"{key}"}}]}}"#);
            let records = recover_page(body.as_bytes()).unwrap().records;
            let record = records.get(0).unwrap();
            prop_assert_eq!(record.key().unwrap(), String::from_utf16_lossy(&units));
        }
    }
}
