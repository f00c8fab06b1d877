//! The head of a pipeline: the settings of a subscription, and what it yields.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use futures::{StreamExt, future::ready};

use super::{
    item::{Flow, Item, Payload, RecordId, STREAMS, generation},
    oracle::MAX_AGE,
    plan::{Letters, Setting, Sink},
    world::{Failure, STOP, World},
};
use crate::{
    DeadLetter, Delivery, ErrorClass, FanOut, KinesisError, KinesisPosition, KinesisStream, Subscription,
    archive::Archive,
    config::position_sink::OwnSink,
    error::chain::Chain,
    position::resume::{ResumeFrom, SinkKey},
    simulation::model::{
        harness::{millis, seconds},
        kinesis::EPOCH,
    },
    util::mutex::lock,
};

/// The settings of a subscription to one of the streams. Those that the plan leaves open differ from one to the next.
pub(super) fn settings(world: &Arc<World>, index: usize, archive: Option<&Archive>, own: &OwnSink) -> KinesisStream {
    let source = &world.plan.source;
    let mut stream = KinesisStream::new(STREAMS[index])
        .initial_position(KinesisPosition::horizon())
        .max_in_flight(source.max_in_flight)
        .retry_backoff(millis(200)..=seconds(4))
        .read_limit(if world.below(3) == 0 { 5 } else { 100 })
        .checkpoint_interval(if world.below(4) == 0 { seconds(20) } else { seconds(1) })
        .drain_timeout(if world.fails(3) { seconds(2) } else { seconds(20) });
    for setting in &source.options {
        stream = match setting {
            Setting::FanOut => stream.fan_out(FanOut::registered("pipelines")),
            Setting::Bounded => stream.stop_at(KinesisPosition::timestamp(EPOCH + i64::try_from(STOP).unwrap())),
            Setting::Aggregates => stream.deaggregate(),
            Setting::PauseOnOutage => stream.pause_on_outage(),
            Setting::AckOnDrop => stream.ack_on_drop(),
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
        Letters::Function => with_dead_letters(Arc::clone(world), index, stream),
        Letters::FilteredErrors | Letters::Errors => stream,
    };
    match archive {
        Some(archive) => archive.resume(stream),
        None if world.plan.resumes() => with_claims(Arc::clone(world), index, stream, own),
        None => stream,
    }
}

fn with_dead_letters(world: Arc<World>, index: usize, stream: KinesisStream) -> KinesisStream {
    stream.dead_letter_with(move |letter: DeadLetter| {
        let (world, record) = (Arc::clone(&world), RecordId::new(index, &letter.record().extended_sequence_number()));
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

fn with_claims(world: Arc<World>, index: usize, stream: KinesisStream, own: &OwnSink) -> KinesisStream {
    let is_own = matches!(world.plan.sink, Sink::Transactions(_));
    let claim = move |shard, epoch| {
        let world = Arc::clone(&world);
        async move { world.call(Vec::new(), move |world| Ok(world.table.claim((index, shard), epoch))).await }
    };
    if is_own {
        stream.resume_own(ResumeFrom::new(move |key: SinkKey, epoch| claim(key.shard, epoch)), own.clone())
    } else {
        stream.resume_from(claim)
    }
}

/// The items of a subscription, without the errors that a program tolerates.
pub(super) fn flow(world: &Arc<World>, index: usize, subscription: Subscription) -> Flow {
    let owner = subscription.stats().owner;
    let mut watch = Watch { world: Arc::clone(world), index, owner, held: BTreeMap::new() };
    let observe = move |result| match result {
        Ok(delivery) => ready(Some(Ok(watch.delivered(delivery)))),
        Err(error) => ready(watch.passes(&error).then_some(Err(error))),
    };
    subscription.tolerant().filter_map(observe).boxed()
}

/// Watches what one subscription yields.
struct Watch {
    world: Arc<World>,
    index: usize,
    owner: Arc<str>,
    /// The records that the pipeline may still hold, by generation.
    held: BTreeMap<(usize, u64), Vec<Weak<()>>>,
}

impl Watch {
    /// Names a delivery, and checks that the pipeline holds no more of its shard than a resequencer admits.
    fn delivered(&mut self, delivery: Delivery) -> Delivery<Payload> {
        let record = RecordId::new(self.index, &delivery.extended_sequence_number());
        if !self.world.plan.resumes() {
            lock(&self.world.obstructed).delivered(record, &self.owner, self.world.clock.millis());
        }
        let (mut oracle, payload) = (self.world.oracle(), Payload { item: Item::whole(record), held: Arc::new(()) });
        oracle.note(&format!(
            "{} gets {record:?}, epoch {}, attempt {}",
            self.owner,
            delivery.epoch(),
            delivery.attempt()
        ));
        let held = self.held.entry(generation(&delivery)).or_default();
        held.retain(|record| record.strong_count() > 0);
        held.push(Arc::downgrade(&payload.held));
        if held.len() > 2 * self.world.plan.source.max_in_flight {
            oracle.violate(format!("bound: the pipeline holds {} records with {record:?}", held.len()));
        }
        drop(oracle);
        delivery.map(|_| payload)
    }

    /// Whether an error goes on to the sink.
    fn passes(&self, error: &KinesisError) -> bool {
        if let KinesisError::AttemptsSpent { record, .. } = error {
            self.world.oracle().given_up(RecordId::new(self.index, &record.extended_sequence_number()));
            return self.world.plan.source.letters != Letters::FilteredErrors;
        }
        if error.class() != ErrorClass::Lasting && !self.world.plan.explains(error) {
            self.world.oracle().violate(format!("error: {}", Chain(error)));
        }
        self.world.oracle().note(&format!("{} yields: {error}", self.owner));
        true
    }
}
