//! A last attempt stops the other records only if its record was nacked as part of a `Batch` (A7).

use std::sync::{Arc, Mutex};

use futures::{StreamExt, TryStreamExt, future};
use kinesis_stream_seeds::scaled;
use tokio::time::sleep;

use super::{ChunkLoop, Table, index, letters, put_with_keys};
use crate::{
    Batch, Delivery, KinesisError, KinesisStream, TryChunkStreamExt,
    simulation::model::harness::{Harness, millis, name, seconds},
    util::mutex::lock,
};

/// Runs the pipeline of the README for at most so many seconds. A lookup takes 20 ms, but for two neighbours among
/// `2 * one_in` records it times out after 5 s. Returns the index of each written record, and its millisecond.
async fn run_readme(harness: &Harness, stream: KinesisStream, one_in: usize, time: u64) -> Vec<(usize, u128)> {
    let written = Mutex::new(Vec::new());
    let look_up = async |record: Result<Delivery, KinesisError>| {
        let record = record?;
        if index(name(&record)) % (2 * one_in) < 2 {
            sleep(seconds(5)).await;
            record.nack_because("the lookup timed out");
            return Ok(None);
        }
        sleep(millis(20)).await;
        Ok::<_, KinesisError>(Some(record))
    };
    let write = async |rows: Arc<Batch>| {
        sleep(millis(10)).await;
        lock(&written).extend(rows.iter().map(|row| (index(name(row)), harness.millis())));
        Ok::<_, &str>(())
    };
    let records = harness.instance("me").subscribe(stream.remember_acks()).await.close_on(sleep(seconds(time)));
    let found = records.map(look_up).buffer_unordered(64).try_filter_map(future::ok);
    let result = found.try_chunks_timeout(500, millis(50)).process_chunks(write).await;
    assert!(result.is_ok(), "{result:?}");
    written.into_inner().unwrap()
}

// A7
#[tokio::test(start_paused = true)]
async fn lookups_that_time_out_do_not_delay_the_other_records() {
    let harness = Harness::new(&["a"]);
    let run = run_readme(&harness, Table::new().stream(), 50, 120);
    let produce = async {
        for _ in 0..300 {
            put_with_keys(&harness, 10, 10);
            sleep(millis(200)).await;
        }
    };
    let (written, ()) = Box::pin(future::join(run, produce)).await;
    let mut delays: Vec<_> = written.iter().map(|(index, at)| at - 200 * (index / 10) as u128).collect();
    delays.sort_unstable();
    let p99 = delays[delays.len() * 99 / 100];
    println!("p99: {p99} ms, {} rows, {} dead letters", delays.len(), letters(&harness));
    assert!(p99 <= 1_100, "{p99} ms");
    assert_eq!((delays.len(), letters(&harness)), (2_940, 60));
}

// A7, A5
#[tokio::test(start_paused = true)]
async fn lookups_that_time_out_do_not_stop_a_backlog_of_120_000_records() {
    let (harness, records) = (Harness::new(&["a"]), scaled(10_000, 120_000));
    put_with_keys(&harness, records, 50);
    let stream = Table::new().stream().stop_at_tip();
    let written = Box::pin(run_readme(&harness, stream, 500, 300)).await;
    println!("{} rows and {} dead letters in {} ms", written.len(), letters(&harness), harness.millis());
    assert_eq!((written.len(), letters(&harness)), (records - records / 500, records / 500));
    assert!(harness.millis() < scaled(70_000, 200_000), "{} ms", harness.millis());
}

// A7
#[tokio::test(start_paused = true)]
async fn the_last_attempts_of_a_nacked_batch_travel_alone() {
    for attempts in [2, 5] {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "a7"));
        put_with_keys(&harness, 40, 40);
        ChunkLoop.serve(&harness, table.stream().max_attempts(attempts), &table, 120).await.unwrap();
        assert_eq!((table.len(), letters(&harness), table.lone_calls("a7")), (39, 1, 1), "{attempts}");
    }
}
