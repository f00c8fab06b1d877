//! What goes wrong without each part of the recipe.

use std::{sync::Arc, time::Duration};

use kinesis_stream::{MemoryLeaseStore, prelude::*};
use kinesis_stream_support::{Emulator, programs::Tables};

use crate::{
    sqlite::{Sqlite, Statements},
    worker::STREAM,
};

const NO_REPEAT: [&str; 4] = ["one", "two", "three", "four"];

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
        for event in NO_REPEAT {
            kinesis.put(STREAM, "key", event).await;
        }
        Self { kinesis, leases: MemoryLeaseStore::new(), started: 0 }
    }

    /// Starts a worker, which claims the shard. Returns its next batches of two events. Then the worker is gone.
    async fn read(&mut self, sink: &Arc<Sqlite>, batches: usize) -> Vec<Batch> {
        self.started += 1;
        let broker = KinesisBroker::new().endpoint(self.kinesis.endpoint()).test_credentials();
        let broker = broker.owner_id(format!("worker-{}", self.started)).lease_store(self.leases.clone());
        let sink = Arc::clone(sink);
        let events = KinesisStream::new(STREAM)
            .initial_position(KinesisPosition::horizon())
            .resume_from(move |shard, epoch| future::ready(sink.claim(&shard, epoch)));
        let events = broker.connect().await.unwrap().subscribe(events).await.unwrap();
        // On a busy machine, the default wait would end a batch after one event.
        let pairs = events.tolerant().batches(2).unwrap().max_wait(Duration::from_mins(1));
        pairs.take(batches).try_collect().await.unwrap()
    }
}

/// A sink with the statements of the recipe after this change.
fn open(tables: &Tables, change: impl FnOnce(&mut Statements)) -> Arc<Sqlite> {
    let mut sink = Sqlite::open(&tables.database).unwrap();
    change(&mut sink.statements);
    Arc::new(sink)
}

/// The events in the file, which is then removed.
async fn events(tables: Tables) -> Vec<String> {
    let events = tables.events().await.unwrap();
    tables.remove().await.unwrap();
    events
}

/// A worker is paused before its transaction, and another one takes the shard.
async fn overtaken(change: fn(&mut Statements)) -> Vec<String> {
    let (tables, mut workers) = (Tables::new(None), Workers::new().await);
    let sink = open(&tables, change);
    let old = workers.read(&sink, 2).await;
    sink.write(&old[0]).unwrap();
    let new = workers.read(&sink, 1).await;
    // The old worker goes on. Whether its transaction takes effect is what the test is about.
    drop(sink.write(&old[1]));
    sink.write(&new[0]).unwrap();
    events(tables).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_was_overtaken_writes_nothing() {
    assert_eq!(overtaken(|_| ()).await, NO_REPEAT);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_claim_events_are_repeated() {
    // The first transaction of the new worker stores its epoch, and that is too late.
    let events = overtaken(|statements| {
        statements.claim = "INSERT INTO positions (shard, epoch) VALUES (?1, 0 * ?2)
                            ON CONFLICT (shard) DO UPDATE SET epoch = epoch RETURNING epoch, position";
        statements.lock = "SELECT position FROM positions WHERE shard = ?1 AND epoch <= ?2";
    });
    assert_eq!(events.await, ["one", "two", "three", "four", "three", "four"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_epoch_check_events_are_repeated() {
    let events = overtaken(|statements| statements.lock = "SELECT position FROM positions WHERE shard = ?1 AND ?2 > 0");
    assert_eq!(events.await, ["one", "two", "three", "four", "three", "four"]);
}

/// A worker dies between writing events and writing the position.
async fn killed_halfway(change: fn(&mut Statements)) -> Vec<String> {
    let (tables, mut workers) = (Tables::new(None), Workers::new().await);
    let sink = open(&tables, change);
    let old = workers.read(&sink, 1).await;
    let dies = |dying: &mut Statements| *dying = Statements { advance: "this is no statement", ..sink.statements };
    open(&tables, dies).write(&old[0]).unwrap_err();
    for batch in workers.read(&sink, 2).await {
        sink.write(&batch).unwrap();
    }
    events(tables).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_dies_halfway_leaves_nothing_behind() {
    assert_eq!(killed_halfway(|_| ()).await, NO_REPEAT);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_transaction_events_are_repeated() {
    let events = killed_halfway(|statements| (statements.begin, statements.commit) = ("", ""));
    assert_eq!(events.await, ["one", "two", "one", "two", "three", "four"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_without_a_position_is_written_and_fenced() {
    let (tables, mut workers) = (Tables::new(None), Workers::new().await);
    let sink = open(&tables, |_| ());
    let batch = workers.read(&sink, 1).await.remove(0);
    let parts = batch.into_iter().flat_map(|event| event.split(|text| [text.slice(..1), text.slice(1..)]));
    let (initials, rests): (Batch, Batch) = parts.partition(|part| part.payload().len() == 1);
    assert_eq!(initials.sink_positions(), []);
    sink.write(&initials).unwrap();
    assert!(tables.positions().await.unwrap()[0].ends_with("position none"));
    workers.read(&sink, 1).await;
    assert_eq!(rests.sink_positions(), []);
    sink.write(&rests).unwrap_err();
    assert_eq!(events(tables).await, ["o", "t"]);
}
