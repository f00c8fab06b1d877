//! An error that carries a record never settles it.

use futures::{
    StreamExt, TryStreamExt,
    future::ready,
    stream::{BoxStream, Stream},
};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use super::{Sink, run};
use crate::{
    Delivery, DeliveryStreamExt, ErrorClass, FailureKind, HandlerError, KinesisError, SinkClaim, Subscription,
    simulation::model::{
        harness::{CapturedLogs, Harness, error, item, name, names, next, reliable, seconds, within, works},
        script::Rule,
        scripted_service::ServiceOp,
    },
};

type Records = BoxStream<'static, Result<Delivery, KinesisError>>;

fn ignore_record_errors(records: impl Stream<Item = Result<Delivery, KinesisError>> + Send + 'static) -> Records {
    records.filter(|item| ready(!item.as_ref().is_err_and(|error| error.class() == ErrorClass::Record))).boxed()
}

fn through_channel(mut subscription: Subscription) -> Records {
    let (sender, receiver) = mpsc::channel(4);
    tokio::spawn(async move {
        while let Some(item) = subscription.next().await {
            if sender.send(item).await.is_err() {
                break;
            }
        }
    });
    ReceiverStream::new(receiver).boxed()
}

/// Acknowledges every record but `a1`, which it rejects.
async fn settle_by_hand(records: Records) -> Result<(), KinesisError> {
    let settle = |record: Delivery| {
        if name(&record) == "a1" {
            record.reject("malformed");
        } else {
            record.ack();
        }
        ready(Ok(()))
    };
    records.try_for_each(settle).await
}

async fn settle_in_handle(records: Records) -> Result<(), KinesisError> {
    let call =
        async |record: &Delivery| if name(record) == "a1" { Err(HandlerError::reject("malformed")) } else { Ok(()) };
    records.handle(4, call).await
}

// L12, L10
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_ignored_error_stalls_its_shard_and_the_log_and_health_recommend_dead_letters() {
    for (has_channel, has_handle) in [(false, false), (false, true), (true, false), (true, true)] {
        let (harness, logs) = (Harness::new(&["a", "b"]), CapturedLogs::new());
        harness.kinesis.put("a", 5);
        harness.kinesis.put("b", 5);
        let subscription = harness.instance("me").subscribe(reliable()).await;
        let stats = subscription.stats_handle();
        let records =
            ignore_record_errors(if has_channel { through_channel(subscription) } else { subscription.boxed() });
        let pipeline =
            async { if has_handle { settle_in_handle(records).await } else { settle_by_hand(records).await } };
        tokio::pin!(pipeline);
        for time in [27, 3_600] {
            assert!(timeout(seconds(time), &mut pipeline).await.is_err());
            assert_eq!([harness.checkpoint("a").await, harness.checkpoint("b").await], ["after a0", "after b4"]);
            let health = stats.snapshot().health().to_string();
            assert!(
                health.starts_with("stalled: record a1 of shard a") && health.contains("`dead_letter`"),
                "{health}"
            );
        }
        let stalls = logs.with("the shard is stalled");
        assert!(
            matches!(&stalls[..], [line] if line.contains("`dead_letter`") && line.contains("malformed")),
            "{stalls:?}"
        );
        assert_eq!(logs.with("a record stays unsettled").len(), 1);
        assert_eq!(logs.with("skip"), Vec::<String>::new());
    }
}

// L12, A7
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_restart_after_an_error_skips_its_record() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::refusing(|record| record == "a1"));
    harness.kinesis.put("a", 5);
    let mut failed_starts = 0;
    for _ in 0..10 {
        let stream = reliable().max_attempts(2).remember_acks().stop_at_tip();
        failed_starts += usize::from(run(&harness.instance("me"), stream, &sink, seconds(200)).await.is_err());
    }
    assert_eq!((failed_starts, &*harness.checkpoint("a").await), (10, "after a0"));
}

// L12, A7
#[tokio::test(start_paused = true)]
async fn a_start_with_dead_letters_continues_past_the_record() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 5);
    for (stream, checkpoint) in
        [(reliable(), "after a0"), (reliable().dead_letter("dead").sink_check(works), "after a4")]
    {
        let records = harness.instance("me").subscribe(stream).await.close_on(sleep(seconds(60)));
        settle_in_handle(ignore_record_errors(records)).await.unwrap();
        assert_eq!(harness.checkpoint("a").await, checkpoint);
    }
    assert_eq!(harness.kinesis.written().len(), 1);
}

// L12, A7
#[tokio::test(start_paused = true)]
async fn a_record_whose_dead_letter_is_refused_stays_unsettled() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let me = harness.instance("me");
    me.service.fail(Rule::on(ServiceOp::PutRecord).always(), FailureKind::Rejected);
    let mut records = me.subscribe(reliable().dead_letter("dead").sink_check(works)).await;
    next(&mut records).await.reject("malformed");
    assert!(matches!(error(&mut records).await, KinesisError::AttemptsSpent { source: Some(_), .. }));
    assert!(within(&mut records, seconds(60)).await.is_empty());
    let health = records.stats().health().to_string();
    assert!(health.contains("a destination that accepts the record"), "{health}");
    assert!(!harness.checkpoint("a").await.starts_with("after"));
}

