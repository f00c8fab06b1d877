//! The sinks of `process_chunks`, whose calls have rows of any shards, and now and then hang.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, future::BoxFuture};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

use super::{
    item::{Flow, Item, Payload, items, note_acks},
    plain_sinks::{answer, check_batch, write_some},
    plan::{Batching, Chunking},
    position_sinks::refuse_whole,
    steps::take_slot,
    table::commit_together,
    world::{Failure, World},
};
use crate::{
    Batch, BatchFailures, KinesisError, TryChunkStreamExt, delivery::step::Assignment,
    simulation::model::harness::millis,
};

/// How long a call without a timeout may hang, in milliseconds. That outlasts the deadline of any close.
const HANG: u64 = 30_000;

/// Writes to a sink that tolerates repeats, and that may refuse single rows.
pub(super) async fn plain(world: &Arc<World>, flow: Flow, chunking: Chunking) -> Result<(), KinesisError> {
    let done = Arc::new(Mutex::new(BTreeSet::new()));
    let write = |chunk| write_some(Arc::clone(world), chunk, limits(chunking), Arc::clone(&done)).boxed();
    process_chunks(world, flow, chunking, write).await
}

/// Writes the rows and the positions of all their shards to the table, in one transaction.
pub(super) async fn with_positions(world: &Arc<World>, flow: Flow, chunking: Chunking) -> Result<(), KinesisError> {
    let write = |chunk: Arc<Batch<Payload>>| {
        async move {
            check_batch(world, &chunk, limits(chunking));
            world.may_panic(&items(&*chunk));
            if world.within_limit(chunk.len()) < chunk.len() {
                return refuse_whole(world, &chunk);
            }
            match write_chunk(world, &chunk).await {
                Ok(()) => {
                    world.oracle().check_requested_order(&*chunk);
                    note_acks(&*chunk);
                    Ok(BatchFailures::none())
                }
                Err(failure) => answer(world, &chunk, failure),
            }
        }
        .boxed()
    };
    process_chunks(world, flow, chunking, write).await
}

async fn write_chunk(world: &Arc<World>, chunk: &Batch<Payload>) -> Result<(), Failure> {
    let positions = chunk.sink_positions();
    let epochs: BTreeMap<_, _> = chunk.iter().map(|row| (row.shard(), row.epoch())).collect();
    let (mut rows, mut moves) = (Vec::new(), Vec::new());
    for (shard, epoch) in epochs {
        let transaction = world.table.begin((0, shard.clone()), epoch)?;
        rows.extend(items(chunk.not_in_sink(transaction.stored.as_ref()).filter(|row| row.shard() == shard)));
        let is_stored = |to| transaction.stored.as_ref().is_some_and(|stored| stored.covers(to));
        let to = positions.iter().find(|to| to.shard() == shard).filter(|to| !is_stored(to)).cloned();
        moves.push((transaction, to));
    }
    commit_together(world, rows, moves).await
}

fn limits(chunking: Chunking) -> Batching {
    Batching { size: chunking.size, max_weight: None, group_by: None }
}

/// Runs a handler, and checks that its calls run one at a time.
async fn process_chunks<'a>(
    world: &Arc<World>,
    flow: Flow,
    chunking: Chunking,
    write: impl Fn(Arc<Batch<Payload>>) -> BoxFuture<'a, anyhow::Result<BatchFailures>> + Send + Sync,
) -> Result<(), KinesisError> {
    let slots = &Semaphore::new(1);
    let call = |chunk: Arc<Batch<Payload>>| {
        check_leases(world, &chunk);
        let watch = TimeoutWatch::new(world, items(&*chunk), chunking.timeout);
        let written = write(chunk);
        async move {
            let (_slot, _watch) = (take_slot(world, slots), watch);
            may_hang(world, chunking).await;
            written.await
        }
        .boxed()
    };
    let processed = flow.try_chunks_timeout(chunking.size, millis(chunking.wait)).process_chunks(call);
    match chunking.timeout {
        Some(limit) => processed.timeout(millis(limit)).await,
        None => processed.await,
    }
}

/// Checks that no row is of a revoked generation, or of a shard that is paused or whose lease is in doubt.
fn check_leases(world: &World, chunk: &Batch<Payload>) {
    world.oracle().note(&format!("a call has {:?}", items(chunk)));
    for row in chunk {
        let standing = row.handle().status();
        if standing.is_suspended || standing.assignment == Assignment::Revoked || !row.lease().is_held() {
            world.oracle().violate(format!("unleased: {:?} gets a call at {standing:?}", row.payload().item));
        }
    }
}

async fn may_hang(world: &World, chunking: Chunking) {
    if !chunking.hangs || !world.fails(30) {
        return;
    }
    world.oracle().note("the call hangs");
    if chunking.timeout.is_some() { pending().await } else { sleep(millis(HANG)).await }
}

/// Lives as long as a call. A timeout is to blame only on a row that was alone, since any other call is bisected.
struct TimeoutWatch<'a> {
    world: &'a World,
    rows: Vec<Item>,
    due: Option<Instant>,
}

impl<'a> TimeoutWatch<'a> {
    fn new(world: &'a World, rows: Vec<Item>, timeout: Option<u64>) -> Self {
        Self { world, rows, due: timeout.map(|limit| Instant::now() + millis(limit)) }
    }
}

impl Drop for TimeoutWatch<'_> {
    fn drop(&mut self) {
        if self.due.is_some_and(|due| Instant::now() >= due) {
            self.world.oracle().note(&format!("the call for {:?} times out", self.rows));
            if self.rows.len() == 1 {
                self.world.oracle().blame(&self.rows);
            }
        }
    }
}
