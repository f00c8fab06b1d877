//! The calls that acknowledge by dropping. Their scopes are nested, spawned or cancelled. Most errors are swallowed.

use std::sync::Arc;

use futures::{FutureExt, StreamExt, TryStreamExt, future::ready};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{
    item::{Flow, Payload, items, note_acks},
    oracle::Place,
    plan::{Setting, Site},
    world::{Failure, World},
};
use crate::{
    AckSet, Acker, Batch, Delivery, HandlerError, KinesisError, ack_on_drop,
    simulation::model::harness::{in_drop_scope, millis},
};

pub(super) fn is_drawn(world: &World) -> bool {
    world.plan.has(Setting::AckOnDrop) && world.below(4) > 0
}

/// Like [`write`], but once in `odds` times a `?` ends the program first.
pub(super) async fn write_or_end(
    world: &Arc<World>,
    odds: u64,
    deliveries: Vec<Delivery<Payload>>,
) -> Result<(), KinesisError> {
    let check = async move {
        world.may_return_early(odds, &items(&deliveries)).inspect_err(|_| world.oracle().blame(&items(&deliveries)))?;
        Ok::<_, KinesisError>(deliveries)
    };
    write(world, Place::Sink, ack_on_drop(check).await?).await;
    Ok(())
}

/// Writes the deliveries in a scope, and goes on whatever becomes of that.
pub(super) async fn write(world: &Arc<World>, place: Place, deliveries: Vec<Delivery<Payload>>) {
    let rows = items(&deliveries);
    let scope = ack_on_drop(insert(Arc::clone(world), place, deliveries)).map(drop).boxed();
    let way = world.below(3);
    let call = async move {
        match way {
            0 => scope.await,
            1 => in_drop_scope(scope).await,
            _ => AbortOnDropHandle::new(tokio::spawn(scope)).await.unwrap(),
        }
    };
    if !world.fails(25) {
        return call.await;
    }
    // The scope around the timeout succeeds, and must not take what the cancelled one holds.
    if in_drop_scope(timeout(millis(world.below(20)), call)).await.is_err() {
        world.oracle().note(&format!("the scope of {rows:?} is cancelled"));
        // `insert` blames the rows as well, but only once it has been polled.
        world.oracle().blame(&rows);
    }
}

async fn insert(world: Arc<World>, place: Place, deliveries: Vec<Delivery<Payload>>) -> anyhow::Result<()> {
    let site = if let Place::Tee(at) = place { Site::Step(at) } else { Site::Sink };
    match world.insert(place, items(&deliveries)).await {
        Ok(()) => note_acks(&deliveries),
        Err(failure) if world.declares(failure) => return Err(HandlerError::unavailable(failure).into()),
        Err(failure) => {
            world.oracle().failed(site, &deliveries);
            return Err(failure.into());
        }
    }
    match world.below(3) {
        0 => drop(deliveries),
        1 => drop(Batch::from_iter(deliveries)),
        _ => drop(deliveries.into_iter().map(Acker::from).collect::<Vec<_>>()),
    }
    Ok(())
}

pub(super) async fn settle_set(acks: AckSet, written: Result<(), Failure>) {
    let settle = async move {
        drop(acks);
        written
    };
    _ = ack_on_drop(settle).await;
}

/// Drops the items that the filter with this index leaves out, each in a scope that holds it for a while.
pub(super) fn filter(world: Arc<World>, flow: Flow, at: usize) -> Flow {
    let keep = move |delivery: Delivery<Payload>| {
        let pause = millis(world.below(10));
        ack_on_drop(async move {
            if delivery.payload().item.is_kept(at) {
                return Ok(Some(delivery));
            }
            note_acks([&delivery]);
            drop(delivery);
            sleep(pause).await;
            Ok::<_, KinesisError>(None)
        })
    };
    flow.map_ok(keep).try_buffered(4).try_filter_map(|kept| ready(Ok(kept))).boxed()
}
