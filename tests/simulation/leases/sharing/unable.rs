//! An instance that reaches the lease store and not Kinesis (R10, E5).

use futures::StreamExt;
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{sleep, timeout};

use super::{EIGHT, rarely_polled, shares};
use crate::{
    FanOut,
    error::service::FailureKind,
    simulation::model::{
        harness::{Harness, beside_another, horizon, latest, name, names, reliable, seconds, within},
        script::{Fault, Rule},
        scripted_service::ServiceOp,
        scripted_table::TableOp,
    },
    subscription::descriptor::KinesisStream,
};

fn pushed() -> KinesisStream {
    latest().fan_out(FanOut::registered("alerts"))
}

// R10
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_instance_that_cannot_read_asks_once_and_gets_its_share_when_it_can_read_again() {
    for fault in sampled(2, [Fault::Fail(FailureKind::Denied), Fault::FailAfter(seconds(5), FailureKind::Other)]) {
        let harness = Harness::new(&EIGHT);
        let a = harness.instance("A").subscribe(latest()).await;
        let blind = harness.instance("B");
        blind.service.script.plan(Rule::on(ServiceOp::GetRecords).always(), fault.clone());
        let b = blind.subscribe(latest()).await;
        sleep(seconds(900)).await;
        // Four to B, and four back.
        assert_eq!((harness.shares().await, harness.takes().await), (shares([("A", 8)]), 8 + 4 + 4), "{fault:?}");
        assert_eq!(blind.table.script.calls(TableOp::Want).len(), 4, "{fault:?}");
        let reads = blind.service.script.count(ServiceOp::GetRecords, seconds(300));
        assert!((5..=11).contains(&reads), "{reads} trials in ten minutes, {fault:?}");
        blind.service.script.heal();
        sleep(seconds(75)).await;
        let even = shares([("A", 4), ("B", 4)]);
        assert_eq!((harness.shares().await, harness.takes().await), (even, 8 + 4 + 4 + 4), "{fault:?}");
        drop((a, b));
    }
}

// R10
#[tokio::test(start_paused = true)]
async fn an_instance_that_could_not_read_takes_over_from_one_that_closes() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    let a = harness.instance("A").subscribe(horizon()).await;
    let blind = harness.instance("B");
    blind.service.script.plan(Rule::on(ServiceOp::GetRecords).always(), Fault::Fail(FailureKind::Denied));
    let mut b = blind.subscribe(horizon()).await;
    sleep(seconds(60)).await;
    assert_eq!(harness.shares().await, shares([("A", 2)]));
    assert!(a.close().await.open.is_empty());
    blind.service.script.heal();
    let mut came = Vec::new();
    let until = harness.millis() + 15_000;
    while came.is_empty() && harness.millis() < until {
        use futures::StreamExt;
        if let Ok(Some(Ok(record))) = tokio::time::timeout(seconds(1), b.next()).await {
            came.push(record);
        }
    }
    assert_eq!(names(&came), ["a0"]);
    assert_eq!(names(&within(&mut b, seconds(1)).await), Vec::<&str>::new());
}

// R10
#[tokio::test(start_paused = true)]
async fn when_no_instance_can_read_each_reads_on_within_a_minute_once_it_can() {
    let harness = Harness::new(&EIGHT);
    let instances = ["A", "B"].map(|owner| harness.instance(owner));
    let mut fleet = Vec::new();
    for instance in &instances {
        fleet.push(instance.subscribe(latest()).await);
    }
    sleep(seconds(20)).await;
    for instance in &instances {
        instance.service.script.plan(Rule::on(ServiceOp::GetRecords).always(), Fault::Fail(FailureKind::Other));
    }
    sleep(seconds(scaled(300, 600))).await;
    for instance in &instances {
        instance.service.script.heal();
    }
    sleep(seconds(75)).await;
    assert_eq!(harness.shares().await, shares([("A", 4), ("B", 4)]));
    drop(fleet);
}

// R10, R11
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_instance_whose_events_fail_does_not_take_shards_again_and_again() {
    let harness = Harness::new(&EIGHT);
    let _a = harness.instance("A").subscribe(pushed()).await;
    let blind = harness.instance("B");
    // Events fail, and the trial passes.
    blind.service.fail(Rule::on(ServiceOp::GetRecords).always(), FailureKind::Denied);
    let _b = blind.subscribe(pushed()).await;
    let (time, most) = scaled((1_800, 90), (7_200, 150));
    sleep(seconds(time)).await;
    assert!(harness.takes().await < most, "{}", harness.takes().await);
}

