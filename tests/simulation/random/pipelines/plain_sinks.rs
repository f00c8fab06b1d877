//! The sinks that store no position to resume from, and so tolerate repeats.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::SystemTime,
};

use futures::{FutureExt, TryStreamExt};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

use super::{
    item::{Flow, Item, MOST_STEPS, Payload, generation, items, note_acks},
    oracle::Place,
    plan::{Batching, Folding, Site, Weather},
    position_sinks::folds,
    scopes,
    steps::{admit_to_set, batches, take_slot, weight},
    world::{Failure, TOO_MANY, World},
};
use crate::{
    AckSet, Batch, BatchFailures, Delivery, DeliveryStreamExt, ErrorClass, HandlerError, KinesisError, StatsHandle,
    TryChunkStreamExt, commit_all,
    simulation::model::{harness::millis, kinesis::EPOCH},
    testing,
    util::{clock::to_unix_millis, mutex::lock},
};

/// The length of a window, in milliseconds.
const WINDOW: i64 = 3_000;

/// The items and the set of each stream and window.
type Windows = BTreeMap<(usize, i64), (Vec<Item>, AckSet)>;

/// Checks the size and the weight of a batch. Only one item, or one record that has to stay whole, may exceed them.
pub(super) fn check_batch(world: &World, batch: &Batch<Payload>, limits: Batching) {
    let items = items(batch);
    let weight: usize = items.iter().copied().map(weight).sum();
    let exceeds = items.len() > limits.size || limits.max_weight.is_some_and(|limit| weight > limit);
    if items.is_empty() || exceeds && !world.oracle().is_alone(&items) {
        world.oracle().violate(format!("bound: a batch holds {items:?}, which weigh {weight}"));
    }
}

/// One of the ways in which a handler can say that its whole batch has failed.
pub(super) fn answer(world: &World, batch: &Batch<Payload>, failure: Failure) -> anyhow::Result<BatchFailures> {
    world.oracle().note(&format!("a batch fails: {failure}"));
    if world.declares(failure) {
        return match world.below(3) {
            0 => Ok(BatchFailures::unavailable(failure)),
            1 => Err(HandlerError::unavailable(failure).into()),
            _ => Err(anyhow::anyhow!(failure).context(HandlerError::unavailable("no connection"))),
        };
    }
    if failure == Failure::Refused && world.below(3) == 0 {
        world.oracle().ledger.rejected(&items(batch));
        return Err(HandlerError::reject(failure).into());
    }
    world.oracle().failed(Site::Sink, batch);
    if world.below(2) == 0 {
        return Err(failure.into());
    }
    // This answer nacks the batch without halving it.
    if !world.oracle().is_alone(&items(batch)) {
        world.oracle().blame_together(Site::Sink, &items(batch));
    }
    Ok(BatchFailures::all(failure))
}

/// Writes deliveries that the caller acknowledges if that succeeds.
async fn write_rows(world: &Arc<World>, rows: &[&Delivery<Payload>]) -> Result<(), Failure> {
    world.insert(Place::Sink, items(rows.iter().copied())).await?;
    note_acks(rows.iter().copied());
    Ok(())
}

pub(super) async fn acks(world: &Arc<World>, flow: Flow, n: usize) -> Result<(), KinesisError> {
    let write = |delivery: Delivery<Payload>| {
        async move {
            if scopes::is_drawn(world) {
                return scopes::write_or_end(world, 200, vec![delivery]).await;
            }
            world.may_return_early(200, &items([&delivery]))?;
            let written = write_rows(world, &[&delivery]).await;
            match (written, world.below(8)) {
                // The record is settled while its commit waits, so its payload must not count as held.
                (Ok(()), 0) => drop(delivery.map(drop).commit().await),
                (Ok(()), 1) => delivery.into_parts().1.ack(),
                (Ok(()), _) => delivery.ack(),
                (Err(failure), _) if world.declares(failure) => delivery.unavailable(failure),
                (Err(_), 0) => {
                    world.oracle().dropped(Site::Sink, &delivery);
                    drop(delivery);
                }
                (Err(failure), _) => {
                    world.oracle().failed(Site::Sink, [&delivery]);
                    delivery.nack_because(failure);
                }
            }
            Ok(())
        }
        .boxed()
    };
    flow.try_for_each_concurrent(n, write).await
}

