//! The head of a pipeline: the settings of a subscription, and what it yields.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::{StreamExt, future::ready};

use super::{
    super::{attempts::DEFAULT_MAX_ATTEMPTS, outages::Checker},
    database::DrawnDatabase,
    item::{Flow, Item, Payload, RecordId, STREAMS, Unacked, generation},
    ledger::Subscriber,
    oracle::MAX_AGE,
    plan::{Initial, Letters, Obstruction, Setting, Sink, Weather},
    starts::AGO,
    world::{Failure, STOP, World},
};
use crate::{
    DeadLetter, Delivery, ErrorClass, FanOut, KinesisError, KinesisPosition, KinesisStream, Subscription,
    engine::state::lifecycle::Lifecycle,
    error::chain::ErrorChain,
    simulation::model::{
        harness::{millis, seconds},
        kinesis::EPOCH,
    },
    sinks::{archive::Archive, database::sink::DatabaseSink},
    util::mutex::lock,
};

/// Describes the next subscription of this process.
pub(super) fn subscriber(world: &World, owner: &Arc<str>) -> Arc<Subscriber> {
    let (source, has_dead_letters) = (&world.plan.source, has_dead_letters(world));
    Arc::new(Subscriber {
        owner: Arc::clone(owner),
        checker: Checker::new(has_check(world).then_some(source.check), &world.outages),
        max_attempts: source.max_attempts.or(has_dead_letters.then_some(DEFAULT_MAX_ATTEMPTS)),
        is_ending: AtomicBool::new(false),
    })
}

pub(super) fn has_check(world: &World) -> bool {
    !world.plan.source.avoids_check || has_dead_letters(world) && world.plan.needs_check()
}

fn has_dead_letters(world: &World) -> bool {
    !world.plan.source.needs_dead_letters() || world.faults_are_over.load(Ordering::Relaxed)
}

/// The settings of a subscription to one of the streams. Those that the plan leaves open differ from one to the next.
pub(super) fn settings(
    world: &Arc<World>,
    index: usize,
    archive: Option<&Archive>,
    database: &DatabaseSink<DrawnDatabase>,
) -> KinesisStream {
    let source = &world.plan.source;
    let reads_history = lock(&world.reads_history).contains(&index);
    let initial = match world.plan.starts.initial {
        Initial::Latest if !reads_history => Some(KinesisPosition::latest()),
        Initial::Ago if !reads_history => Some(KinesisPosition::ago(millis(AGO))),
        _ => None,
    };
    let mut stream = KinesisStream::reliable(STREAMS[index])
        .max_in_flight(source.max_in_flight)
        .retry_backoff(millis(200)..=seconds(4))
        .read_limit(if world.below(3) == 0 { 5 } else { 100 })
        // The smaller bound holds one page of 100 records, so a shard that pauses keeps the others waiting.
        .max_buffered_bytes(if world.below(3) == 0 { 32 << 10 } else { 64 << 20 })
        .checkpoint_interval(if world.below(4) == 0 { seconds(20) } else { seconds(1) })
        .drain_timeout(if world.fails(3) { seconds(2) } else { seconds(20) });
    if let Some(initial) = initial {
        stream = stream.initial_position(initial);
    }
    if world.plan.starts.adopts && !reads_history {
        stream = stream.adopt_checkpoints();
    }
    if world.below(5) > 0 {
        stream = stream.remember_acks();
    }
    for setting in &source.options {
        stream = match setting {
            Setting::FanOut => stream.fan_out(FanOut::registered("pipelines")),
            Setting::Bounded => stream.stop_at(KinesisPosition::timestamp(EPOCH + i64::try_from(STOP).unwrap())),
            Setting::RefuseAggregates if world.fails(2) => stream.refuse_aggregates(),
            Setting::Aggregates | Setting::RefuseAggregates | Setting::AckOnDrop => stream,
            Setting::YieldHandledErrors => stream.yield_handled_errors(),
            Setting::StopAfterRejections => stream.stop_after_rejections(20),
        };
    }
    if let Some(attempts) = source.max_attempts {
        stream = stream.max_attempts(attempts);
    }
    if let Some(too_old) = source.too_old {
        stream = stream.max_age(millis(MAX_AGE)).too_old(too_old);
    }
    stream = match source.letters {
        Letters::Stream => stream.dead_letter("dead"),
        _ if has_dead_letters(world) => with_dead_letters(Arc::clone(world), index, stream),
        _ => stream,
    };
    match archive {
        Some(archive) => archive.resume(stream),
        None if matches!(world.plan.sink, Sink::Transactions(_)) => database.resume(stream),
        None if world.plan.resumes() => with_claims(Arc::clone(world), index, stream),
        None => stream,
    }
}

