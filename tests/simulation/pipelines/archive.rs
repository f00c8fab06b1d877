//! Steps before the archive (Z5, A12).

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, future::join, stream::select};
use object_store::memory::InMemory;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::steps::{
    Bucket, EACH_ONCE, Item, Items, Tally, files, in_chunks, index, items, kill_after, look_up, nack_once, parts,
    split, take_out, tally, to_end,
};
use crate::{
    Delivery, DeliveryStreamExt, FailureKind, KinesisError, KinesisPosition, KinesisStream, Subscription, payload,
    simulation::{
        model::{
            harness::{CapturedLogs, Harness, horizon, millis, range, reliable, seconds},
            script::Rule,
            scripted_service::ServiceOp,
        },
        sinks::database::{dead, during, produce},
    },
    sinks::archive::{Archive, Files, JsonLines},
    testing,
};

/// Items whose names begin with their stream, as in `t:a3`.
fn with_stream(subscription: Subscription) -> Items {
    let named = |item: Item| {
        let stream = item.stream().to_owned();
        item.map(|name| format!("{stream}:{name}"))
    };
    items(subscription).map_ok(named).boxed()
}

/// Writes the streams `s` and `t` to one archive, which has to be refused. Then each is read on its own from where it
/// resumes.
async fn mix_two_streams(resumes_both: bool) {
    let (one, other, bucket) = (Harness::new(&["a"]), Harness::new(&["a"]), Bucket::default());
    let second = || KinesisStream::reliable("t").stop_at_tip();
    one.kinesis.put("a", 10);
    other.kinesis.put("a", 100);
    let archive = bucket.archive();
    let own = one.instance("me").subscribe(archive.resume(horizon().stop_at_tip())).await;
    let foreign = other.instance("me").subscribe(if resumes_both { archive.resume(second()) } else { second() }).await;
    let mixed = timeout(seconds(300), archive.write(select(with_stream(own), with_stream(foreign)), files(60))).await;
    sleep(seconds(30)).await;

    one.kinesis.put("a", 90);
    let archive = bucket.archive();
    let own = one.instance("next").subscribe(archive.resume(horizon().stop_at_tip())).await;
    to_end(archive.write(with_stream(own), files(60))).await.unwrap();
    let foreign = with_stream(other.instance("next").subscribe(second()).await);
    let read = |item: Item| {
        let name = item.payload().clone();
        item.ack();
        name
    };
    let rest: Vec<_> = to_end(foreign.map_ok(read).try_collect()).await.unwrap();
    let tally = tally(&[bucket.rows().await, rest].concat(), &[range("s:a", 0..100), range("t:a", 0..100)].concat());
    assert!(matches!(mixed, Ok(Err(KinesisError::Invalid { .. }))), "{mixed:?}, {tally:?}");
    assert_eq!(tally, EACH_ONCE);
}

// Z5
#[tokio::test(start_paused = true)]
async fn an_archive_refuses_the_items_of_a_second_stream_and_loses_none() {
    Box::pin(mix_two_streams(false)).await;
}

