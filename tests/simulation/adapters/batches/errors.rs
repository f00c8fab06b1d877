//! Batches around errors and the end of the stream (X1, X2, L9).

use futures::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::{LONG, batch_names, batches, item, next, timed};
use crate::simulation::model::{
    script::{Fault, Rule},
    scripted_service::ServiceOp,
};

use crate::{
    adapters::delivery_stream_ext::DeliveryStreamExt,
    error::{ErrorClass, KinesisError, service::FailureKind},
    simulation::model::harness::{Harness, error, horizon, latest, millis, names, range, reliable, seconds, within},
    types::commit::Commit,
};

// X1
#[tokio::test(start_paused = true)]
async fn an_error_is_yielded_at_once_and_the_open_batch_keeps_filling() {
    let harness = Harness::new(&["a", "b"]);
    let me = harness.instance("me");
    let late = Fault::FailAfter(millis(20), FailureKind::Other);
    me.service.script.plan(Rule::on(ServiceOp::GetRecords).of("b").after(1), late);
    let mut batches = batches(&me, latest(), 100).await.max_wait(seconds(2));
    harness.kinesis.put("a", 2);
    harness.kinesis.put("b", 2);
    assert!(matches!(item(&mut batches).await, Some(Err(KinesisError::Read { failures: 1, .. }))));
    assert_eq!(harness.millis(), 1_020);
    assert_eq!(timed(&harness, &mut batches).await, ([range("a", 0..2), range("b", 0..2)].concat(), 3_000));
}

// X2
#[tokio::test(start_paused = true)]
async fn batches_go_on_through_a_transient_error() {
    let harness = Harness::new(&["a"]);
    let me = harness.instance("me");
    me.service.fail(Rule::on(ServiceOp::GetRecords).after(1), FailureKind::Other);
    harness.kinesis.put("a", 5);
    let mut batches = me.subscribe(reliable().read_limit(2)).await.batches(3).unwrap();
    assert_eq!(timed(&harness, &mut batches).await, (range("a", 0..2), 50));
    assert_eq!(timed(&harness, &mut batches).await, (range("a", 2..5), 1_001));
}

// X1
#[tokio::test(start_paused = true)]
async fn the_open_batch_is_yielded_before_a_fatal_error_and_the_end() {
    let harness = Harness::new(&["a", "b"]);
    let me = harness.instance("me");
    let mut batches = me.subscribe(latest()).await.batches_by_shard(9).unwrap().max_wait(LONG);
    harness.kinesis.put("a", 2);
    harness.kinesis.put("b", 3);
    assert!(timeout(seconds(2), batches.next()).await.is_err());
    harness.kinesis.delete();
    let mut left: Vec<Vec<String>> = Vec::new();
    let error = loop {
        match item(&mut batches).await {
            Some(Ok(batch)) => left.push(batch_names(&batch)),
            Some(Err(error)) if error.class() == ErrorClass::Transient => assert_eq!(left.len(), 0),
            Some(Err(error)) => break error,
            None => panic!("the stream ended without the error"),
        }
    };
    left.sort();
    assert_eq!(left, [range("a", 0..2), range("b", 0..3)]);
    assert!(matches!(error, KinesisError::StreamGone { .. }), "{error}");
    assert!(harness.millis() < 60_000);
    for _ in 0..2 {
        assert!(item(&mut batches).await.is_none());
    }
}

// L9
#[tokio::test(start_paused = true)]
async fn closing_yields_the_open_batch_at_once_and_waits_for_it() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let me = harness.instance("me");
    let mut batches = batches(&me, horizon(), 9).await.max_wait(LONG);
    assert!(timeout(seconds(1), batches.next()).await.is_err());
    let closer = batches.get_ref().closer();
    let closing = tokio::spawn(async move { closer.close().await });
    let batch = next(&mut batches).await;
    assert_eq!((batch_names(&batch), harness.millis()), (range("a", 0..3), 1_000));
    assert!(item(&mut batches).await.is_none());
    sleep(seconds(20)).await;
    assert_eq!(batch.commit().await.unwrap(), Commit::Stored);
    assert!(closing.await.unwrap().is_clean());
    assert_eq!((harness.checkpoint("a").await, harness.owner("a").await), ("after a2".to_owned(), String::new()));
}

// A7, A8
#[tokio::test(start_paused = true)]
async fn a_rejected_record_behind_another_error_is_not_lost_if_the_pipeline_ends_there() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let me = harness.instance("me");
    let mut batches = me.subscribe(horizon()).await.batches(1).unwrap();
    let batch = batches.next().await.unwrap().unwrap();
    me.service.fail(Rule::on(ServiceOp::GetRecords), FailureKind::Other);
    sleep(seconds(3)).await;
    batch.reject("no digit");
    assert!(matches!(batches.next().await, Some(Err(KinesisError::Read { .. }))));
    drop(batches);
    sleep(seconds(1)).await;
    assert_eq!(names(&within(&mut me.subscribe(horizon()).await, seconds(3)).await), ["a0"]);
}

// A7, A8
#[tokio::test(start_paused = true)]
async fn batches_over_merged_subscriptions_lose_no_error_if_the_pipeline_ends() {
    let harnesses = [Harness::new(&["a"]), Harness::new(&["a"])];
    let mut subscriptions = Vec::new();
    for harness in &harnesses {
        harness.kinesis.put("a", 1);
        let mut subscription = harness.instance("me").subscribe(horizon()).await;
        subscription.next().await.unwrap().unwrap().reject("no digit");
        subscriptions.push(subscription);
    }
    let [one, two] = &mut subscriptions[..] else { unreachable!() };
    let mut batches = stream::select(&mut *one, &mut *two).batches(9).unwrap();
    assert!(matches!(batches.next().await, Some(Err(KinesisError::AttemptsSpent { .. }))));
    drop(batches);
    assert!(matches!(error(two).await, KinesisError::AttemptsSpent { .. }));
}
