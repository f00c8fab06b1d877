//! Rules of the service that show in what the library logs and calls: the mode AUTO (S1, R12), the size of records, and
//! the account's quota of describes (L4). These tests use the SDK, on the emulator or on canned responses.

use std::sync::{Arc, Mutex};

use aws_config::retry::RetryConfig;
use aws_sdk_kinesis::config::http::HttpRequest;
use aws_smithy_runtime_api::client::{
    http::{HttpConnector, HttpConnectorFuture, SharedHttpConnector, http_client_fn},
    orchestrator::HttpResponse,
};
use futures::{StreamExt, future::join_all};
use kinesis_stream_seeds::sampled;
use kinesis_stream_testing::{AwsError, Emulator, Op, Rule};
use tokio::time::{Duration, Instant, sleep, timeout};

use crate::{
    ConnectedKinesisBroker, KinesisBroker, KinesisPosition, KinesisStream, MemoryLeaseStore, Subscription,
    client::{aws::canned::Canned, wire::aggregate::encode_with_keys},
    simulation::model::harness::{CapturedLogs, Harness, seconds, works},
    util::mutex::lock,
};

const AUTO: &str = "engine::state::service::key_distribution: the stream ignores partition keys";
const DISCARDED: &str = "engine::state::service::key_distribution: user records of other shards are discarded";
const DELIVERED: &str = "engine::state::service::key_distribution: user records of other shards are delivered";

async fn connected(kinesis: &Emulator) -> ConnectedKinesisBroker {
    let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).region("us-east-1").test_credentials();
    broker.lease_store(MemoryLeaseStore::new()).connect().await.unwrap()
}

async fn four_shards() -> Emulator {
    let kinesis = Emulator::start();
    kinesis.create_stream("s", 4).await;
    kinesis
}

async fn discarding(kinesis: &Emulator) -> Subscription {
    let stream = KinesisStream::reliable("s").initial_position(KinesisPosition::latest()).discard_foreign_hash_keys();
    connected(kinesis).await.subscribe(stream.poll_interval(Duration::from_millis(100))).await.unwrap()
}

fn mode(kinesis: &Emulator, mode: &'static str) -> Rule {
    let rule = kinesis.faults().on(Op::DescribeStreamSummary);
    rule.edit(move |described| described["StreamDescriptionSummary"]["RecordDistributionStrategy"] = mode.into())
}

/// Spreads 400 user records of one key evenly over the shards. Returns how many of them are delivered.
async fn delivered_of_400(kinesis: &Emulator, subscription: &mut Subscription) -> u64 {
    let discarded = |of: &Subscription| of.stats().shards.iter().map(|shard| shard.foreign_hash_keys).sum::<u64>();
    let (before, mut delivered, begun) = (discarded(subscription), 0, Instant::now());
    for shard in kinesis.shards("s").await {
        let aggregate = encode_with_keys((0..100).map(|n| ("key", None, n.to_string().into())));
        kinesis.put_to_shard("s", &shard.id, "key", aggregate).await;
    }
    while delivered + discarded(subscription) - before < 400 {
        assert!(begun.elapsed() < seconds(60), "only {delivered} were delivered");
        if let Ok(item) = timeout(Duration::from_millis(20), subscription.next()).await {
            item.unwrap().unwrap().ack();
            delivered += 1;
        }
    }
    delivered
}

// S1, R12
#[tokio::test]
async fn nothing_is_discarded_of_a_stream_that_starts_in_the_mode_auto_also_after_a_switch_back() {
    let (logged, kinesis) = (CapturedLogs::new(), four_shards().await);
    let auto = mode(&kinesis, "AUTO");
    let mut subscription = discarding(&kinesis).await;
    assert_eq!(logged.with(AUTO).len(), 1);
    assert_eq!(delivered_of_400(&kinesis, &mut subscription).await, 400);
    auto.lift();
    assert_eq!(delivered_of_400(&kinesis, &mut subscription).await, 400);
    assert_eq!((logged.with(AUTO).len(), logged.with(DISCARDED).len(), auto.hits()), (1, 0, 1));
}

// S1, R12
#[tokio::test]
#[ignore = "slow"]
async fn a_switch_to_auto_is_seen_before_the_next_discard() {
    let (logged, kinesis) = (CapturedLogs::new(), four_shards().await);
    mode(&kinesis, "USER_PARTITION_KEY");
    let mut subscription = discarding(&kinesis).await;
    assert_eq!(delivered_of_400(&kinesis, &mut subscription).await, 100);
    assert_eq!((logged.with(AUTO).len(), logged.with(DISCARDED).len()), (0, 1));
    mode(&kinesis, "AUTO");
    assert_eq!(delivered_of_400(&kinesis, &mut subscription).await, 400);
    assert_eq!((logged.with(AUTO).len(), logged.with(DISCARDED).len()), (1, 1));
}

// R12
#[tokio::test]
#[ignore = "slow"]
async fn nothing_is_discarded_while_the_mode_is_not_known() {
    let (logged, kinesis) = (CapturedLogs::new(), four_shards().await);
    let mut subscription = discarding(&kinesis).await;
    kinesis.faults().on(Op::DescribeStreamSummary).fail(AwsError::ACCESS_DENIED);
    assert_eq!(delivered_of_400(&kinesis, &mut subscription).await, 400);
    assert_eq!((logged.with(DELIVERED).len(), logged.with(DISCARDED).len()), (1, 0));
}

