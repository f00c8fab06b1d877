//! Sinks that store the position with their rows (Z1, Z2).
//!
//! [`sink`] is the model of such a sink. [`storm`] plays instances on it under random faults.

use futures::future::pending;
use tokio::time::{Instant, sleep, timeout};

use self::sink::Sink;
use crate::{
    ErrorClass, KinesisError, SinkClaim,
    adapters::process::batch_failures::BatchFailures,
    client::wire::aggregate::encode_with_keys,
    delivery::Delivery,
    error::service::FailureKind,
    lease::MemoryLeaseStore,
    position::KinesisPosition,
    simulation::model::{
        harness::{
            CapturedLogs, Harness, error, horizon, latest, millis, name, names, next, range, seconds, take, within,
            works,
        },
        script::{Fault, Rule},
        scripted_service::ServiceOp,
        scripted_table::TableOp,
    },
    subscription::{Subscription, descriptor::KinesisStream},
    types::sink_position::SinkPosition,
};

mod moves;
pub(crate) mod sink;
mod storm;

/// Writes records to the sink, and does not settle them.
async fn write(sink: &Sink, subscription: &mut Subscription, count: usize) -> Vec<Delivery> {
    let records = take(subscription, count).await;
    for record in &records {
        sink.write(&record.sink_position(), vec![(record.sink_position(), name(record).to_owned())]).unwrap();
    }
    records
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_shard_resumes_behind_the_position_of_the_sink_and_not_at_its_checkpoint() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 9);
    let me = harness.instance("me");
    let mut subscription = me.subscribe(sink.resumes(horizon())).await;
    let mut written = write(&sink, &mut subscription, 6).await;
    written.drain(..2).for_each(Delivery::ack);
    sleep(seconds(2)).await;
    assert_eq!(harness.checkpoint("a").await, "after a1");
    me.die(subscription);

    let mut subscription = harness.instance("other").subscribe(sink.resumes(horizon())).await;
    assert_eq!(names(&within(&mut subscription, seconds(30)).await), ["a6", "a7", "a8"]);
    assert_eq!(sink.claims(), ["a 1", "a 2"]);
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_checkpoint_ahead_of_the_sink_skips_nothing() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 5);
    let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    write(&sink, &mut subscription, 2).await.into_iter().for_each(Delivery::ack);
    take(&mut subscription, 3).await.into_iter().for_each(Delivery::ack);
    subscription.close().await;
    assert_eq!(harness.checkpoint("a").await, "after a4");

    let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    assert_eq!(names(&take(&mut subscription, 3).await), ["a2", "a3", "a4"]);
    subscription.close().await;
    // A sink that lost everything is filled from the start.
    let mut subscription = harness.instance("me").subscribe(Sink::default().resumes(horizon())).await;
    assert_eq!(names(&take(&mut subscription, 5).await), range("a", 0..5));
}

// Z1, R12
#[tokio::test(start_paused = true)]
async fn a_shard_resumes_in_the_middle_of_an_aggregated_record() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put_data("a", encode_with_keys(["x", "y", "z"].map(|data| ("key", None, data.into())).into_iter()));
    let stream = || sink.resumes(horizon());
    let me = harness.instance("me");
    let mut subscription = me.subscribe(stream()).await;
    write(&sink, &mut subscription, 2).await;
    me.die(subscription);
    let mut subscription = harness.instance("other").subscribe(stream()).await;
    let rest = within(&mut subscription, seconds(30)).await;
    assert_eq!(rest.iter().map(|delivery| delivery.payload().as_ref()).collect::<Vec<_>>(), [b"z"]);
}

// Z1, R5, L5
#[tokio::test(start_paused = true)]
async fn latest_stays_the_time_at_which_the_consumer_began() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 3);
    sleep(seconds(5)).await;
    let me = harness.instance("me");
    let mut subscription = me.subscribe(sink.resumes(latest())).await;
    harness.kinesis.put("a", 2);
    // They are settled, and none took effect.
    take(&mut subscription, 2).await.into_iter().for_each(Delivery::ack);
    sleep(seconds(2)).await;
    me.die(subscription);
    harness.kinesis.put("a", 1);
    sleep(seconds(20)).await;
    let mut subscription = harness.instance("other").subscribe(sink.resumes(latest())).await;
    assert_eq!(names(&within(&mut subscription, seconds(30)).await), ["a3", "a4", "a5"]);
}

