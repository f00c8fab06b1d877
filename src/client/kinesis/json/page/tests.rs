use proptest::{collection::vec, option, prelude::*};
use serde_json::json;

use super::*;
use crate::client::kinesis::sdk::differential::compare;

/// What a record came to: data, key, number, time.
type Read = (Vec<u8>, Option<String>, String, Option<i64>);

fn all(records: &PageRecords) -> Vec<Read> {
    let record = |(index, (number, arrived_at)): (usize, (&str, _))| {
        let record = records.get(index).unwrap();
        (record.data.to_vec(), record.key().map(str::to_owned), number.to_owned(), arrived_at)
    };
    records.positions().enumerate().map(record).collect()
}

/// With a time in scientific notation, as the service writes it.
const ORDINARY: &str = r#"{"ContinuationSequenceNumber":"9","MillisBehindLatest":7,"NextShardIterator":"a\/b","Records":[
    {"ApproximateArrivalTimestamp":1.700000000123E9,"Data":"YWJj","EncryptionType":"KMS","PartitionKey":"\"\u00e4","SequenceNumber":"1"},
    {"ApproximateArrivalTimestamp":1700000000,"PartitionKey":null,"SequenceNumber":"2","New":{"a":[1]}},
    {"ApproximateArrivalTimestamp":null,"Data":"","SequenceNumber":"3"}],"ChildShards":null}"#;

// R1
#[test]
fn an_ordinary_page_is_read_as_the_sdk_reads_it() {
    assert_eq!(compare(ORDINARY.as_bytes()), 2);
    let first = (b"abc".to_vec(), Some("\"ä".to_owned()), "1".to_owned(), Some(1_700_000_000_123));
    let FetchedPage { records, next_iterator, millis_behind, .. } = parse_page(ORDINARY.as_bytes()).unwrap();
    assert_eq!((&all(&records)[0], next_iterator.as_deref(), millis_behind), (&first, Some("a/b"), Some(7)));
    let FanOutEvent { records, continuation, millis_behind, .. } = parse_event(ORDINARY.as_bytes()).unwrap();
    assert_eq!((&all(&records)[0], continuation, millis_behind), (&first, Some("9".into()), 7));
}

// R11
#[test]
fn the_last_event_of_a_shard_has_no_continuation() {
    for number in ["null", r#""""#] {
        let event = format!(r#"{{"Records":[],"ContinuationSequenceNumber":{number},"MillisBehindLatest":-1}}"#);
        let FanOutEvent { continuation, millis_behind, .. } = parse_event(event.as_bytes()).unwrap();
        assert_eq!((continuation, millis_behind), (None, 0));
    }
}

// R1, H4
#[test]
fn all_other_pages_are_left_to_the_sdk() {
    let records = [
        r#"{"Data":"YQ=="}"#,
        r#"{"SequenceNumber":1}"#,
        r#"{"SequenceNumber":"1","Data":"no base64!"}"#,
        r#"{"SequenceNumber":"1","Data":"YQ"}"#,
        r#"{"SequenceNumber":"1","Data":[97]}"#,
        r#"{"SequenceNumber":"1","PartitionKey":"\ud83d"}"#,
        r#"{"SequenceNumber":"1","ApproximateArrivalTimestamp":"1"}"#,
        r#"{"SequenceNumber":"1","D\u0061ta":"YQ=="}"#,
        r#"{"SequenceNumber":"1","PartitionKey":"k","PartitionKey":null}"#,
        "null",
    ];
    let pages = [r#"{"Records":[],"ChildShards":[{"ShardId":"c"}]}"#, r#"{"MillisBehindLatest":"x"}"#, "{} {}", "[]"];
    let prefixes = (0..ORDINARY.len()).map(|end| &ORDINARY[..end]);
    let records = records.map(|record| format!(r#"{{"Records":[{record}]}}"#));
    for page in records.iter().map(String::as_str).chain(pages).chain(prefixes) {
        assert!(parse_page(page.as_bytes()).is_none() && parse_event(page.as_bytes()).is_none(), "{page}");
    }
    assert!(parse_page(b"{\"Records\":[{\"SequenceNumber\":\"1\",\"PartitionKey\":\"\xff\"}]}").is_none());
}

proptest! {
    // R1
    #[test]
    fn any_records_are_read_as_they_were_written(
        records in vec((vec(any::<u8>(), 0..200), option::of(any::<String>()), "[0-9]{1,56}", 0..1_i64 << 42), 0..5),
    ) {
        let written = records.iter().map(|(data, key, number, millis)| {
            let seconds: f64 = format!("{millis}e-3").parse().unwrap();
            let data = aws_smithy_types::base64::encode(data);
            json!({ "Data": data, "PartitionKey": key, "SequenceNumber": number, "ApproximateArrivalTimestamp": seconds })
        });
        let page = parse_page(json!({ "Records": written.collect::<Vec<_>>() }).to_string().as_bytes()).unwrap();
        let expected: Vec<Read> = records.into_iter().map(|(data, key, number, at)| (data, key, number, Some(at))).collect();
        prop_assert_eq!(all(&page.records), expected);
    }
}
