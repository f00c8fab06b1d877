//! The dead-letter stream is another stream than its source, and keeps records as safely (L4).

use tokio::time::{Duration, sleep, timeout};

use super::with_dead_letters;
use crate::{
    client::kinesis::{StreamSize, StreamUpdate, describe_limiter::DescribeLimiter},
    error::{ErrorClass, KinesisError, chain::ErrorChain, service::FailureKind},
    simulation::model::{
        harness::{Harness, Instance, millis, next, seconds, works},
        kinesis::Kinesis,
        script::{Fault, Rule},
        scripted_service::ServiceOp,
    },
    subscription::{Subscription, descriptor::KinesisStream, start},
};

const KEY: &str = "alias/orders";
const DAY: Duration = Duration::from_hours(24);
const WEEK: Duration = Duration::from_hours(168);
const UPDATES: [ServiceOp; 2] = [ServiceOp::StartStreamEncryption, ServiceOp::IncreaseStreamRetentionPeriod];

async fn refusal(me: &Instance, stream: KinesisStream) -> KinesisError {
    let error = start::start(me.context(stream)).await.expect_err("subscribe fails");
    assert_eq!(error.class(), ErrorClass::Fatal);
    error
}

fn creating() -> KinesisStream {
    with_dead_letters().dead_letter_if_missing(1)
}

/// A stream with one record, whose dead-letter stream is missing.
fn source(key: Option<&str>, retention: Duration) -> Harness {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.lacks("dead");
    harness.kinesis.change_retention(retention);
    if let Some(key) = key {
        harness.kinesis.encrypt_with(key);
    }
    harness
}

fn create_dead(harness: &Harness, max_record_kib: Option<i32>) {
    harness.kinesis.create_other("dead", StreamSize { shards: 1, max_record_kib }).unwrap();
}

#[track_caller]
fn assert_dead_has(harness: &Harness, key: Option<&str>, retention: Duration) {
    let summary = harness.kinesis.describe("dead").unwrap();
    assert_eq!((summary.kms_key.as_deref(), summary.retention), (key, Some(retention)));
}

fn updates(me: &Instance) -> [usize; 2] {
    UPDATES.map(|op| me.service.script.calls(op).len())
}

/// Rejects a record and closes at once. Returns whether each dead letter so far is encrypted.
async fn reject_and_close(harness: &Harness, mut subscription: Subscription) -> Vec<bool> {
    next(&mut subscription).await.reject("malformed");
    sleep(millis(1)).await;
    subscription.close().await;
    harness.kinesis.written().iter().map(|letter| letter.is_encrypted).collect()
}