// L4
#[tokio::test]
async fn a_dead_letter_stream_that_takes_smaller_records_is_refused() {
    for (dead_letter_kib, is_refused) in [(1_024, true), (2_048, false), (10_240, false)] {
        let kinesis = four_shards().await;
        kinesis.create_stream("dead", 1).await;
        kinesis.faults().on(Op::DescribeStreamSummary).edit(move |described| {
            let summary = &mut described["StreamDescriptionSummary"];
            summary["MaxRecordSizeInKiB"] =
                if summary["StreamName"] == "dead" { dead_letter_kib } else { 2_048 }.into();
        });
        let stream = KinesisStream::reliable("s").max_attempts(1).dead_letter("dead").sink_check(works);
        let started = connected(&kinesis).await.subscribe(stream).await;
        assert_eq!(started.is_err(), is_refused, "{dead_letter_kib} KiB");
    }
}

// L4
#[tokio::test]
async fn a_created_dead_letter_stream_is_encrypted_and_keeps_records_as_long_as_its_source() {
    let kinesis = four_shards().await;
    kinesis.faults().on(Op::DescribeStreamSummary).first(1).edit(|described| {
        let summary = &mut described["StreamDescriptionSummary"];
        summary["EncryptionType"] = "KMS".into();
        summary["KeyId"] = "alias/aws/kinesis".into();
        summary["RetentionPeriodHours"] = 168.into();
    });
    let stream = KinesisStream::reliable("s").dead_letter("dead").sink_check(works).dead_letter_if_missing(1);
    connected(&kinesis).await.subscribe(stream).await.unwrap().close().await;
    let described = kinesis.client().describe_stream_summary().stream_name("dead").send().await.unwrap();
    let summary = described.stream_description_summary.unwrap();
    assert_eq!((summary.key_id(), summary.retention_period_hours), (Some("alias/aws/kinesis"), 168));
}

/// An account whose streams have no shards. It answers two describes a second, a tenth of the real quota.
#[derive(Clone, Debug, Default)]
struct Account(Arc<Mutex<Vec<DescribeCall>>>);

#[derive(Debug)]
struct DescribeCall {
    at: Instant,
    is_of_dead_letters: bool,
    is_answered: bool,
}

impl HttpConnector for Account {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let (mut status, mut body) = (200, "{}");
        if request.headers().get("x-amz-target").unwrap().ends_with("DescribeStreamSummary") {
            let mut calls = lock(&self.0);
            let recent = calls.iter().filter(|call| call.is_answered && call.at.elapsed() < seconds(1));
            let is_answered = recent.count() < 2;
            let is_of_dead_letters = request.body().bytes().unwrap().ends_with(br#""dead"}"#);
            calls.push(DescribeCall { at: Instant::now(), is_of_dead_letters, is_answered });
            (status, body) = if is_answered {
                (200, r#"{"StreamDescriptionSummary":{"StreamStatus":"ACTIVE"}}"#)
            } else {
                (400, r#"{"__type":"LimitExceededException"}"#)
            };
        }
        HttpConnectorFuture::new(async move {
            sleep(Duration::from_millis(20)).await;
            Ok(HttpResponse::new(status.try_into().unwrap(), body.into()))
        })
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn a_fleet_that_starts_at_once_fails_no_subscribe() {
    for (brokers, streams) in sampled(2, [(5, 20), (10, 20)]) {
        let account = Account::default();
        let connector = SharedHttpConnector::new(account.clone());
        let config = Canned::new([]).config().http_client(http_client_fn(move |_, _| connector.clone()));
        let config = config.retry_config(RetryConfig::standard()).build();
        let instance = async |_| {
            let broker = KinesisBroker::from_config(config.clone()).connect().await.unwrap();
            let stream =
                |n| KinesisStream::reliable(format!("s{n}")).max_attempts(1).dead_letter("dead").sink_check(works);
            join_all((0..streams).map(async |n| broker.subscribe(stream(n)).await.is_ok())).await
        };
        let begun = Instant::now();
        let started = join_all((0..brokers).map(instance)).await.concat();
        let (all, took, calls) = (started.len(), begun.elapsed().as_secs(), lock(&account.0));
        let of_dead_letters = calls.iter().filter(|call| call.is_of_dead_letters).count();
        let seen = format!("{all} subscriptions: {took} s, {} calls, {of_dead_letters} of dead letters", calls.len());
        assert_eq!(started.iter().filter(|started| !**started).count(), 0, "{seen}");
        // The quota alone takes half a second for each.
        assert!(took < all as u64 && calls.len() < 6 * all && of_dead_letters < all / 2, "{seen}");
    }
}

// R6
#[tokio::test(start_paused = true)]
async fn a_replay_from_before_the_retention_warns() {
    let (stream, ago) = (|| KinesisStream::reliable("s"), |hours| KinesisPosition::ago(Duration::from_hours(hours)));
    // The subscription, the age of the stream in hours, and whether it warns.
    let table = [
        (stream().start_at(ago(25)), 30, true),
        (stream().start_at(ago(23)), 30, false),
        (stream().start_at(ago(25)), 23, false),
        (stream().start_at(KinesisPosition::horizon()), 30, false),
        (stream().initial_position(KinesisPosition::ago(Duration::from_mins(1_445))).stop_at(ago(1)), 30, true),
        (stream().initial_position(ago(25)), 30, false),
    ];
    for (row, (stream, age, warns)) in table.into_iter().enumerate() {
        let (logged, harness) = (CapturedLogs::new(), Harness::new(&["a"]));
        harness.kinesis.change_retention(Duration::from_hours(24));
        sleep(Duration::from_hours(age)).await;
        let _subscription = harness.instance("me").subscribe(stream).await;
        assert_eq!(logged.with("the start is older than the retention").len(), usize::from(warns), "row {row}");
    }
}
