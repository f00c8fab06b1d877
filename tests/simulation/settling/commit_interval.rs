//! How many writes commits cost (A4).

use futures::{StreamExt, TryStreamExt};
use kinesis_stream_seeds::{Rng, scaled};
use tokio::time::{Duration, sleep};

use crate::{
    simulation::model::{
        harness::{CapturedLogs, Harness, horizon, millis, next, seconds},
        script::{Fault, Rule},
        scripted_table::TableOp,
    },
    subscription::descriptor::KinesisStream,
    types::commit::Commit,
};

/// 64 handlers of 20 to 120 ms commit each record of one shard. Returns the times of the writes.
async fn writes(stream: KinesisStream, records: usize) -> Vec<Duration> {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", records);
    let me = harness.instance("me");
    me.table.script.plan(Rule::on(TableOp::Checkpoint).always(), Fault::Delay(millis(5)));
    let (mut subscription, mut rng) = (me.subscribe(stream).await, Rng(1));
    let handled = (&mut subscription).take(records).try_for_each_concurrent(64, |delivery| {
        let work = sleep(millis(20 + rng.below(101)));
        async {
            work.await;
            delivery.commit().await.map(drop)
        }
    });
    handled.await.unwrap();
    assert_eq!(harness.checkpoint("a").await, format!("after a{}", records - 1));
    me.table.script.times(TableOp::Checkpoint, "a")
}

// A4
#[tokio::test(start_paused = true)]
async fn commits_of_a_shard_share_one_write_per_interval() {
    for interval in [millis(250), seconds(2)] {
        let times = writes(horizon().min_commit_interval(interval), 4_000).await;
        let gaps: Vec<_> = times.windows(2).map(|two| two[1].abs_diff(two[0])).collect();
        assert!(gaps.len() > 2 && gaps.iter().all(|gap| *gap >= interval), "{gaps:?}");
        assert_eq!(gaps.iter().min(), Some(&interval));
    }
}

// A4, L9
#[tokio::test(start_paused = true)]
async fn a_close_does_not_wait_for_the_commit_interval() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(horizon().min_commit_interval(seconds(60))).await;
    let commit = tokio::spawn(next(&mut subscription).await.commit());
    sleep(seconds(20)).await;
    assert!(!commit.is_finished());
    assert!(subscription.close().await.is_clean());
    assert_eq!((commit.await.unwrap().unwrap(), harness.millis()), (Commit::Stored, 20_000));
}

// A4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_consumer_that_keeps_writing_many_times_a_second_gets_one_warning() {
    let slower = horizon().min_commit_interval(millis(100));
    let table = [(horizon(), 30_000, 1), (horizon(), 4_000, 0), (slower, 30_000, 0)];
    for (stream, records, warnings) in table.into_iter().take(scaled(2, 3)) {
        let logs = CapturedLogs::new();
        writes(stream, records).await;
        assert_eq!(logs.with("use `ack`, or set `min_commit_interval`").len(), warnings, "{records}");
    }
}
