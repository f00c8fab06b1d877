//! A start whose endpoints are silent, or do not belong together (L3, L4). Canned HTTP clients stand in for AWS.

use std::sync::Arc;

use aws_config::Region;
use aws_sdk_dynamodb::Client;
use aws_types::sdk_config;
use kinesis_stream_seeds::scaled;
use tokio::time::{Duration, Instant, sleep, sleep_until, timeout};

use crate::{
    DynamoDbLeaseStore, KinesisBroker, LeaseStore, Subscription,
    client::aws::canned::Canned,
    error::chain::ErrorChain,
    simulation::model::{
        harness::{CapturedLogs, Harness, horizon, seconds},
        script::{Fault, Rule},
        scripted_table::TableOp,
    },
};

const EMULATOR: &str = "http://127.0.0.1:4567";
const AWS_TABLE: &str = "https://dynamodb.eu-west-3.amazonaws.com";
const ARN: &str = "arn:aws:kinesis:eu-west-3:123456789012:stream/quakes";
const MISMATCH: &str = "the lease table is on AWS, but the stream is not";
const UNREAD: &str = "the lease table has not been read since the start";

/// These tests spend the SDK's budget for retries, which all clients of a region share.
fn config(client: &Canned) -> sdk_config::Builder {
    client.config().region(Region::from_static("eu-west-3"))
}

/// A broker whose Kinesis describes a stream and lists its shard.
fn broker() -> KinesisBroker {
    let summary = r#"{"StreamDescriptionSummary":{"StreamStatus":"ACTIVE","StreamCreationTimestamp":1000}}"#;
    let shards = r#"{"Shards":[{"ShardId":"shardId-000000000000"}]}"#;
    KinesisBroker::from_config(config(&Canned::new([(200, summary), (200, shards)])).build()).consumer("test")
}

fn store(table: &Canned) -> DynamoDbLeaseStore {
    DynamoDbLeaseStore::from_config("leases", config(table).build()).unwrap()
}

/// Subscribes, and gives up after this time, whether `subscribe` has returned or not.
async fn run_for(time: Duration, broker: KinesisBroker, stream: &str) {
    let end = Instant::now() + time;
    let broker = broker.connect().await.unwrap();
    let _subscription = timeout(time, Box::pin(broker.subscribe(stream))).await.map(Result::unwrap);
    sleep_until(end).await;
}

fn assert_one_line(logs: &CapturedLogs, message: &str, parts: &[&str]) {
    let lines = logs.with(message);
    assert_eq!(lines.len(), 1, "{:#?}", logs.with(""));
    assert!(parts.iter().all(|part| lines[0].contains(part)), "{parts:?} in {lines:?}");
}

// L3
#[tokio::test(start_paused = true)]
async fn an_emulated_stream_with_a_table_on_aws_is_refused_before_any_request() {
    let table = Canned::new([]);
    let of_client = DynamoDbLeaseStore::from_client("leases", Client::new(&config(&table).build())).unwrap();
    let stores: [Arc<dyn LeaseStore>; 2] = [Arc::new(store(&table).create_if_missing()), Arc::new(of_client)];
    for store in stores {
        for stream in ["quakes", ARN] {
            let broker = broker().endpoint(EMULATOR).test_credentials().region("eu-west-3");
            let broker = broker.lease_store(Arc::clone(&store)).connect().await.unwrap();
            let error = timeout(seconds(1), Box::pin(broker.subscribe(stream))).await.unwrap().unwrap_err();
            let error = ErrorChain(&error).to_string();
            assert!([MISMATCH, EMULATOR, AWS_TABLE, "`endpoint`"].iter().all(|part| error.contains(part)), "{error}");
        }
    }
    assert!(table.requests().is_empty());
}