// L4
#[tokio::test(start_paused = true)]
async fn the_source_is_refused_as_its_own_dead_letter_stream_under_its_other_spelling() {
    let arn = Kinesis::arn();
    let table = [
        KinesisStream::reliable("s").dead_letter(&*arn).sink_check(works),
        KinesisStream::reliable(&*arn).dead_letter("s").sink_check(works),
        KinesisStream::reliable(&*arn).dead_letter("s").sink_check(works).dead_letter_if_missing(1),
    ];
    for stream in table {
        for throttles in [0, 3] {
            let me = source(Some(KEY), WEEK).instance("me");
            let describes = Rule::on(ServiceOp::DescribeStreamSummary).after(1).times(throttles);
            me.service.fail(describes, FailureKind::Throttled);
            let error = refusal(&me, stream.clone()).await.to_string();
            assert!(error.starts_with("invalid dead_letter: expected another stream than the one that is"), "{error}");
            assert_eq!((me.service.script.calls(ServiceOp::CreateStream).len(), updates(&me)), (0, [0, 0]));
        }
        let me = Harness::new(&["a"]).instance("me");
        me.service.fail(Rule::on(ServiceOp::DescribeStreamSummary).after(1), FailureKind::Unreachable);
        assert!(matches!(refusal(&me, stream).await, KinesisError::Service { .. }));
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn a_stream_of_the_same_name_in_another_account_takes_dead_letters() {
    let foreign = "arn:aws:kinesis:us-east-1:111111111111:stream/s";
    for (stream, dead_letter) in [("s", foreign), (foreign, "s")] {
        let harness = source(None, DAY);
        let stream = KinesisStream::reliable(stream).dead_letter(dead_letter).sink_check(works);
        assert_eq!(reject_and_close(&harness, harness.instance("me").subscribe(stream).await).await.len(), 1);
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn an_unencrypted_dead_letter_stream_is_refused_only_for_an_encrypted_source() {
    for (key, dead_key, is_refused) in [(Some(KEY), None, true), (Some(KEY), Some("other"), false), (None, None, false)]
    {
        let harness = source(key, DAY);
        create_dead(&harness, None);
        let me = harness.instance("me");
        if let Some(key) = dead_key {
            crate::client::kinesis::Service::update(&*me.service, "dead", &StreamUpdate::Encrypt(key.into()))
                .await
                .unwrap();
            sleep(seconds(60)).await;
        }
        let error = start::start(me.context(with_dead_letters())).await.err().map(|error| error.to_string());
        assert_eq!(error.map(|error| error.contains("start-stream-encryption")), is_refused.then_some(true));
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn a_dead_letter_stream_that_takes_smaller_records_is_refused_and_left_unchanged() {
    for (stream, throttles) in [(with_dead_letters(), 0), (with_dead_letters(), 3), (creating(), 0)] {
        let harness = source(Some(KEY), WEEK);
        harness.kinesis.take_records_of(2_048);
        create_dead(&harness, None);
        let me = harness.instance("me");
        me.service.fail(Rule::on(ServiceOp::DescribeStreamSummary).after(1).times(throttles), FailureKind::Throttled);
        assert_eq!(
            refusal(&me, stream).await.to_string(),
            "invalid dead_letter: expected a stream that takes records of 2048 KiB, as its source does, so raise its \
             limit with `aws kinesis update-max-record-size`; given: dead, which takes 1024 KiB"
        );
        assert_eq!((updates(&me), harness.rows().await), ([0, 0], 0));
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn a_created_stream_gets_the_encryption_and_the_retention_of_its_source_before_its_first_letter() {
    let table = [(Some(KEY), WEEK, [1, 1]), (Some(KEY), DAY, [1, 0]), (None, WEEK, [0, 1]), (None, DAY, [0, 0])];
    for (key, retention, calls) in table {
        let harness = source(key, retention);
        let me = harness.instance("me");
        let subscription = me.subscribe(creating()).await;
        assert_dead_has(&harness, key, retention);
        assert_eq!(reject_and_close(&harness, subscription).await, [key.is_some()]);
        sleep(seconds(60)).await;
        let begun = harness.millis();
        me.subscribe(creating()).await.close().await;
        assert_eq!((updates(&me), harness.millis() - begun), (calls, 0));
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn after_a_crash_at_any_time_the_next_start_completes_the_stream_before_its_first_letter() {
    // The second instance starts before the encryption is requested, while it is set up, or just after that.
    for (crash_millis, restart_millis) in [(100, 200), (3_000, 3_100), (3_000, 22_000), (3_000, 60_000)] {
        for retention in [DAY, WEEK] {
            let harness = source(Some(KEY), retention);
            timeout(millis(crash_millis), harness.instance("first").subscribe(creating())).await.unwrap_err();
            harness.until(restart_millis).await;
            let subscription = harness.instance("next").subscribe(creating()).await;
            assert_dead_has(&harness, Some(KEY), retention);
            assert_eq!(reject_and_close(&harness, subscription).await, [true], "{restart_millis} ms");
        }
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn instances_that_start_together_complete_the_stream_without_an_error() {
    // A late request finds the stream being updated, or finds the change made.
    for (op, delay) in UPDATES.into_iter().flat_map(|op| [(op, 15), (op, 60)]) {
        let harness = source(Some(KEY), WEEK);
        let (one, other) = (harness.instance("one"), harness.instance("other"));
        one.service.script.plan(Rule::on(op), Fault::Delay(seconds(delay)));
        other.service.script.plan(Rule::on(op), Fault::Delay(seconds(12)));
        let _both = tokio::join!(one.subscribe(creating()), other.subscribe(creating()));
        assert_dead_has(&harness, Some(KEY), WEEK);
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn a_missing_permission_fails_every_start_until_it_is_granted() {
    for op in UPDATES.into_iter().chain([ServiceOp::DescribeStreamSummary]) {
        let harness = source(Some(KEY), WEEK);
        for _ in 0..2 {
            let me = harness.instance("me");
            let of_the_source = usize::from(op == ServiceOp::DescribeStreamSummary);
            me.service.fail(Rule::on(op).after(of_the_source).always(), FailureKind::Denied);
            let error = refusal(&me, creating()).await;
            assert_eq!((error.to_string(), harness.rows().await), (format!("access denied: {op} on stream dead"), 0));
        }
        let subscription = harness.instance("me").subscribe(creating()).await;
        assert_dead_has(&harness, Some(KEY), WEEK);
        assert_eq!(reject_and_close(&harness, subscription).await, [true]);
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn an_update_that_fails_for_now_is_repeated_for_five_minutes() {
    for kind in [FailureKind::Throttled, FailureKind::Unavailable, FailureKind::NotReady] {
        let harness = source(Some(KEY), DAY);
        let me = harness.instance("me");
        me.service.fail(Rule::on(ServiceOp::StartStreamEncryption).always().lasts(seconds(400)), kind);
        let error = refusal(&me, creating()).await;
        assert!(ErrorChain(&error).to_string().contains("StartStreamEncryption"), "{}", ErrorChain(&error));
        assert!((300_000..315_000).contains(&harness.millis()), "{kind:?}: {} ms", harness.millis());
        let _subscription = me.subscribe(creating()).await;
        assert_dead_has(&harness, Some(KEY), DAY);
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn a_key_and_a_retention_that_somebody_has_chosen_are_kept() {
    let harness = source(Some(KEY), WEEK);
    create_dead(&harness, None);
    let me = harness.instance("me");
    refusal(&me, with_dead_letters()).await;
    assert_dead_has(&harness, None, DAY);
    for update in [StreamUpdate::Encrypt("alias/dead".into()), StreamUpdate::RaiseRetention(DAY * 2)] {
        harness.kinesis.update_other("dead", &update).unwrap();
        sleep(seconds(60)).await;
    }
    let _subscription = me.subscribe(creating()).await;
    assert_dead_has(&harness, Some("alias/dead"), DAY * 2);
}

// L4
#[tokio::test(start_paused = true)]
async fn a_refusal_ends_as_soon_as_the_stream_is_encrypted() {
    let harness = source(Some(KEY), DAY);
    create_dead(&harness, None);
    let (me, limiter) = (harness.instance("me"), DescribeLimiter::default());
    let subscribe = || start::start_with(me.context(with_dead_letters()), &limiter, |_| {});
    assert!(subscribe().await.is_err());
    harness.kinesis.update_other("dead", &StreamUpdate::Encrypt(KEY.into())).unwrap();
    sleep(seconds(30)).await;
    assert!(subscribe().await.is_ok());
}
