//! Ordinary events that must cost no record under the default settings.

use futures::{StreamExt, future::join};
use tokio::time::{Instant, sleep};

use super::{Sink, run};
use crate::{
    ErrorClass, FailureKind, FanOut, KinesisError, KinesisPosition, KinesisStream, MemoryLeaseStore,
    simulation::model::{
        harness::{Harness, down_during, error, latest, millis, name, names, next, reliable, seconds, within, works},
        script::Rule,
        scripted_service::ServiceOp,
        scripted_table::TableOp,
    },
};

// L12, R12
#[tokio::test(start_paused = true)]
async fn a_producer_that_starts_to_aggregate_loses_no_record() {
    let pushed = reliable().fan_out(FanOut::registered("c"));
    for stream in ["s".into(), reliable(), pushed] {
        let (harness, sink) = (Harness::new(&["a"]), Sink::healthy());
        (0..11).for_each(|_| harness.kinesis.put_aggregate("a", 10));
        for _ in 0..12 {
            _ = run(&harness.instance("me"), stream.clone(), &sink, seconds(10)).await;
        }
        assert_eq!(sink.len(), 110, "{stream:?}");
        assert!(harness.checkpoint("a").await.starts_with("after a100"), "{stream:?}");
    }
}

// L12, R5
#[tokio::test(start_paused = true)]
async fn a_new_name_or_lease_table_skips_no_backlog() {
    for is_renamed in [true, false] {
        for (stream, expected) in [(latest(), 0), (reliable(), 120)] {
            let (mut harness, sink) = (Harness::new(&["a"]), Sink::healthy());
            run(&harness.instance("me"), stream.clone(), &sink, seconds(5)).await.unwrap();
            harness.kinesis.put("a", 120);
            sleep(seconds(60)).await;
            let mut stream = stream;
            if is_renamed {
                stream = stream.consumer("renamed");
            } else {
                harness = harness.with_table(MemoryLeaseStore::new());
            }
            run(&harness.instance("me"), stream, &sink, seconds(5)).await.unwrap();
            assert_eq!(sink.len(), expected, "renamed: {is_renamed}");
        }
    }
}

// L12, R5
#[tokio::test(start_paused = true)]
async fn a_first_start_that_dies_before_its_first_write_skips_no_backlog() {
    for (stream, expected) in [(latest(), 0), (reliable(), 90)] {
        let (harness, sink) = (Harness::new(&["a"]), Sink::healthy());
        let first = harness.instance("first");
        first.table.fail(Rule::on(TableOp::Take).always());
        first.die(first.subscribe(stream.clone()).await);
        harness.kinesis.put("a", 90);
        sleep(seconds(60)).await;
        run(&harness.instance("second"), stream, &sink, seconds(5)).await.unwrap();
        assert_eq!(sink.len(), expected);
    }
}

// L12, H7
#[tokio::test(start_paused = true)]
async fn a_stream_that_is_recreated_under_live_leases_fails_no_start() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::healthy());
    let first = harness.instance("first");
    first.die(first.subscribe(reliable()).await);
    sleep(seconds(5)).await;
    harness.kinesis.recreate(&["a"]);
    harness.kinesis.put("a", 40);
    let mut failed_starts = 0;
    for _ in 0..10 {
        let result = run(&harness.instance("second"), reliable(), &sink, seconds(30)).await;
        failed_starts += usize::from(result.is_err());
    }
    assert_eq!((failed_starts, sink.len()), (0, 40));
}

// L12, B3
#[tokio::test(start_paused = true)]
async fn a_sink_that_is_down_for_a_minute_makes_no_dead_letter() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1_707);
    let back_at = Instant::now() + seconds(60);
    let sink = Sink::refusing(move |_| Instant::now() < back_at);
    let stream = reliable().dead_letter("dead").sink_check(down_during(0..60_000));
    run(&harness.instance("me"), stream, &sink, seconds(120)).await.unwrap();
    assert_eq!((sink.len(), harness.kinesis.written().len()), (1_707, 0));
}

