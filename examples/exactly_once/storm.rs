//! One storm: events are published while workers are killed and paused and the stream is resharded. Then the database
//! counts.

use std::time::Duration;

use kinesis_stream::{Lease, LeaseStore, prelude::*};
use kinesis_stream_support::{DynamoDb, Emulator, Rng};
use tokio::{
    join,
    time::{Instant, sleep},
};

use crate::{
    Failure, chaos,
    fleet::Fleet,
    sink::{Counts, Place, Sink},
    worker::{STREAM, leases},
};

const WORKERS: usize = 3;
const SHARDS: u32 = 3;
const KEYS: u64 = 40;

/// After the storm, events are lost if none arrives for this long. Two claims that time out may come first, each after
/// half a minute.
const PATIENCE: Duration = Duration::from_secs(90);

/// Plays a storm, and says what it did. An error if an event is lost or repeated.
pub(crate) async fn play(place: &Place, mut rng: Rng, actions: u32) -> Result<String, Failure> {
    let (kinesis, sink) = (Emulator::start(), Sink::create(place).await?);
    let dynamodb = (!place.is_postgres()).then(DynamoDb::start);
    let dynamodb_url = dynamodb.as_ref().map(DynamoDb::endpoint);
    kinesis.create_stream(STREAM, SHARDS).await;
    let servers = ["worker", "--kinesis", &kinesis.endpoint()].map(String::from).into_iter();
    let servers = servers.chain(dynamodb_url.iter().map(|url| format!("--dynamodb={url}")));
    let database = ["--database", &place.database, "--schema", &place.schema].map(String::from);
    let mut fleet = Fleet::start(servers.chain(database).collect(), WORKERS)?;
    let mut keys = Rng(rng.below(u64::MAX));
    let publish = async |number| {
        kinesis.put(STREAM, &format!("key {}", keys.below(KEYS)), format!("event {number}")).await;
        sleep(Duration::from_millis(keys.below(6))).await;
    };
    let upset = match &sink {
        Sink::Postgres(postgres) => postgres.upset(Rng(rng.below(u64::MAX))).left_future(),
        Sink::Sqlite(_) => future::ok(false).right_future(),
    };
    let (outcome, was_upset) = join!(chaos::run(&kinesis, &mut fleet, rng, actions, publish), upset);
    let (outcome, upset) = (outcome?, if was_upset? { ", a new password and a crash of the server" } else { "" });
    let (expected, outcome) = (i64::try_from(outcome.published)?, format!("{outcome}{upset}"));
    let (mut arrived, mut since) = (0, Instant::now());
    while arrived < expected && since.elapsed() < PATIENCE {
        fleet.wait(Duration::from_millis(100)).await?;
        let now = sink.count().await?.distinct;
        if now > arrived {
            (arrived, since) = (now, Instant::now());
        }
    }
    // A repeated event would come now: a paused worker goes on, and leases expire.
    fleet.wait(Duration::from_secs(3)).await?;
    match sink.count().await? {
        Counts { events, distinct } if events == expected && distinct == expected => Ok(outcome),
        Counts { events, distinct } => {
            let state = state(&sink, &leases(place, dynamodb_url.as_deref())?).await?;
            Err(format!("{outcome}, but the database has {events} events, {distinct} of them distinct\n{state}").into())
        }
    }
}

/// What the database and the lease table know of each shard. It shows where events are missing.
async fn state(sink: &Sink, leases: &dyn LeaseStore) -> Result<String, Failure> {
    let mut lines = sink.rows().await?;
    for Lease { key, epoch, owner, checkpoint, .. } in leases.leases("default", STREAM).await? {
        lines.push(format!("{} lease epoch {epoch} owner {owner:?} checkpoint {checkpoint:?}", key.shard));
    }
    lines.sort();
    Ok(lines.join("\n"))
}
