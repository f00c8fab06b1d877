//! The steps between the source and the sink.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
};

use futures::{
    FutureExt, StreamExt, TryStreamExt,
    channel::mpsc,
    future::{BoxFuture, ready},
    stream,
};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

use super::{
    item::{Flow, Item, Payload, generation, items, note_acks},
    lockstep::in_lockstep,
    oracle::Place,
    plan::{Batching, GroupBy, Queue, Setting, Site, Step, Verdict},
    scopes,
    world::{Failure, World},
};
use crate::{
    AckSet, Batches, ChunkStreamExt, Delivery, DeliveryStreamExt, HandlerError, KinesisError,
    simulation::model::harness::millis,
};

/// Puts the step with this index behind a flow.
pub(super) fn apply(world: &Arc<World>, flow: Flow, at: usize) -> Flow {
    let world = Arc::clone(world);
    let (is_parallel, site) = (world.plan.parallel[at], Site::Step(at));
    match world.plan.steps[at] {
        Step::Split(most) => {
            let split = move |whole: &Payload| {
                world.may_panic_at(site, whole.item);
                let parts: Vec<_> = whole.item.parts(at, most).map(|item| Payload { item, ..whole.clone() }).collect();
                whole.unacked.split(parts.len());
                Ok::<_, Infallible>(parts)
            };
            let parts = flow.split_each(split);
            if is_parallel { parts.parallel().threads(1 + at).boxed() } else { parts.boxed() }
        }
        Step::Filter if world.plan.filters_in_scopes() => scopes::filter(world, flow, at),
        Step::Filter => {
            let keeps = move |delivery: &Delivery<Payload>| {
                world.may_panic_at(site, delivery.payload().item);
                let is_kept = delivery.payload().item.is_kept(at);
                note_acks((!is_kept).then_some(delivery));
                is_kept
            };
            flow.filter_acking(keeps).boxed()
        }
        Step::Decode(odds) => {
            let decode = move |payload: &Payload| {
                world.may_panic(&[payload.item]);
                if !world.fails(odds) && !world.is_bad_at(site, &[payload.item]) {
                    return Ok(payload.clone());
                }
                world.oracle().ledger.rejected(&[payload.item]);
                Err("malformed")
            };
            let decoded = flow.decode_each(decode);
            if is_parallel { decoded.parallel().threads(1 + at).boxed() } else { decoded.boxed() }
        }
        Step::Unordered { n, slow } => {
            let of_errors = Arc::clone(&world);
            let may_fail = move |delivery: Delivery<Payload>| {
                of_errors.may_return_early(200, &items([&delivery]))?;
                Ok(delivery)
            };
            let looked_up = flow.map(move |result| delay(Arc::clone(&world), slow, result)).buffer_unordered(n);
            looked_up.map(move |result| result.and_then(&may_fail)).boxed()
        }
        Step::Buffered { n, slow } => {
            flow.map(move |result| delay(Arc::clone(&world), slow, result)).buffered(n).boxed()
        }
        Step::BufferBy { queue, n, fails } => buffer_by(world, flow, site, (queue, n), fails),
        Step::Retrying { n, slow, odds } => retrying(world, flow, at, (n, slow), odds),
        Step::Chunks(n) if world.needs_traffic() => flow.chunks(n).flat_map(stream::iter).boxed(),
        Step::Chunks(n) | Step::ChunksTimeout(n) => flow.chunks_timeout(n, millis(400)).flat_map(stream::iter).boxed(),
        Step::Batches(batching) => batches(&world, flow, batching)
            .map_ok(|batch| stream::iter(batch).map(Ok::<_, KinesisError>))
            .try_flatten()
            .boxed(),
        Step::Resequence => resequence(world, flow),
        Step::Fail(verdict, odds) => {
            flow.try_filter_map(move |delivery| ready(Ok(fail(&world, site, delivery, verdict, odds)))).boxed()
        }
        Step::Tee(within) => {
            tee(flow, move |part| drop(tokio::spawn(write_part(Arc::clone(&world), at, within, part))))
        }
        Step::TeeToSet(period) => {
            let (sender, parts) = mpsc::unbounded();
            drop(tokio::spawn(write_sets(world, at, period, parts)));
            tee(flow, move |part| sender.unbounded_send(part).unwrap())
        }
        Step::Channel(capacity) => {
            let (sender, receiver) = mpsc::channel(capacity);
            drop(tokio::spawn(in_lockstep(world.plan.uses_blocking_pool(), flow.map(Ok).forward(sender).boxed())));
            receiver.boxed()
        }
    }
}