// Z5
#[tokio::test(start_paused = true)]
async fn an_archive_refuses_a_second_stream_that_resumes_from_it_and_loses_none() {
    Box::pin(mix_two_streams(true)).await;
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_seek_holds_although_the_process_dies_before_the_next_commit() {
    let (harness, bucket) = (Harness::new(&["a"]), Bucket::default());
    harness.kinesis.put("a", 100);
    let backfill = async || {
        let archive = bucket.archive();
        let subscription = harness.instance("me").subscribe(archive.resume(horizon().stop_at_tip())).await;
        let closer = subscription.closer();
        to_end(archive.write(items(subscription), files(60))).await.unwrap();
        closer.close().await;
        bucket.rows().await.len()
    };
    assert_eq!(backfill().await, 100);
    let seeking = harness.instance("seeking");
    let subscription = seeking.subscribe(bucket.archive().resume(horizon())).await;
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    seeking.die(subscription);
    assert_eq!([backfill().await, backfill().await], [200, 200]);
}

// Z5, A9, B4
#[tokio::test(start_paused = true)]
async fn a_pause_in_the_middle_of_a_record_repeats_no_part() {
    let (harness, bucket) = (Harness::new(&["a"]), Bucket::default());
    harness.kinesis.put("a", 2);
    let archive = bucket.archive();
    let subscription = harness.instance("me").subscribe(archive.resume(horizon())).await;
    let pauser = subscription.pauser();
    let lookup = |item: Item| async move {
        sleep(millis(50)).await;
        Ok(item)
    };
    let looked_up = split(items(subscription), 100).buffer_by(2, |item| item.payload().bytes().last(), lookup);
    let script = async {
        harness.until(1_225).await;
        pauser.pause();
        harness.until(5_000).await;
        pauser.resume();
        harness.until(60_000).await;
    };
    during(archive.write(looked_up, files(20)), script).await;
    assert_eq!(tally(&bucket.rows().await, &parts(2, 100)), EACH_ONCE);
}

/// Archives 500 records, of which one is given back after a lookup of this many seconds.
async fn backfill(lookup: u64) -> (Result<(), KinesisError>, Tally) {
    let (harness, bucket) = (Harness::new(&["a"]), Bucket::default());
    harness.kinesis.put("a", 500);
    let archive = bucket.archive();
    let items = items(harness.instance("me").subscribe(archive.resume(horizon().stop_at_tip())).await);
    let takes = move |item: &Item| seconds(if index(item) == 250 && item.attempt() == 1 { lookup } else { 0 });
    let items = nack_once(look_up(items, 64, takes), |item| index(item) == 250);
    let result = to_end(archive.write(items, files(60))).await;
    (result, tally(&bucket.rows().await, &range("a", 0..500)))
}

// B6, A12
#[tokio::test(start_paused = true)]
async fn a_backfill_waits_for_a_lookup_that_fails_late() {
    for lookup in [5, 40] {
        let (result, tally) = backfill(lookup).await;
        assert_eq!((result.is_ok(), tally), (true, EACH_ONCE), "{result:?}");
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_backfill_that_ends_with_work_left_is_an_error() {
    let (result, tally) = backfill(130).await;
    assert!(result.is_err(), "{tally:?}");
}

// A10, A12
#[tokio::test(start_paused = true)]
async fn files_are_committed_in_time_while_a_chunk_holds_the_rest_of_a_record() {
    let (harness, bucket) = (Harness::new(&["a"]), Bucket::default());
    let archive = bucket.archive();
    let items = items(harness.instance("me").subscribe(archive.resume(horizon())).await);
    let samples = async {
        let mut archived = vec![0];
        for _ in 0..6 {
            sleep(seconds(9)).await;
            archived.push(bucket.rows().await.len());
        }
        sleep(seconds(20)).await;
        archived
    };
    let script = join(produce(&harness, "a", 1_000, millis(500)), samples);
    let ((), archived) = during(archive.write(in_chunks(split(items, 7)), files(5)), script).await;
    assert!(archived.is_sorted_by(|earlier, later| earlier < later), "{archived:?}");
    // The last 24 parts fill no chunk.
    assert_eq!(tally(&bucket.rows().await, &parts(996, 7)), EACH_ONCE);
}

// Z5, A7
#[tokio::test(start_paused = true)]
async fn no_commit_passes_a_rejected_record_before_its_dead_letter_is_written() {
    let (harness, bucket) = (Harness::new(&["a"]), Bucket::default());
    harness.kinesis.put("a", 10);
    let [first, second] = ["first", "second"].map(|owner| harness.instance(owner));
    first.service.fail(Rule::on(ServiceOp::PutRecord).always(), FailureKind::Throttled);
    for instance in [first, second] {
        let archive = bucket.archive();
        let items = items(instance.subscribe(archive.resume(reliable().dead_letter("dead"))).await);
        let items = take_out(items, |item| index(item) == 5, |item: Item| item.reject("malformed"));
        kill_after(30, &instance, archive.write(items, files(1))).await;
    }
    assert_eq!(tally(&bucket.rows().await, &[range("a", 0..5), range("a", 6..10)].concat()), EACH_ONCE);
    assert_eq!(Vec::from_iter(dead(&harness)), ["a5"]);
}

#[tokio::test(start_paused = true)]
async fn each_limit_and_a_hidden_field_get_one_warning_each() {
    let by_id = |item: &Delivery<Value>| item.payload()["id"].to_string();
    let files = || Files::new(JsonLines::plain).hourly("date", "hour").partition_by("n", by_id);
    let table = [
        (files().max_files(2), [1, 0, 1]),
        (files().daily("day"), [0; 3]),
        (files().max_total_bytes(5_000), [0, 1, 1]),
    ];
    for (files, warnings) in table {
        let (archive, logs) = (Archive::new(Arc::new(InMemory::new()), ""), CapturedLogs::new());
        let records = testing::subscription((0..9).map(|id| format!(r#"{{"id":{id},"Hour":3}}"#)));
        let (records, _) = records.stream(archive.resume("events")).await;
        archive.write(records.decode_each(payload::json), files).await.unwrap();
        let texts = ["reached `max_files`", "share of `max_total_bytes`", "name=\"hour\""];
        assert_eq!(texts.map(|text| logs.with(text).len()), warnings);
    }
}

// B12, L9
#[tokio::test(start_paused = true)]
async fn the_close_of_an_earlier_subscription_does_not_end_the_archive_between_two_later_ones() {
    let (harness, bucket) = (Harness::new(&["a"]), Bucket::default());
    let (archive, instance) = (bucket.archive(), harness.instance("me"));
    harness.kinesis.put("a", 10);
    let (harness, archive, instance) = (&harness, &archive, &instance);
    let subscribe = move |round| async move {
        sleep(seconds(10)).await;
        let subscription = instance.subscribe(archive.resume(horizon().drain_timeout(seconds(2)))).await;
        harness.kinesis.put("a", 10);
        if round == 0 { items(subscription.close_on(sleep(seconds(5)))) } else { items(subscription).take(5).boxed() }
    };
    let mut rounds = 0;
    let records = futures::stream::iter(0..3).then(subscribe).inspect(|_| rounds += 1).flatten();
    to_end(archive.write(records, files(60))).await.unwrap();
    assert_eq!(rounds, 3);
}