// L12, B6
#[tokio::test(start_paused = true)]
async fn a_job_that_ignores_the_error_ends_as_incomplete() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 5);
    let records = harness.instance("me").subscribe(reliable().stop_at_tip()).await;
    let result = timeout(seconds(60), settle_in_handle(ignore_record_errors(records))).await.unwrap();
    assert!(matches!(result, Err(KinesisError::Incomplete { .. })), "{result:?}");
    assert_eq!(harness.checkpoint("a").await, "after a0");
}

// L12, B9
#[tokio::test(start_paused = true)]
async fn the_later_records_of_its_key_wait_until_the_shard_is_opened_again() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put_keys("a", "xxyx");
    let sink = Sink::refusing(|record| record == "a1");
    let subscription = harness.instance("me").subscribe(reliable().max_attempts(2)).await;
    let records = ignore_record_errors(subscription.close_on(sleep(seconds(600))));
    records.handle(4, async |record| sink.write(record)).in_key_order().await.unwrap();
    assert_eq!((sink.len(), &*harness.checkpoint("a").await), (2, "after a0"));
    assert!(harness.millis() < 601_000, "the close has waited for the record");
    let mut records = harness.instance("me").subscribe(reliable()).await;
    assert_eq!(names(&within(&mut records, seconds(1)).await), ["a1", "a2", "a3"]);
}

// L12, A13
#[tokio::test(start_paused = true)]
async fn stop_after_rejections_does_not_wait_for_records_that_errors_have_carried() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 30);
    let claim = async |_, epoch| Ok::<_, KinesisError>(SinkClaim::new(epoch, None));
    let mut records = harness.instance("me").subscribe(reliable().resume_from(claim).stop_after_rejections(20)).await;
    let last = loop {
        match item(&mut records).await.unwrap() {
            Ok(record) => record.reject("malformed"),
            Err(KinesisError::AttemptsSpent { .. }) => {}
            Err(error) => break error,
        }
    };
    assert!(last.to_string().contains("stop_after_rejections"), "{last}");
}

// L12, A7
#[tokio::test(start_paused = true)]
async fn a_job_that_ends_before_a_failed_record_has_exhausted_its_attempts_warns_and_fails() {
    for (bad, warnings) in [("a1", 1), ("none", 0)] {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        harness.kinesis.put("a", 10);
        let subscription = harness.instance("me").subscribe(reliable().dead_letter("dead").sink_check(works)).await;
        let sink = Sink::refusing(move |name| name == bad);
        let handled = subscription.take(5).handle(4, async |record| sink.write(record)).await;
        assert_eq!(handled.is_err(), warnings > 0, "{handled:?}");
        assert_eq!(logs.with("a failed record is left to the next start").len(), warnings, "{bad}");
    }
}

// X3
#[tokio::test(start_paused = true)]
async fn no_error_passes_control_characters_to_the_terminal() {
    let (raw, escaped) = ("\"é\" \u{1b}[2J\r\n\u{202e}", r#""é" \u{1b}[2J\r\n\u{202e}"#);
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(reliable()).await;
    next(&mut subscription).await.reject(raw);
    let given_up = error(&mut subscription).await;
    assert!(matches!(&given_up, KinesisError::AttemptsSpent { reason, .. } if &**reason == raw));
    let (stream, shard, foreign) = (|| "s".into(), || "a".into(), || std::io::Error::other(raw));
    let failure = |detail| crate::ServiceFailure::new(crate::Action::GetRecords, FailureKind::Other, detail);
    let store = |source| KinesisError::Store { stream: stream(), shard: None, action: "reading", source };
    let errors = [
        given_up,
        KinesisError::invalid("sink", raw),
        KinesisError::Sink { stream: stream(), shard: shard(), failures: 1, reason: raw.into() },
        KinesisError::LeaseLost { stream: stream(), shard: shard(), epoch: 1, owner: Some(raw.into()) },
        KinesisError::DuplicateOwner { stream: stream(), shard: shard(), epoch: 1, owner: raw.into() },
        KinesisError::resume(stream(), shard(), 1, 1, foreign().into()),
        KinesisError::from_stream_call("s", failure(raw)),
        KinesisError::from_stream_call("s", failure("failed").caused_by(foreign())),
        store(crate::StoreError::new(raw)),
        store(crate::StoreError::new("failed").caused_by(foreign())),
    ];
    for error in errors {
        // What `?` in `main` prints, with this error type and with `anyhow`.
        for printed in [format!("{error:?}"), format!("{:?}", anyhow::Error::from(error))] {
            assert!(printed.contains(escaped), "{printed:?}");
        }
    }
}
