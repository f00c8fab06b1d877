//! Responses without a next iterator and without children (H2).

use tokio::time::sleep;

use crate::{
    delivery::Delivery,
    error::KinesisError,
    simulation::model::{
        harness::{Harness, error, horizon, name, names, next, range, seconds, take, within},
        scripted_service::ServiceOp,
    },
};

// H2
#[tokio::test(start_paused = true)]
async fn an_open_shard_does_not_end_with_a_response_that_lacks_its_iterator() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    harness.kinesis.omit_iterators(3);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    take(&mut subscription, 2).await.into_iter().for_each(Delivery::ack);
    sleep(seconds(5)).await;
    harness.kinesis.put("a", 1);
    assert_eq!(name(&next(&mut subscription).await), "a2");
}

// H2
#[tokio::test(start_paused = true)]
async fn a_closed_shard_does_not_end_with_a_page_that_is_behind_its_tip() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 5);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.omit_iterators(1);
    let mut subscription = harness.instance("me").subscribe(horizon().read_limit(2)).await;
    assert_eq!(names(&within(&mut subscription, seconds(5)).await), range("a", 0..5));
}

// H2, R10
#[tokio::test(start_paused = true)]
async fn unconfirmed_ends_in_a_row_slow_the_reader_down_and_are_reported() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.omit_iterators(8);
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon()).await;
    let error = error(&mut subscription).await;
    assert!(matches!(error, KinesisError::Read { failures: 8, gave_up: false, .. }), "{error}");
    assert_eq!((harness.millis(), me.service.script.times(ServiceOp::GetRecords, "a").len()), (12_700, 8));
    harness.kinesis.put("a", 1);
    assert_eq!((name(&next(&mut subscription).await), harness.millis()), ("a0", 22_700));
}

// H2, H4
#[tokio::test(start_paused = true)]
async fn the_children_wait_for_one_listing_and_not_for_the_poll_interval() {
    let harness = Harness::new(&["a"]);
    let mut subscription = harness.instance("me").subscribe(horizon().poll_interval(seconds(8))).await;
    sleep(seconds(1)).await;
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 1);
    assert_eq!((name(&next(&mut subscription).await), harness.millis()), ("b0", 8_100));
}
