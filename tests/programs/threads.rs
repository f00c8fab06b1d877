//! Programs that compute on a runtime of one thread. They count turns, because the clock has to be the real one.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use kinesis_stream::prelude::*;
use tokio::{task::yield_now, time::sleep};

use crate::{
    millis,
    service::{job, with_backlog},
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
