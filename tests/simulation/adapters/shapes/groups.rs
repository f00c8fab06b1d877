//! Batches by weight and by key (A11).

use futures::TryStreamExt;

use crate::{
    Batch, Batches,
    simulation::model::harness::{CapturedLogs, Harness, horizon, names},
};

/// The records of each batch, and the position that it may store.
async fn drain(batches: Batches) -> Vec<String> {
    let show = |batch: Batch| {
        let to = batch.sink_positions().pop().map(|to| to.extended_sequence_number().sequence_number().to_string());
        let shown = format!("{} > {}", names(batch.deliveries()).join(" "), to.unwrap_or_default());
        batch.ack();
        shown
    };
    tokio::spawn(batches.map_ok(show).try_collect()).await.unwrap().unwrap()
}

// A11
#[tokio::test(start_paused = true)]
async fn no_batch_exceeds_its_weight_and_an_oversized_record_goes_alone() {
    let harness = Harness::new(&["a"]);
    for bytes in [4, 4, 3, 11, 0, 10, 1, 1, 1, 1] {
        harness.kinesis.put_data("a", vec![0; bytes]);
    }
    let subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let batches = subscription.batches(3).unwrap().max_weight(10, |row| row.payload().len());
    assert_eq!(drain(batches).await, ["a0 a1 > a1", "a2 > a2", "a3 > a3", "a4 a5 > a5", "a6 a7 a8 > a8", "a9 > a9"]);
}

// A11, Z4
#[tokio::test(start_paused = true)]
async fn each_key_fills_its_own_batch_and_the_oldest_leaves_at_the_bound() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    harness.kinesis.put_keys("a", "xyyyxyzy");
    let subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let batches = subscription.batches(3).unwrap().group_by(2, |row| row.partition_key().map(String::from));
    assert_eq!(drain(batches).await, ["a1 a2 a3 > ", "a0 a4 > a4", "a5 a7 > a5", "a6 > a6"]);
    assert_eq!(logs.with("max_groups=2").len(), 1);
}