// Z1, X2
#[tokio::test(start_paused = true)]
async fn a_sink_that_fails_is_asked_again_and_its_shard_is_not_opened_elsewhere() {
    let (harness, sink, logs) = (Harness::new(&["a"]), Sink::default(), CapturedLogs::new());
    harness.kinesis.put("a", 2);
    sink.fail(4);
    let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    let failed = error(&mut subscription).await;
    assert_eq!(
        format!("{failed:?}"),
        "KinesisError::Transient(stream s, shard a: the sink did not say where to resume under epoch 1; the library \
         asks again: the sink is down)"
    );
    assert!(matches!(failed, KinesisError::Resume { epoch: 1, failures: 1, .. }));
    let mut records = subscription.tolerant_with(|_| ());
    let record = futures::TryStreamExt::try_next(&mut records).await.unwrap().unwrap();
    assert_eq!(names(&[record]), ["a0"]);
    // Pauses of 1, 2, 4 and 8 s.
    assert_eq!((harness.millis(), sink.claims().len()), (15_000, 1));
    assert_eq!(logs.with("the sink did not say where to resume").len(), 1);
}

// Z1
#[tokio::test(start_paused = true)]
async fn the_position_of_another_shard_is_an_error() {
    let harness = Harness::new(&["a"]);
    let stream = horizon().resume_from(async |_, _| Ok::<_, KinesisError>(SinkPosition::new("b", sequence("b7"))));
    let mut subscription = harness.instance("me").subscribe(stream).await;
    let failed = format!("{:?}", error(&mut subscription).await);
    assert!(failed.ends_with("the sink returned the position of another shard: b.0.0.b7.0)"), "{failed}");
}

fn sequence(number: &str) -> crate::SequenceNumber {
    number.into()
}

/// The stream, with a sink that never answers for shard `a`.
fn with_silent_sink() -> KinesisStream {
    horizon().resume_from(async |shard, _| {
        if shard.as_str() == "a" {
            pending::<()>().await;
        }
        Ok::<_, KinesisError>(None)
    })
}

// Z1, L5, L9
#[tokio::test(start_paused = true)]
async fn a_sink_that_hangs_delays_no_other_shard_and_no_close() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.put("b", 1);
    let mut subscription = harness.instance("me").subscribe(with_silent_sink()).await;
    assert!(harness.millis() <= 5_000, "{}", harness.millis());
    next(&mut subscription).await.ack();
    let failed = format!("{:?}", error(&mut subscription).await);
    assert!(failed.ends_with("no answer within 30s)"), "{failed}");
    let begun = Instant::now();
    assert!(subscription.close().await.is_clean());
    assert!(begun.elapsed() < seconds(1));
    assert_eq!((harness.owner("a").await.as_str(), harness.checkpoint("b").await.as_str()), ("", "after b0"));
}

// Z1, E5
#[tokio::test(start_paused = true)]
async fn a_shard_moves_while_its_sink_hangs() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    let one = harness.instance("one").subscribe(with_silent_sink()).await;
    let mut two = harness.instance("two").subscribe(Sink::default().resumes(horizon())).await;
    assert_eq!(names(&[next(&mut two).await]), ["a0"]);
    assert!(one.close().await.is_clean());
}

// Z2: the lease rows are new, and the sink is not
#[tokio::test(start_paused = true)]
async fn epochs_grow_above_that_of_the_sink_when_lease_rows_are_lost() {
    let (sink, kinesis) = (Sink::default(), Harness::new(&["a"]));
    kinesis.kinesis.put("a", 6);
    for _ in 0..3 {
        kinesis.instance("me").subscribe(sink.resumes(horizon())).await.close().await;
    }
    let mut subscription = kinesis.instance("me").subscribe(sink.resumes(horizon())).await;
    write(&sink, &mut subscription, 2).await;
    kinesis.instance("me").die(subscription);

    let anew = kinesis.with_table(MemoryLeaseStore::new());
    let begun = Instant::now();
    let mut subscription = anew.instance("me").subscribe(sink.resumes(horizon())).await;
    let rest = write(&sink, &mut subscription, 4).await;
    assert_eq!((names(&rest), rest[0].epoch()), (vec!["a2", "a3", "a4", "a5"], 5));
    assert!(begun.elapsed() < seconds(3), "{:?}", begun.elapsed());
    assert_eq!(sink.claims(), ["a 1", "a 2", "a 3", "a 4", "a 1 refused", "a 5"]);
    assert_eq!(anew.row("a").await.unwrap().epoch, 5);
}

