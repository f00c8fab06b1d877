//! Programs that decide themselves when they have had enough: by a count, an idle timeout or a frame (A7, B2, B12).

use std::{
    convert::Infallible,
    future::ready,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use futures::{FutureExt, StreamExt, stream::unfold};
use kinesis_stream_seeds::sampled;
use tokio::time::{advance, sleep, timeout};

use super::{
    pairs::pairs,
    steps::{index, items, split, to_end},
};
use crate::{
    BatchFailures, DeliveryStreamExt, KinesisError,
    simulation::model::harness::{Harness, horizon, millis, next, seconds},
};

async fn parts_written(outage: std::ops::Range<u128>, size: usize, call: u64) -> usize {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 200);
    let records = items(harness.instance("me").subscribe(horizon()).await).take(100).boxed();
    let written = AtomicUsize::new(0);
    let run = split(records, 10).batches(size).unwrap().process(4, |batch| {
        let answer = if outage.contains(&harness.millis()) {
            BatchFailures::unavailable("down")
        } else {
            written.fetch_add(batch.len(), Relaxed);
            BatchFailures::default()
        };
        sleep(millis(call)).then(|()| ready(Ok::<_, Infallible>(answer)))
    });
    to_end(run).await.unwrap();
    written.into_inner()
}

// B2, A9
#[tokio::test(start_paused = true)]
async fn process_finishes_the_parts_after_take_despite_a_short_outage() {
    let mut written = Vec::new();
    let calls = [(10, 20), (50, 100), (100, 200), (100, 400), (100, 500), (200, 500), (100, 100), (100, 20)];
    for ((size, call), start) in pairs(&calls, &[0_u128, 100, 500]) {
        written.push((size, call, start, parts_written(start..start + 800, size, call).await));
    }
    assert!(written.iter().all(|row| row.3 == 1_000), "{written:?}");
}

// A7
#[tokio::test(start_paused = true)]
async fn a_stream_becomes_idle_although_some_records_always_time_out() {
    for limit in sampled(3, [1, 5, 10, 30]) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 100);
        let records = items(harness.instance("me").subscribe(horizon()).await);
        let until_idle =
            unfold(records, async |mut records| Some((timeout(seconds(60), records.next()).await.ok()??, records)));
        let run = until_idle.handle(32, async |item| {
            if index(item).is_multiple_of(25) {
                sleep(seconds(3_600)).await;
            }
            Ok::<_, KinesisError>(())
        });
        let ended = timeout(seconds(600), run.timeout(seconds(limit))).await;
        assert!(matches!(ended, Ok(Ok(()))), "a timeout of {limit} s: {ended:?}");
    }
}

// B12
#[tokio::test(start_paused = true)]
async fn a_loop_that_never_yields_gets_records_from_now_or_never() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 301);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    next(&mut subscription).await.ack();
    let mut records = 0;
    for _ in 0..400 {
        if let Some(Some(delivery)) = subscription.next().now_or_never() {
            delivery.unwrap().ack();
            records += 1;
        }
        // The first poll moves the clock, so the frame takes time without a yield.
        _ = advance(millis(2)).now_or_never();
    }
    assert_eq!(records, 300);
}
