//! Jobs whose records all become dead letters (B6, A13).

use futures::TryStreamExt;
use kinesis_stream_seeds::scaled;

use super::{Answer, ENDINGS, Job, job, letters};
use crate::{
    DeliveryStreamExt, ErrorClass, KinesisError,
    simulation::{
        model::harness::Harness,
        pipelines::{
            pairs::pairs,
            steps::{Item, index, items, take_out},
        },
    },
    testing,
};

// B6
#[tokio::test(start_paused = true)]
async fn a_job_that_only_makes_dead_letters_fails_once() {
    for (ending, skips) in pairs(&ENDINGS, &[false, true]) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 30);
        let nightly = Job::new(ending).answering(|_| Answer::Rejects);
        let rows = items(nightly.subscribe(&harness, "me", job()).await);
        let result = nightly.write_all(take_out(rows, move |row| skips && index(row) < 10, Item::skip)).await;
        let error = result.expect_err(&format!("{ending:?}"));
        assert!(error.class() == ErrorClass::Fatal && error.to_string().contains("redrive"), "{error}");
        assert_eq!(letters(&harness), if skips { 20 } else { 30 }, "{ending:?}");
        nightly.run(&harness, job()).await.unwrap();
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_job_that_skips_all_its_records_is_ok() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 30);
    let rows = take_out(items(harness.instance("me").subscribe(job()).await), |_| true, Item::skip);
    assert!(rows.try_collect::<Vec<_>>().await.unwrap().is_empty());
}

// B6
#[tokio::test(start_paused = true)]
async fn a_test_of_a_job_may_reject_its_only_record() {
    let (records, verdicts) = testing::subscription(["no JSON"]).stream(job()).await;
    records.handle(1, async |_| Err::<(), _>(crate::HandlerError::reject("no JSON"))).await.unwrap();
    assert_eq!(verdicts.dead_letters().len(), 1);
}

// A13
#[tokio::test(start_paused = true)]
async fn stop_after_rejections_limits_the_dead_letters_of_all_shards_and_batches() {
    let records: usize = scaled(600, 1_704);
    let mut surplus = Vec::new();
    for (ending, shards) in pairs(&ENDINGS, &[1, 4, 12]) {
        let names: Vec<_> = ('a'..='z').take(shards).map(String::from).collect();
        let harness = Harness::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
        for shard in &names {
            harness.kinesis.put(shard, records / shards);
        }
        let mut nightly = Job::new(ending).answering(|_| Answer::Rejects);
        let subscription = nightly.subscribe(&harness, "me", job().stop_after_rejections(100)).await;
        let closer = subscription.closer();
        let result = nightly.write_all(items(subscription)).await;
        assert!(matches!(result, Err(KinesisError::Invalid { .. })), "{ending:?}: {result:?}");
        closer.close().await;
        // A shard's first 19 rejections are no run yet.
        let written = letters(&harness);
        surplus.extend((written > 100 + 19 * shards).then_some((ending, shards, written)));
        nightly = nightly.answering(|_| Answer::Stores);
        nightly.run(&harness, job()).await.unwrap();
        assert!(nightly.rows() + written >= records, "{ending:?} loses records of {shards} shards");
    }
    assert_eq!(surplus, []);
}