pub(super) async fn handle(world: &Arc<World>, flow: Flow, n: usize, in_key_order: bool) -> Result<(), KinesisError> {
    let is_parallel = world.plan.parallel[MOST_STEPS];
    let world = Arc::clone(world);
    let slots = Arc::new(Semaphore::new(n));
    let write = async move |delivery: &Delivery<Payload>| -> anyhow::Result<()> {
        let _slot = take_slot(&world, &slots);
        world.check_limit()?;
        world.may_panic(&items([delivery]));
        match write_rows(&world, &[delivery]).await {
            Err(failure) if world.declares(failure) => Err(HandlerError::unavailable(failure).into()),
            Err(failure) if world.fails(20) => {
                world.oracle().ledger.rejected(&items([delivery]));
                Err(HandlerError::reject(failure).into())
            }
            Err(failure) => {
                world.oracle().failed(Site::Sink, [delivery]);
                Err(failure.into())
            }
            Ok(()) => {
                world.oracle().check_requested_order([delivery]);
                Ok(())
            }
        }
    };
    let mut handled = flow.handle(n, write);
    if is_parallel {
        handled = handled.parallel();
    }
    if in_key_order { handled.in_key_order().await } else { handled.await }
}

pub(super) async fn commits(world: &Arc<World>, flow: Flow, batching: Batching) -> Result<(), KinesisError> {
    let mut batches = batches(world, flow, batching);
    while let Some(batch) = batches.try_next().await? {
        check_batch(world, &batch, batching);
        if scopes::is_drawn(world) {
            scopes::write_or_end(world, 30, batch.into_iter().collect()).await?;
            continue;
        }
        world.may_return_early(30, &items(&batch))?;
        // The sink may take only the first rows.
        let taken = if world.fails(6) { batch.len() / 2 } else { batch.len() };
        let rows: Vec<_> = batch.iter().collect();
        let (written, way) = (write_rows(world, &rows[..taken]).await, world.below(6));
        match (written, way) {
            (Ok(()), 1) => world.oracle().ledger.rejected(&items(batch.iter().skip(taken))),
            (Ok(()), _) => world.oracle().blame(&items(batch.iter().skip(taken))),
            (Err(_), _) => {}
        }
        match (written, way) {
            (Ok(()), 0) => drop(batch.commit_first(taken).await),
            (Ok(()), 1) => drop(batch.commit_rejecting(|at, _| (at >= taken).then_some("refused")).await),
            (Ok(()), 2) if taken == batch.len() => drop(commit_all(batch).await),
            (Ok(()), 3) if taken == batch.len() => drop(batch.commit().await),
            (Ok(()), 4) if taken == batch.len() => batch.ack(),
            (Ok(()), _) => drop(batch.commit_except(|at, _| at >= taken).await),
            (Err(failure), _) if world.declares(failure) => batch.unavailable(failure),
            (Err(_), 0) => batch.nack_after(millis(700)),
            (Err(failure), _) => {
                world.oracle().failed(Site::Sink, &batch);
                if way == 1 { batch.nack() } else { batch.nack_because(failure) }
            }
        }
    }
    Ok(())
}

