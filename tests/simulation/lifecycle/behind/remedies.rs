//! The row of `docs/monitoring.md` that fits a consumer names a remedy, and that remedy helps.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use futures::{FutureExt, StreamExt, future::ready};
use tokio::{sync::Semaphore, time::sleep};

use super::{Facts, first_row, wait};
use crate::{
    Batch, DeliveryStreamExt, HandlerError, TryChunkStreamExt,
    simulation::{
        model::harness::{Harness, horizon, millis, seconds},
        pipelines::steps::{Item, Transactions, items},
        sinks::database::during,
    },
};

#[derive(Clone, Copy)]
enum Consumer {
    /// `handle`, of which one call in 1,000 is refused.
    StrayRefusals {
        slots: usize,
    },
    SlowDatabase {
        batch_size: usize,
    },
    /// The README's pipeline.
    SlowWrites {
        chunk: usize,
    },
    Computing {
        cores: usize,
    },
}

/// Works on a backlog. Returns the row that fits, and how many records are done.
async fn run(consumer: Consumer, shards: usize) -> (&'static str, u64) {
    let shards = &["a", "b", "c", "d", "e", "f", "g", "h"][..shards];
    let harness = Harness::new(shards);
    for shard in shards {
        harness.kinesis.put(shard, 2_500);
    }
    let table = Transactions::default();
    let is_database = matches!(consumer, Consumer::SlowDatabase { .. });
    let stream = if is_database { table.resumes(horizon()) } else { horizon() };
    let records = harness.instance("i").subscribe(stream).await;
    let stats = records.stats_handle();
    let items = items(records);
    let consume = async {
        match consumer {
            Consumer::StrayRefusals { slots } => {
                let calls = AtomicU32::new(0);
                let post = async |_: &Item| match calls.fetch_add(1, Relaxed) % 1_000 {
                    0 => Err(HandlerError::overloaded("too many requests")),
                    _ => wait().await,
                };
                items.handle(slots, post).await
            }
            Consumer::SlowDatabase { batch_size } => {
                let sink = table.sink.clone().batch_size(batch_size)?;
                sink.write(items, async |_, _| sleep(seconds(4)).map(Ok).await).await
            }
            Consumer::SlowWrites { chunk } => {
                let looked_up = items.map(ready).buffer_unordered(64);
                let write = |chunk| sleep(seconds(4)).map(|()| Batch::from_iter(chunk).ack()).map(Ok);
                looked_up.try_chunks_timeout(chunk, millis(50)).try_for_each_chunk(write).await
            }
            Consumer::Computing { cores } => {
                let cores = Arc::new(Semaphore::new(cores));
                let compute = async move |_: &Item| {
                    let _core = cores.acquire().await;
                    wait().await
                };
                items.handle(32, compute).parallel().await
            }
        }
    };
    let time = seconds(30);
    let stats = during(consume, sleep(time).map(|()| stats.snapshot())).await;
    let are_all_cores_busy = matches!(consumer, Consumer::Computing { .. });
    let (_, row) = first_row(&stats, time, Facts { are_all_cores_busy, has_slot_for_each_shard: is_database });
    (row, stats.shards.iter().map(|shard| shard.acked).sum())
}

async fn check(shards: usize, before: Consumer, remedy: &str, after: Consumer) {
    let (row, done_before) = run(before, shards).await;
    assert!(row.contains(remedy), "{row}");
    let (_, done_after) = run(after, shards).await;
    assert!(2 * done_after > 3 * done_before, "{done_before}, and then {done_after}");
}

#[tokio::test(start_paused = true)]
async fn stray_refusals_do_not_hide_a_lack_of_slots() {
    check(4, Consumer::StrayRefusals { slots: 8 }, "Raise the `n`", Consumer::StrayRefusals { slots: 16 }).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_database_needs_larger_batches() {
    let [before, after] = [100, 200].map(|batch_size| Consumer::SlowDatabase { batch_size });
    for shards in [8, 4] {
        check(shards, before, "`batch_size`", after).await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_writes_behind_combinators_need_larger_chunks() {
    check(4, Consumer::SlowWrites { chunk: 500 }, "`try_chunks_timeout`", Consumer::SlowWrites { chunk: 1_000 }).await;
}

#[tokio::test(start_paused = true)]
async fn parallel_calls_on_all_cores_need_more_cores() {
    check(4, Consumer::Computing { cores: 2 }, "Add cores", Consumer::Computing { cores: 4 }).await;
}
