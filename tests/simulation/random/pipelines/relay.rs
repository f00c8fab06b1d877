//! A `PublishSink` as the sink, with a slow target, so that it holds a backlog when its leases move (P6).

use std::sync::{Arc, Mutex};

use futures::{SinkExt, TryStreamExt};
use kinesis_stream_seeds::Rng;
use tokio::time::Instant;

use super::{
    item::{Flow, Item, Payload, shards},
    oracle::Place,
    plan::Site,
    world::{Failure, World},
};
use crate::{
    Acker, Delivery, FailureKind, KinesisError, LeaseToken, Outgoing, PublishTo,
    client::kinesis::PutEntry,
    delivery::relayed::SourceLease,
    engine::state::lifecycle::CloseCause,
    simulation::model::{
        harness::millis,
        put_service::{Outcome, PutService},
    },
    util::mutex::lock,
};

/// How long after the end of its lease a record may be sent, in milliseconds.
const OVERLAP: u64 = 50;

/// The program and its target. Times are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Relaying {
    feeding: Feeding,
    keys: u64,
    round_trip: u64,
    delivery_timeout: u64,
    room: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Feeding {
    /// The first error ends the program, whose sink lives on.
    Forward,
    /// The program ignores errors.
    Feed,
    Send,
}

impl Relaying {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self {
            feeding: *rng.pick(&[Feeding::Forward, Feeding::Forward, Feeding::Feed, Feeding::Feed, Feeding::Send]),
            keys: *rng.pick(&[1, 2, 7]),
            round_trip: *rng.pick(&[20, 80, 600]),
            delivery_timeout: *rng.pick(&[2_000, 6_000, 120_000]),
            room: *rng.pick(&[64 << 10, 64 << 20]),
        }
    }

    /// The partition key of an item in the target. All shards have the same keys.
    pub(super) fn key_of(self, item: Item) -> u64 {
        item.hash(usize::MAX, self.keys)
    }
}

/// What the program has given to the sink. The payload of a record is its index here.
type Submissions = Arc<Mutex<Vec<Submission>>>;

struct Submission {
    item: Item,
    lease: LeaseToken,
    source: SourceLease,
}

impl Submission {
    /// Whether the record is left to the next owner. Other ends of a subscription may be those of a job.
    fn is_out_of_lease(&self) -> bool {
        let subscription = self.source.subscription().unwrap();
        !self.lease.is_held() && matches!(subscription.lifecycle.cause(), None | Some(CloseCause::Signal))
    }
}

fn target(world: Arc<World>, submissions: Submissions, round_trip: u64) -> Arc<PutService> {
    // The first of the requests in a row that had a record without a lease: when it came, and that lease.
    let mut trespass: Option<(Instant, (u64, u64))> = None;
    let answer = move |_, entries: &[PutEntry]| {
        let submissions = lock(&submissions);
        let index = |entry: &PutEntry| str::from_utf8(&entry.data).unwrap().parse::<usize>().unwrap();
        let sent: Vec<_> = entries.iter().map(|entry| &submissions[index(entry)]).collect();
        let late = sent.iter().find(|sent| sent.is_out_of_lease());
        match (late.map(|late| (late.item.record.shard, late.lease.epoch())), trespass) {
            (Some(lease), Some((since, known))) if lease == known => {
                if since.elapsed() > millis(OVERLAP) {
                    world.oracle().violate(format!("unleased: the records of {lease:?} are sent without their lease"));
                }
            }
            (lease, _) => trespass = lease.map(|lease| (Instant::now(), lease)),
        }
        store(&world, &sent.iter().map(|sent| sent.item).collect::<Vec<_>>())
    };
    PutService::with_shards(|_| "target".into(), millis(round_trip), answer)
}

fn store(world: &World, items: &[Item]) -> Outcome {
    match world.admit(&shards(items)) {
        Err(Failure::Refused) if world.fails(3) => return Outcome::Refused(FailureKind::Denied),
        Err(_) => return Outcome::Refused(FailureKind::Unreachable),
        Ok(()) => {}
    }
    if world.is_bad_at(Site::Sink, items) {
        // The publisher halves the request, and rejects the record that is refused alone.
        if items.len() == 1 {
            world.oracle().ledger.rejected(items);
        }
        return Outcome::Refused(FailureKind::Rejected);
    }
    world.collect_letters();
    if world.fails(30) {
        world.oracle().written(Place::Sink, items);
        return Outcome::Lost(FailureKind::Unreachable);
    }
    let mut throttled = Vec::new();
    for (at, item) in items.iter().enumerate() {
        if world.fails(15) {
            throttled.push((at, FailureKind::Throttled));
        } else {
            world.oracle().written(Place::Sink, &[*item]);
        }
    }
    Outcome::Fails(throttled)
}

pub(super) async fn write(world: &Arc<World>, flow: Flow, relaying: Relaying) -> Result<(), KinesisError> {
    let submissions = Submissions::default();
    let (_, publisher) = target(Arc::clone(world), Arc::clone(&submissions), relaying.round_trip).publisher();
    let to = PublishTo::new("target")
        .delivery_timeout(millis(relaying.delivery_timeout))
        .max_in_flight_bytes(relaying.room)
        .seeded(world.below(u64::MAX));
    let mut sink = publisher.sink(to)?;
    let mut outputs = flow.map_ok(|delivery: Delivery<Payload>| {
        let item = delivery.payload().item;
        world.oracle().ledger.relayed(item.record);
        let acker = Acker::from(delivery);
        let mut submissions = lock(&submissions);
        let record = Outgoing::new(relaying.key_of(item).to_string(), submissions.len().to_string());
        submissions.push(Submission { item, lease: acker.lease(), source: SourceLease::from_acker(&acker) });
        (record, acker)
    });
    if relaying.feeding == Feeding::Forward {
        return futures::StreamExt::forward(outputs, sink.sink_err_into()).await;
    }
    while let Some(output) = outputs.try_next().await? {
        _ = if relaying.feeding == Feeding::Send { sink.send(output).await } else { sink.feed(output).await };
    }
    Ok(sink.close().await?)
}