// R10, R11
#[tokio::test(start_paused = true)]
async fn an_instance_whose_enhanced_fan_out_is_denied_asks_once_although_polling_would_work() {
    let harness = Harness::new(&EIGHT);
    let _a = harness.instance("A").subscribe(pushed()).await;
    let blind = harness.instance("B");
    blind.service.fail(Rule::on(ServiceOp::SubscribeToShard).always(), FailureKind::Denied);
    let _b = blind.subscribe(pushed()).await;
    sleep(seconds(scaled(300, 900))).await;
    // Four to B, and four back.
    assert_eq!((harness.shares().await, harness.takes().await), (shares([("A", 8)]), 8 + 4 + 4));
}

// R10, R11
#[tokio::test(start_paused = true)]
async fn an_instance_without_a_shard_finds_a_consumer_that_was_registered_again() {
    let harness = Harness::new(&["a", "b"]);
    let _a = harness.instance("A").subscribe(pushed()).await;
    let b = harness.instance("B");
    let _b = b.subscribe(pushed()).await;
    sleep(seconds(30)).await;
    assert_eq!(harness.shares().await, shares([("A", 1), ("B", 1)]));
    b.service.fail(Rule::everything(), FailureKind::Unreachable);
    sleep(seconds(60)).await;
    harness.kinesis.deregister_consumer("alerts").unwrap();
    sleep(seconds(20)).await;
    b.service.script.heal();
    sleep(seconds(90)).await;
    assert_eq!(harness.shares().await, shares([("A", 1), ("B", 1)]));
}

// R11
#[tokio::test(start_paused = true)]
async fn a_reader_that_may_poll_does_so_also_if_another_instance_is_in_sight() {
    let harness = Harness::new(&["a", "z"]);
    let me = harness.instance("me");
    me.service.fail(Rule::on(ServiceOp::SubscribeToShard).always(), FailureKind::Denied);
    let stream = reliable().fan_out(FanOut::registered("alerts").or_polling());
    let (mut subscription, _others) = beside_another(&harness, &me, stream).await;
    harness.kinesis.put("a", 1);
    let record = timeout(seconds(60), subscription.next()).await.expect("it polls").unwrap().unwrap();
    assert_eq!(name(&record), "a0");
}

// R10, R9
#[tokio::test(start_paused = true)]
async fn an_instance_whose_trial_is_throttled_gets_its_share() {
    let harness = Harness::new(&EIGHT);
    let _a = harness.instance("A").subscribe(rarely_polled(latest())).await;
    let b = harness.instance("B");
    b.service.fail(Rule::on(ServiceOp::GetRecords).always(), FailureKind::Denied);
    let _b = b.subscribe(latest()).await;
    sleep(seconds(300)).await;
    assert_eq!(harness.shares().await, shares([("A", 8)]));
    b.service.script.heal();
    b.service.fail(Rule::on(ServiceOp::GetRecords).of("a").always(), FailureKind::Throttled);
    sleep(seconds(120)).await;
    assert_eq!(harness.shares().await, shares([("A", 4), ("B", 4)]));
}

// R10, L8
#[tokio::test(start_paused = true)]
async fn a_shard_that_no_instance_can_read_shows_in_the_health_and_in_the_leases_given_up() {
    let harness = Harness::new(&EIGHT);
    let instances = ["A", "B"].map(|owner| harness.instance(owner));
    let mut fleet = Vec::new();
    for instance in &instances {
        fleet.push(instance.subscribe(latest()).await);
    }
    sleep(seconds(20)).await;
    for instance in &instances {
        instance.service.fail(Rule::on(ServiceOp::GetRecords).of("a").always(), FailureKind::Unavailable);
    }
    let mut stalled = 0;
    for _ in 0..180 {
        sleep(seconds(1)).await;
        stalled += usize::from(fleet.iter().any(|one| one.stats().health().as_str() == "stalled"));
    }
    assert!(stalled > 60, "{stalled}");
    assert!(fleet.iter().map(|one| one.stats().leases.given_up).sum::<u64>() >= 4);
}
