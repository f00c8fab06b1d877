use aws_sdk_kinesis::config::retry::RetryConfig;
use bytes::Bytes;

use crate::{
    client::{
        aws::canned::Canned,
        kinesis::{ListingCursor, PutBatch, PutEntry, PutReceipt, SdkService, Service, sdk::tests::THROTTLED},
    },
    config::wire_format::WireFormat,
    error::service::FailureKind,
    position::Origin,
};

fn service(canned: &Canned) -> SdkService {
    SdkService::new(&canned.config().build(), WireFormat::Json)
}

#[tokio::test]
async fn a_page_is_read_even_if_optional_fields_are_missing() {
    let page = r#"{"MillisBehindLatest":-5,"NextShardIterator":"next","Records":[
        {"SequenceNumber":"1","Data":"YWJj","PartitionKey":"k","ApproximateArrivalTimestamp":1700000000.123},
        {"SequenceNumber":"2","Data":""}]}"#;
    let canned = Canned::new([(200, page), (200, r#"{"MillisBehindLatest":0,"Records":[]}"#)]);
    let service = service(&canned);

    let fetched = service.read("s", "i", 500).await.unwrap();
    assert_eq!((fetched.next_iterator.as_deref(), fetched.millis_behind), (Some("next"), Some(0)));
    let [first, second] = [0, 1].map(|index| fetched.records.get(index).unwrap());
    assert_eq!((first.data.as_ref(), fetched.records.sequence_number(0)), (&b"abc"[..], Some("1")));
    assert_eq!((first.key(), first.arrived_at), (Some("k"), Some(1_700_000_000_123)));
    assert_eq!((second.data.len(), second.key(), second.arrived_at), (0, None, None));

    let end = service.read("s", "next", u32::MAX).await.unwrap();
    assert_eq!((end.records.len(), end.next_iterator, end.millis_behind), (0, None, Some(0)));
    let asked = [
        r#"GetRecords {"ShardIterator":"i","Limit":500}"#,
        r#"GetRecords {"ShardIterator":"next","Limit":2147483647}"#,
    ];
    assert_eq!(canned.requests(), asked);
}

// P1
#[tokio::test]
async fn a_record_is_put_and_its_position_returned() {
    let canned = Canned::new([(200, r#"{"ShardId":"shard","SequenceNumber":"7"}"#)]);
    let put = service(&canned).put("orders", entry("k", None)).await.unwrap();
    assert_eq!((put.shard, put.sequence_number), ("shard".into(), "7".into()));
    let asked = r#"PutRecord {"StreamName":"orders","Data":"YWJj","PartitionKey":"k"}"#;
    assert_eq!(canned.requests(), [asked]);
}

fn entry(key: &str, explicit_hash_key: Option<u128>) -> PutEntry {
    PutEntry { partition_key: key.to_owned(), explicit_hash_key, data: Bytes::from_static(b"abc") }
}

// P3, L1
#[tokio::test]
async fn many_records_are_put_and_each_has_its_own_result() {
    let answer = r#"{"FailedRecordCount":3,"Records":[
        {"ShardId":"shard","SequenceNumber":"7"},
        {"ErrorCode":"ProvisionedThroughputExceededException","ErrorMessage":"slow"},
        {"ErrorCode":"InternalFailure"},
        {"ShardId":"shard"}]}"#;
    let canned = Canned::new([(200, answer)]);
    let entries = [entry("a", None), entry("b", Some(u128::MAX)), entry("c", Some(0)), entry("d", None)];
    let results = service(&canned).put_all("orders", PutBatch::from_entries("orders", &entries)).await.unwrap();
    let told = results.iter().map(|result| match result.map(PutReceipt::from) {
        Ok(put) => format!("{} {}", put.shard, put.sequence_number),
        Err(failed) => format!("{:?} {failed}", failed.kind()),
    });
    let told: Vec<_> = told.collect();
    assert_eq!(
        told,
        [
            "shard 7",
            "Throttled kinesis:PutRecords failed in us-east-1: ProvisionedThroughputExceededException: slow",
            "Unavailable kinesis:PutRecords failed in us-east-1: InternalFailure",
            "Unreadable kinesis:PutRecords failed in us-east-1: the answer holds no sequence number; the records may be stored",
        ]
    );
    let asked = r#"PutRecords {"Records":[{"Data":"YWJj","PartitionKey":"a"},{"Data":"YWJj","ExplicitHashKey":"340282366920938463463374607431768211455","PartitionKey":"b"},{"Data":"YWJj","ExplicitHashKey":"0","PartitionKey":"c"},{"Data":"YWJj","PartitionKey":"d"}],"StreamName":"orders"}"#;
    assert_eq!(canned.requests(), [asked]);
}

// P4
#[tokio::test(start_paused = true)]
async fn a_success_that_cannot_be_read_says_that_records_may_be_stored() {
    let canned = Canned::new([(200, "<html>"), (200, "<html>"), (200, "<html>")]);
    let service = service(&canned);
    let many = service.put_all("orders", PutBatch::from_entries("orders", &[entry("k", None)])).await.unwrap_err();
    let one = service.put("orders", entry("k", None)).await.unwrap_err();
    let read = service.get_shard_iterator("orders", &"shard".into(), &Origin::Latest).await.unwrap_err();
    let unreadable = "failed in us-east-1: HTTP 200 with an answer that cannot be read";
    for (failure, text) in [
        (many, format!("kinesis:PutRecords {unreadable}; the records may be stored")),
        (one, format!("kinesis:PutRecord {unreadable}; the records may be stored")),
        (read, format!("kinesis:GetShardIterator {unreadable}")),
    ] {
        assert_eq!((failure.kind(), failure.to_string()), (FailureKind::Unreadable, text));
    }
    assert_eq!(canned.requests().len(), 3, "nothing is repeated");
}

// P3
#[tokio::test(start_paused = true)]
async fn records_are_put_once_and_a_response_that_lacks_results_is_a_failure() {
    let short = r#"{"FailedRecordCount":0,"Records":[]}"#;
    let canned = Canned::new([THROTTLED, (500, "{}"), (200, short)]);
    let service = service(&canned);
    let mut kinds = Vec::new();
    for _ in 0..3 {
        kinds.push(
            service.put_all("orders", PutBatch::from_entries("orders", &[entry("k", None)])).await.unwrap_err().kind(),
        );
    }
    assert_eq!(kinds, [FailureKind::Throttled, FailureKind::Unavailable, FailureKind::Unreadable]);
    assert_eq!(canned.requests().len(), 3);
}

// S2
#[tokio::test]
async fn a_stream_given_by_its_arn_is_named_by_it_in_each_call_and_not_next_to_a_token() {
    let stream = "arn:aws:kinesis:us-east-1:123456789012:stream/orders";
    let canned = Canned::new([(400, "{}"); 7]);
    let config = canned.config().retry_config(RetryConfig::disabled());
    let service = SdkService::new(&config.build(), WireFormat::Json);
    service.describe(stream).await.unwrap_err();
    service.list(ListingCursor::Stream(stream)).await.unwrap_err();
    service.list(ListingCursor::Token("more")).await.unwrap_err();
    service.get_shard_iterator(stream, &"shard".into(), &Origin::Latest).await.unwrap_err();
    service.read(stream, "i", 1).await.unwrap_err();
    service.put(stream, entry("k", None)).await.unwrap_err();
    service.put_all(stream, PutBatch::from_entries(stream, &[entry("k", None)])).await.unwrap_err();
    let arn = format!(r#""StreamARN":"{stream}""#);
    let asked = canned.requests();
    let named = |request: &String| (request.contains(&arn), request.contains("StreamName"));
    let named: Vec<_> = asked.iter().map(|request| (request.split(' ').next().unwrap(), named(request))).collect();
    let expected = [
        ("DescribeStreamSummary", (true, false)),
        ("ListShards", (true, false)),
        ("ListShards", (false, false)),
        ("GetShardIterator", (true, false)),
        ("GetRecords", (true, false)),
        ("PutRecord", (true, false)),
        ("PutRecords", (true, false)),
    ];
    assert_eq!(named, expected);
}

// R9, P4
#[tokio::test]
async fn an_answer_without_anything_is_no_end_of_a_shard_and_no_receipt() {
    let canned = Canned::new([(200, ""), (200, "{}"), (200, "{}")]);
    let service = service(&canned);
    for _ in 0..2 {
        assert_eq!(service.read("s", "i", 1).await.unwrap_err().kind(), FailureKind::Unreadable);
    }
    assert_eq!(service.put("s", entry("k", None)).await.unwrap_err().kind(), FailureKind::Unreadable);
}