fn with_dead_letters(world: Arc<World>, index: usize, stream: KinesisStream) -> KinesisStream {
    stream.dead_letter_with(move |letter: DeadLetter| {
        let (world, record) = (Arc::clone(&world), RecordId::new(index, &letter.record().extended_sequence_number()));
        world.oracle().check_blame(record, letter.reason());
        let write = move |world: &World| {
            world.oracle().given_up(record);
            Ok(())
        };
        async move {
            if lock(&world.obstructed).fails_letters() {
                return Err(Failure::Down);
            }
            world.call(Vec::new(), write).await
        }
    })
}

fn with_claims(world: Arc<World>, index: usize, stream: KinesisStream) -> KinesisStream {
    stream.resume_from(move |shard, epoch| {
        let world = Arc::clone(&world);
        async move { world.call(Vec::new(), move |world| Ok(world.table.claim((index, shard), epoch))).await }
    })
}

/// The items of a subscription, without the errors that a program tolerates.
pub(super) fn flow(world: &Arc<World>, index: usize, subscription: Subscription, subscriber: Arc<Subscriber>) -> Flow {
    let owner = Arc::clone(&subscriber.owner);
    let lifecycle = Arc::clone(&subscription.context().lifecycle);
    let (held, latest) = Default::default();
    let mut watch = Watch { world: Arc::clone(world), index, owner, subscriber, lifecycle, held, latest };
    let observe = move |result| {
        ready(match result {
            Ok(delivery) => Some(Ok(watch.delivered(delivery))),
            Err(error) => watch.passes(&error).then_some(Err(error)),
        })
    };
    subscription.filter_map(observe).boxed()
}

/// Lets `take_until` end some runs of `handle` and `process_chunks`, while there are faults. The flag says whether it
/// has.
pub(super) fn cut_off(world: &Arc<World>, source: Flow) -> (Flow, Arc<AtomicBool>) {
    let is_cut_off = Arc::new(AtomicBool::new(false));
    let may_be_cut_off = matches!(world.plan.sink, Sink::Handle { .. }) || world.plan.processes_chunks();
    if !may_be_cut_off || !world.fails(2) {
        return (source, is_cut_off);
    }
    let (world, flag) = (Arc::clone(world), Arc::clone(&is_cut_off));
    let stop = async move {
        tokio::time::sleep(millis(world.below(20_000))).await;
        if world.faults_are_over.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        world.oracle().note("`take_until` ends an input");
        flag.store(true, Ordering::Relaxed);
    };
    (source.take_until(stop).boxed(), is_cut_off)
}

/// Watches what one subscription yields.
struct Watch {
    world: Arc<World>,
    index: usize,
    owner: Arc<str>,
    subscriber: Arc<Subscriber>,
    lifecycle: Arc<Lifecycle>,
    /// The records that the pipeline may still hold, by generation.
    held: BTreeMap<(usize, u64), Vec<Weak<()>>>,
    /// The latest delivery of each record: its epoch, its generation, and its parts that are not acknowledged.
    latest: BTreeMap<RecordId, (u64, u64, Unacked)>,
}