/// The weight of an item in a batch.
pub(super) fn weight(item: Item) -> usize {
    1 + usize::try_from(item.hash(10, 3)).unwrap()
}

pub(super) fn batches(world: &Arc<World>, flow: Flow, batching: Batching) -> Batches<Flow, Payload, KinesisError> {
    let mut batches = flow.batches(batching.size).unwrap();
    if let Some(limit) = batching.max_weight {
        let world = Arc::clone(world);
        batches = batches.max_weight(limit, move |delivery| {
            world.may_panic(&items([delivery]));
            weight(delivery.payload().item)
        });
    }
    match batching.group_by {
        Some(GroupBy::Record) => {
            batches.group_by(3, |delivery| Item::whole(delivery.payload().item.record).hash(11, 2))
        }
        Some(GroupBy::Part) => batches.group_by(3, |delivery| delivery.payload().item.hash(11, 4)),
        None => batches,
    }
}

fn delay<T: Send + 'static>(world: Arc<World>, slow: u64, value: T) -> BoxFuture<'static, T> {
    async move {
        world.dawdle(slow).await;
        value
    }
    .boxed()
}

/// Passes a delivery on, or settles it: once in `odds` times, and if it is bad.
fn fail(
    world: &World,
    site: Site,
    delivery: Delivery<Payload>,
    verdict: Verdict,
    odds: u64,
) -> Option<Delivery<Payload>> {
    if !world.fails(odds) && !world.is_bad_at(site, &items([&delivery])) {
        return Some(delivery);
    }
    give_back(world, site, delivery, verdict);
    None
}

pub(super) fn give_back(world: &World, site: Site, delivery: Delivery<Payload>, verdict: Verdict) {
    world.oracle().note(&format!("a step settles {:?}: {verdict:?}", delivery.payload().item));
    match verdict {
        Verdict::Nack => world.oracle().failed(site, [&delivery]),
        Verdict::Drop => world.oracle().dropped(site, &delivery),
        Verdict::Reject => world.oracle().ledger.rejected(&items([&delivery])),
        Verdict::NackAfter | Verdict::Unavailable => {}
    }
    match verdict {
        Verdict::Nack => delivery.nack(),
        Verdict::NackAfter => delivery.nack_after(millis(world.below(5_000))),
        Verdict::Unavailable => delivery.unavailable("the lookup is down"),
        Verdict::Drop => drop(delivery),
        Verdict::Reject => delivery.reject("malformed"),
    }
}

fn buffer_by(world: Arc<World>, flow: Flow, site: Site, (queue, n): (Queue, usize), fails: bool) -> Flow {
    let of_keys = Arc::clone(&world);
    let key = move |delivery: &Delivery<Payload>| {
        of_keys.may_panic(&items([delivery]));
        delivery.payload().item.hash(12, 4)
    };
    let look_up = move |delivery: Delivery<Payload>| {
        let world = Arc::clone(&world);
        async move {
            world.dawdle(1_000).await;
            world.may_panic(&items([&delivery]));
            Ok::<_, KinesisError>(if fails { fail(&world, site, delivery, Verdict::Nack, 15) } else { Some(delivery) })
        }
        .boxed()
    };
    let results = match queue {
        Queue::Item => flow.buffer_by(n, key, look_up),
        Queue::Key => flow.buffer_by_key(n, look_up),
        Queue::Shard => flow.buffer_by_shard(n, look_up),
    };
    results.try_filter_map(|passed| ready(Ok(passed))).boxed()
}

fn retrying(world: Arc<World>, flow: Flow, at: usize, (n, slow): (usize, u64), odds: u64) -> Flow {
    let (is_parallel, site) = (world.plan.parallel[at], Site::Step(at));
    let slots = Arc::new(Semaphore::new(n));
    let look_up = async move |delivery: &Delivery<Payload>| {
        let (_slot, item) = (take_slot(&world, &slots), delivery.payload().item);
        if world.skips(site, item) {
            return Ok(delivery.payload().clone());
        }
        world.check_limit()?;
        world.unless_timed_out(vec![item], world.dawdle(slow)).await;
        world.may_panic(&[item]);
        let error: anyhow::Error = if world.plan.looks_up_in_sink && world.is_down() {
            Failure::Down.into()
        } else if world.is_bad_at(site, &[item]) {
            anyhow::anyhow!("the lookup has no such key")
        } else if !world.fails(odds) {
            world.cache(item);
            return Ok(delivery.payload().clone());
        } else if world.fails(6) {
            return Err(verdict_of_lookup(&world, item).into());
        } else {
            anyhow::anyhow!("the lookup is busy")
        };
        world.oracle().note(&format!("the lookup of {item:?} fails: {error}"));
        world.oracle().failed(site, [delivery]);
        Err(error)
    };
    let looked_up = flow.map_retrying(n, look_up);
    if is_parallel { looked_up.parallel().boxed() } else { looked_up.boxed() }
}

