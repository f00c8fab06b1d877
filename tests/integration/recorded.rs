//! Responses in the shapes in which AWS is known to send them, where these differ from the emulators'.

use std::sync::atomic::{AtomicUsize, Ordering};

use aws_smithy_types::body::SdkBody;
use futures::TryStreamExt;
use kinesis_stream::{DynamoDbLeaseStore, KinesisBroker, LeaseStore, MemoryLeaseStore, Outgoing, StoreErrorKind};
use kinesis_stream_support::{Emulator, Op};
use serde_json::json;
use tokio::time::timeout;

mod events;
mod overlay;

use self::overlay::{Overlay, response};
use crate::wire::{PATIENCE, quick, reading, text};

/// What a bounded read yields of a stream that was split between two records. The first error fails the test.
async fn read_across_a_split(kinesis: &Emulator) -> Vec<String> {
    kinesis.create_stream("s", 1).await;
    let (parent, _) = kinesis.put("s", "key", "parent").await;
    kinesis.split("s", &parent).await;
    kinesis.put("s", "key", "child").await;
    let read = reading(kinesis, &MemoryLeaseStore::new(), quick("s").stop_at_tip()).await.map_ok(|delivery| {
        let said = text(&delivery);
        delivery.ack();
        said
    });
    timeout(PATIENCE / 4, read.try_collect()).await.expect("the parent ends").unwrap()
}

// H2
#[tokio::test]
async fn a_closed_shard_ends_with_a_last_page_that_lags_and_names_no_children() {
    let kinesis = Emulator::start();
    kinesis.faults().on(Op::GetRecords).edit(|page| {
        if page["NextShardIterator"].is_null() {
            *page = json!({ "Records": [], "MillisBehindLatest": 3_600_000 });
        }
    });
    assert_eq!(read_across_a_split(&kinesis).await, ["parent", "child"]);
}

// L4
#[tokio::test]
async fn a_lease_table_with_an_unusable_kms_key_is_not_said_to_have_another_primary_key() {
    let key = "arn:aws:kms:us-east-1:123456789012:key/0000";
    let table = [
        (
            format!("KMS key disabled error: com.amazonaws.services.kms.model.DisabledException: {key} is disabled."),
            true,
        ),
        (
            format!(
                "KMS validation error: com.amazonaws.services.kms.model.KMSInvalidStateException: {key} is pending deletion."
            ),
            true,
        ),
        (
            format!(
                "KMS key not found error: com.amazonaws.services.kms.model.NotFoundException: Key '{key}' does not exist"
            ),
            true,
        ),
        ("Size of hashkey has exceeded the maximum size limit of2048 bytes".to_owned(), false),
    ];
    for (message, is_kms) in table {
        let body = json!({ "__type": "com.amazon.coral.validate#ValidationException", "message": message });
        let overlay =
            Overlay::new(move |_, _| Some(response(400, "application/x-amz-json-1.0", body.to_string().into())));
        let store = DynamoDbLeaseStore::from_config("leases", overlay.config("http://127.0.0.1:1")).unwrap();
        let error = store.leases("default", "s").await.unwrap_err();
        let told = error.to_string();
        assert!(told.contains(&message) && !told.contains("another key"), "{told}");
        assert_eq!(told.contains("the table's KMS key"), is_kms, "{told}");
        assert_eq!(error.kind() == StoreErrorKind::Unusable, is_kms, "{told}");
    }
}

// R1
#[tokio::test]
async fn cbor_is_tried_again_after_a_bare_server_error() {
    let kinesis = Emulator::start();
    kinesis.create_stream("s", 1).await;
    let puts = AtomicUsize::new(0);
    let overlay = Overlay::new(move |op, _| {
        let is_first = op == Op::PutRecord && puts.fetch_add(1, Ordering::Relaxed) == 0;
        is_first.then(|| response(500, "text/html", SdkBody::empty()))
    });
    let broker = KinesisBroker::from_config(overlay.config(&kinesis.endpoint())).connect().await.unwrap();
    for _ in 0..3 {
        broker.publisher().publish("s", Outgoing::new("key", "payload")).await.unwrap();
    }
    let formats = overlay.content_types(Op::PutRecord);
    assert_eq!(formats.iter().map(|format| format.contains("cbor")).collect::<Vec<_>>(), [true, false, true, true]);
}
