//! Writes orders to the SQLite file `orders.sqlite`, each exactly once. Orders that are malformed or break a constraint
//! go to the stream `orders-dead`. `cargo test` checks the implementation of `SinkDatabase`.
//!
//! ```toml
//! anyhow = "1"
//! kinesis-stream = { path = "../kinesis-stream", features = ["contract", "json"] }
//! rusqlite = { version = "0.36", features = ["bundled"] }
//! serde = { version = "1", features = ["derive"] }
//! tokio = { version = "1", features = ["full"] }
//! tracing-subscriber = "0.3"
//! ```
//!
//! Without AWS, use the variables that `kinesis-stream serve orders` prints, and run
//! `echo '{"id": 1, "customer": 3}' | kinesis-stream put`.

use std::{path::Path, sync::Arc, time::Duration};

use kinesis_stream::{DatabaseFault, DatabaseSink, SinkDatabase, SinkKey, payload, prelude::*};
use rusqlite::{Connection, Error, ErrorCode, OptionalExtension, Result};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::block_in_place;

const SCHEMA: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    CREATE TABLE IF NOT EXISTS orders (id INTEGER NOT NULL CHECK (id >= 0), customer INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS sink_states (consumer TEXT, stream TEXT, shard TEXT, state TEXT NOT NULL,
                                            PRIMARY KEY (consumer, stream, shard));";

pub(crate) struct Sqlite(Arc<Mutex<Connection>>);

impl Sqlite {
    pub(crate) fn open(file: impl AsRef<Path>) -> Result<Self> {
        let connection = Connection::open(file)?;
        connection.execute_batch(SCHEMA)?;
        Ok(Self(Arc::new(Mutex::new(connection))))
    }
}

pub(crate) struct Transaction(pub(crate) OwnedMutexGuard<Connection>);

impl Drop for Transaction {
    fn drop(&mut self) {
        // After a commit there is nothing to roll back, and this fails.
        _ = self.0.execute_batch("ROLLBACK");
    }
}

impl SinkDatabase for Sqlite {
    type Transaction = Transaction;
    type Error = Error;

    async fn create(&self, key: &SinkKey) -> Result<()> {
        let (connection, create) = (self.0.lock().await, "INSERT OR IGNORE INTO sink_states VALUES (?1, ?2, ?3, '')");
        block_in_place(|| connection.execute(create, (key.consumer(), key.stream(), key.shard())).map(drop))
    }

    async fn begin(&self, _: Duration) -> Result<Transaction> {
        let transaction = Transaction(Arc::clone(&self.0).lock_owned().await);
        // This locks the whole file, and so the row. It waits up to 5 s for another process.
        block_in_place(|| transaction.0.execute_batch("BEGIN IMMEDIATE"))?;
        Ok(transaction)
    }

    async fn lock(&self, transaction: &mut Transaction, key: &SinkKey) -> Result<Option<String>> {
        let read = "SELECT state FROM sink_states WHERE (consumer, stream, shard) = (?1, ?2, ?3)";
        transaction.0.query_one(read, (key.consumer(), key.stream(), key.shard()), |row| row.get(0)).optional()
    }

    async fn store(&self, transaction: &mut Transaction, key: &SinkKey, state: &str) -> Result<()> {
        let store = "UPDATE sink_states SET state = ?4 WHERE (consumer, stream, shard) = (?1, ?2, ?3)";
        transaction.0.execute(store, (key.consumer(), key.stream(), key.shard(), state)).map(drop)
    }

    async fn commit(&self, transaction: Transaction) -> Result<()> {
        block_in_place(|| transaction.0.execute_batch("COMMIT"))
    }

    fn fault(&self, error: &Error) -> DatabaseFault {
        match (error, error.sqlite_error_code()) {
            (_, Some(ErrorCode::ConstraintViolation | ErrorCode::TypeMismatch | ErrorCode::TooBig))
            | (Error::ToSqlConversionFailure(_), _) => DatabaseFault::BAD_ROW,
            (_, Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked)) => DatabaseFault::OUTAGE,
            _ => DatabaseFault::SETUP,
        }
    }
}

#[derive(serde::Deserialize)]
struct Order {
    id: i64,
    customer: i64,
}

async fn insert(transaction: &mut Transaction, orders: &[Delivery<Order>]) -> Result<()> {
    let mut insert = transaction.0.prepare("INSERT INTO orders (id, customer) VALUES (?1, ?2)")?;
    orders.iter().map(Delivery::payload).try_for_each(|order| insert.execute((order.id, order.customer)).map(drop))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let sink = DatabaseSink::new(Sqlite::open("orders.sqlite")?).max_connections(1)?;
    let broker = KinesisBroker::new().consumer("order-table").close_on_signals().connect().await?;
    let orders = KinesisStream::reliable("orders").dead_letter("orders-dead").dead_letter_if_missing(1);
    let orders = broker.subscribe(sink.resume(orders.stop_after_rejections(100))).await?;
    let written = sink.write(orders.decode_each(payload::json), insert).await;
    broker.shutdown().await?;
    Ok(written?)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_database_keeps_the_contract() -> anyhow::Result<()> {
    let folder = std::env::temp_dir().join(format!("contract-{}", std::process::id()));
    std::fs::create_dir_all(&folder)?;
    let open = || Sqlite::open(folder.join("orders.sqlite"));
    kinesis_stream::contract::run_database(open()?, open()?).await;
    Ok(std::fs::remove_dir_all(folder)?)
}