/// A failed write now and then ends the program, while other chunks wait.
pub(super) async fn each_chunk(world: &Arc<World>, flow: Flow, size: usize, wait: u64) -> Result<(), KinesisError> {
    let slots = Semaphore::new(1);
    let write = async |chunk: Vec<Delivery<Payload>>| {
        let _slot = take_slot(world, &slots);
        let batch = Batch::from_iter(chunk);
        check_batch(world, &batch, Batching { size, max_weight: None, group_by: None });
        if scopes::is_drawn(world) {
            return scopes::write_or_end(world, 30, batch.into_iter().collect()).await;
        }
        world.may_return_early(30, &items(&batch))?;
        let rows: Vec<_> = batch.iter().collect();
        let written = write_rows(world, &rows).await;
        match (written, world.below(3)) {
            (Ok(()), 0) => drop(commit_all(batch).await),
            (Ok(()), _) => batch.ack(),
            (Err(failure), _) if world.declares(failure) => batch.unavailable(failure),
            (Err(failure), _) => {
                world.oracle().failed(Site::Sink, &batch);
                batch.nack_because(failure);
                if world.plan.weather != Weather::Calm && world.fails(4) {
                    return Err(testing::error(ErrorClass::Lasting));
                }
            }
        }
        Ok(())
    };
    flow.try_chunks_timeout(size, millis(wait)).try_for_each_chunk(|chunk| write(chunk).boxed()).await
}

pub(super) async fn process(
    world: &Arc<World>,
    flow: Flow,
    batching: Batching,
    in_order: bool,
) -> Result<(), KinesisError> {
    let done = Arc::new(Mutex::new(BTreeSet::new()));
    let write = |batch: Arc<Batch<Payload>>| write_some(Arc::clone(world), batch, batching, Arc::clone(&done)).boxed();
    let process = batches(world, flow, batching).process(3, write);
    if in_order { process.in_order().await } else { process.await }
}

/// Writes a batch, except for single items that the sink refuses. `done` has the items that succeeded, by epoch.
pub(super) async fn write_some(
    world: Arc<World>,
    batch: Arc<Batch<Payload>>,
    batching: Batching,
    done: Arc<Mutex<BTreeSet<(u64, Item)>>>,
) -> anyhow::Result<BatchFailures> {
    check_batch(&world, &batch, batching);
    world.may_panic(&items(&*batch));
    let (mut failures, mut taken) = (BatchFailures::none(), Vec::new());
    let admitted = world.within_limit(batch.len());
    (admitted..batch.len()).for_each(|at| failures.overloaded(at, TOO_MANY));
    if admitted == 0 {
        return if world.below(2) == 0 { Ok(failures) } else { Err(world.overloaded().into()) };
    }
    // A handler that wants to keep the order has to fail the later rows of a shard too (A8).
    let (keeps_order, mut failed_shards) = (world.plan.requested_order().is_some(), BTreeSet::new());
    for (at, delivery) in batch.iter().enumerate().take(admitted) {
        // Most parts that were refused are refused again, so that they still wait when their shard leaves.
        let is_stubborn = delivery.is_part() && delivery.attempt() > 1 && world.below(8) > 0;
        if world.fails(100) {
            world.oracle().ledger.rejected(&items([delivery]));
            failures.reject(at, Failure::Refused);
        } else if failed_shards.contains(&generation(delivery)) || world.fails(if is_stubborn { 1 } else { 12 }) {
            failed_shards.extend(keeps_order.then(|| generation(delivery)));
            world.oracle().blame(&items([delivery]));
            failures.retry(at, Failure::Refused);
        } else {
            taken.push(delivery);
        }
    }
    if let Err(failure) = write_rows(&world, &taken).await {
        return answer(&world, &batch, failure);
    }
    world.oracle().check_requested_order(taken.iter().copied());
    for delivery in taken.into_iter().filter(|delivery| !delivery.is_probe()) {
        let (epoch, item) = (delivery.epoch(), delivery.payload().item);
        if !lock(&done).insert((epoch, item)) && world.plan.only_the_sink_fails() && !world.outages.has_had_one() {
            world.oracle().violate(format!("retried: {item:?} comes again, although only another part failed"));
        }
    }
    Ok(failures)
}

