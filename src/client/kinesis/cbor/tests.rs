//! The calls in CBOR, as the SDK sends and reads them.

use aws_sdk_kinesis::{config::http::HttpResponse, error::SdkError, operation::get_records::GetRecordsError};
use bytes::Bytes;

use super::CONTENT_TYPE;
use crate::{
    client::{
        aws::canned::{Canned, JSON},
        kinesis::{PutBatch, PutEntry, PutReceipt, SdkService, Service},
    },
    config::wire_format::WireFormat,
    error::service::FailureKind,
};

/// A page with one record.
const PAGE: &[u8] = b"\xa1\x67Records\x81\xa2\x6eSequenceNumber\x611\x64Data\x43abc";

const IN_JSON: &str = r#"GetRecords {"ShardIterator":"i","Limit":10}"#;
const IN_CBOR: &str = "GetRecords \u{fffd}eLimit\nmShardIteratorai";

fn service(canned: &Canned) -> SdkService {
    SdkService::new(&canned.config().build(), WireFormat::Cbor)
}

fn json(status: u16, body: &str) -> (u16, &'static str, Vec<u8>) {
    (status, JSON, body.into())
}

fn cbor(status: u16, body: &[u8]) -> (u16, &'static str, Vec<u8>) {
    (status, CONTENT_TYPE, body.into())
}

// R1
#[tokio::test]
async fn a_page_is_asked_for_and_read_in_cbor() {
    let canned = Canned::with_responses([cbor(200, PAGE)]);
    let fetched = service(&canned).read("s", "i", 10).await.unwrap();
    assert_eq!(&fetched.records.get(0).unwrap().data[..], b"abc");
    assert_eq!(canned.requests(), [IN_CBOR]);
}

// R1
#[tokio::test]
async fn an_error_in_cbor_is_the_typed_error_of_the_sdk() {
    type Failed = SdkError<GetRecordsError, HttpResponse>;
    let body = b"\xbf\x66__type\x78\x18ExpiredIteratorException\x67message\x63old\xff";
    let canned = Canned::with_responses([cbor(400, body), cbor(500, b"")]);
    let service = service(&canned);

    let expired = service.read("s", "i", 10).await.unwrap_err();
    assert_eq!(expired.kind(), FailureKind::IteratorExpired);
    assert_eq!(expired.to_string(), "kinesis:GetRecords failed in us-east-1: ExpiredIteratorException: old");
    let source = std::error::Error::source(&expired).unwrap().downcast_ref::<Failed>().unwrap();
    assert!(source.as_service_error().unwrap().is_expired_iterator_exception());

    assert_eq!(service.read("s", "i", 10).await.unwrap_err().kind(), FailureKind::Unavailable);
    assert_eq!(canned.requests(), [IN_CBOR, IN_CBOR]);
}

#[tokio::test]
async fn a_success_that_cannot_be_read_is_a_failure() {
    let canned = Canned::with_responses([cbor(200, &PAGE[..20])]);
    let failed = service(&canned).read("s", "i", 10).await.unwrap_err();
    assert_eq!(failed.kind(), FailureKind::Unreadable);
    assert_eq!(
        failed.to_string(),
        "kinesis:GetRecords failed in us-east-1: HTTP 200 with an answer that cannot be read"
    );
}

#[tokio::test]
async fn a_server_that_answers_in_json_is_asked_in_json_from_then_on() {
    let page = r#"{"Records":[{"SequenceNumber":"1","Data":"YWJj"}]}"#;
    let canned = Canned::with_responses([json(200, page), json(200, page)]);
    let service = service(&canned);
    for _ in 0..2 {
        let fetched = service.read("s", "i", 10).await.unwrap();
        assert_eq!(&fetched.records.get(0).unwrap().data[..], b"abc");
    }
    assert_eq!(canned.requests(), [IN_CBOR, IN_JSON]);
}

#[tokio::test]
async fn a_server_that_refuses_cbor_gets_the_call_again_in_json() {
    let refusal = || (415, "text/plain", Vec::new());
    let throttled = r#"{"__type":"ProvisionedThroughputExceededException"}"#;
    let end = r#"{"MillisBehindLatest":0}"#;
    let canned = Canned::with_responses([refusal(), json(400, throttled), refusal(), json(200, end), json(200, end)]);
    let service = service(&canned);

    // A failure in JSON does not prove that the server understands JSON better.
    assert_eq!(service.read("s", "i", 10).await.unwrap_err().kind(), FailureKind::Throttled);
    assert!(service.read("s", "i", 10).await.unwrap().records.is_empty());
    assert!(service.read("s", "i", 10).await.unwrap().records.is_empty());
    assert_eq!(canned.requests(), [IN_CBOR, IN_JSON, IN_CBOR, IN_JSON, IN_JSON]);
}

