//! The sinks that write rows and their position to the [table](super::table) in one transaction.

use std::sync::Arc;

use futures::{FutureExt, StreamExt, TryStreamExt, stream::BoxStream};

use super::{
    item::{Flow, Item, Payload, items, note_acks},
    plain_sinks::{answer, check_batch, settle},
    plan::{Batching, Folding, Recipe, Setting, Site},
    steps::batches,
    table::write_upto,
    world::{Failure, TOO_MANY, World},
};
use crate::{
    Batch, BatchFailures, Delivery, DeliveryStreamExt, KinesisError, ack_on_drop, adapters::Folded,
    simulation::model::harness::millis,
};

/// The stream of a fold, and its items.
type Rows = (usize, Vec<Item>);

pub(super) async fn in_order(
    world: &Arc<World>,
    flow: Flow,
    recipe: Recipe,
    batching: Batching,
) -> Result<(), KinesisError> {
    let write = |batch: Arc<Batch<Payload>>| {
        async move {
            check_batch(world, &batch, batching);
            world.may_panic(&items(&*batch));
            // A transaction is refused whole. Its limit counts records, because no batch is cut amid one.
            let records = items(&*batch).chunk_by(|one, next| one.record == next.record).count();
            if world.within_limit(records) < records {
                return refuse_whole(world, &batch);
            }
            match write_batch(world, &batch, recipe).await {
                Ok(()) => {
                    note_acks(&*batch);
                    Ok(BatchFailures::none())
                }
                Err(failure) => answer(world, &batch, failure),
            }
        }
        .boxed()
    };
    batches(world, flow, batching).process(3, write).in_order().await
}

/// One of the ways in which a handler can say that the sink is too busy for its whole batch.
pub(super) fn refuse_whole(world: &World, batch: &Batch<Payload>) -> anyhow::Result<BatchFailures> {
    let mut failures = BatchFailures::none();
    (0..batch.len()).for_each(|at| failures.overloaded(at, TOO_MANY));
    if world.below(2) == 0 { Ok(failures) } else { Err(world.overloaded().into()) }
}

async fn write_batch(world: &Arc<World>, batch: &Batch<Payload>, recipe: Recipe) -> Result<(), Failure> {
    let (first, to) = (&batch.deliveries()[0], batch.sink_positions().pop());
    let (shard, epoch) = match (recipe, &to) {
        (Recipe::Old, None) => {
            world.oracle().note(&format!("{:?} have no position", items(batch)));
            return Ok(());
        }
        (Recipe::Old, Some(to)) => (to.shard(), to.epoch()),
        (Recipe::New, _) => (first.shard(), first.epoch()),
    };
    let transaction = world.table.begin((first.payload().item.record.stream, shard.clone()), epoch)?;
    let rows = items(batch.not_in_sink(transaction.stored.as_ref()));
    if rows.is_empty() {
        return Ok(());
    }
    transaction.commit(world, rows, to).await
}

pub(super) async fn by_shard(world: &Arc<World>, flow: Flow) -> Result<(), KinesisError> {
    let write = |delivery: Delivery<Payload>| {
        async move {
            let item = delivery.payload().item;
            world.may_panic(&[item]);
            world.may_return_early(200, &[item])?;
            let written = write_upto(world, item.record.stream, vec![item], delivery.sink_position()).await;
            note_acks(written.is_ok().then_some(&delivery));
            match written {
                Ok(()) if world.plan.has(Setting::AckOnDrop) => drop(delivery),
                Ok(()) => delivery.ack(),
                Err(failure) if world.declares(failure) => delivery.unavailable(failure),
                Err(failure) => {
                    world.oracle().failed(Site::Sink, [&delivery]);
                    delivery.nack_because(failure);
                }
            }
            Ok(())
        }
        .boxed()
    };
    if world.plan.has(Setting::AckOnDrop) {
        return flow.buffer_by_shard(3, |delivery| ack_on_drop(write(delivery)).boxed()).try_collect().await;
    }
    flow.buffer_by_shard(3, write).try_collect().await
}

/// Adds an item to a fold or a file, or rejects its record if it is bad. A panic comes after the change.
pub(super) fn add_to_fold(
    world: &World,
    delivery: &Delivery<Payload>,
    add: impl FnOnce(Item),
) -> Result<usize, Failure> {
    let item = delivery.payload().item;
    if world.is_bad_at(Site::Sink, &[item]) {
        world.oracle().ledger.rejected(&[item]);
        return Err(Failure::Bug);
    }
    add(item);
    world.may_panic(&[item]);
    // After a panic, the library tries each record in a fold that it discards (A15).
    note_acks(world.plan.panics.is_none().then_some(delivery));
    Ok(1)
}

pub(super) fn folds(
    world: &Arc<World>,
    flow: Flow,
    folding: Folding,
) -> BoxStream<'static, Result<Folded<Rows>, KinesisError>> {
    let world = Arc::clone(world);
    let add =
        move |(_, rows): &mut Rows, delivery: &Delivery<Payload>| add_to_fold(&world, delivery, |item| rows.push(item));
    let folds = flow.fold_by_shard(|first| (first.payload().item.record.stream, Vec::new()), add);
    folds.max_weight(folding.items).max_wait(millis(folding.wait)).boxed()
}

pub(super) async fn write_folds(world: &Arc<World>, flow: Flow, folding: Folding) -> Result<(), KinesisError> {
    let mut folds = folds(world, flow, folding);
    while let Some(Folded { value: (stream, rows), acks, position, .. }) = folds.try_next().await? {
        if !acks.is_superseded() {
            settle(world, acks, write_upto(world, stream, rows, position).await).await;
        }
    }
    Ok(())
}