/// An answer of a lookup that uses no attempt.
fn verdict_of_lookup(world: &World, item: Item) -> HandlerError {
    let error = if world.below(2) == 0 {
        world.oracle().ledger.rejected(&[item]);
        HandlerError::reject("malformed")
    } else {
        HandlerError::unavailable("the lookup is down")
    };
    world.oracle().note(&format!("the lookup of {item:?} fails: {error}"));
    error
}

/// Checks that no more calls run at once than there are slots.
pub(super) fn take_slot<'a>(world: &World, slots: &'a Semaphore) -> Option<SemaphorePermit<'a>> {
    slots.try_acquire().inspect_err(|_| world.oracle().violate("bound: too many calls run at once".into())).ok()
}

/// Resequences, and checks that the records of a generation first pass in the order of their shard.
fn resequence(world: Arc<World>, flow: Flow) -> Flow {
    let mut passed = BTreeMap::<_, BTreeSet<_>>::new();
    let check = move |delivery: &Delivery<Payload>| {
        // A probe may have first passed under an earlier lease.
        if delivery.is_probe() {
            return;
        }
        let (record, passed) = (delivery.payload().item.record, passed.entry(generation(delivery)).or_default());
        if passed.insert(record) && passed.last() != Some(&record) && delivery.lease().is_held() {
            world.oracle().violate(format!("disorder: {record:?} passes `resequence` after {:?}", passed.last()));
        }
    };
    flow.resequence().inspect_ok(check).boxed()
}

/// Makes two parts of each delivery, and hands the second one to `aside`.
fn tee(flow: Flow, aside: impl Fn(Delivery<Payload>) + Send + 'static) -> Flow {
    let split = move |delivery: Delivery<Payload>| {
        delivery.payload().unacked.split(2);
        let mut parts = delivery.split(|payload| [payload.clone(), payload]);
        aside(parts.remove(1));
        parts.remove(0)
    };
    flow.map_ok(split).boxed()
}

async fn write_part(world: Arc<World>, at: usize, within: u64, part: Delivery<Payload>) {
    world.dawdle(within).await;
    if world.plan.has(Setting::AckOnDrop) {
        return scopes::write(&world, Place::Tee(at), vec![part]).await;
    }
    match world.insert(Place::Tee(at), items([&part])).await {
        Ok(()) => {
            note_acks([&part]);
            part.ack();
        }
        Err(failure) => {
            world.oracle().note(&format!("the second sink gives {:?} back", part.payload().item));
            world.oracle().failed(Site::Step(at), [&part]);
            part.nack_because(failure);
        }
    }
}

async fn write_sets(world: Arc<World>, at: usize, period: u64, parts: mpsc::UnboundedReceiver<Delivery<Payload>>) {
    let mut parts = parts.filter_map(|part| ready(admit_to_set(&world, Site::Step(at), part)));
    while let Some(first) = parts.next().await {
        let (due, mut rows, mut acks) = (Instant::now() + millis(period), items([&first]), AckSet::from_iter([first]));
        while let Ok(Some(part)) = timeout_at(due, parts.next()).await {
            rows.push(part.payload().item);
            acks.insert(part);
        }
        if world.fails(5) {
            world.oracle().note(&format!("the second sink gives the set {rows:?} back"));
            acks.nack();
        } else {
            world.oracle().written(Place::Tee(at), &rows);
            acks.ack();
        }
    }
}

/// Nacks a bad record, because a set that failed for it would be read again without end (A10).
pub(super) fn admit_to_set(world: &World, site: Site, delivery: Delivery<Payload>) -> Option<Delivery<Payload>> {
    if world.is_bad_at(site, &items([&delivery])) {
        give_back(world, site, delivery, Verdict::Nack);
        return None;
    }
    note_acks([&delivery]);
    Some(delivery)
}
