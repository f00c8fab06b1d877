//! Kinesis is asked about a shard that a listing lacks (H6).

use futures::{FutureExt, StreamExt};
use tokio::time::{sleep, timeout};

use super::{settle, split, vec_of};
use crate::{
    ErrorClass, FailureKind, FanOut, KinesisError, KinesisPosition, KinesisStream,
    simulation::model::{
        harness::{CapturedLogs, Harness, horizon, latest, millis, range, reliable, seconds},
        script::{Fault, Rule},
        scripted_service::ServiceOp,
    },
};

/// A stream whose shard `a` has 30 records and is split. Listings omit `a`.
fn with_omitted_parent() -> Harness {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 30);
    split(&harness);
    harness.kinesis.hide("a");
    harness
}

/// A stream of these shards, of which `a` was split and has expired before the consumer had read it to its end.
async fn with_expired_parent(shards: &[&str]) -> Harness {
    let harness = Harness::new(shards);
    harness.instance("first").subscribe(latest()).await.close().await;
    split(&harness);
    harness.kinesis.forget("a");
    sleep(seconds(3_600)).await;
    harness
}

fn parent_and_children() -> Vec<String> {
    [range("a", 0..30), vec_of(["b0", "c0"])].concat()
}

// H6
#[tokio::test(start_paused = true)]
async fn a_job_that_ends_after_five_idle_seconds_gets_past_an_expired_shard() {
    for stream in [latest(), reliable()] {
        let (harness, logs) = (with_expired_parent(&["a"]).await, CapturedLogs::new());
        let mut runs = Vec::new();
        for _ in 0..3 {
            let mut subscription = harness.instance("job").subscribe(stream.clone()).await;
            runs.push(settle(&mut subscription, seconds(5)).await.0);
            subscription.close().await;
            sleep(seconds(3_600)).await;
        }
        assert_eq!(runs, [vec_of(["b0", "c0"]), Vec::new(), Vec::new()]);
        assert_eq!(logs.with("a shard is gone").len(), 1);
    }
}

// H6
#[tokio::test(start_paused = true)]
async fn the_loss_precedes_the_children_if_no_other_shard_can_be_read() {
    let harness = with_expired_parent(&["a"]).await;
    let mut subscription = harness.instance("me").subscribe(latest()).await;
    assert!(matches!(subscription.next().now_or_never(), Some(Some(Err(KinesisError::ShardGone { .. })))));
    assert_eq!(settle(&mut subscription, seconds(60)).await, (vec_of(["b0", "c0"]), Vec::new()));
}

// H6, X2
#[tokio::test(start_paused = true)]
async fn a_short_job_that_hides_the_loss_gets_past_an_expired_shard_beside_another_shard() {
    for stream in [reliable(), latest()] {
        let (harness, mut seen) = (with_expired_parent(&["a", "z"]).await, Vec::new());
        let subscription = harness.instance("me").subscribe(stream).await;
        let mut records = subscription.tolerant_with(|error| seen.push(error.class()));
        timeout(millis(1), records.next()).await.unwrap().unwrap().unwrap().ack();
        drop(records);
        assert_eq!(seen, [ErrorClass::Loss]);
    }
}

// H6, H1
#[tokio::test(start_paused = true)]
async fn a_parent_that_listings_omit_from_the_first_on_is_read_before_its_children() {
    let replay = latest().start_at(KinesisPosition::horizon());
    for stream in [horizon(), horizon().fan_out(FanOut::registered("c")), replay] {
        let harness = with_omitted_parent();
        harness.kinesis.name_children();
        let mut subscription = harness.instance("me").subscribe(stream.clone()).await;
        assert_eq!(settle(&mut subscription, seconds(5)).await, (parent_and_children(), Vec::new()), "{stream:?}");
    }
}

// H6, R6
#[tokio::test(start_paused = true)]
async fn a_replay_includes_a_finished_parent_that_the_listing_omits() {
    let harness = with_omitted_parent();
    for stream in [horizon(), latest().start_at(KinesisPosition::horizon())] {
        let mut subscription = harness.instance("me").subscribe(stream).await;
        assert_eq!(settle(&mut subscription, seconds(5)).await, (parent_and_children(), Vec::new()));
        subscription.close().await;
    }
}

