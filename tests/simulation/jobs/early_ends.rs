//! Jobs that end before their range does: by a signal, a deadline or a step that ends the stream.

use std::sync::Arc;

use futures::{SinkExt, StreamExt, TryStreamExt, stream};
use kinesis_stream_seeds::scaled;
use tokio::time::{Instant, sleep};

use super::{
    Answer, BatchLoop, ConcurrentLoop, ENDINGS, EachChunk, Handle, Job, Loop, Process, ProcessChunks, STEPS,
    incomplete, job,
};
use crate::{
    Acker, FailureKind, KinesisError, Outgoing, PublishTo, TryChunkStreamExt,
    engine::connection::Connection,
    simulation::{
        model::{
            harness::{Harness, millis, reliable, seconds, works},
            put_service::{Outcome, PutService},
            script::{Fault, Rule},
        },
        pipelines::{
            pairs::pairs,
            steps::{Item, index, items, look_up},
        },
    },
    subscription::{signals::ShutdownListener, start::start},
};

// B6, L9
#[tokio::test(start_paused = true)]
async fn a_signal_is_an_error_after_the_records_in_flight_are_finished() {
    for (ending, write_time) in pairs(&ENDINGS, &[10, 2_000]) {
        let harness = Harness::new(&["a", "b"]);
        harness.kinesis.put("a", 1_000);
        harness.kinesis.put("b", 707);
        let mut nightly = Job { write_time: millis(write_time), ..Job::new(ending) };
        let subscription = nightly.subscribe(&harness, "me", job().read_limit(20).reads_per_second(1)).await;
        let (listener, started_at) = (ShutdownListener::new(), harness.millis());
        listener.register(subscription.context());
        let signal = async {
            sleep(millis(9_500)).await;
            listener.on_signal();
        };
        let (result, ()) = tokio::join!(nightly.write_all(items(subscription)), signal);
        incomplete(result, ending);
        assert!((1..1_707).contains(&nightly.rows()), "{ending:?}");
        assert!(harness.millis() - started_at < 20_000, "{ending:?} takes {} ms", harness.millis());
        assert_eq!(harness.owner("a").await, "", "{ending:?} returns before its checkpoints are stored");
        nightly.write_time = millis(1);
        nightly.run(&harness, job()).await.unwrap();
        assert_eq!((nightly.rows(), nightly.repeats()), (1_707, 0), "{ending:?}, {write_time} ms");
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_write_that_fails_after_a_slow_lookup_is_retried_unless_the_stream_has_ended() {
    let late = [Handle, Process, ProcessChunks, EachChunk].map(|ending| (ending, 122));
    for (ending, lookup) in STEPS.map(|ending| (ending, 6)).into_iter().chain(late) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 20);
        let fails_once =
            |row: &Item| if index(row) == 7 && row.attempt() == 1 { Answer::Fails } else { Answer::Stores };
        let nightly = Job::new(ending).answering(fails_once);
        let rows = look_up(items(nightly.subscribe(&harness, "me", job()).await), 64, move |_| seconds(lookup));
        let result = nightly.write_all(rows).await;
        if lookup < 120 {
            result.unwrap();
            assert_eq!(nightly.rows(), 20, "{ending:?}");
        } else {
            assert_eq!(nightly.rows(), 19, "{ending:?}");
            incomplete(result, ending);
        }
    }
}

// B6, B9
#[tokio::test(start_paused = true)]
async fn a_step_after_take_fails_only_if_it_leaves_a_failed_record() {
    let failures = STEPS[..4].iter().map(|ending| (ending, Answer::Fails));
    for (ending, trouble) in failures.chain([(&Handle, Answer::Hangs)]) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 200);
        let nightly = Job::new(*ending).answering(move |row| if index(row) == 59 { trouble } else { Answer::Stores });
        let run = async || {
            let subscription =
                nightly.subscribe(&harness, "me", reliable().dead_letter("dead").sink_check(works)).await;
            let closer = subscription.closer();
            let result = nightly.write_all(items(subscription).take(50).boxed()).await;
            closer.close().await;
            result
        };
        run().await.unwrap();
        let error = incomplete(run().await, *ending);
        assert!(error.contains("stop_at_tip()"), "{error}");
        assert_eq!(harness.checkpoint("a").await, "after a58", "{ending:?}");
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_range_that_take_cuts_short_is_incomplete() {
    for ending in STEPS {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 200);
        let nightly = Job::new(ending);
        let rows = items(nightly.subscribe(&harness, "me", job()).await).take(50).boxed();
        incomplete(nightly.write_all(rows).await, ending);
        assert_eq!(nightly.rows(), 50, "{ending:?}");
    }
}

