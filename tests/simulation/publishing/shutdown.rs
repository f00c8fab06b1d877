//! A shutdown sends what the sinks have accepted, within the deadline of its close (L7).

use std::sync::Arc;

use futures::{FutureExt, SinkExt, StreamExt, stream};
use tokio::time::sleep;

use super::{numbered, records, send, to};
use crate::{
    KinesisError, Outgoing,
    error::service::FailureKind,
    simulation::model::{
        harness::{CapturedLogs, Harness, horizon, seconds},
        put_service::{Outcome, PutService},
    },
    subscription::signals::ShutdownListener,
};

// L7
#[tokio::test(start_paused = true)]
async fn a_shutdown_sends_what_a_forward_has_left_at_an_error_of_its_input() {
    let put_service = PutService::kind();
    let (connection, publisher) = put_service.publisher();
    let input = stream::iter(numbered(1_500, 100).map(Ok).chain([Err(KinesisError::NotConnected)]));
    input.forward(SinkExt::<Outgoing>::sink_err_into(publisher.sink(to()).unwrap())).await.unwrap_err();
    connection.leave(connection.join().unwrap()).await.unwrap();
    assert_eq!(put_service.texts().len(), 1_500);
}

// L7
#[tokio::test(start_paused = true)]
async fn only_the_shutdown_of_the_last_broker_waits_for_a_sink_that_is_still_in_use() {
    let put_service = PutService::kind();
    let (connection, publisher) = put_service.publisher();
    let brokers = [connection.join().unwrap(), connection.join().unwrap()];
    let mut in_use = publisher.sink(to().linger(seconds(60))).unwrap();
    send(&mut in_use, records("ab")).await;
    send(&mut publisher.sink(to()).unwrap(), records("c")).await;
    for (broker, stored) in brokers.into_iter().zip([1, 3]) {
        connection.leave(broker).await.unwrap();
        assert_eq!(put_service.texts().len(), stored);
    }
    assert!(put_service.millis() < 1_000);
}

// L7, L9
#[tokio::test(start_paused = true)]
async fn a_shutdown_leaves_a_sink_that_hangs_at_the_deadline_of_the_close_and_fails() {
    // The drain of a subscription, the seconds of the signals and of the shutdown, and the second in which that ends.
    let table: [(Option<u64>, &[u64], u64, u128); 6] = [
        (None, &[], 0, 24),
        (Some(5), &[], 0, 9),
        (Some(20), &[0], 15, 24),
        (Some(20), &[0], 22, 24),
        (Some(20), &[0, 5], 2, 9),
        (Some(20), &[0], 60, 84),
    ];
    for row @ (drain, signals, shutdown_at, ends_in) in table {
        let harness = Harness::new(&["a"]);
        let logs = CapturedLogs::new();
        let (connection, publisher) = PutService::new(|_, _| Outcome::Hangs).publisher();
        let broker = connection.join().unwrap();
        let listener = Arc::new(ShutdownListener::new());
        let mut subscriptions = Vec::new();
        if let Some(drain) = drain {
            let subscription = harness.instance("me").subscribe(horizon().drain_timeout(seconds(drain))).await;
            connection.register_subscription(broker, subscription.context()).await.unwrap();
            listener.register(subscription.context());
            subscriptions.push(subscription);
        }
        for &at in signals {
            let listener = Arc::clone(&listener);
            tokio::spawn(async move {
                sleep(seconds(at)).await;
                listener.on_signal();
            });
        }
        sleep(seconds(shutdown_at)).await;
        send(&mut publisher.sink(to()).unwrap(), records("abc")).await;
        let closed = connection.leave(broker).await;
        assert!(matches!(closed, Err(KinesisError::Unpublished { records: 3, source: None, .. })), "{closed:?}");
        assert_eq!(harness.millis() / 1_000, ends_in, "{row:?}");
        let lines = logs.with("the shutdown ends with unpublished records");
        assert!(matches!(&lines[..], [line] if line.contains("records=3") && line.contains("ERROR")), "{lines:?}");
    }
}

// L7
#[tokio::test(start_paused = true)]
async fn the_shutdowns_of_clones_wait_only_once_for_a_sink_that_hangs() {
    let put_service = PutService::new(|_, _| Outcome::Hangs);
    let (connection, publisher) = put_service.publisher();
    send(&mut publisher.sink(to()).unwrap(), records("a")).await;
    for (broker, fails) in [(connection.join().unwrap(), true), (connection.join().unwrap(), false)] {
        assert_eq!(connection.leave(broker).await.is_err(), fails);
    }
    assert_eq!(put_service.millis(), 24_500);
}

// L7
#[tokio::test(start_paused = true)]
async fn an_earlier_close_leaves_a_shutdown_time_to_send() {
    let harness = Harness::new(&["a"]);
    let put_service = PutService::kind();
    let (connection, publisher) = put_service.publisher();
    let broker = connection.join().unwrap();
    let subscription = harness.instance("me").subscribe(horizon()).await;
    connection.register_subscription(broker, subscription.context()).await.unwrap();
    subscription.close().await;
    harness.until(24_700).await;
    send(&mut publisher.sink(to()).unwrap(), records("abc")).await;
    connection.leave(broker).await.unwrap();
    assert_eq!(put_service.texts().len(), 3);
}

// L7
#[tokio::test(start_paused = true)]
async fn a_shutdown_fails_for_the_failed_records_that_no_call_has_reported() {
    // What the program does with two records that are denied, and how many the shutdown reports.
    let table = [("drops", 2), ("keeps", 2), ("closes", 1), ("flushes twice", 0), ("awaits", 0), ("cancels", 2)];
    for (program, lost) in table {
        let (connection, publisher) = PutService::new(|_, _| Outcome::Refused(FailureKind::Denied)).publisher();
        let mut sink = publisher.sink(to()).unwrap();
        match program {
            "awaits" => drop(futures::future::join_all(records("ab").into_iter().map(|it| sink.publish(it))).await),
            "cancels" => records("ab").into_iter().for_each(|it| assert!(sink.publish(it).now_or_never().is_none())),
            _ => send(&mut sink, records("ab")).await,
        }
        match program {
            "drops" => drop(sink),
            "closes" => drop(sink.close().await.unwrap_err()),
            "flushes twice" => drop([sink.flush().await.unwrap_err(), sink.flush().await.unwrap_err()]),
            _ => {}
        }
        sleep(seconds(60)).await;
        match connection.leave(connection.join().unwrap()).await {
            Ok(_) => assert_eq!(lost, 0, "{program}"),
            Err(KinesisError::Unpublished { records, source: Some(source), .. }) => {
                assert!(records == lost && matches!(*source, KinesisError::Denied { .. }), "{program}: {records}");
            }
            Err(error) => panic!("{program}: {error}"),
        }
    }
}

// L7
#[tokio::test(start_paused = true)]
async fn a_record_that_fails_after_a_shutdown_has_reported_it_is_not_reported_again() {
    let (connection, publisher) = PutService::new(|_, _| Outcome::Refused(FailureKind::Unreachable)).publisher();
    let brokers = [connection.join().unwrap(), connection.join().unwrap()];
    send(&mut publisher.sink(to()).unwrap(), records("a")).await;
    connection.leave(brokers[0]).await.unwrap_err();
    sleep(seconds(600)).await;
    connection.leave(brokers[1]).await.unwrap();
}
