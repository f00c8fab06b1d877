//! Programs, clones and streams that must not be mistaken for each other (L2, L3, H7).

use futures::TryStreamExt;
use kinesis_stream::{
    ConnectedKinesisBroker, Delivery, KinesisBroker, KinesisError, KinesisStream, LeaseStore, MemoryLeaseStore,
    Outgoing, SinkPosition, WireFormat,
};
use kinesis_stream_support::{Emulator, Op};
use tokio::time::Duration;

use crate::custom_store::table::Table;

const STREAM: &str = "stream";

async fn kinesis() -> Emulator {
    let kinesis = Emulator::start();
    kinesis.create_stream(STREAM, 1).await;
    kinesis
}

fn broker(kinesis: &Emulator) -> KinesisBroker {
    KinesisBroker::new().endpoint(kinesis.endpoint()).test_credentials()
}

async fn publish(broker: &ConnectedKinesisBroker) {
    broker.publisher().publish(STREAM, Outgoing::new("key", "payload")).await.unwrap();
}

/// Publishes a record, and returns how many records a job then gets.
async fn run_job(broker: KinesisBroker) -> Result<usize, KinesisError> {
    let broker = broker.connect().await?;
    publish(&broker).await;
    let records = broker.subscribe(KinesisStream::reliable(STREAM).stop_at_tip()).await?;
    let acks: Vec<()> = records.map_ok(Delivery::ack).try_collect().await?;
    broker.shutdown().await.map(|_| acks.len())
}

// L3
#[tokio::test]
async fn a_consumer_needs_a_name_unless_its_progress_stays_in_memory() {
    let kinesis = kinesis().await;
    let plain = || KinesisStream::reliable(STREAM);
    let with_positions = || plain().resume_from(|_, _| async { anyhow::Ok(None::<SinkPosition>) });
    let durable = || broker(&kinesis).lease_store(Table::default());
    for (broker, stream, is_refused) in [
        (durable(), plain(), true),
        (broker(&kinesis), with_positions(), true),
        (durable().consumer("default"), plain(), false),
        (durable(), with_positions().consumer("archive"), false),
        (broker(&kinesis), plain(), false),
        (broker(&kinesis).lease_store(MemoryLeaseStore::new()), plain(), false),
    ] {
        let (calls, case) = (kinesis.faults().count(Op::DescribeStreamSummary), format!("{broker:?}, {stream:?}"));
        let error = broker.connect().await.unwrap().subscribe(stream).await.err().map(|error| error.to_string());
        let has_advice = error.as_ref().map(|error| error.contains(r#"`consumer("default")`"#));
        assert_eq!(has_advice, is_refused.then_some(true), "{case}: {error:?}");
        assert_eq!(kinesis.faults().count(Op::DescribeStreamSummary) == calls, is_refused);
    }
}

// L2
#[tokio::test]
async fn a_clone_with_another_endpoint_has_its_own_connection_and_its_own_leases() {
    let (first, second) = (kinesis().await, kinesis().await);
    let common = broker(&first);
    let (early, clone) = (common.publisher(), common.clone().endpoint(second.endpoint()));
    let open = common.clone().connect().await.unwrap();
    assert_eq!(run_job(common.clone()).await.unwrap(), 1);
    assert_eq!(run_job(clone).await.unwrap(), 1);
    early.publish(STREAM, Outgoing::new("key", "payload")).await.unwrap();
    assert_eq!([&first, &second].map(|kinesis| kinesis.faults().count(Op::PutRecord)), [2, 1]);
    assert_eq!(run_job(common).await.unwrap(), 2);
    drop(open);
}

// L2
#[tokio::test]
async fn a_clone_keeps_the_connection_unless_a_setting_of_the_connection_changes() {
    let kinesis = kinesis().await;
    let common = broker(&kinesis).region("us-east-1");
    let clones = [
        (common.clone().consumer("other").owner_id("other").region("us-east-1").test_credentials(), true),
        (common.clone().region("eu-west-1"), false),
        (common.clone().call_timeout(Duration::from_secs(5)), false),
        (common.clone().wire_format(WireFormat::Json), false),
    ];
    common.connect().await.unwrap().shutdown().await.unwrap();
    for (number, (clone, is_shared)) in clones.into_iter().enumerate() {
        assert_eq!(matches!(clone.connect().await, Err(KinesisError::NotConnected)), is_shared, "{number}");
    }
}

// L2
#[tokio::test]
async fn a_publisher_follows_the_later_settings_of_a_broker_without_clones() {
    let (kinesis, broker) = (kinesis().await, KinesisBroker::new());
    let early = broker.publisher();
    let _connected = broker.endpoint(kinesis.endpoint()).test_credentials().connect().await.unwrap();
    early.publish(STREAM, Outgoing::new("key", "payload")).await.unwrap();
}

// H7
#[tokio::test]
async fn a_stream_in_another_region_is_refused_and_a_recreated_one_is_read() {
    let (deployed, store) = (kinesis().await, MemoryLeaseStore::new());
    let job = |kinesis, region| run_job(broker(kinesis).region(region).consumer("archive").lease_store(store.clone()));
    assert_eq!(job(&deployed, "eu-west-1").await.unwrap(), 1);
    let rows = store.leases("archive", STREAM).await.unwrap();
    // Creation times that are closer may be those of one stream.
    tokio::time::sleep(Duration::from_millis(3_100)).await;
    let other = kinesis().await;
    let error = job(&other, "us-east-1").await.unwrap_err().to_string();
    assert!(["eu-west-1", "us-east-1", "ARN"].iter().all(|part| error.contains(part)), "{error}");
    assert_eq!(store.leases("archive", STREAM).await.unwrap(), rows);
    assert_eq!(job(&other, "eu-west-1").await.unwrap(), 2);
}