// Z2: the same epoch again, under which the sink holds records already
#[tokio::test(start_paused = true)]
async fn no_record_takes_the_position_of_one_from_before_lease_rows_were_lost() {
    let (sink, harness) = (Sink::default(), Harness::new(&["a"]));
    harness.kinesis.put("a", 6);
    let first = harness.instance("me");
    let mut subscription = first.subscribe(sink.resumes(horizon())).await;
    write(&sink, &mut subscription, 3).await;
    first.die(subscription);

    let anew = harness.with_table(MemoryLeaseStore::new());
    let mut subscription = anew.instance("me").subscribe(sink.resumes(horizon())).await;
    let rest = write(&sink, &mut subscription, 3).await;
    assert_eq!(names(&rest), ["a3", "a4", "a5"]);
    assert_eq!(sink.rows(), range("a", 0..6));
    assert_eq!(sink.claims(), ["a 1", "a 1", "a 3"]);
}

// Z2, E4: a take whose response is lost leads to the raised epoch, too
#[tokio::test(start_paused = true)]
async fn a_raised_epoch_is_this_instances_own_even_if_the_response_to_its_take_is_lost() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 1);
    let _ = sink.claim(&"a".into(), 40);
    let me = harness.instance("me");
    let lost = crate::StoreError::new("lost");
    me.table.script.plan(Rule::on(TableOp::Take).after(1), Fault::LoseAnswer(lost));
    let subscription = me.subscribe(sink.resumes(horizon())).await;
    let record = futures::TryStreamExt::try_next(&mut subscription.tolerant_with(|_| ())).await.unwrap().unwrap();
    assert_eq!((names(&[record]), sink.claims().last().map(String::as_str)), (vec!["a0"], Some("a 42")));
    assert!(harness.millis() < 8_000, "{}", harness.millis());
}

// Z1, A6
#[tokio::test(start_paused = true)]
async fn a_seek_goes_to_its_position_and_the_sink_still_learns_of_the_epoch() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 4);
    let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    write(&sink, &mut subscription, 4).await.into_iter().for_each(Delivery::ack);
    subscription.close().await;
    // The seek comes before the sink has answered.
    sink.fail(3);
    let subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    subscription.seeker().seek(KinesisPosition::sequence("a", "a1")).await.unwrap();
    let mut records = subscription.tolerant_with(|_| ());
    for expected in ["a1", "a2", "a3"] {
        let record = futures::TryStreamExt::try_next(&mut records).await.unwrap().unwrap();
        assert_eq!(name(&record), expected);
        sink.write(&record.sink_position(), vec![(record.sink_position(), expected.to_owned())]).unwrap();
    }
    assert_eq!(sink.claims(), ["a 1", "a 2"]);
}

// Z1, H1
#[tokio::test(start_paused = true)]
async fn children_open_at_their_first_record_and_ended_shards_stay_ended() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    let mut subscription = harness.instance("me").subscribe(sink.resumes(latest())).await;
    harness.kinesis.put("a", 2);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 1);
    write(&sink, &mut subscription, 2).await.into_iter().for_each(Delivery::ack);
    assert_eq!(names(&write(&sink, &mut subscription, 1).await), ["b0"]);
    subscription.close().await;
    harness.kinesis.put("b", 1);
    let mut subscription = harness.instance("me").subscribe(sink.resumes(latest())).await;
    assert_eq!(names(&within(&mut subscription, seconds(30)).await), ["b1"]);
    // The sink is also asked whether it knows `a`, where that has ended, and again by each child without a position.
    assert_eq!(sink.claims(), ["a 0", "a 1", "a 1", "b 1", "a 1", "c 1", "a 1", "b 2", "c 2", "a 1"]);
}

