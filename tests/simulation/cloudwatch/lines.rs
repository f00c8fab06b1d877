//! When lines are written, and what they count.

use futures::SinkExt;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{connect, lines_of, second, sum};
use crate::{
    CloudWatchMetrics, ErrorClass, FailureKind, KinesisBroker, KinesisError, Outgoing,
    simulation::model::{
        harness::{CapturedLogs, Harness, error, horizon, next, seconds},
        put_service::{Outcome, PutService},
        script::{Fault, Rule},
    },
};

// L11
#[test]
fn a_subscription_that_outlives_its_broker_writes_at_its_start_each_minute_and_at_its_end() {
    let lines = lines_of(async |metrics| {
        let harness = Harness::new(&["a", "b"]);
        let subscription = connect(&harness.instance("one"), &metrics).await.subscribe(horizon()).await.unwrap();
        harness.until(150_500).await;
        drop(subscription);
        sleep(seconds(300)).await;
    });
    let seen: Vec<_> =
        lines.iter().map(|line| format!("{} {} {}", second(line), line["Leases"], line["Lag"])).collect();
    assert_eq!(seen, ["0 null null", "5 2 0.0", "65 2 0.0", "125 2 0.0", "151 0 0.0"]);
    let metrics = &lines[0]["_aws"]["CloudWatchMetrics"][0]["Metrics"];
    assert_eq!(*metrics, json!([{ "Name": "Starts", "Unit": "Count" }]));
}

async fn with_checkpoint() -> Harness {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 10);
    let mut earlier = harness.instance("earlier").subscribe(horizon()).await;
    next(&mut earlier).await.commit().await.unwrap();
    earlier.closer().close().await;
    harness
}

// L11
#[test]
fn a_loss_during_a_cancelled_subscribe_is_counted() {
    let lines = lines_of(async |metrics| {
        let harness = with_checkpoint().await;
        harness.kinesis.recreate(&["a", "b"]);
        let instance = harness.instance("one");
        instance.service.script.plan(Rule::everything().of("b"), Fault::Hang);
        let broker = connect(&instance, &metrics).await;
        timeout(seconds(3), broker.subscribe(horizon())).await.unwrap_err();
    });
    assert_eq!(sum(&lines, "Losses"), 1);
}

// L11
#[test]
fn the_loss_that_ends_main_is_in_the_last_line() {
    let lines = lines_of(async |metrics| {
        let harness = with_checkpoint().await;
        harness.kinesis.trim("a", 5);
        let broker = connect(&harness.instance("one"), &metrics).await;
        let mut subscription = broker.subscribe(horizon()).await.unwrap();
        assert_eq!(error(&mut subscription).await.class(), ErrorClass::Loss);
    });
    assert_eq!(lines.len(), 2);
    assert_eq!(lines[1]["Losses"], 1);
    assert_eq!(lines[1]["health"], "ended");
}

// L11
#[test]
fn all_senders_of_a_stream_share_a_line_and_the_exit_fails_what_is_in_flight() {
    let lines = lines_of(async |metrics| {
        let service = PutService::new(|_, entries| match &*entries[0].data {
            b"denied" => Outcome::Refused(FailureKind::Denied),
            b"hangs" => Outcome::Hangs,
            _ => Outcome::Stored,
        });
        let broker = KinesisBroker::on(service);
        let publisher = broker.clone().cloudwatch_metrics(metrics).publisher();
        let mut sink = publisher.sink("s").unwrap();
        broker.connect().await.unwrap();
        sleep(seconds(10)).await;
        for data in ["stored", "denied"] {
            _ = publisher.publish("s", Outgoing::new("k", data)).await;
            _ = publisher.publish_all("s", [Outgoing::new("k", data), Outgoing::new("l", data)]).await;
            _ = sink.publish(Outgoing::new("k", data)).await;
        }
        sink.feed(Outgoing::new("k", "hangs")).await.unwrap();
        tokio::spawn(async move { publisher.publish("s", Outgoing::new("k", "hangs")).await });
        sleep(seconds(130)).await;
    });
    let failed: Vec<_> = lines.iter().map(|line| line["PublishFailed"].as_u64().unwrap()).collect();
    assert_eq!(failed, [0, 4, 0, 2]);
    assert!((50.0..55.0).contains(&lines[1]["PublishAge"].as_f64().unwrap()), "{}", lines[1]);
}

// L11
#[test]
fn clones_write_each_subscription_once() {
    let lines = lines_of(async |metrics| {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1);
        let plain = KinesisBroker::on(harness.instance("one").service);
        let watched = plain.clone().cloudwatch_metrics(metrics);
        for broker in [plain, watched.clone().consumer("x"), watched.consumer("y")] {
            let mut subscription = broker.connect().await.unwrap().subscribe(horizon()).await.unwrap();
            next(&mut subscription).await.ack();
            sleep(seconds(50)).await;
        }
    });
    // The second subscription starts before the tick that finds the end of the first.
    assert_eq!(lines.iter().map(|line| line["consumer"].as_str().unwrap()).collect::<String>(), "xxyxyy");
    assert_eq!(sum(&lines, "Acked"), 2);
}

// L11
#[tokio::test]
async fn a_reserved_namespace_is_invalid_at_connect() {
    let broker = KinesisBroker::on(PutService::kind()).cloudwatch_metrics(CloudWatchMetrics::new("AWS/Kinesis"));
    let error = broker.connect().await.unwrap_err();
    assert!(matches!(error, KinesisError::Invalid { .. }), "{error}");
    assert!(error.to_string().contains("\"AWS/Kinesis\""), "{error}");
}

// L11
#[test]
fn subscribe_warns_of_a_consumer_name_that_cloudwatch_refuses() {
    for (name, warnings) in [("pager", 0), ("a b/c", 0), ("größe", 1), ("a\tb", 1), ("  ", 1)] {
        let logs = CapturedLogs::new();
        lines_of(async |metrics| {
            let broker = connect(&Harness::new(&["a"]).instance("one"), &metrics).await;
            let _subscription = broker.subscribe(horizon().consumer(name)).await.unwrap();
            assert_eq!(logs.with("printable ASCII").len(), warnings, "{name:?}");
        });
    }
}
