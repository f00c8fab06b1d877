//! Programs that compute, or depend on the threads of their runtime. They count turns and compare checkpoints, because
//! the clock has to be the real one.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use futures::stream::FuturesUnordered;
use kinesis_stream::{Checkpoint, LeaseStore, MemoryLeaseStore, prelude::*};
use tokio::{
    task::yield_now,
    time::{Duration, sleep, timeout},
};

use crate::{
    millis,
    service::{backlog, broker, job, live, with_backlog},
};

#[expect(clippy::disallowed_methods, reason = "the thread has to be blocked")]
fn compute(time: u64) {
    std::thread::sleep(millis(time));
}

/// Counts the turns of a task that computes for so many milliseconds in each.
fn neighbour(time: u64) -> Arc<AtomicUsize> {
    let turns = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&turns);
    tokio::spawn(async move {
        loop {
            compute(time);
            counted.fetch_add(1, Relaxed);
            yield_now().await;
        }
    });
    turns
}

#[tokio::test]
async fn a_parallel_step_does_not_yield_to_a_busy_neighbour_at_each_poll() {
    let records = with_backlog(1, 100).await.subscribe(job()).await.unwrap();
    let turns = neighbour(60);
    let call = async |_: &Delivery| {
        sleep(millis(5)).await;
        compute(2);
        io::Result::Ok(())
    };
    records.handle(100, call).parallel().await.unwrap();
    assert!(turns.load(Relaxed) < 100, "{turns:?}");
}

#[tokio::test]
async fn a_loop_that_awaits_one_record_and_drains_the_rest_lets_other_tasks_run() {
    let mut records = with_backlog(1, 50).await.subscribe(job()).await.unwrap();
    let turns = neighbour(0);
    let mut seen = Vec::new();
    while let Some(first) = records.next().await {
        first.unwrap().ack();
        while let Some(Some(record)) = records.next().now_or_never() {
            compute(60);
            record.unwrap().ack();
            seen.push(turns.load(Relaxed));
        }
    }
    assert!(seen.first() < seen.last(), "{seen:?}");
}

/// Takes 20 records from a subscription that stores a checkpoint only for a commit. Also returns the checkpoint after
/// the last of them.
async fn records_to_commit(leases: &MemoryLeaseStore) -> (Subscription, Vec<Delivery>, Checkpoint) {
    let hour = Duration::from_hours(1);
    let stream = live().lease_ttl(hour).renew_interval(hour / 4).checkpoint_interval(hour / 4);
    let broker = broker(backlog(1, 20), leases.clone()).connect().await.unwrap();
    let mut subscription = broker.subscribe(stream).await.unwrap();
    let records: Vec<_> = subscription.by_ref().take(20).try_collect().await.unwrap();
    let last = Checkpoint::After(records[19].extended_sequence_number());
    (subscription, records, last)
}

async fn stored(leases: &MemoryLeaseStore) -> Checkpoint {
    leases.leases("default", "quakes").await.unwrap().remove(0).checkpoint.unwrap()
}

// A4
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_commits_in_main_share_the_first_write() {
    let leases = MemoryLeaseStore::new();
    let (_subscription, records, last) = records_to_commit(&leases).await;
    let commit = async |record: Delivery| {
        compute(2);
        assert_eq!(record.commit().await.unwrap(), Commit::Stored);
        stored(&leases).await
    };
    let seen: Vec<_> = records.into_iter().map(commit).collect::<FuturesUnordered<_>>().collect().await;
    assert_eq!(seen, vec![last; 20]);
}

// A1
#[tokio::test(flavor = "multi_thread")]
async fn a_commit_in_main_that_is_dropped_after_its_first_poll_is_stored() {
    let leases = MemoryLeaseStore::new();
    let (_subscription, records, last) = records_to_commit(&leases).await;
    for record in records {
        drop(record.commit().now_or_never());
    }
    let is_stored = async {
        while stored(&leases).await != last {
            sleep(millis(5)).await;
        }
    };
    timeout(Duration::from_mins(1), is_stored).await.unwrap();
}
