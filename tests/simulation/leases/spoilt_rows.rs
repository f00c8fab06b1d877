//! Rows of the lease table that are malformed, because a person or another program edited them (E6).

use futures::StreamExt;
use tokio::time::{Duration, sleep, timeout};

use crate::{
    error::{ErrorClass, KinesisError, chain::ErrorChain},
    lease::MemoryLeaseStore,
    position::KinesisPosition,
    simulation::model::{
        harness::{
            CapturedLogs, Harness, error, horizon, item, latest, millis, name, names, next, reliable, seconds, take,
            within,
        },
        scripted_table::TableOp,
        spoilable_table::SpoilableTable,
    },
    types::commit::Commit,
};

// E6
#[tokio::test(start_paused = true)]
async fn a_spoilt_row_holds_back_its_own_shard_and_children_alone() {
    for stream in [horizon, latest] {
        let table = SpoilableTable::<MemoryLeaseStore>::default();
        let harness = Harness::on(&["a", "b"], table.clone());
        // An earlier process has read a part of each shard.
        let earlier = harness.instance("earlier");
        let mut before = earlier.subscribe(horizon()).await;
        harness.kinesis.put("a", 1);
        harness.kinesis.put("b", 1);
        for record in take(&mut before, 2).await {
            assert_eq!(record.commit().await.unwrap(), Commit::Stored);
        }
        before.close().await;
        harness.kinesis.split("a", ["a0", "a1"]);
        harness.kinesis.put("a0", 1);
        harness.kinesis.put("b", 1);
        table.spoilt().spoil("a");

        let logs = CapturedLogs::new();
        let (me, begun) = (harness.instance("me"), harness.millis());
        let mut subscription = me.subscribe(stream()).await;
        let told = error(&mut subscription).await;
        assert_eq!(told.class(), ErrorClass::Transient);
        assert_eq!(
            ErrorChain(&told).to_string(),
            "stream s, shard a: the lease store failed while reading the row of the lease: table \"t\", row \"test/s/a\": \
             leaseCounter is malformed"
        );
        let read = within(&mut subscription, seconds(200)).await;
        assert_eq!(names(&read), ["b1"]);
        assert_eq!(logs.with("is malformed").len(), 1);
        assert_eq!(subscription.stats().health().as_str(), "denied");
        assert!(me.table.script.times(TableOp::Take, "a").is_empty());
        // It is said again after some minutes.
        assert!(matches!(item(&mut subscription).await, Some(Err(KinesisError::Store { .. }))));
        assert_eq!(harness.millis() - begun, 300_000);

        table.spoilt().mend("a");
        let rest = take(&mut subscription, 1).await;
        assert_eq!(names(&rest), ["a00"]);
        assert_ne!(subscription.stats().health().as_str(), "denied");
    }
}

// E6, E3
#[tokio::test(start_paused = true)]
async fn a_holder_of_a_spoilt_row_writes_ever_more_rarely_and_continues_once_it_is_corrected() {
    let table = SpoilableTable::<MemoryLeaseStore>::default();
    let harness = Harness::on(&["a", "b"], table.clone());
    let me = harness.instance("me");
    let mut subscription = me.subscribe(latest()).await;
    sleep(millis(500)).await;
    table.spoilt().spoil("a");
    assert!(matches!(error(&mut subscription).await, KinesisError::Store { shard: Some(_), .. }));
    sleep(seconds(20)).await;
    harness.kinesis.put("a", 1);
    harness.kinesis.put("b", 1);
    let read = within(&mut subscription, seconds(240)).await;
    assert_eq!(names(&read), ["b0"]);
    let writes = me.table.script.times(TableOp::Renew, "a");
    assert!(writes.len() < 40, "{writes:?}");
    let pauses = writes.windows(2).map(|two| two[1].saturating_sub(two[0]));
    assert_eq!(pauses.max().unwrap(), Duration::from_secs(10));

    table.spoilt().mend("a");
    let record = next(&mut subscription).await;
    assert_eq!((record.sequence_number().as_str(), record.epoch()), ("a0", 1));
}

// E6, A6
#[tokio::test(start_paused = true)]
async fn a_seek_names_a_shard_whose_row_is_spoilt_and_moves_it_once_the_row_is_corrected() {
    let table = SpoilableTable::<MemoryLeaseStore>::default();
    let harness = Harness::on(&["a"], table.clone());
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    next(&mut subscription).await.ack();
    table.spoilt().spoil("a");
    assert!(matches!(error(&mut subscription).await, KinesisError::Store { shard: Some(_), .. }));
    let failed = subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap_err();
    assert!(matches!(&failed, KinesisError::Reset { shards, .. } if *shards == ["a".into()]), "{failed}");
    table.spoilt().mend_all();
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    assert_eq!(name(&next(&mut subscription).await), "a0");
}

// E6, A5
#[tokio::test(start_paused = true)]
async fn a_row_that_cannot_be_written_keeps_no_other_shard_from_reading() {
    let table = SpoilableTable::<MemoryLeaseStore>::default();
    let harness = Harness::on(&["a", "b"], table.clone());
    let mut subscription = harness.instance("me").subscribe(reliable().max_buffered_bytes(1)).await;
    sleep(millis(500)).await;
    table.spoilt().spoil("a");
    for _ in 0..3 {
        harness.kinesis.put("a", 1);
        harness.kinesis.put("b", 1);
        sleep(seconds(10)).await;
    }
    for expected in ["b0", "b1", "b2"] {
        let record = timeout(seconds(60), subscription.next()).await.expect("it is read").unwrap().unwrap();
        assert_eq!(name(&record), expected);
        record.ack();
    }
}

// E6, E5
#[tokio::test(start_paused = true)]
async fn an_instance_with_a_spoilt_row_still_takes_over_from_one_that_dies() {
    let table = SpoilableTable::<MemoryLeaseStore>::default();
    let harness = Harness::on(&["a", "b"], table.clone());
    let (one, two) = (harness.instance("one"), harness.instance("two"));
    let first = one.subscribe(latest()).await;
    let second = two.subscribe(latest()).await;
    sleep(seconds(20)).await;
    let (spoilt, other) = if harness.owner("a").await == "one" { ("a", "b") } else { ("b", "a") };
    assert_eq!(harness.owner(other).await, "two");
    table.spoilt().spoil(spoilt);
    sleep(seconds(30)).await;
    two.die(second);
    sleep(seconds(60)).await;
    // The harness reads no table with a spoilt row.
    table.spoilt().mend(spoilt);
    assert_eq!(harness.owner(other).await, "one");
    drop(first);
}

// E6, R5
#[tokio::test(start_paused = true)]
async fn a_start_that_can_read_no_row_does_not_take_itself_for_the_first() {
    let table = SpoilableTable::<MemoryLeaseStore>::default();
    let harness = Harness::on(&["a"], table.clone());
    harness.instance("first").subscribe(latest()).await.close().await;
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 2);
    sleep(seconds(60)).await;
    table.spoilt().spoil("a");
    let stream = reliable().initial_position(KinesisPosition::latest());
    let mut subscription = harness.instance("second").subscribe(stream).await;
    sleep(seconds(10)).await;
    table.spoilt().mend_all();
    assert_eq!(names(&within(&mut subscription, seconds(60)).await), ["b0", "b1"]);
}
