//! Credentials that have just expired, or that AWS does not know yet (L4, L8).

use tokio::time::sleep;

use crate::{
    FanOut,
    error::{
        KinesisError,
        service::{FailureKind, StoreError, StoreErrorKind},
    },
    simulation::model::{
        harness::{Harness, Instance, millis, next, reliable, seconds, works},
        script::{Fault, Rule},
        scripted_service::ServiceOp,
        scripted_table::TableOp,
    },
    subscription::{Subscription, start},
};

/// The calls that a running subscription repeats, each with a way in which they fail for their credentials.
const REFUSALS: [&str; 5] = ["reads", "listings", "listings with new keys", "scans", "renewals"];

fn refuse(me: &Instance, what: &str, times: usize) {
    let expired = Fault::Fail(StoreError::new("ExpiredTokenException").with_kind(StoreErrorKind::Credentials));
    match what {
        "reads" => me.service.fail(Rule::on(ServiceOp::GetRecords).times(times), FailureKind::Credentials),
        "listings" => me.service.fail(Rule::on(ServiceOp::ListShards).times(times), FailureKind::Credentials),
        "listings with new keys" => me.service.refuse_keys(Rule::on(ServiceOp::ListShards).times(times)),
        "scans" => me.table.script.plan(Rule::on(TableOp::Leases).times(times), expired),
        _ => me.table.script.plan(Rule::on(TableOp::Renew).times(times), expired),
    }
}

/// For how many whole seconds a call had been failing when the health first said `Denied`, within a minute.
async fn denied_after(subscription: &Subscription) -> Option<u64> {
    for _ in 0..1_200 {
        sleep(millis(50)).await;
        let stats = subscription.stats();
        let failure = stats.failing.iter().find(|failure| failure.needs_person);
        assert_eq!(failure.is_some(), stats.health().as_str() == "denied");
        if let Some(failure) = failure {
            return Some(failure.lasted.as_secs());
        }
    }
    None
}

// L8
#[tokio::test(start_paused = true)]
async fn refused_credentials_are_a_denial_only_if_that_lasts() {
    for (times, expected) in [(1, None), (usize::MAX, Some(30))] {
        let mut denials = Vec::new();
        for what in REFUSALS {
            let me = Harness::new(&["a"]).instance("me");
            let subscription = me.subscribe(reliable()).await;
            refuse(&me, what, times);
            denials.push((what, denied_after(&subscription).await));
        }
        assert_eq!(denials, REFUSALS.map(|what| (what, expected)));
    }
}

// L8
#[tokio::test(start_paused = true)]
async fn a_missing_permission_is_a_denial_at_once() {
    let me = Harness::new(&["a"]).instance("me");
    let subscription = me.subscribe(reliable()).await;
    me.service.fail(Rule::on(ServiceOp::ListShards), FailureKind::Denied);
    assert_eq!(denied_after(&subscription).await, Some(0));
}

// L8, X2
#[tokio::test(start_paused = true)]
async fn refused_credentials_are_a_denial_after_a_shorter_patience() {
    let me = Harness::new(&["a"]).instance("me");
    let subscription = me.subscribe(reliable().patience(seconds(10))).await;
    refuse(&me, "listings", usize::MAX);
    assert_eq!(denied_after(&subscription).await, Some(10));
}

// L4
#[tokio::test(start_paused = true)]
async fn unknown_keys_fail_the_first_call_of_a_start_at_once() {
    let harness = Harness::new(&["a"]);
    let me = harness.instance("me");
    me.service.refuse_keys(Rule::on(ServiceOp::DescribeStreamSummary));
    let error = start::start(me.context(reliable())).await.expect_err("subscribe fails");
    assert!(matches!(error, KinesisError::Denied { .. }) && harness.millis() == 0, "{error}");
}

// L4
#[tokio::test(start_paused = true)]
async fn new_keys_do_not_keep_the_dead_letter_stream_from_being_created() {
    for rule in [Rule::on(ServiceOp::DescribeStreamSummary).after(1), Rule::on(ServiceOp::CreateStream)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.lacks("dead");
        let me = harness.instance("me");
        me.service.refuse_keys(rule);
        let _subscription =
            me.subscribe(reliable().dead_letter("dead").sink_check(works).dead_letter_if_missing(1)).await;
        harness.kinesis.describe("dead").unwrap();
    }
}

// R11, L4
#[tokio::test(start_paused = true)]
async fn credentials_that_are_refused_once_do_not_make_a_subscription_poll() {
    for is_expired in [false, true] {
        let me = Harness::new(&["a"]).instance("me");
        let rule = Rule::on(ServiceOp::DescribeStreamConsumer);
        if is_expired {
            me.service.fail(rule, FailureKind::Credentials);
        } else {
            me.service.refuse_keys(rule);
        }
        let _subscription = me.subscribe(reliable().fan_out(FanOut::registered("alerts").or_polling())).await;
        assert_eq!(me.service.places("a"), [""; 0]);
    }
}

// A7
#[tokio::test(start_paused = true)]
async fn a_dead_letter_that_is_refused_for_new_keys_is_written_a_second_later() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let me = harness.instance("me");
    let mut subscription = me.subscribe(reliable().dead_letter("dead").sink_check(works)).await;
    me.service.refuse_keys(Rule::on(ServiceOp::PutRecord));
    next(&mut subscription).await.reject("malformed");
    sleep(seconds(2)).await;
    assert_eq!(harness.kinesis.written().len(), 1);
}