// B6, L9
#[tokio::test(start_paused = true)]
async fn a_close_of_a_service_is_no_error() {
    for ending in ENDINGS {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 200);
        let service = Job::new(ending).answering(|row| if index(row) == 59 { Answer::Fails } else { Answer::Stores });
        let subscription = service.subscribe(&harness, "me", reliable()).await;
        service.write_all(items(subscription.close_on(sleep(seconds(1))))).await.unwrap();
    }
}

// B6, L9
#[tokio::test(start_paused = true)]
async fn a_deadline_ends_a_job_whose_sink_or_stream_stays_down() {
    for (ending, trouble) in pairs(&ENDINGS, &[Answer::IsDown, Answer::Hangs, Answer::Stores]) {
        // The library cannot cancel the calls of a loop.
        if trouble == Answer::Hangs && matches!(ending, Loop | BatchLoop | ConcurrentLoop) {
            continue;
        }
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 40);
        let is_affected = |row: &Item| index(row) >= 10 || row.attempt() > 1;
        let nightly = Job::new(ending).answering(move |row| if is_affected(row) { trouble } else { Answer::Stores });
        // A call that hangs is a stall only after five minutes.
        let deadline: u32 = scaled(if trouble == Answer::IsDown { 150 } else { 400 }, 600);
        let instance = harness.instance("me");
        let subscription = instance
            .subscribe(nightly.resume(job().read_limit(10).patience(seconds(900)).deadline(seconds(deadline.into()))))
            .await;
        if trouble == Answer::Stores {
            instance.service.script.plan_first(Rule::everything(), Fault::Hang);
        }
        let error = incomplete(nightly.write_all(items(subscription)).await, ending);
        assert!(error.contains("deadline passed while it was stalled"), "{ending:?}, {trouble:?}: {error}");
        assert!(
            (u128::from(deadline)..=u128::from(deadline + 25)).contains(&(harness.millis() / 1_000)),
            "{ending:?}, {trouble:?}: {}",
            harness.millis()
        );
        let nightly = nightly.answering(|_| Answer::Stores);
        nightly.run(&harness, job().deadline(seconds(600))).await.unwrap();
        assert_eq!(nightly.rows(), 40, "{ending:?}, {trouble:?}");
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_deadline_needs_a_stop_and_also_ends_a_start() {
    let refused = reliable().deadline(seconds(1)).into_validated().unwrap_err();
    assert!(refused.to_string().starts_with("invalid deadline: it needs stop_at"), "{refused}");
    let harness = Harness::new(&["a"]);
    let instance = harness.instance("me");
    instance.service.script.plan_first(Rule::everything(), Fault::Hang);
    let subscription = instance.subscribe(job().deadline(seconds(5))).await;
    assert!(incomplete(Job::new(Loop).write_all(items(subscription)).await, Loop).contains("deadline"));
    assert_eq!(harness.millis(), 5_000);
}

// B6
#[tokio::test(start_paused = true)]
async fn the_report_has_the_totals_of_the_job() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 30);
    let nightly = Job::new(Handle).answering(|row| if index(row) < 2 { Answer::Rejects } else { Answer::Stores });
    let rows = items(nightly.subscribe(&harness, "me", job()).await).take(20).boxed();
    assert_eq!(
        incomplete(nightly.write_all(rows).await, Handle),
        "the job is incomplete: the pipeline ended before the stream did, as after `take` or an error. Run it again \
         (stream s, consumer test: closed; 18 acknowledged, 2 set aside, 10 left; shard a is unfinished)"
    );
}