impl Watch {
    /// Names a delivery, and checks that the pipeline holds no more of its shard than a resequencer admits.
    fn delivered(&mut self, delivery: Delivery) -> Delivery<Payload> {
        let record = RecordId::new(self.index, &delivery.extended_sequence_number());
        if !self.world.plan.resumes() || matches!(self.world.plan.obstruction, Some(Obstruction::Sink { .. })) {
            lock(&self.world.obstructed).delivered(record, &self.owner, self.world.clock.millis());
        }
        let payload = Payload { item: Item::whole(record), held: Arc::new(()), unacked: Unacked::one() };
        let violation = self.check_repeat(record, &delivery, &payload.unacked);
        let mut oracle = self.world.oracle();
        oracle.note(&format!(
            "{} gets {record:?}, epoch {}, attempt {}",
            self.owner,
            delivery.epoch(),
            delivery.attempt()
        ));
        if let Some(violation) = violation {
            oracle.violate(violation);
        }
        if !delivery.is_probe() {
            oracle.ledger.delivered(record, &delivery, &self.subscriber);
        }
        let held = self.held.entry(generation(&delivery)).or_default();
        held.retain(|record| record.strong_count() > 0);
        held.extend((!delivery.is_probe()).then(|| Arc::downgrade(&payload.held)));
        if held.len() > 2 * self.world.plan.source.max_in_flight {
            oracle.violate(format!("bound: the pipeline holds {} records with {record:?}", held.len()));
        }
        drop(oracle);
        delivery.map(|_| payload)
    }

    /// Says why this delivery must not happen, if the record has been acknowledged or has no attempt left.
    fn check_repeat(&mut self, record: RecordId, delivery: &Delivery, unacked: &Unacked) -> Option<String> {
        if delivery.is_probe() {
            let is_searching = self.world.oracle().ledger.has_suspect(self.index);
            return (!is_searching).then(|| format!("repeated: {record:?} is a probe, although nothing has crashed"));
        }
        if self.subscriber.max_attempts.is_some_and(|max| delivery.attempt() > max) {
            return Some(format!("too often: {record:?} is delivered for attempt {}", delivery.attempt()));
        }
        let (plan, now) = (&self.world.plan, generation(delivery).1);
        let (epoch, before, unacked) = self.latest.insert(record, (delivery.epoch(), now, unacked.clone()))?;
        // In calm weather, no lease moves or expires until the faults are over.
        let keeps_leases = plan.weather == Weather::Calm && !self.world.faults_are_over.load(Ordering::Relaxed);
        let is_same_read = (epoch, before) == (delivery.epoch(), now) || keeps_leases && !plan.may_rewind();
        (is_same_read && unacked.is_none())
            .then(|| format!("repeated: {record:?} was acknowledged under epoch {epoch}"))
    }

    /// Whether an error goes on to the sink.
    fn passes(&self, error: &KinesisError) -> bool {
        if let KinesisError::AttemptsSpent { record, reason, .. } = error {
            let (world, record) = (&self.world, RecordId::new(self.index, &record.extended_sequence_number()));
            world.oracle().check_blame(record, reason);
            // The record is still owed to the sink or to the dead letters, whatever becomes of its error.
            world.oracle().note(&format!("{} yields {record:?} in an error", self.owner));
            return world.plan.source.letters != Letters::FilteredErrors;
        }
        let is_requested = match error {
            KinesisError::AggregatedRecord { .. } => self.world.plan.has(Setting::RefuseAggregates),
            // A job that filters out its own outcome could not be judged by its result.
            _ if self.lifecycle.is_over() => false,
            _ => error.is_handled() && self.world.plan.has(Setting::YieldHandledErrors),
        };
        if is_requested {
            self.world.oracle().note(&format!("{} yields: {error}", self.owner));
            return self.world.fails(3);
        }
        if let KinesisError::Invalid { what: "initial_position", .. } = error {
            lock(&self.world.reads_history).insert(self.index);
        }
        self.world.note_lost_rows(self.index, error);
        if error.class() != ErrorClass::Lasting && !self.world.plan.explains(error) {
            self.world.oracle().violate(format!("error: {}", ErrorChain(error)));
        }
        self.world.oracle().note(&format!("{} yields: {error}", self.owner));
        true
    }
}
