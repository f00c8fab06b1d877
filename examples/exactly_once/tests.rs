//! What goes wrong without each part of the recipe. With `EXACTLY_ONCE_POSTGRES` the tests use that server, too.

use std::{env, sync::Arc, time::Duration};

use kinesis_stream::{MemoryLeaseStore, prelude::*};
use kinesis_stream_support::{Emulator, unique};

use crate::{
    SERVER_VARIABLE, postgres,
    sink::{Counts, Place, Sink, Statements},
    sqlite,
    worker::STREAM,
};

const NO_REPEAT: Counts = Counts { events: 4, distinct: 4 };
const TWO_REPEATS: Counts = Counts { events: 6, distinct: 4 };

/// A stream with four events in one shard, and the workers that read it one after another.
struct Workers {
    kinesis: Emulator,
    leases: MemoryLeaseStore,
    started: usize,
}

impl Workers {
    async fn new() -> Self {
        let kinesis = Emulator::start();
        kinesis.create_stream(STREAM, 1).await;
        for event in ["one", "two", "three", "four"] {
            kinesis.put(STREAM, "key", event).await;
        }
        Self { kinesis, leases: MemoryLeaseStore::new(), started: 0 }
    }

    /// Starts a worker, which claims the shard. Returns its next batches of two events. Then the worker is gone.
    async fn read(&mut self, sink: &Arc<Sink>, batches: usize) -> Vec<Batch> {
        self.started += 1;
        let broker = KinesisBroker::new().endpoint(self.kinesis.endpoint()).test_credentials();
        let broker = broker.owner_id(format!("worker-{}", self.started)).lease_store(self.leases.clone());
        let sink = Arc::clone(sink);
        let events =
            KinesisStream::new(STREAM).initial_position(KinesisPosition::horizon()).resume_from(move |shard, epoch| {
                let sink = Arc::clone(&sink);
                async move { sink.claim(&shard, epoch).await }
            });
        let events = broker.connect().await.unwrap().subscribe(events).await.unwrap();
        // On a busy machine, the default wait would end a batch after one event.
        let pairs = events.tolerant().batches(2).unwrap().max_wait(Duration::from_mins(1));
        pairs.take(batches).try_collect().await.unwrap()
    }
}

/// The sinks to test, each with the statements of its recipe after this change.
async fn sinks(change: fn(&mut Statements, bool)) -> Vec<(Arc<Sink>, Place)> {
    let mut places = vec![Place::new(None, &unique("exactly_once"))];
    places.extend(env::var(SERVER_VARIABLE).ok().map(|url| Place::new(Some(&url), &unique("exactly_once"))));
    let mut sinks = Vec::new();
    for place in places {
        let mut sink = Sink::open(&place).await.unwrap();
        match &mut sink {
            Sink::Postgres(postgres) => change(&mut postgres.statements, true),
            Sink::Sqlite(sqlite) => change(&mut sqlite.statements, false),
        }
        sinks.push((Arc::new(sink), place));
    }
    sinks
}

