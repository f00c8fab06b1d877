//! Programs whose chunks can be flushed before their timeout (B16).

use std::{
    cell::Cell,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use aws_smithy_runtime_api::client::http::SharedHttpClient;
use kinesis_stream::{MemoryLeaseStore, prelude::*};
use kinesis_stream_support::canned::{ShardLoad, StrayThrottles, TimedStream};
use tokio::time::{Duration, Instant, sleep, timeout};

use crate::{
    lineage::{Lineage, NEVER},
    millis, seconds,
    service::{self, sink_down, working_sink},
};

fn traffic(shards: usize, backlog: usize, per_second: usize) -> SharedHttpClient {
    let (shards, throttles) = (vec![ShardLoad { backlog, per_second }; shards], StrayThrottles::Percent(0));
    TimedStream { shards, record_bytes: 16, keys: 50, round_trip: millis(10), throttles }.start()
}

async fn connect(client: SharedHttpClient) -> ConnectedKinesisBroker {
    service::broker(client, MemoryLeaseStore::new()).connect().await.unwrap()
}

async fn split_at(at: u64) -> ConnectedKinesisBroker {
    let shards = vec![(0..at, &[][..]), (at..NEVER, &[0]), (at..NEVER, &[0])];
    Lineage::new(1, [shards]).connect(0, MemoryLeaseStore::new()).await
}

/// Reads for so many seconds, and then closes.
async fn read(
    broker: &ConnectedKinesisBroker,
    stream: KinesisStream,
    time: u64,
) -> impl Stream<Item = Result<Delivery, KinesisError>> + use<> {
    broker.subscribe(stream).await.unwrap().close_on(sleep(seconds(time)))
}

async fn after<T>(time: Duration, item: T) -> T {
    sleep(time).await;
    item
}

#[tokio::test(start_paused = true)]
async fn a_service_with_lookups_and_slow_calls_catches_up_with_full_chunks() {
    let (broker, stored) = (connect(traffic(4, 200, 12)).await, Cell::new(0));
    let rows = read(&broker, service::live().max_in_flight(100), 150).await;
    let chunks = rows.map(|row| after(millis(50), row)).buffer_unordered(64).try_chunks_timeout(300, seconds(60));
    let write = async |rows: Vec<Delivery>| {
        sleep(seconds(5)).await;
        stored.set(stored.get() + rows.len());
        Batch::from_iter(rows).ack();
        Ok(())
    };
    chunks.try_for_each_chunk(write).await.unwrap();
    let lag = 4 * (200 + 12 * 150) - stored.get();
    assert!(lag < 400, "{lag} behind, after 800 at the start");
}

#[tokio::test(start_paused = true)]
async fn a_service_that_acks_before_its_chunks_catches_up_if_max_in_flight_exceeds_its_slots() {
    let (broker, mut stored) = (connect(traffic(1, 200, 8)).await, 0);
    let rows = read(&broker, service::live().max_in_flight(65), 150).await;
    let results = rows.map(async |row| after(millis(1_500), row.unwrap()).await.ack()).buffer_unordered(64);
    let mut chunks = Box::pin(results.chunks_timeout(1_000, seconds(60)));
    while let Some(chunk) = chunks.next().await {
        stored += after(seconds(2), chunk.len()).await;
    }
    let lag = 200 + 8 * 150 - stored;
    assert!(lag < 20, "{lag} behind, after 200 at the start");
}

#[tokio::test(start_paused = true)]
async fn a_reshard_in_a_short_outage_makes_no_dead_letter() {
    let (began, broker, letters) = (Instant::now(), split_at(40).await, Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&letters);
    let count = move |_| future::ok::<_, io::Error>(_ = count.fetch_add(1, Relaxed));
    let stream = service::live().max_attempts(3).dead_letter_with(count).sink_check(sink_down(began, 35..75));
    let mut chunks = read(&broker, stream, 120).await.try_chunks_timeout(5_000, seconds(30));
    while let Some(rows) = chunks.try_next().await.unwrap() {
        let rows = Batch::from_iter(rows);
        if (35..75).contains(&began.elapsed().as_secs()) { rows.nack_because("503") } else { rows.ack() }
    }
    assert_eq!(letters.load(Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_hand_over_in_a_short_outage_makes_no_dead_letter() {
    let (began, letters) = (Instant::now(), Arc::new(AtomicUsize::new(0)));
    let (client, leases) = (traffic(2, 0, 5), MemoryLeaseStore::new());
    let consume = async |owner, start_at| {
        sleep(seconds(start_at)).await;
        let broker = service::broker(client.clone(), leases.clone()).owner_id(owner).connect().await.unwrap();
        let count = Arc::clone(&letters);
        let count = move |_| future::ok::<_, io::Error>(_ = count.fetch_add(1, Relaxed));
        let stream = service::live().max_attempts(3).dead_letter_with(count).sink_check(sink_down(began, 10..50));
        let rows = read(&broker, stream, 100).await;
        let lookup_times = stream::iter([0, 0, 12]).cycle();
        let rows = rows.zip(lookup_times).map(|(row, time)| after(seconds(time), row)).buffer_unordered(1_000);
        let write = async |rows: Vec<Delivery>| {
            let rows = Batch::from_iter(rows);
            if (10..50).contains(&began.elapsed().as_secs()) {
                rows.nack_because("503");
            } else {
                rows.ack();
            }
            Ok(())
        };
        rows.try_chunks_timeout(5_000, seconds(30)).try_for_each(write).await.unwrap();
    };
    tokio::join!(consume("first", 0), consume("second", 10));
    assert_eq!(letters.load(Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stop_behind_lookups_repeats_nothing_if_the_drain_has_time_for_two_writes() {
    let (broker, mut stored) = (connect(traffic(1, 0, 10)).await, 0);
    let stream = service::live().drain_timeout(seconds(5));
    let rows = read(&broker, stream.clone(), 16).await.map(|row| after(millis(900), row)).buffer_unordered(64);
    let mut chunks = Box::pin(rows.try_chunks_timeout(5_000, seconds(60)));
    while let Some(rows) = chunks.try_next().await.unwrap() {
        stored += after(seconds(2), rows.len()).await;
        Batch::from_iter(rows).ack();
    }
    let next = read(&broker, stream, 5).await.next().await.unwrap().unwrap();
    assert_eq!(usize::from_be_bytes(next.payload()[8..16].try_into().unwrap()), stored, "the next start repeats rows");
}

#[tokio::test(start_paused = true)]
async fn a_stop_makes_no_lookup_time_out_under_try_for_each_chunk() {
    let broker = connect(traffic(1, 0, 10)).await;
    // A request and its response.
    let look_up = async |row| after(millis(500), after(millis(500), row).await).await;
    let rows = read(&broker, service::live(), 16).await.map(|row| timeout(seconds(3), look_up(row.unwrap())));
    let write = async |rows: Vec<Delivery>| {
        Batch::from_iter(after(seconds(4), rows).await).ack();
        Ok(())
    };
    let rows = rows.buffer_unordered(64).err_into::<anyhow::Error>();
    rows.try_chunks_timeout(5_000, seconds(60)).try_for_each_chunk(write).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_job_whose_result_goes_into_a_chunk_keeps_its_drain() {
    let broker = connect(traffic(1, 100, 0)).await;
    let rows = stream::iter([read(&broker, service::live(), 900).await.take(50)]).flatten();
    let write = async |rows: Vec<Delivery>| {
        Batch::from_iter(after(seconds(1), rows).await).ack();
        Ok(())
    };
    let job = rows.try_chunks_timeout(20, seconds(1)).try_for_each_chunk(write);
    assert!(stream::once(job).chunks_timeout(10, seconds(5)).concat().await[0].is_ok());
    sleep(seconds(5)).await;
    assert_eq!(read(&broker, service::job(), 900).await.map(|row| row.unwrap().ack()).count().await, 50);
}

#[tokio::test(start_paused = true)]
async fn chunks_do_not_keep_the_dead_letter_function_of_a_dropped_subscription() {
    let (broker, (letters, writer)) = (connect(traffic(1, 30, 0)).await, futures::channel::mpsc::unbounded());
    let stream = service::job().dead_letter_with(move |letter| future::ready(letters.unbounded_send(letter)));
    let stream = stream.sink_check(working_sink);
    let mut chunks = stream::iter([read(&broker, stream, 900).await]).flatten().try_chunks_timeout(20, seconds(1));
    while let Some(rows) = chunks.try_next().await.unwrap() {
        Batch::from_iter(rows).ack();
    }
    broker.shutdown().await.unwrap();
    timeout(seconds(100), writer.count()).await.unwrap();
}
