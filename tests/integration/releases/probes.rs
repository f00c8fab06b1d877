//! The leases of 0.2.0 name the account and region of their stream, and the record that can serve as a probe.

use std::{convert::Infallible, fs, future::ready, sync::Arc, time::Duration};

use futures::TryStreamExt;
use kinesis_stream::{
    Checkpoint, EmbeddedLeaseStore, ExtendedSequenceNumber, KinesisError, KinesisStream, Lease, LeaseKey, LeaseStore,
    Seen,
};
use kinesis_stream_support::Op;
use serde_json::Value;
use tokio::time::timeout;

use super::{
    PATIENCE, STREAM,
    fixed_stream::CREATED,
    items,
    marks::{Answer, NUMBER_PREFIX, Served, connect, delivered},
    shard, table, unpacked,
};
use crate::wire::{eventually, working_sink};

pub(crate) const RELEASE: &str = "475f6a83";

const SERVED: Served = Served { name: STREAM, minute: 300 };

fn number(record: u32) -> String {
    format!("{NUMBER_PREFIX}0{record:04}")
}

fn with_letters() -> KinesisStream {
    KinesisStream::reliable(STREAM).dead_letter_with(|_| ready(Ok::<_, Infallible>(()))).sink_check(working_sink)
}

/// Checks every field of every row.
async fn assert_unchanged(store: &dyn LeaseStore) {
    let rows = [
        ("plain", Seen::new(1, 4), 6, String::new()),
        ("acked", Seen::new(1, 4), 6, format!("; acked/1 {} after {}", number(4), number(6))),
        ("crash", Seen::new(7, 23), 2, "; quiet/1 crash/1 6 1 1 af99c0da4877 - -".to_owned()),
    ];
    for (consumer, seen, last, marks) in rows {
        let row = Lease::new(LeaseKey::new(consumer, STREAM, shard(0)), seen)
            .with_checkpoint(Some(Checkpoint::After(ExtendedSequenceNumber::new(number(last), 0))))
            .with_stream_created(Some(i64::try_from(CREATED * 1_000).unwrap()))
            .with_ttl(Some(Duration::from_secs(10)))
            .with_quiet(Some(format!("quiet/1 origin/1 000000000000 us-east-1{marks}").as_str().into()));
        assert_eq!(store.leases(consumer, STREAM).await.expect(consumer), [row]);
    }
}

/// Without the origin, this would count as the same stream after its recreation.
async fn assert_refuses_another_account(store: &Arc<dyn LeaseStore>) {
    let answer = |op, request: &Value| {
        let mut answer = SERVED.answer(op, request);
        if op == Op::DescribeStreamSummary {
            let summary = &mut answer["StreamDescriptionSummary"];
            summary["StreamARN"] = format!("arn:aws:kinesis:us-east-1:111111111111:stream/{STREAM}").into();
            summary["StreamCreationTimestamp"] = (CREATED + 60).into();
        }
        Ok(answer)
    };
    for consumer in ["plain", "acked", "crash"] {
        let (_server, broker) = connect(SERVED.now(), answer, Arc::clone(store), consumer).await;
        let first = async { broker.subscribe(KinesisStream::reliable(STREAM)).await?.try_next().await };
        let error = timeout(PATIENCE, Box::pin(first)).await.expect(consumer).expect_err(consumer);
        let names_origin = error.to_string().contains("account 000000000000 in us-east-1");
        assert!(matches!(error, KinesisError::Invalid { .. }) && names_origin, "{error}");
    }
}

/// Runs each consumer on these leases.
pub(crate) async fn check(store: impl LeaseStore) {
    let store: Arc<dyn LeaseStore> = Arc::new(store);
    assert_unchanged(&*store).await;
    assert_refuses_another_account(&store).await;
    assert_unchanged(&*store).await;
    // A suspect with an odd number of attempts gets two probes.
    for (consumer, probes, first) in [("plain", &[][..], 7), ("acked", &[], 7), ("crash", &[2, 2], 3)] {
        let answer = |op, request: &Value| Ok(SERVED.answer(op, request));
        let job = with_letters().stop_at_tip();
        let records = Box::pin(delivered::<u32>(SERVED.now(), answer, Arc::clone(&store), consumer, job)).await;
        assert_eq!(records, probes.iter().copied().chain(first..=20).collect::<Vec<_>>(), "{consumer}");
        let rows = store.leases(consumer, STREAM).await.expect(consumer);
        assert_eq!(rows.iter().find_map(Lease::crash_loop), None, "{consumer}");
    }
}

/// Starts the consumer until it gets another record than 7, which ends each start. Returns that record.
async fn first_probe(store: &Arc<dyn LeaseStore>, consumer: &str) -> u32 {
    let answer = |op, request: &Value| Answer::Ok(SERVED.answer(op, request));
    for _ in 0..12 {
        let (_server, broker) = connect(SERVED.now(), answer, Arc::clone(store), consumer).await;
        let mut records = broker.subscribe(with_letters()).await.unwrap();
        let first = timeout(PATIENCE, records.try_next()).await.expect(consumer).unwrap().unwrap();
        let number = *first.json::<u32>().unwrap().payload();
        drop(records);
        let is_released = async || store.leases(consumer, STREAM).await.unwrap().iter().all(|row| row.owner.is_none());
        eventually("the leases are released", is_released).await;
        if number != 7 {
            return number;
        }
    }
    panic!("{consumer} gets no probe");
}

// A18, H7
#[tokio::test]
async fn a_lease_file_keeps_its_origin_and_its_search() {
    let copy = unpacked(RELEASE, "leases.redb.gz");
    check(EmbeddedLeaseStore::open(&copy).unwrap()).await;
    fs::remove_file(copy).unwrap();
}

// A18, H7
#[tokio::test]
async fn a_lease_table_keeps_its_origin_and_its_search() {
    let (_server, store) = table(items(RELEASE)).await;
    check(store).await;
}

// A18
#[tokio::test]
async fn a_crash_search_probes_with_the_newest_record_that_the_release_acknowledged() {
    let copy = unpacked(RELEASE, "leases.redb.gz");
    let store: Arc<dyn LeaseStore> = Arc::new(EmbeddedLeaseStore::open(&copy).unwrap());
    let probes = tokio::join!(Box::pin(first_probe(&store, "plain")), Box::pin(first_probe(&store, "acked")));
    assert_eq!(probes, (6, 4));
    drop(store);
    fs::remove_file(copy).unwrap();
}
