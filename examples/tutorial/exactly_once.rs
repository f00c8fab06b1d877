use std::{sync::Arc, time::Duration};

use kinesis_stream::{DatabaseFault, DatabaseSink, SinkDatabase, SinkKey, payload, prelude::*};
use rusqlite::{Connection, Error, ErrorCode, OptionalExtension, Result};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::block_in_place;

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS totals (customer TEXT PRIMARY KEY, items INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS sink_states (consumer TEXT, stream TEXT, shard TEXT, state TEXT NOT NULL,
                                            PRIMARY KEY (consumer, stream, shard));";

#[derive(serde::Deserialize)]
struct Order {
    id: u32,
    customer: String,
    items: u32,
}

async fn add(transaction: &mut Transaction, orders: &[Delivery<Order>]) -> Result<()> {
    let add = "INSERT INTO totals VALUES (?1, ?2) ON CONFLICT DO UPDATE SET items = items + ?2";
    for Order { id, customer, items } in orders.iter().map(Delivery::payload) {
        transaction.0.execute(add, (customer, items))?;
        if *id == 3 && std::env::args().any(|argument| argument == "crash") {
            println!("crashing after adding order 3");
            std::process::exit(1);
        }
    }
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let connection = Connection::open("totals.sqlite")?;
    connection.execute_batch(SCHEMA)?;
    let connection = Arc::new(Mutex::new(connection));
    let sink = DatabaseSink::new(Sqlite(Arc::clone(&connection))).max_connections(1)?;

    let broker = KinesisBroker::new().consumer("totals").close_on_signals().connect().await?;
    let orders = KinesisStream::reliable("orders").dead_letter("orders-dead").stop_at_tip();
    let orders = broker.subscribe(sink.resume(orders)).await?;
    let written = sink.write(orders.decode_each(payload::json), add).await;
    broker.shutdown().await?;
    written?;

    let connection = connection.lock().await;
    let mut totals = connection.prepare("SELECT customer, items FROM totals ORDER BY customer")?;
    for total in totals.query_map((), |row| <(String, u32)>::try_from(row))? {
        let (customer, items) = total?;
        println!("{customer} has ordered {items} items");
    }
    Ok(())
}

// The rest connects `DatabaseSink` to SQLite, and is the same for any program that writes to SQLite.

struct Sqlite(Arc<Mutex<Connection>>);

struct Transaction(OwnedMutexGuard<Connection>);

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
        // This locks the whole file, and so the row of the shard.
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
