//! Reading up to a time or a record (Z3).

use futures::TryStreamExt;
use tokio::time::sleep;

use crate::{
    FanOut,
    delivery::Delivery,
    position::KinesisPosition,
    simulation::model::{
        harness::{Harness, horizon, latest, name, names, seconds, take, within},
        kinesis::EPOCH,
        script::{Fault, Rule},
        scripted_table::TableOp,
    },
    subscription::descriptor::KinesisStream,
    types::close_report::CloseReport,
};

/// A time in seconds after the start.
fn at(seconds: i64) -> KinesisPosition {
    KinesisPosition::timestamp(EPOCH + 1_000 * seconds)
}

/// Reads the stream to its end as this consumer. Returns the records, and up to where the shards were read.
async fn replay(harness: &Harness, consumer: &str, stream: KinesisStream) -> (Vec<String>, Vec<String>) {
    let subscription = harness.instance(consumer).subscribe(stream.consumer(consumer)).await;
    let (closer, mut names) = (subscription.closer(), Vec::new());
    let mut records = subscription.tolerant_with(|_| ());
    while let Some(record) = records.try_next().await.unwrap() {
        names.push(name(&record).to_owned());
        record.ack();
    }
    names.sort();
    (names, upto(&closer.close().await))
}

fn upto(report: &CloseReport) -> Vec<String> {
    let last = |last: &Option<_>| last.as_ref().map_or("-".to_owned(), ToString::to_string);
    report
        .read
        .iter()
        .map(|read| format!("{}:{}{}", read.shard, last(&read.last), if read.ended { "!" } else { "" }))
        .collect()
}

/// One record a second in shard `a`, which is split after four, and then one a second in both children.
async fn four_seconds_before_and_after_a_split() -> Harness {
    let harness = Harness::new(&["a"]);
    for _ in 0..4 {
        harness.kinesis.put("a", 1);
        sleep(seconds(1)).await;
    }
    harness.kinesis.split("a", ["b", "c"]);
    for _ in 0..4 {
        harness.kinesis.put("b", 1);
        harness.kinesis.put("c", 1);
        sleep(seconds(1)).await;
    }
    harness
}

// Z3
#[tokio::test(start_paused = true)]
async fn a_replay_ends_before_the_first_record_of_the_stop_time_also_in_closed_shards_and_children() {
    let harness = four_seconds_before_and_after_a_split().await;
    let table: [(i64, &[&str], &[&str]); 4] = [
        (2, &["a0", "a1"], &["a:a1"]),
        (4, &["a0", "a1", "a2", "a3"], &["a:a3!", "b:-", "c:-"]),
        (6, &["a0", "a1", "a2", "a3", "b0", "b1", "c0", "c1"], &["a:a3!", "b:b1", "c:c1"]),
        (8, &["a0", "a1", "a2", "a3", "b0", "b1", "b2", "b3", "c0", "c1", "c2", "c3"], &["a:a3!", "b:b3", "c:c3"]),
    ];
    for (stop, records, read) in table {
        let (names, upto) = replay(&harness, &format!("until {stop}"), horizon().stop_at(at(stop))).await;
        assert_eq!(
            (names, upto),
            (records.iter().map(ToString::to_string).collect(), read.iter().map(ToString::to_string).collect()),
            "{stop} s"
        );
    }
}

// Z3, H1
#[tokio::test(start_paused = true)]
async fn a_replay_ends_although_the_shard_it_stops_in_has_grandchildren() {
    let harness = four_seconds_before_and_after_a_split().await;
    harness.kinesis.split("b", ["d", "e"]);
    let (names, read) = replay(&harness, "bounded", horizon().stop_at(at(2))).await;
    assert_eq!((names, read), (vec!["a0".to_owned(), "a1".to_owned()], vec!["a:a1".to_owned()]));
}

// Z3
#[tokio::test(start_paused = true)]
async fn replays_that_meet_at_a_time_have_no_record_in_common_and_leave_none_out() {
    let harness = four_seconds_before_and_after_a_split().await;
    for meet in 1..8 {
        let (mut all, _) = replay(&harness, &format!("before {meet}"), horizon().stop_at(at(meet))).await;
        let rest = latest().start_at(at(meet)).stop_at(at(8));
        all.extend(replay(&harness, &format!("from {meet}"), rest).await.0);
        all.sort();
        assert_eq!(all, ["a0", "a1", "a2", "a3", "b0", "b1", "b2", "b3", "c0", "c1", "c2", "c3"], "{meet} s");
        // The next run of a consumer continues where the one before stopped.
        let (rest, _) = replay(&harness, &format!("before {meet}"), horizon().stop_at(at(8))).await;
        assert_eq!(rest, all.iter().filter(|name| !is_before(name, meet)).cloned().collect::<Vec<_>>(), "{meet} s");
    }
}

