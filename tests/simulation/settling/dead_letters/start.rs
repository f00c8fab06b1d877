//! What `subscribe` asks of the dead-letter stream (L4).

use tokio::time::sleep;

use super::{dead_letters, with_dead_letters};
use crate::simulation::model::{
    script::{Fault, Rule},
    scripted_service::ServiceOp,
};

use crate::{
    error::{ErrorClass, KinesisError, chain::ErrorChain, service::FailureKind},
    simulation::model::harness::{CapturedLogs, Harness, Instance, next, seconds},
    subscription::{descriptor::KinesisStream, start},
};

async fn refusal(me: &Instance, stream: KinesisStream) -> KinesisError {
    start::start(me.context(stream)).await.expect_err("subscribe fails")
}

/// A stream whose dead-letter stream is missing.
fn without_dead() -> Harness {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.lacks("dead");
    harness
}

fn created(me: &Instance) -> Vec<String> {
    me.service.script.calls(ServiceOp::CreateStream).into_iter().map(|call| call.what).collect()
}

// L4
#[tokio::test(start_paused = true)]
async fn a_missing_dead_letter_stream_fails_the_start_at_once_and_takes_no_lease() {
    let harness = without_dead();
    let me = harness.instance("me");
    let error = refusal(&me, with_dead_letters()).await;
    assert!(matches!(&error, KinesisError::DeadLetterStream { dead_letter, .. } if &**dead_letter == "dead"));
    assert_eq!(
        ErrorChain(&error).to_string(),
        "stream s: its dead-letter stream dead cannot be used; correct the name, create the stream, or set \
         dead_letter_if_missing: kinesis:DescribeStreamSummary failed: NotFound"
    );
    assert_eq!((error.class(), harness.millis(), harness.rows().await), (ErrorClass::Fatal, 0, 0));
}

// L4
#[tokio::test(start_paused = true)]
async fn a_missing_dead_letter_stream_is_created_once_if_that_is_allowed() {
    let harness = without_dead();
    let me = harness.instance("me");
    let stream = || with_dead_letters().dead_letter_if_missing(3);
    let mut subscription = me.subscribe(stream()).await;
    assert_eq!(created(&me), ["dead 3"]);
    next(&mut subscription).await.reject("malformed");
    sleep(seconds(2)).await;
    assert_eq!(dead_letters(&harness), ["a0"]);
    subscription.close().await;
    let _again = me.subscribe(stream()).await;
    assert_eq!(created(&me).len(), 1);
}

// L4, A7
#[tokio::test(start_paused = true)]
async fn the_dead_letter_stream_is_created_with_the_size_limit_of_its_source() {
    for (kib, expected) in [(1_024, "dead 1"), (4_096, "dead 1 of 4096 KiB")] {
        let harness = without_dead();
        harness.kinesis.take_records_of(kib);
        let me = harness.instance("me");
        let _subscription = me.subscribe(with_dead_letters().dead_letter_if_missing(1)).await;
        assert_eq!(created(&me), [expected]);
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn it_is_no_error_if_another_instance_creates_the_dead_letter_stream_first() {
    let harness = without_dead();
    let (one, other) = (harness.instance("one"), harness.instance("other"));
    let stream = || with_dead_letters().dead_letter_if_missing(1);
    one.service.script.plan(Rule::on(ServiceOp::CreateStream), Fault::Delay(seconds(1)));
    let (_one, _other) = tokio::join!(one.subscribe(stream()), other.subscribe(stream()));
    assert_eq!((created(&one), created(&other)), (vec!["dead 1".to_owned()], vec!["dead 1".to_owned()]));
}

// L4
#[tokio::test(start_paused = true)]
async fn a_dead_letter_stream_that_cannot_be_created_fails_the_start() {
    let harness = without_dead();
    let me = harness.instance("me");
    me.service.fail(Rule::on(ServiceOp::CreateStream).always(), FailureKind::Denied);
    let error = refusal(&me, with_dead_letters().dead_letter_if_missing(1)).await;
    assert!(matches!(error, KinesisError::Denied { .. }));
    assert_eq!(error.to_string(), "access denied: kinesis:CreateStream on stream dead");
}

// L4
#[tokio::test(start_paused = true)]
async fn a_dead_letter_stream_that_cannot_be_described_is_logged_once_and_used() {
    let table = [
        (FailureKind::Denied, 0..=0),
        (FailureKind::Unreachable, 0..=0),
        (FailureKind::Rejected, 0..=0),
        (FailureKind::Unavailable, 60_000..=60_000),
    ];
    for (kind, millis) in table {
        for stream in [with_dead_letters(), with_dead_letters().dead_letter_if_missing(1)] {
            let logged = CapturedLogs::new();
            let harness = Harness::new(&["a"]);
            harness.kinesis.put("a", 1);
            let me = harness.instance("me");
            me.service.fail(Rule::on(ServiceOp::DescribeStreamSummary).after(1).always(), kind);
            let mut subscription = me.subscribe(stream).await;
            assert!(millis.contains(&harness.millis()), "{kind:?}: {}", harness.millis());
            let said = logged.with("it is not known whether the dead-letter stream exists");
            assert_eq!((said.len(), said[0].contains("dead_letter=dead")), (1, true), "{said:?}");
            next(&mut subscription).await.reject("malformed");
            sleep(seconds(2)).await;
            assert_eq!((dead_letters(&harness), created(&me)), (vec!["a0".to_owned()], Vec::new()));
            subscription.close().await;
        }
    }
}

// L4
#[tokio::test(start_paused = true)]
async fn a_describe_of_the_dead_letter_stream_that_fails_for_now_is_repeated() {
    let harness = without_dead();
    let me = harness.instance("me");
    me.service.fail(Rule::on(ServiceOp::DescribeStreamSummary).after(1).times(2), FailureKind::Unavailable);
    assert!(matches!(refusal(&me, with_dead_letters()).await, KinesisError::DeadLetterStream { .. }));
    assert!((1_500..=3_010).contains(&harness.millis()), "{} ms", harness.millis());
}

// L4
#[tokio::test(start_paused = true)]
async fn a_throttled_check_is_skipped_unless_the_dead_letter_stream_may_have_to_be_created() {
    for (stream, describes, creates) in
        [(with_dead_letters(), 2, 0), (with_dead_letters().dead_letter_if_missing(1), 6, 1)]
    {
        let me = without_dead().instance("me");
        me.service.fail(Rule::on(ServiceOp::DescribeStreamSummary).after(1).times(3), FailureKind::Throttled);
        let _subscription = me.subscribe(stream).await;
        let calls = me.service.script.calls(ServiceOp::DescribeStreamSummary);
        assert_eq!((calls.len(), created(&me).len()), (describes, creates));
    }
}
