//! A consumer whose sink sometimes fails, over a split, a merge and a restart.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    io,
};

use kinesis_stream::{MemoryLeaseStore, prelude::*};
use kinesis_stream_support::scaled;
use tokio::time::sleep;

use crate::{
    lineage::{Lineage, NEVER, arrival},
    millis, seconds,
    service::{START, live},
};

const SPLIT: u64 = 60;
const MERGE: u64 = 120;

/// Runs a service from second 30 to `stop`, and again from 20 seconds later to second 200.
#[expect(clippy::future_not_send, reason = "no test spawns it")]
async fn catches_up(stream: KinesisStream, stop: u64) {
    let shards = vec![(0..SPLIT, &[][..]), (SPLIT..MERGE, &[0]), (SPLIT..MERGE, &[0]), (MERGE..NEVER, &[1, 2])];
    let (kinesis, leases) = (Lineage::new(1, [shards]), MemoryLeaseStore::new());
    let (calls, stored) = (Cell::new(0), RefCell::new(Vec::new()));
    let store = async |record: &Delivery| {
        sleep(millis(200)).await;
        calls.set(calls.get() + 1);
        if calls.get() % 7 == 0 {
            return Err(io::Error::other("the connection was reset"));
        }
        stored.borrow_mut().push((arrival(record), record.shard().clone()));
        Ok(())
    };
    for (from, to) in [(30, stop), (stop + 20, 200)] {
        let broker = kinesis.connect(from, leases.clone()).await;
        let records = broker.subscribe(stream.clone()).await.unwrap().close_on(sleep(seconds(to - from)));
        records.handle(4, store).await.unwrap();
        broker.shutdown().await.unwrap();
        assert!(kinesis.now() <= to + 2, "the stop at {to} s has lasted until {} s", kinesis.now());
    }
    let mut stored = stored.into_inner();
    assert!(stored.is_sorted_by_key(|(at, _)| (*at >= SPLIT, *at >= MERGE)), "a child came before its parent");
    let writes = stored.len();
    stored.sort_unstable();
    stored.dedup();
    assert!(writes - stored.len() <= 4, "{writes} writes for {} records", stored.len());
    // The service is at most five seconds behind. For a minute, two shards had records.
    assert_eq!(stored.iter().filter(|(at, _)| *at < 195).count(), 195 + 60, "with a stop at {stop} s");
}

#[tokio::test(start_paused = true)]
async fn a_service_that_polls_stores_parents_first_and_catches_up() {
    for stop in [SPLIT + 1, MERGE - 10].into_iter().take(scaled(1, 2)) {
        catches_up(live(), stop).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_with_fan_out_stores_parents_first_and_catches_up() {
    for stop in [SPLIT + 1, MERGE - 10] {
        catches_up(live().fan_out(FanOut::registered("alerts")), stop).await;
    }
}

// R5
#[tokio::test(start_paused = true)]
async fn an_initial_position_at_a_record_skips_nothing_in_other_shards() {
    let shards = vec![(0..NEVER, &[][..]), (0..NEVER, &[]), (0..SPLIT, &[]), (SPLIT..NEVER, &[2])];
    let kinesis = Lineage::new(10, [shards]);
    let broker = kinesis.connect(95, MemoryLeaseStore::new()).await;
    let position = KinesisPosition::sequence("shardId-000000000000", (START + 70).to_string());
    let job = live().initial_position(position).stop_at_tip();
    let mut records = broker.subscribe(job).await.unwrap();
    let mut arrivals = BTreeMap::<_, Vec<_>>::new();
    while let Some(record) = records.try_next().await.unwrap() {
        arrivals.entry(record.shard().clone()).or_default().push(arrival(&record));
        record.ack();
    }
    let expected = [70..95, 0..95, 0..SPLIT, SPLIT..95].map(|times| times.step_by(10).collect::<Vec<_>>());
    assert_eq!(arrivals.into_values().collect::<Vec<_>>(), expected);
}

// R5
#[tokio::test(start_paused = true)]
async fn an_initial_position_at_a_record_skips_the_ancestors_of_its_shard() {
    let kinesis = Lineage::new(10, [vec![(0..SPLIT, &[][..]), (SPLIT..MERGE, &[0]), (MERGE..NEVER, &[1])]]);
    let broker = kinesis.connect(155, MemoryLeaseStore::new()).await;
    let position = KinesisPosition::sequence("shardId-000000000002", (START + 140).to_string());
    let mut records = broker.subscribe(live().initial_position(position).stop_at_tip()).await.unwrap();
    let mut arrivals = Vec::new();
    while let Some(record) = records.try_next().await.unwrap() {
        arrivals.push(arrival(&record));
        record.ack();
    }
    assert_eq!(arrivals, [140, 150]);
}