// H6, H1
#[tokio::test(start_paused = true)]
async fn an_omitted_shard_waits_for_a_closed_shard_that_may_be_its_parent() {
    let harness = Harness::new(&["z"]);
    harness.kinesis.put("z", 2);
    harness.kinesis.merge(["z", "z"], "a");
    harness.kinesis.put("a", 1);
    split(&harness);
    harness.kinesis.hide("a");
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    assert_eq!(settle(&mut subscription, seconds(5)).await.0, ["z0", "z1", "a0", "b0", "c0"]);
}

// H6
#[tokio::test(start_paused = true)]
async fn a_shard_that_kinesis_still_has_is_not_gone_however_long_the_listings_omit_it() {
    for is_ever_listed in [true, false] {
        let harness = with_omitted_parent();
        if is_ever_listed {
            harness.kinesis.show_all();
        }
        let mut subscription = harness.instance("me").subscribe(horizon().max_in_flight(1)).await;
        harness.kinesis.hide("a");
        sleep(seconds(300)).await;
        assert_eq!(settle(&mut subscription, seconds(5)).await, (parent_and_children(), Vec::new()));
    }
}

// H6, L5
#[tokio::test(start_paused = true)]
async fn an_expired_parent_costs_a_new_consumer_one_call_and_no_time() {
    // A consumer that starts at the tip has no use for the parent.
    for (stream, calls) in [(horizon(), 1), (latest(), 0)] {
        let harness = with_omitted_parent();
        harness.kinesis.forget("a");
        for expected in [calls, 0] {
            let me = harness.instance("me");
            let mut subscription = me.subscribe(stream.clone()).await;
            assert_eq!([harness.owner("b").await, harness.owner("c").await], ["me", "me"]);
            assert_eq!(settle(&mut subscription, seconds(60)).await.1, Vec::<String>::new());
            assert_eq!(me.service.places("a").len(), expected);
            subscription.close().await;
        }
    }
}

// H6
#[tokio::test(start_paused = true)]
async fn under_reliable_the_children_wait_while_the_lookup_of_their_parent_is_retried() {
    for fault in [Fault::Fail(FailureKind::Throttled), Fault::Hang] {
        let harness = with_omitted_parent();
        let me = harness.instance("me");
        me.service.script.plan(Rule::on(ServiceOp::GetShardIterator).of("a").times(2), fault);
        let mut subscription = timeout(seconds(5), me.subscribe(reliable())).await.unwrap();
        assert_eq!(settle(&mut subscription, seconds(10)).await, (parent_and_children(), Vec::new()));
    }
}

// H6: enhanced fan-out needs no permission for the lookup.
#[tokio::test(start_paused = true)]
async fn without_the_permission_for_the_lookup_a_new_consumer_does_not_wait_for_an_expired_parent() {
    let harness = with_omitted_parent();
    harness.kinesis.forget("a");
    let me = harness.instance("me");
    me.service.fail(Rule::on(ServiceOp::GetShardIterator).always(), FailureKind::Denied);
    let stream: KinesisStream = horizon().fan_out(FanOut::registered("c"));
    let mut subscription = me.subscribe(stream).await;
    assert_eq!(settle(&mut subscription, seconds(1)).await, (vec_of(["b0", "c0"]), Vec::new()));
    assert!(subscription.stats().health().is_ok());
}

// H6
#[tokio::test(start_paused = true)]
async fn a_lookup_with_keys_that_kinesis_does_not_know_yet_is_retried() {
    let harness = with_omitted_parent();
    let me = harness.instance("me");
    me.service.refuse_keys(Rule::on(ServiceOp::GetShardIterator).always().lasts(seconds(1)));
    let mut subscription = me.subscribe(reliable()).await;
    assert_eq!(settle(&mut subscription, seconds(10)).await, (parent_and_children(), Vec::new()));
}