fn is_before(name: &str, seconds: i64) -> bool {
    let (shard, index) = name.split_at(1);
    index.parse::<i64>().unwrap() + if shard == "a" { 0 } else { 4 } < seconds
}

// Z3
#[tokio::test(start_paused = true)]
async fn a_stop_in_the_future_is_waited_for() {
    ten_of_fifteen_records_are_read(horizon(), 15_000).await;
}

// Z3, H2
#[tokio::test(start_paused = true)]
async fn a_replay_reads_the_children_of_a_split_that_no_listing_has_shown_by_the_stop_time() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.end_with_an_empty_page();
    let reading = replay(&harness, "bounded", horizon().poll_interval(seconds(8)).stop_at(at(5)));
    let writing = async {
        sleep(seconds(4)).await;
        harness.kinesis.put("a", 1);
        harness.kinesis.split("a", ["b", "c"]);
        harness.kinesis.put("b", 1);
    };
    let ((names, upto), ()) = futures::future::join(reading, writing).await;
    assert_eq!(names, ["a0", "b0"]);
    assert_eq!(upto, ["a:a0!", "b:b0", "c:-"]);
}

// Z3, H2
#[tokio::test(start_paused = true)]
async fn a_replay_waits_for_the_children_of_a_shard_whose_end_the_rows_show_before_its_write_returns() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 1);
    harness.kinesis.hide("b");
    harness.kinesis.hide("c");
    let me = harness.instance("me");
    me.table.script.plan(Rule::on(TableOp::Checkpoint).always(), Fault::DelayAnswer(seconds(3)));
    let records = me.subscribe(horizon().list_interval(seconds(1)).stop_at(at(30))).await;
    let reading = records.map_ok(|record| (name(&record).to_owned(), record.ack()).0).try_collect::<Vec<_>>();
    let listing = async {
        while !harness.row("a").await.is_some_and(|row| row.is_ended()) {
            sleep(seconds(1) / 10).await;
        }
        sleep(seconds(2)).await;
        harness.kinesis.show_all();
    };
    assert_eq!(futures::future::join(reading, listing).await.0.unwrap(), ["a0", "b0"]);
}

// Z3, R11: an event may wait until the reader takes it, and then says nothing about the tip
#[tokio::test(start_paused = true)]
async fn a_stop_in_the_future_is_waited_for_with_enhanced_fan_out() {
    ten_of_fifteen_records_are_read(horizon().fan_out(FanOut::registered("bounded")), 30_000).await;
}

/// Puts a record a second, of which ten come before the stop, and checks that the replay ends by then, in milliseconds.
async fn ten_of_fifteen_records_are_read(stream: KinesisStream, ends_by: u128) {
    let harness = Harness::new(&["a", "b"]);
    let reading = replay(&harness, "bounded", stream.stop_at(at(10)));
    let writing = async {
        for _ in 0..15 {
            harness.kinesis.put("a", 1);
            sleep(seconds(1)).await;
        }
    };
    let ((names, upto), ()) = futures::future::join(reading, writing).await;
    assert_eq!((names.len(), upto), (10, vec!["a:a9".to_owned(), "b:-".to_owned()]));
    assert!(harness.millis() <= ends_by, "{}", harness.millis());
}

// Z3
#[tokio::test(start_paused = true)]
async fn a_record_stops_its_shard_and_the_others_stop_at_their_tips() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 5);
    harness.kinesis.put("b", 2);
    let before = horizon().stop_at(KinesisPosition::sequence("a", "a2"));
    assert_eq!(replay(&harness, "before", before).await.0, ["a0", "a1", "b0", "b1"]);
    let after = horizon().stop_at(KinesisPosition::after("a", "a2"));
    assert_eq!(replay(&harness, "after", after).await.0, ["a0", "a1", "a2", "b0", "b1"]);
}

// Z3, S4
#[tokio::test(start_paused = true)]
async fn a_replay_changes_nothing_for_a_live_consumer() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 4);
    let mut live = harness.instance("live").subscribe(horizon()).await;
    take(&mut live, 4).await.into_iter().for_each(Delivery::ack);
    sleep(seconds(2)).await;
    harness.kinesis.put("a", 2);
    assert_eq!(replay(&harness, "bounded", horizon().stop_at(at(1))).await.0, ["a0", "a1", "a2", "a3"]);
    assert_eq!(names(&within(&mut live, seconds(30)).await), ["a4", "a5"]);
    assert_eq!((harness.checkpoint("a").await.as_str(), harness.row("a").await.unwrap().epoch), ("after a3", 1));
}
