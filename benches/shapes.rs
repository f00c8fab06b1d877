//! The cost of a split part and of a decoded record beside a plain delivery, the cost of chunks that exceed what their
//! sink takes, and the memory of a fold at two sizes.
//!
//! ```sh
//! cargo bench --workspace --bench shapes
//! ```
//!
//! Everything runs in one thread that never waits, so its time is its CPU time. The allocator counts in all rows.

use std::{convert::Infallible, env, hint::black_box, pin::pin, sync::Arc, time::Duration};

use kinesis_stream::prelude::*;
use kinesis_stream_support::canned::Canned;
use peak_alloc::PeakAlloc;
use tokio::time::Instant;

use self::setup::{Setup, rest, unpaced};

#[path = "work/setup.rs"]
#[expect(dead_code, reason = "this bench has no bare loop")]
mod setup;

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

const ROUNDS: usize = 15;

fn setup() -> Setup {
    Setup::new(Canned { shards: 1, records_per_page: 1_000, record_bytes: 100, ..Canned::default() }.in_process())
}

/// The seconds that it takes to acknowledge this many items of a pipeline.
fn time<T, S: Stream<Item = Result<Delivery<T>, KinesisError>>>(
    items: usize,
    shape: impl FnOnce(Subscription) -> S,
) -> f64 {
    let setup = setup();
    let mut pipeline = pin!(shape(setup.subscribe(unpaced())));
    // Outside of the runtime, the clock is not paused.
    let start = Instant::now();
    setup.run(async {
        for _ in 0..items {
            black_box(pipeline.try_next().await.expect("no error").expect("no end")).ack();
        }
    });
    start.elapsed().as_secs_f64()
}

/// The seconds that it takes to write this many records to a sink that fails each call with more than 50.
fn time_chunks(records: usize, chunk_size: usize) -> f64 {
    let setup = setup();
    let rows = setup.subscribe(unpaced().max_in_flight(300_000)).take(records);
    let write = async |rows: Arc<Batch>| if rows.len() > 50 { Err("too many rows") } else { Ok(()) };
    let start = Instant::now();
    setup.run(rows.try_chunks_timeout(chunk_size, Duration::from_hours(1)).process_chunks(write)).expect("no error");
    start.elapsed().as_secs_f64()
}

/// By how many bytes the heap grows at most while a fold takes this many records, of which it skips every third.
fn fold(records: usize) -> usize {
    let (setup, mut read) = (setup(), 0);
    let before = HEAP.current_usage();
    HEAP.reset_peak_usage();
    let kept = setup.subscribe(unpaced()).filter_acking(|_| {
        read += 1;
        read % 3 != 0
    });
    let mut folds =
        kept.fold_by_shard(|_| (), |(), _| Ok::<_, Infallible>(1)).max_weight(records).max_wait(Duration::MAX);
    let fold = setup.run(folds.try_next()).expect("no error").expect("no end");
    setup.run(rest());
    assert_eq!(fold.acks.len(), records);
    HEAP.peak_usage() - before
}

fn main() {
    let records = if env::args().any(|arg| arg == "--bench") { 1_000_000 } else { 5_000 };
    let items = records / 5;
    for parts in [1, 2, 10, 100] {
        let split = move |records: Subscription| records.split_each(move |_| Ok::<_, Infallible>(0..parts));
        let mut ratios = [(); ROUNDS].map(|()| time(items, split) / time(items, |records| records));
        ratios.sort_by(f64::total_cmp);
        println!("a part, {parts} to a record: {:.2} of the CPU of a plain delivery", ratios[ROUNDS / 2]);
    }
    let decode = |records: Subscription| records.decode_each(|payload| Ok::<_, Infallible>(payload.len()));
    let mut ratios = [(); ROUNDS].map(|()| time(items, decode) / time(items, |records| records));
    ratios.sort_by(f64::total_cmp);
    println!("decode_each: {:.2} of the CPU of a plain delivery", ratios[ROUNDS / 2]);
    let mut ratios = [(); ROUNDS].map(|()| time_chunks(records, 100_000) / time_chunks(records, 1_000));
    ratios.sort_by(f64::total_cmp);
    println!("chunks of 100,000, for a sink that takes 50: {:.2} of the CPU of chunks of 1,000", ratios[ROUNDS / 2]);
    for records in [records, 10 * records] {
        println!("a fold of {records} records: at most {} KiB of heap, pages included", fold(records) >> 10);
    }
}
