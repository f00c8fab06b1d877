//! `latest` and `ago` count from the consumer's first start, also for a shard that has no lease row (R5).

use futures::future::join;
use tokio::time::{Duration, sleep};

use crate::{
    KinesisPosition, KinesisStream, StoreError, Subscription,
    simulation::model::{
        harness::{CapturedLogs, Harness, horizon, latest, millis, name, range, seconds, within},
        script::{Fault, Rule},
        scripted_table::TableOp,
    },
};

fn relative_starts() -> [KinesisStream; 2] {
    [latest(), latest().initial_position(KinesisPosition::ago(seconds(10)))]
}

/// A stream whose shards each have five records from long before the consumer's first start.
async fn with_history(shards: &[&str]) -> Harness {
    let harness = Harness::new(shards);
    for shard in shards {
        harness.kinesis.put(shard, 5);
    }
    sleep(seconds(600)).await;
    harness
}

/// Acknowledges the records that arrive within this time, and returns the names of those of one shard.
async fn read(subscription: &mut Subscription, shard: &str, time: Duration) -> Vec<String> {
    let mut names = Vec::new();
    for record in within(subscription, time).await {
        if record.shard().as_str() == shard {
            names.push(name(&record).to_owned());
        }
        record.ack();
    }
    names
}

// R5
#[tokio::test(start_paused = true)]
async fn a_failed_take_and_a_crash_skip_no_backlog() {
    // The row of an idle shard has the time of the first start as its checkpoint, and that of a busy shard in a mark.
    for is_other_shard_idle in [true, false] {
        for stream in relative_starts() {
            let harness = with_history(&["a", "b"]).await;
            let first = harness.instance("first");
            first.table.fail(Rule::on(TableOp::Take).of("b").always());
            let subscription = first.subscribe(stream.clone()).await;
            harness.kinesis.put("a", usize::from(!is_other_shard_idle));
            harness.kinesis.put("b", 45);
            sleep(seconds(5)).await;
            first.die(subscription);
            sleep(seconds(60)).await;
            let mut subscription = harness.instance("second").subscribe(stream).await;
            assert_eq!(read(&mut subscription, "b", seconds(30)).await, range("b", 5..50));
            assert!(!harness.row("a").await.unwrap().quiet.is_some_and(|mark| mark.as_str().contains("began")));
        }
    }
}

// R5, H5
#[tokio::test(start_paused = true)]
async fn a_shard_without_a_row_is_read_although_it_was_split_meanwhile() {
    let harness = with_history(&["a", "b"]).await;
    let first = harness.instance("first");
    first.table.fail(Rule::on(TableOp::Take).of("b").always());
    first.subscribe(latest()).await.close().await;
    harness.kinesis.put("b", 10);
    harness.kinesis.split("b", ["c", "d"]);
    sleep(seconds(60)).await;
    let mut subscription = harness.instance("second").subscribe(latest()).await;
    assert_eq!(read(&mut subscription, "b", seconds(5)).await, range("b", 5..15));
}

// R5, H6
#[tokio::test(start_paused = true)]
async fn a_child_that_the_listings_of_a_whole_run_omit_keeps_its_backlog() {
    let harness = with_history(&["a"]).await;
    let mut subscription = harness.instance("me").subscribe(latest()).await;
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.hide("c");
    harness.kinesis.put("b", 1);
    harness.kinesis.put("c", 108);
    assert_eq!(read(&mut subscription, "b", seconds(30)).await, ["b0"]);
    harness.kinesis.forget("a");
    sleep(seconds(60)).await;
    subscription.close().await;
    assert_eq!(harness.rows().await, 1);
    harness.kinesis.show_all();
    let mut subscription = harness.instance("me").subscribe(latest()).await;
    assert_eq!(read(&mut subscription, "c", seconds(1)).await, range("c", 0..108));
}

// R5, E6
#[tokio::test(start_paused = true)]
async fn deleting_one_row_skips_no_backlog_and_deleting_all_rows_makes_a_new_consumer() {
    // The deleted rows, the new records of `a`, the records of `b` that are read, and the warnings.
    for (deleted, records, expected, warnings) in
        [(&["b"][..], 0, 5..8, 0), (&["b"], 1, 0..8, 1), (&["a", "b"], 1, 0..0, 0)]
    {
        let (harness, logs) = (with_history(&["a", "b"]).await, CapturedLogs::new());
        let mut subscription = harness.instance("me").subscribe(latest()).await;
        harness.kinesis.put("a", records);
        read(&mut subscription, "a", seconds(5)).await;
        subscription.close().await;
        harness.kinesis.put("b", 3);
        sleep(seconds(60)).await;
        for shard in deleted {
            let row = harness.row(shard).await.unwrap();
            harness.table().delete(&row.key, row.seen()).await.unwrap();
        }
        let mut subscription = harness.instance("me").subscribe(latest()).await;
        assert_eq!(read(&mut subscription, "b", seconds(1)).await, range("b", expected));
        assert_eq!(logs.with("so it opens at its oldest record").len(), warnings);
    }
}

// R5, H5
#[tokio::test(start_paused = true)]
async fn a_restart_does_not_go_back_to_a_parent_that_was_closed_before_the_first_start() {
    let harness = with_history(&["a"]).await;
    harness.kinesis.split("a", ["b", "c"]);
    for _ in 0..3 {
        let mut subscription = harness.instance("me").subscribe(latest()).await;
        harness.kinesis.put("b", 1);
        harness.kinesis.put("c", 1);
        assert_eq!(read(&mut subscription, "a", seconds(5)).await, Vec::<String>::new());
        subscription.close().await;
    }
    assert_eq!(harness.rows().await, 2);
}

// R5
#[tokio::test(start_paused = true)]
async fn a_fleet_whose_instances_start_together_gets_no_history() {
    // The second instance starts while the first is still writing the row of `b`, and `a` has had a record.
    let slow_take = (Rule::on(TableOp::Take).of("b"), Fault::Delay(millis(2_500)));
    let failed_takes = (Rule::on(TableOp::Take).of("b").times(2), Fault::Fail(StoreError::new("throttled")));
    for (rule, fault) in [slow_take, failed_takes] {
        for stream in [latest(), latest().remember_acks(), latest().initial_position(KinesisPosition::ago(seconds(10)))]
        {
            let harness = with_history(&["a", "b"]).await;
            let first = harness.instance("first");
            first.table.script.plan(rule.clone(), fault.clone());
            let join_later = async {
                sleep(millis(100)).await;
                harness.kinesis.put("a", 1);
                harness.kinesis.put("b", 3);
                sleep(seconds(2)).await;
                assert_eq!((&*harness.checkpoint("a").await, harness.row("b").await), ("at a5", None));
                harness.instance("second").subscribe(stream.clone()).await
            };
            let (_first, mut second) = join(first.subscribe(stream.clone()), join_later).await;
            assert_eq!(read(&mut second, "b", seconds(1)).await, range("b", 5..8), "{fault:?}");
        }
    }
}

// R5, L5
#[tokio::test(start_paused = true)]
async fn an_instance_that_joins_a_consumer_which_began_at_the_horizon_does_not_wait() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.put("b", 3);
    let _first = harness.instance("first").subscribe(horizon().max_leases(1)).await;
    sleep(seconds(60)).await;
    let mut second = harness.instance("second").subscribe(latest()).await;
    assert_eq!(read(&mut second, "b", seconds(1)).await, range("b", 0..3));
}
