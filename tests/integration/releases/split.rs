//! Each kind of sink resumes where 0.1.4 left it, after a split. `postgres/format.rs` has the same for PostgreSQL.

use std::{collections::BTreeMap, convert::Infallible, fs, future::ready, sync::Arc, time::Duration};

use kinesis_stream::{
    DatabaseFault, DatabaseSink, EmbeddedLeaseStore, LeaseStore, MemoryLeaseStore, SinkClaim, SinkDatabase, SinkKey,
    SinkPosition, payload, prelude::*,
};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::timeout,
};

use super::{
    PATIENCE, STREAM,
    fixed_stream::{self, Shards},
    items, json, shard,
    sinks::{RecordId, archived, delivered},
    stored_as_text, table, unpacked,
};

pub(crate) const RELEASE: &str = "c217853";

/// The epoch and the position of each shard in a sink of the user.
type Positions = BTreeMap<String, (u64, Option<SinkPosition>)>;

/// The records of the six shards from these on.
fn from(first: [u64; 6]) -> Vec<RecordId> {
    let last = [7, 7, 7, 4, 7, 7];
    (0..6).flat_map(|shard| (first[shard]..=last[shard]).map(move |record| (shard, record))).collect()
}

/// The records that the sinks of the fixtures lack. The README of the fixtures says why.
pub(crate) fn missing() -> Vec<RecordId> {
    from([7, 7, 2, 5, 7, 5])
}

/// A start of a consumer with a `resume_from` of its own.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Start {
    Own,
    Tentative,
    /// A tentative checkpoint yields to this initial position, and any other checkpoint would not.
    TentativeAtHorizon,
}

impl Start {
    pub(crate) const ALL: [Self; 3] = [Self::Own, Self::Tentative, Self::TentativeAtHorizon];

    /// Checks what is delivered with the leases from this file.
    pub(crate) async fn check(self, store: impl LeaseStore, file: &str) {
        let stream = fixed_stream::job();
        let (stream, expected) = match self {
            Self::Own => (stream.consumer("own"), missing()),
            Self::Tentative => (stream.consumer("tentative"), from([2, 2, 2, 2, 5, 5])),
            Self::TentativeAtHorizon => {
                (stream.consumer("tentative").initial_position(KinesisPosition::horizon()), from([1, 1, 1, 1, 5, 5]))
            }
        };
        let positions = match self {
            Self::Own => json::<BTreeMap<String, Positions>>(RELEASE, "sink-positions.json").remove(file).unwrap(),
            Self::Tentative | Self::TentativeAtHorizon => Positions::new(),
        };
        let stream = stream.resume_from(move |shard, epoch| {
            let (stored, position) = positions.get(shard.as_str()).cloned().unwrap_or_default();
            ready(Ok::<_, Infallible>(SinkClaim::new(epoch.max(stored), position)))
        });
        let (_server, broker) = fixed_stream::start(Shards::Split, store).await;
        assert_eq!(delivered(broker, stream).await, expected, "{self:?}");
    }
}

// Z1
#[tokio::test]
async fn the_marks_in_a_lease_file_resume_sinks_of_the_user() {
    for start in Start::ALL {
        let copy = unpacked(RELEASE, "leases.redb.gz");
        start.check(EmbeddedLeaseStore::open(&copy).unwrap(), "leases.redb.gz").await;
        fs::remove_file(copy).unwrap();
    }
}

// Z1
#[tokio::test]
async fn the_marks_in_a_lease_table_resume_sinks_of_the_user() {
    for start in Start::ALL {
        let (_server, store) = table(items(RELEASE)).await;
        start.check(store, "dynamodb.json").await;
    }
}

// Z1
#[tokio::test]
async fn an_archive_resumes_without_a_lease_store() {
    assert_eq!(archived(stored_as_text(RELEASE, "archive.json"), Shards::SplitAndDone).await, missing());
}

/// The states by `consumer/stream/shard`, and the records that were written.
#[derive(Clone, Default)]
struct Tables {
    states: BTreeMap<String, String>,
    rows: Vec<RecordId>,
}

struct Database(Arc<Mutex<Tables>>);

struct Transaction {
    committed: OwnedMutexGuard<Tables>,
    changed: Tables,
}

fn name(key: &SinkKey) -> String {
    format!("{}/{}/{}", key.consumer(), key.stream(), key.shard())
}

impl SinkDatabase for Database {
    type Transaction = Transaction;
    type Error = Infallible;

    async fn create(&self, key: &SinkKey) -> Result<(), Infallible> {
        self.0.lock().await.states.entry(name(key)).or_default();
        Ok(())
    }

    async fn begin(&self, _: Duration) -> Result<Transaction, Infallible> {
        let committed = Arc::clone(&self.0).lock_owned().await;
        Ok(Transaction { changed: committed.clone(), committed })
    }

    async fn lock(&self, transaction: &mut Transaction, key: &SinkKey) -> Result<Option<String>, Infallible> {
        Ok(transaction.changed.states.get(&name(key)).cloned())
    }

    async fn store(&self, transaction: &mut Transaction, key: &SinkKey, state: &str) -> Result<(), Infallible> {
        transaction.changed.states.insert(name(key), state.to_owned());
        Ok(())
    }

    async fn commit(&self, mut transaction: Transaction) -> Result<(), Infallible> {
        *transaction.committed = transaction.changed;
        Ok(())
    }

    fn fault(&self, error: &Infallible) -> DatabaseFault {
        match *error {}
    }
}

/// The records that are written to a database with these states, in the order of their commits.
pub(super) async fn committed(states: BTreeMap<String, String>, shards: Shards) -> Vec<RecordId> {
    let tables = Arc::new(Mutex::new(Tables { states, rows: Vec::new() }));
    let sink = DatabaseSink::new(Database(Arc::clone(&tables)));
    let (_server, broker) = fixed_stream::start(shards, MemoryLeaseStore::new()).await;
    let records = broker.subscribe(sink.resume(fixed_stream::job())).await.unwrap();
    let records = records.tolerant_with(move |error| shards.assert_expected(error));
    let writing = sink.write(records.decode_each(payload::json::<RecordId>), async |transaction, rows| {
        transaction.changed.rows.extend(rows.iter().map(|row| *row.payload()));
        Ok(())
    });
    timeout(PATIENCE, writing).await.unwrap().unwrap();
    tables.lock().await.rows.clone()
}

async fn written(states: BTreeMap<String, String>) -> Vec<RecordId> {
    let mut rows = committed(states, Shards::SplitAndDone).await;
    rows.sort_unstable();
    rows
}

// Z1
#[tokio::test]
async fn the_states_of_a_database_resume_without_a_lease_store() {
    let mut states: BTreeMap<String, String> = json(RELEASE, "sink-states.json");
    assert_eq!(written(states.clone()).await, missing());
    // Before the children have states, only the mark `end/1` says that their parent is done.
    for child in [4, 5] {
        states.remove(&format!("default/{STREAM}/{}", shard(child))).unwrap();
    }
    assert_eq!(written(states).await, from([7, 7, 2, 5, 5, 5]));
}