// L12, A7
#[tokio::test(start_paused = true)]
async fn with_dead_letters_a_bad_record_gets_five_attempts() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::refusing(|record| record == "a3"));
    let produce = async {
        for _ in 0..60 {
            harness.kinesis.put("a", 1);
            sleep(seconds(1)).await;
        }
    };
    let me = harness.instance("me");
    join(run(&me, reliable().dead_letter("dead").sink_check(works), &sink, seconds(70)), produce).await.0.unwrap();
    let letters = harness.kinesis.written().into_iter();
    let letters = letters.map(|letter| crate::DeadLetter::parse(&letter.key, letter.data).unwrap());
    assert_eq!((sink.len(), letters.map(|letter| letter.attempts()).collect()), (59, vec![5]));
}

// L12, B3: the price of the pause after ten failures.
#[tokio::test(start_paused = true)]
async fn a_good_record_behind_500_poison_records_is_less_than_a_minute_late() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::refusing(|record| record != "a500"));
    harness.kinesis.put("a", 501);
    let mut records = harness.instance("me").subscribe(reliable().dead_letter("dead").sink_check(works)).await;
    while sink.len() == 0 {
        sink.write_and_settle(next(&mut records).await);
    }
    assert!((30..=59).contains(&(harness.millis() / 1_000)), "{} ms", harness.millis());
}

// L12, R5, R6
#[tokio::test(start_paused = true)]
async fn an_explicit_position_overrides_the_horizon() {
    for stream in
        [reliable().initial_position(KinesisPosition::latest()), reliable().start_at(KinesisPosition::latest())]
    {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 3);
        sleep(seconds(60)).await;
        let mut records = harness.instance("me").subscribe(stream).await;
        harness.kinesis.put("a", 1);
        assert_eq!(names(&within(&mut records, seconds(5)).await), ["a3"]);
    }
}

// L12, X2
#[tokio::test(start_paused = true)]
async fn handled_errors_are_hidden_unless_the_program_asks_for_them() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let subscribe = async |stream: KinesisStream, consumer: &str| {
        let me = harness.instance("me");
        me.service.fail(Rule::on(ServiceOp::GetRecords).times(2), FailureKind::Unavailable);
        me.subscribe(stream.consumer(consumer)).await
    };
    let yielding = reliable().yield_handled_errors();
    assert_eq!(name(&next(&mut subscribe(reliable(), "plain").await).await), "a0");

    let mut records = subscribe(yielding.clone(), "yielding").await;
    for _ in 0..2 {
        assert!(matches!(error(&mut records).await, KinesisError::Read { .. }));
    }
    assert_eq!(name(&next(&mut records).await), "a0");

    for (stream, consumer) in [(reliable(), "watched"), (yielding, "both")] {
        let mut seen = Vec::new();
        let first = subscribe(stream, consumer).await.tolerant_with(|error| seen.push(error.class())).next().await;
        assert_eq!((name(&first.unwrap().unwrap()), seen), ("a0", vec![ErrorClass::Transient; 2]));
    }
}

// L12, E5
#[tokio::test(start_paused = true)]
async fn a_rolling_deploy_can_change_the_initial_position() {
    for (old, new) in [(latest(), reliable()), (reliable(), latest())] {
        let harness = Harness::new(&["a", "b"]);
        let (old_sink, new_sink) = (Sink::healthy(), Sink::healthy());
        let (old_instance, new_instance) = (harness.instance("old"), harness.instance("new"));
        let produce = async {
            for _ in 0..100 {
                sleep(millis(500)).await;
                harness.kinesis.put("a", 1);
                harness.kinesis.put("b", 1);
            }
        };
        let deploy = async {
            sleep(seconds(10)).await;
            run(&new_instance, new, &new_sink, seconds(60)).await.unwrap();
        };
        tokio::join!(run(&old_instance, old, &old_sink, seconds(30)), deploy, produce).0.unwrap();
        assert!(old_sink.len() > 0 && new_sink.len() > 0);
        assert_eq!(old_sink.len() + new_sink.len(), 200);
    }
}
