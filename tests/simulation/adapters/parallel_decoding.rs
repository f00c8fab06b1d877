//! `parallel()` on `decode_each` and `split_each` (B14). The random pipelines check the rules that stay.

use std::{
    convert::Infallible,
    future::pending,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use tokio::time::{sleep, timeout};

use crate::{
    Delivery, DeliveryStreamExt, KinesisPosition,
    simulation::model::harness::{Harness, block_until, horizon, in_drop_scope, millis, name, seconds, works},
};

/// A decoder that counts its calls, and makes ten items of each record.
fn counting(calls: &Arc<AtomicUsize>) -> impl Fn(&Bytes) -> Result<[u8; 10], Infallible> + Clone + use<> {
    let calls = Arc::clone(calls);
    move |_| {
        calls.fetch_add(1, SeqCst);
        Ok([0; 10])
    }
}

// B14
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_errors_and_rejections_keep_their_order_although_later_ones_finish_first() {
    let harness = Harness::new(&["a"]);
    (0..7).for_each(|number| harness.kinesis.put_data("a", vec![number]));
    let records = harness.instance("i").subscribe(horizon().dead_letter("dead").sink_check(works).stop_at_tip()).await;
    let fail_the_fifth = |record: Delivery| {
        if name(&record) == "a4" {
            record.ack();
            return Err("an error");
        }
        Ok(record)
    };
    let decoded = Arc::new(AtomicUsize::new(0));
    let decode = move |payload: &Bytes| {
        block_until(|| decoded.load(SeqCst) + usize::from(payload[0]) >= 3);
        decoded.fetch_add(1, SeqCst);
        if payload[0] == 2 { Err(anyhow::anyhow!("no digit").context("malformed")) } else { Ok(payload[0]) }
    };
    let numbers = records.map(|record| fail_the_fifth(record.unwrap())).decode_each(decode).parallel();
    let settled = numbers.map_ok(|number| {
        let value = *number.payload();
        number.ack();
        value
    });
    assert_eq!(settled.collect::<Vec<_>>().await, [Ok(0), Ok(1), Ok(3), Err("an error"), Ok(5), Ok(6)]);
    let letters = format!("{:?}", harness.kinesis.written());
    assert!(letters.contains("malformed: no digit"), "{letters}");
}

// B14
#[tokio::test(start_paused = true)]
async fn what_is_decoded_ahead_is_bounded_by_records_by_bytes_and_by_the_pace_of_the_program() {
    // Four jobs run, and the records of a fifth are being taken.
    for (bytes, pause, most_ahead) in [(10, 0, 5 * 128), (64 << 10, 0, 5 * 4), (10, 100, 5)] {
        let harness = Harness::new(&["a"]);
        let data = Bytes::from(vec![0; bytes]);
        (0..3_000).for_each(|_| harness.kinesis.put_data("a", data.clone()));
        let records = harness.instance("i").subscribe(horizon().read_limit(3_000)).await;
        let stats = records.stats_handle();
        let mut decoded = records.decode_each(counting(&Arc::default())).parallel().threads(2);
        let mut ahead = 0;
        for _ in 0..2_000 {
            let record = decoded.next().await.unwrap().unwrap();
            ahead = ahead.max(stats.snapshot().shards[0].in_flight);
            record.ack();
            if pause > 0 {
                sleep(millis(pause)).await;
            }
        }
        assert_eq!(ahead, most_ahead, "records of {bytes} B, pauses of {pause} ms");
    }
}

// B14, A5
#[tokio::test(start_paused = true)]
async fn the_parts_of_many_stopped_shards_do_not_add_up() {
    let shards: Vec<String> = (0..50).map(|shard| format!("{shard}-")).collect();
    let harness = Harness::new(&shards.iter().map(String::as_str).collect::<Vec<_>>());
    let data = Bytes::from(vec![0; 32 << 10]);
    for shard in &shards {
        (0..100).for_each(|_| harness.kinesis.put_data(shard, data.clone()));
    }
    let records = harness.instance("i").subscribe(horizon().max_buffered_bytes(1 << 30).read_limit(100)).await;
    let calls = Arc::new(AtomicUsize::new(0));
    let parts = records.split_each(counting(&calls)).parallel().threads(2);
    let hanging = parts.batches(10).unwrap().process(100, |_| pending::<io::Result<()>>());
    assert!(timeout(seconds(10), hanging).await.is_err());
    // Each shard has a record in its call, one in the next batch, a lead of two, and one in a job. Besides, there is a
    // surplus of 4 MiB, and the five jobs that were under way by then.
    assert!((100..=5 * 50 + 128 + 40).contains(&calls.load(SeqCst)), "{calls:?} records are decoded");
}

// B14, A2
#[tokio::test(start_paused = true)]
async fn records_that_are_decoded_ahead_pass_no_seek_and_a_drop_acknowledges_none() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 20);
    let mut records = harness.instance("i").subscribe(horizon()).await;
    let seeker = records.seeker();
    let mut decoded = records.by_ref().decode_each(counting(&Arc::default())).parallel().threads(2);
    assert_eq!(name(&decoded.next().await.unwrap().unwrap()), "a0");
    seeker.seek(KinesisPosition::horizon()).await.unwrap();
    in_drop_scope(async move { assert_eq!(name(&decoded.next().await.unwrap().unwrap()), "a0") }).await;
    records.close().await;
    assert_eq!(harness.checkpoint("a").await, "after a0");
}

// B14, L9
#[tokio::test]
async fn a_decoder_that_hangs_does_not_outlast_a_close() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let records = harness.instance("i").subscribe(horizon().drain_timeout(millis(100))).await;
    let has_begun = Arc::new(tokio::sync::Notify::new());
    let signal = Arc::clone(&has_begun).notified_owned();
    let test = Arc::new(());
    let running = Arc::downgrade(&test);
    let hang = move |_: &Bytes| {
        has_begun.notify_one();
        block_until(|| running.strong_count() == 0);
        Ok::<_, Infallible>([0])
    };
    let parts = records.split_each(hang).parallel().close_on(signal);
    assert_eq!(timeout(seconds(15), parts.count()).await, Ok(0));
}

// B14, L9
#[tokio::test(start_paused = true)]
async fn a_loop_that_turns_slow_does_not_spend_the_drain_on_what_was_decoded_ahead() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3_000);
    let records = harness.instance("i").subscribe(horizon().read_limit(3_000)).await.close_on(sleep(millis(2_050)));
    let mut decoded = records.decode_each(counting(&Arc::default())).parallel().threads(2).enumerate();
    while let Some((index, record)) = decoded.next().await {
        if index >= 2_000 {
            sleep(millis(100)).await;
        }
        record.unwrap().ack();
    }
    assert!(harness.millis() < 2_500, "the loop ends after {} ms", harness.millis());
}

// B14, A13
#[tokio::test(start_paused = true)]
async fn a_run_of_rejections_stops_at_its_limit_although_more_was_decoded_ahead() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1_000);
    let stream = horizon().read_limit(1_000).dead_letter("dead").sink_check(works).stop_after_rejections(100);
    let records = harness.instance("i").subscribe(stream).await;
    let decoded = records.decode_each(|_| Err::<(), _>("malformed")).parallel().threads(2);
    assert!(decoded.handle(1, async |_| io::Result::Ok(())).await.is_err());
    assert_eq!(harness.kinesis.written().len(), 100);
}