/// A worker is paused before its transaction, and another one takes the shard.
async fn overtaken(change: fn(&mut Statements, bool)) -> Vec<Counts> {
    let mut counts = Vec::new();
    for (sink, place) in sinks(change).await {
        let mut workers = Workers::new().await;
        let old = workers.read(&sink, 2).await;
        sink.write(&old[0]).await.unwrap();
        let new = workers.read(&sink, 1).await;
        // The old worker goes on. Whether its transaction takes effect is what the test is about.
        drop(sink.write(&old[1]).await);
        sink.write(&new[0]).await.unwrap();
        counts.push(sink.count().await.unwrap());
        place.remove().await.unwrap();
    }
    counts
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_was_overtaken_writes_nothing() {
    assert!(overtaken(|_, _| ()).await.into_iter().all(|counts| counts == NO_REPEAT));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_claim_events_are_repeated() {
    // The first transaction of the new worker stores its epoch, and that is too late.
    let counts = overtaken(|statements, is_postgres| {
        (statements.claim, statements.lock) = if is_postgres {
            (
                "INSERT INTO positions AS held (shard, epoch) VALUES ($1, 0 * $2::bigint)
                 ON CONFLICT (shard) DO UPDATE SET epoch = held.epoch RETURNING epoch, position",
                "SELECT position FROM positions WHERE shard = $1 AND epoch <= $2 FOR UPDATE",
            )
        } else {
            (
                "INSERT INTO positions (shard, epoch) VALUES (?1, 0 * ?2)
                 ON CONFLICT (shard) DO UPDATE SET epoch = epoch RETURNING epoch, position",
                "SELECT position FROM positions WHERE shard = ?1 AND epoch <= ?2",
            )
        };
    });
    assert!(counts.await.into_iter().all(|counts| counts == TWO_REPEATS));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_epoch_check_events_are_repeated() {
    let counts = overtaken(|statements, is_postgres| {
        statements.lock = if is_postgres {
            "SELECT position FROM positions WHERE shard = $1 AND $2::bigint > 0 FOR UPDATE"
        } else {
            "SELECT position FROM positions WHERE shard = ?1 AND ?2 > 0"
        };
    });
    assert!(counts.await.into_iter().all(|counts| counts == TWO_REPEATS));
}

/// A worker dies between writing events and writing the position.
async fn killed_halfway(change: fn(&mut Statements, bool)) -> Vec<Counts> {
    let dies = |statements: &mut Statements, _| statements.advance = "this is no statement";
    let mut counts = Vec::new();
    for (sink, place) in sinks(change).await {
        let mut workers = Workers::new().await;
        let old = workers.read(&sink, 1).await;
        let mut dying = Sink::open(&place).await.unwrap();
        match (&mut dying, &*sink) {
            (Sink::Postgres(dying), Sink::Postgres(sink)) => dying.statements = sink.statements,
            (Sink::Sqlite(dying), Sink::Sqlite(sink)) => dying.statements = sink.statements,
            _ => unreachable!("both are at one place"),
        }
        match &mut dying {
            Sink::Postgres(postgres) => dies(&mut postgres.statements, true),
            Sink::Sqlite(sqlite) => dies(&mut sqlite.statements, false),
        }
        dying.write(&old[0]).await.unwrap_err();
        drop(dying);
        for batch in workers.read(&sink, 2).await {
            sink.write(&batch).await.unwrap();
        }
        counts.push(sink.count().await.unwrap());
        place.remove().await.unwrap();
    }
    counts
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_dies_halfway_leaves_nothing_behind() {
    assert!(killed_halfway(|_, _| ()).await.into_iter().all(|counts| counts == NO_REPEAT));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_transaction_events_are_repeated() {
    let counts = killed_halfway(|statements, _| (statements.begin, statements.commit) = ("", ""));
    assert!(counts.await.into_iter().all(|counts| counts == TWO_REPEATS));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_without_a_position_is_written_and_fenced() {
    for (sink, place) in sinks(|_, _| ()).await {
        let mut workers = Workers::new().await;
        let events = workers.read(&sink, 1).await.remove(0);
        let parts = events.into_iter().flat_map(|event| event.split(|text| [text.slice(..1), text.slice(1..)]));
        let (initials, rests): (Batch, Batch) = parts.partition(|part| part.payload().len() == 1);
        assert_eq!(initials.sink_positions(), []);
        sink.write(&initials).await.unwrap();
        assert!(sink.rows().await.unwrap()[0].ends_with("position none"));
        workers.read(&sink, 1).await;
        assert_eq!(rests.sink_positions(), []);
        sink.write(&rests).await.unwrap_err();
        assert_eq!(sink.count().await.unwrap(), Counts { events: 2, distinct: 2 });
        place.remove().await.unwrap();
    }
}

#[test]
fn both_recipes_have_the_same_parts() {
    for statements in [postgres::STATEMENTS, sqlite::STATEMENTS] {
        assert!(statements.claim.contains("ON CONFLICT") && statements.lock.contains("epoch"));
    }
}