// L3
#[tokio::test(start_paused = true)]
async fn endpoints_that_belong_together_or_are_both_named_are_accepted() {
    let private = "https://vpce-1.kinesis.eu-west-3.vpce.amazonaws.com";
    let table = Canned::new([]);
    let local_client = Client::new(&config(&table).endpoint_url(EMULATOR).build());
    for (broker, store) in [
        (broker(), store(&table)),
        (broker().endpoint(private), store(&table)),
        (broker().endpoint(EMULATOR), store(&table).endpoint(EMULATOR)),
        (broker().endpoint(EMULATOR), store(&table).endpoint(AWS_TABLE)),
        (broker().endpoint(EMULATOR), DynamoDbLeaseStore::from_client("leases", local_client).unwrap()),
    ] {
        let scans = table.requests().len();
        run_for(seconds(20), broker.lease_store(store), "quakes").await;
        assert!(table.requests().len() > scans);
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn a_silent_kinesis_is_named_within_15_seconds() {
    let silent = || KinesisBroker::from_config(config(&Canned::new([])).build());
    for (broker, stream, endpoint) in [
        (silent(), "quakes", "https://kinesis.eu-west-3.amazonaws.com"),
        (silent(), ARN, "https://123456789012.control-kinesis.eu-west-3.amazonaws.com"),
        (silent().endpoint("http://user:secret@127.0.0.1:4567"), "quakes", EMULATOR),
    ] {
        let logs = CapturedLogs::new();
        run_for(seconds(15), broker, stream).await;
        assert_one_line(&logs, "Kinesis has not answered", &["WARN", endpoint]);
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn a_silent_lease_table_is_named_in_an_error_within_a_minute() {
    for stream in ["quakes", ARN] {
        let logs = CapturedLogs::new();
        run_for(seconds(59), broker().lease_store(store(&Canned::new([]))), stream).await;
        assert_one_line(&logs, UNREAD, &["ERROR", AWS_TABLE]);
    }
}

// L4
#[cfg(feature = "postgres")]
#[tokio::test(start_paused = true)]
async fn a_silent_postgresql_is_named_without_its_password() {
    let logs = CapturedLogs::new();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let url = format!("postgres://user:secret@{address}/quakes?sslmode=disable");
    let store = crate::PostgresLeaseStore::new(&url, "leases").unwrap();
    run_for(seconds(59), broker().lease_store(store), "quakes").await;
    assert_one_line(&logs, UNREAD, &["ERROR", &address]);
    assert_eq!(logs.with("secret"), [""; 0]);
}

// L4
#[tokio::test(start_paused = true)]
async fn a_slow_lease_table_or_a_later_outage_is_no_error_of_the_start() {
    let logs = CapturedLogs::new();
    let harness = Harness::new(&["a"]);
    let me = harness.instance("me");
    me.table.script.plan(Rule::on(TableOp::Leases).times(3), Fault::Delay(seconds(10)));
    let _subscription = me.subscribe(horizon()).await;
    sleep(seconds(25)).await;
    me.table.script.plan(Rule::on(TableOp::Leases).always(), Fault::Delay(seconds(1_000)));
    sleep(seconds(120)).await;
    assert_eq!(logs.with(UNREAD), [""; 0]);
}

// L5
#[tokio::test(start_paused = true)]
async fn the_manuals_service_is_ready_once_it_has_read_the_table_even_without_a_lease() {
    let is_ready = |subscription: &Subscription| !subscription.stats_handle().snapshot().shards.is_empty();
    let harness = Harness::new(&["a"]);
    let first = harness.instance("first");
    let holder = first.subscribe(horizon()).await;
    assert!(is_ready(&holder));

    let second = harness.instance("second");
    second.table.script.plan(Rule::on(TableOp::Leases).times(5), Fault::Delay(seconds(1_000)));
    let standby = second.subscribe(horizon()).await;
    sleep(seconds(60)).await;
    assert!(!is_ready(&standby));
    sleep(seconds(60)).await;
    assert!(is_ready(&standby));
    assert_eq!(standby.stats_handle().snapshot().leases.taken, 0);

    second.table.script.plan(Rule::on(TableOp::Leases).always(), Fault::Delay(seconds(1_000)));
    sleep(seconds(scaled(130, 300))).await;
    assert!(is_ready(&standby), "an outage of the table takes no instance out of its load balancer");
    let manual = include_str!("../../../docs/production.md");
    assert!(manual.contains("if app.stats.snapshot().shards.is_empty() { StatusCode::SERVICE_UNAVAILABLE }"));
}