#[tokio::test]
async fn a_server_that_once_answered_in_cbor_is_always_asked_in_cbor() {
    let canned = Canned::with_responses([cbor(200, PAGE), json(500, "{}"), cbor(200, PAGE)]);
    let service = service(&canned);
    service.read("s", "i", 10).await.unwrap();
    assert_eq!(service.read("s", "i", 10).await.unwrap_err().kind(), FailureKind::Unavailable);
    service.read("s", "i", 10).await.unwrap();
    assert_eq!(canned.requests(), [IN_CBOR; 3]);
}

const PUT_IN_CBOR: &str = "PutRecords \u{fffd}jStreamNameforders\
    gRecords\u{fffd}\u{fffd}dDataCabclPartitionKeyak";
const PUT_IN_JSON: &str = r#"PutRecords {"Records":[{"Data":"YWJj","PartitionKey":"k"}],"StreamName":"orders"}"#;

fn entry() -> PutEntry {
    PutEntry { partition_key: "k".to_owned(), explicit_hash_key: None, data: Bytes::from_static(b"abc") }
}

// P1
#[tokio::test]
async fn a_record_is_put_in_cbor() {
    let canned = Canned::with_responses([cbor(200, b"\xa2\x67ShardId\x61s\x6eSequenceNumber\x617")]);
    let put = service(&canned).put("orders", entry()).await.unwrap();
    assert_eq!((put.shard.as_str(), put.sequence_number.as_str()), ("s", "7"));
    assert_eq!(canned.requests(), ["PutRecord \u{fffd}jStreamNamefordersdDataCabclPartitionKeyak"]);
}

// P3, X3
#[tokio::test]
async fn records_are_put_in_cbor_and_a_failed_one_names_the_region() {
    let body = b"\xa1\x67Records\x81\xa1\x69ErrorCode\x6fInternalFailure";
    let canned = Canned::with_responses([cbor(200, body)]);
    let results = service(&canned).put_all("orders", PutBatch::from_entries("orders", &[entry()])).await.unwrap();
    let [Err(failed)] = &results.iter().collect::<Vec<_>>()[..] else { panic!("{results:?}") };
    assert_eq!(failed.to_string(), "kinesis:PutRecords failed in us-east-1: InternalFailure");
    assert_eq!(canned.requests(), [PUT_IN_CBOR]);
}

// P4
#[tokio::test]
async fn a_put_without_a_result_for_each_record_says_that_records_may_be_stored() {
    let canned = Canned::with_responses([cbor(200, b"\xa1\x67Records\x80"), cbor(200, b"<html>"), cbor(200, b"\xa0")]);
    let service = service(&canned);
    let failures = [
        service.put_all("orders", PutBatch::from_entries("orders", &[entry()])).await.unwrap_err(),
        service.put_all("orders", PutBatch::from_entries("orders", &[entry()])).await.unwrap_err(),
        service.put("orders", entry()).await.unwrap_err(),
    ];
    for failed in failures {
        assert_eq!(failed.kind(), FailureKind::Unreadable);
        assert!(failed.to_string().ends_with("; the records may be stored"), "{failed}");
    }
    assert_eq!(canned.requests().len(), 3, "nothing is repeated");
}

#[tokio::test]
async fn a_server_that_refuses_cbor_gets_the_records_in_json() {
    let results = r#"{"FailedRecordCount":0,"Records":[{"ShardId":"s","SequenceNumber":"7"}]}"#;
    let refusal = json(400, r#"{"__type":"SerializationException"}"#);
    let canned = Canned::with_responses([refusal, json(200, results), json(200, results)]);
    let service = service(&canned);
    for _ in 0..2 {
        let results = service.put_all("orders", PutBatch::from_entries("orders", &[entry()])).await.unwrap();
        assert_eq!(PutReceipt::from(results.iter().next().unwrap().unwrap()).sequence_number.as_str(), "7");
    }
    assert_eq!(canned.requests(), [PUT_IN_CBOR, PUT_IN_JSON, PUT_IN_JSON]);
}