// B6, L7
#[tokio::test(start_paused = true)]
async fn shutdown_reports_an_incomplete_job_unless_that_would_hide_the_error_of_a_step() {
    for (ending, has_error) in ENDINGS.into_iter().flat_map(|ending| [(ending, false), (ending, true)]) {
        let (harness, nightly, connection) = (Harness::new(&["a"]), Job::new(ending), Connection::default());
        harness.kinesis.put("a", 30);
        let instance = harness.instance("me");
        connection.open(Arc::clone(&instance.service) as _);
        let (broker, context) = (connection.join().unwrap(), instance.context(nightly.resume(job())));
        connection.register_subscription(broker, &context).await.unwrap();
        let rows = items(start(context).await.unwrap()).take(20);
        let fail = move |row: Result<Item, _>| {
            row.and_then(|row| if has_error && index(&row) == 19 { Err(KinesisError::NotConnected) } else { Ok(row) })
        };
        let result = nightly.write_all(rows.map(fail).boxed()).await;
        let closed = connection.leave(broker).await.map(drop);
        if has_error && STEPS.contains(&ending) {
            assert!(matches!((&result, &closed), (Err(KinesisError::NotConnected), Ok(()))), "{ending:?}: {closed:?}");
        } else {
            incomplete(closed, ending);
        }
    }
}

// B6, P6
#[tokio::test(start_paused = true)]
async fn a_relay_waits_for_its_target_until_its_deadline() {
    for (outage, deadline, stored) in [(40, 900, 50), (100, 10, 0)] {
        let (harness, started_at) = (Harness::new(&["a"]), Instant::now());
        harness.kinesis.put("a", 50);
        let is_down = move || started_at.elapsed() < seconds(outage);
        let target =
            PutService::new(
                move |_, _| if is_down() { Outcome::Refused(FailureKind::Unreachable) } else { Outcome::Stored },
            );
        let sink = target.publisher().1.sink(PublishTo::new("s")).unwrap();
        let source = harness.instance("me").subscribe(job().deadline(seconds(deadline))).await;
        let closer = source.closer();
        let pairs = source.map_ok(|record| (Outgoing::new("key", record.payload().clone()), Acker::from(record)));
        let result = pairs.forward(sink.sink_err_into()).await;
        assert_eq!((result.is_ok(), target.stored().len()), (stored > 0, stored), "{result:?}");
        assert_eq!(closer.close().await.is_complete(), stored > 0);
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_failed_job_ends_a_step_beside_a_service_but_not_beside_another_job() {
    for (ending, is_service) in STEPS[..4].iter().flat_map(|ending| [(*ending, true), (*ending, false)]) {
        let (old, live, program) = (Harness::new(&["a"]), Harness::new(&["b"]), Job::new(ending));
        old.kinesis.put("a", 1_000);
        live.kinesis.put("b", 300);
        let slow = |stream: crate::KinesisStream| stream.read_limit(10).reads_per_second(1);
        let second = program.subscribe(&live, "me", slow(if is_service { reliable() } else { job() })).await;
        let first = program.subscribe(&old, "me", slow(job().deadline(seconds(10)))).await;
        incomplete(program.write_all(stream::select(items(second), items(first)).boxed()).await, ending);
        assert_eq!(live.checkpoint("b").await == "after b299", !is_service, "{ending:?}");
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_service_is_no_job_because_a_step_gets_a_known_number_of_its_records() {
    for is_lent in [false, true] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 20);
        let service = Job::new(Handle).answering(|row| if index(row) == 3 { Answer::Fails } else { Answer::Stores });
        let records = service.subscribe(&harness, "me", reliable()).await;
        let context = Arc::clone(records.context());
        let mut rows = items(records.close_on(sleep(seconds(10))));
        if is_lent {
            let chunks = (&mut rows).take(5).try_chunks_timeout(5, millis(50));
            chunks.try_for_each_chunk(|rows| service.write_and_settle(rows)).await.unwrap();
            drop(rows);
        } else {
            service.write_all(rows.take(1_000_000).boxed()).await.unwrap();
        }
        context.close().await;
        context.outcome_at_shutdown().unwrap();
    }
}