/// Collects a set for each stream and window. `stats` has a handle for each stream.
pub(super) async fn sets(
    world: &Arc<World>,
    mut flow: Flow,
    stats: &[StatsHandle],
    by_watermark: bool,
) -> Result<(), KinesisError> {
    let window = |time: SystemTime| to_unix_millis(time) / WINDOW;
    let mut windows = Windows::new();
    let mut has_ended = false;
    while !has_ended {
        let tick = Instant::now() + millis(1_000);
        while !has_ended && let Ok(next) = timeout_at(tick, flow.try_next()).await {
            let next = next?;
            has_ended = next.is_none();
            if let Some(delivery) = next.and_then(|delivery| admit_to_set(world, Site::Sink, delivery)) {
                let item = delivery.payload().item;
                let (rows, acks) =
                    windows.entry((item.record.stream, delivery.arrived_at().map_or(0, window))).or_default();
                rows.push(item);
                acks.insert(delivery);
            }
        }
        let watermarks: Vec<_> = stats.iter().map(|stats| stats.snapshot().acked_until).collect();
        check_watermarks(world, &watermarks, &windows);
        let is_due = |(stream, at): &(usize, i64), (_, acks): &mut (Vec<Item>, AckSet)| {
            has_ended || !by_watermark || *at < watermarks[*stream].map_or(0, window) || acks.is_leaving()
        };
        let (mut rows, mut acks) = (Vec::new(), AckSet::new());
        for (_, (more_rows, more_acks)) in windows.extract_if(.., is_due) {
            rows.extend(more_rows);
            acks.merge(more_acks);
        }
        acks.remove_superseded();
        if !acks.is_empty() {
            settle(world, acks, world.insert(Place::Sink, rows).await).await;
        }
    }
    Ok(())
}

/// Checks that what arrived before the watermark of its stream is in the sink or in a window. A watermark speaks only
/// for the shards of its process, so this takes a process that has them all.
fn check_watermarks(world: &World, watermarks: &[Option<SystemTime>], windows: &Windows) {
    for (stream, until) in watermarks.iter().enumerate() {
        let Some(until) = until.filter(|_| world.plan.weather == Weather::Calm) else { continue };
        let until = u64::try_from(to_unix_millis(until) - EPOCH).unwrap_or_default();
        let is_late = |(item, place): &(Item, Place)| {
            item.record.stream == stream
                && *place == Place::Sink
                && !windows.values().any(|(rows, _)| rows.contains(item))
        };
        if let Some((item, _)) = world.missing(until).into_iter().find(is_late) {
            world.oracle().violate(format!("watermark: it is at {until} ms without {item:?}"));
        }
    }
}

/// Stores each fold as a file that is named after its position. A second file of that name would replace the first.
pub(super) async fn named_folds(world: &Arc<World>, flow: Flow, folding: Folding) -> Result<(), KinesisError> {
    let mut folds = folds(world, flow, folding);
    while let Some(fold) = folds.try_next().await? {
        let (stream, rows) = fold.value;
        if !lock(&world.names).insert((stream, fold.position.to_string())) {
            world.oracle().violate(format!("overwritten: two folds have the position {}", fold.position));
        }
        settle(world, fold.acks, world.insert(Place::Sink, rows).await).await;
    }
    Ok(())
}

/// Settles a set as its write went, in any of the ways.
pub(super) async fn settle(world: &World, acks: AckSet, written: Result<(), Failure>) {
    if let Err(failure) = written {
        world.oracle().note(&format!("a set is given back: {failure}"));
    }
    if scopes::is_drawn(world) {
        return scopes::settle_set(acks, written).await;
    }
    match (written, world.below(4)) {
        (Ok(()), 0) => drop(acks.commit().await),
        (Ok(()), _) => acks.ack(),
        (Err(_), 0) => drop(acks),
        (Err(failure), _) => acks.nack_because(failure),
    }
}
