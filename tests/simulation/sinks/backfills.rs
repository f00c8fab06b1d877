//! A bounded read says whether it is complete (B6).

use std::cell::Cell;

use futures::{StreamExt, TryStreamExt, stream};
use kinesis_stream_seeds::sampled;
use tokio::time::sleep;

use super::database::{Shape, cases};
use crate::{
    Delivery, DeliveryStreamExt, KinesisError, TryChunkStreamExt,
    simulation::model::harness::{CapturedLogs, Harness, horizon, millis, name, next, range, seconds},
};

// B6
#[tokio::test(start_paused = true)]
async fn the_last_chunk_is_retried() {
    let writers: [(u64, u64, usize); 4] = [(50, 0, 1), (600_000, 0, 1), (50, 30_000, 1), (600_000, 2_000, 4)];
    for (row, (_, stream)) in cases(&[Shape::Chunks]).enumerate() {
        for (timeout, write, at_once) in sampled(2, writers.into_iter().cycle().skip(row).take(4)) {
            let harness = Harness::new(&["a"]);
            harness.kinesis.put("a", 950);
            let subscription = harness.instance("me").subscribe(stream.clone().stop_at_tip()).await;
            let (closer, written) = (subscription.closer(), Cell::new(0));
            let chunks = subscription.try_chunks_timeout(500, millis(timeout));
            let work = chunks.try_for_each_concurrent(at_once, async |chunk: Vec<Delivery>| {
                sleep(millis(write)).await;
                if chunk.iter().any(|row| name(row) == "a949" && row.attempt() == 1) {
                    chunk.into_iter().for_each(Delivery::nack);
                } else {
                    written.set(written.get() + chunk.len());
                    chunk.into_iter().for_each(Delivery::ack);
                }
                Ok(())
            });
            work.await.unwrap();
            assert_eq!(written.get(), 950, "{timeout}, {write}");
            assert!(closer.close().await.is_complete());
        }
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn chunks_by_count_end_within_seconds_and_a_failed_last_one_is_reported() {
    for (_, stream) in cases(&[Shape::Chunks]) {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        harness.kinesis.put("a", 950);
        let subscription = harness.instance("me").subscribe(stream.stop_at_tip()).await;
        let closer = subscription.closer();
        let mut chunks = subscription.map(Result::unwrap).chunks(500);
        chunks.next().await.unwrap().into_iter().for_each(Delivery::ack);
        chunks.next().await.unwrap().into_iter().for_each(Delivery::nack);
        assert!(chunks.next().await.is_none() && harness.millis() < 10_000, "{}", harness.millis());
        let report = closer.close().await;
        assert_eq!((report.is_clean(), report.is_complete(), report.unfinished), (false, false, vec!["a".into()]));
        assert_eq!(logs.with("the bounded read is incomplete").len(), 1);
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_bounded_read_that_is_closed_early_is_not_clean() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    let mut subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    next(&mut subscription).await.ack();
    sleep(seconds(5)).await;
    let report = subscription.close().await;
    assert_eq!((report.is_clean(), report.reached_stop), (false, false));
}

// B1, B6
#[tokio::test(start_paused = true)]
async fn records_that_were_collected_first_still_reach_the_handler_of_buffer_by_key() {
    for pause in [0, 60] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", "klm");
        let subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
        let rows: Vec<_> = subscription.collect().await;
        sleep(seconds(pause)).await;
        let handled = stream::iter(rows).buffer_by_key(1, async |row| {
            sleep(seconds(30)).await;
            let name = name(&row).to_owned();
            row.ack();
            Ok::<_, KinesisError>(name)
        });
        assert_eq!(handled.try_collect::<Vec<_>>().await.unwrap(), range("a", 0..3));
    }
}