// Z1: the sink answers before `subscribe` returns, so the tip is the time of subscribing
#[tokio::test(start_paused = true)]
async fn subscribe_waits_for_the_sink_and_for_the_first_iterator() {
    let harness = Harness::new(&["a"]);
    let stream = latest().resume_from(async |_, epoch| {
        sleep(millis(700)).await;
        Ok::<_, KinesisError>(SinkClaim::new(epoch, None))
    });
    let mut subscription = harness.instance("me").subscribe(stream).await;
    // One call asks whether the sink knows the shard, and one claims it.
    assert_eq!(harness.millis(), 1_400);
    harness.kinesis.put("a", 1);
    assert_eq!(names(&[next(&mut subscription).await]), ["a0"]);
}

#[test]
fn a_failed_answer_of_the_sink_is_transient() {
    let failed = KinesisError::resume("s".into(), "a".into(), 1, 1, "down".into());
    assert_eq!(failed.class(), ErrorClass::Transient);
}

// Z1, L8
#[tokio::test(start_paused = true)]
async fn a_sink_that_is_down_shows_in_the_health() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    sink.fail(u32::MAX);
    let subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    sleep(seconds(60)).await;
    assert_eq!(subscription.stats().health().as_str(), "stalled");
}

// Z2, A8
#[tokio::test(start_paused = true)]
async fn a_batch_that_a_late_writer_still_holds_keeps_its_place_in_the_order() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 4);
    let subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    let work = subscription.batches(2).unwrap().process(1, async |batch| {
        let (sink, is_slow) = (sink.clone(), harness.millis() == 0);
        let write = tokio::spawn(async move {
            if is_slow {
                sleep(seconds(5)).await;
            }
            let rows = batch.iter().map(|record| (record.sink_position(), name(record).to_owned())).collect();
            sink.write(&batch.sink_positions().pop().unwrap(), rows)
        });
        let is_done = matches!(timeout(seconds(1), write).await, Ok(Ok(Ok(()))));
        Ok::<_, String>(if is_done { BatchFailures::none() } else { BatchFailures::all("late") })
    });
    assert!(timeout(seconds(60), work.in_order()).await.is_err());
    assert_eq!(sink.rows(), range("a", 0..4));
}

// Z2, A7, L9
#[tokio::test(start_paused = true)]
async fn a_record_that_is_rejected_while_the_subscription_closes_becomes_a_dead_letter() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 2);
    let stream = || sink.resumes(horizon().dead_letter("dead").sink_check(works));
    let mut subscription = harness.instance("me").subscribe(stream()).await;
    let mut records = take(&mut subscription, 2).await;
    let to = records[1].sink_position();
    sink.write(&to, vec![(to.clone(), "a1".into())]).unwrap();
    let closing = tokio::spawn(subscription.close());
    sleep(millis(1)).await;
    records.remove(0).reject("no digit");
    records.remove(0).ack();
    let report = closing.await.unwrap();
    assert!(report.is_clean(), "{report:?}");
    assert_eq!(harness.kinesis.written().len(), 1);
    let mut next = harness.instance("me").subscribe(stream()).await;
    assert!(within(&mut next, seconds(30)).await.is_empty());
}

// Z2, A7, L9
#[tokio::test(start_paused = true)]
async fn closing_waits_for_the_dead_letter_of_a_record_that_was_dropped_at_its_last_attempt() {
    let (harness, sink) = (Harness::new(&["a", "b"]), Sink::default());
    harness.kinesis.put("a", 2);
    harness.kinesis.put("b", 1);
    let me = harness.instance("me");
    // The first write fails, and the next one waits for a second.
    me.service.fail(Rule::on(ServiceOp::PutRecord), FailureKind::Throttled);
    let mut subscription =
        me.subscribe(sink.resumes(horizon().dead_letter("dead").sink_check(works).max_attempts(1))).await;
    let mut records = take(&mut subscription, 3).await;
    records.sort_by(|one, other| name(one).cmp(name(other)));
    records.remove(2).reject("no digit");
    assert!(matches!(error(&mut subscription).await, KinesisError::DeadLetter { .. }));
    me.service.fail(Rule::on(ServiceOp::PutRecord), FailureKind::Throttled);
    drop(records.remove(0));
    let to = records[0].sink_position();
    sink.write(&to, vec![(to.clone(), "a1".into())]).unwrap();
    records.remove(0).ack();
    subscription.close().await;
    assert_eq!(harness.kinesis.written().len(), 2);
}
