//! Writes orders to PostgreSQL through a pool of sqlx, each exactly once. It needs `DATABASE_URL`. Orders that are
//! malformed or break a constraint go to the stream `orders-dead`. `cargo test` checks the implementation of
//! `SinkDatabase`. If instances overlap, as in a rolling deploy, give the broker a `lease_store`.
//!
//! ```toml
//! anyhow = "1"
//! kinesis-stream = { path = "../kinesis-stream", features = ["contract", "json"] }
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.9.1", default-features = false, features = [
//!     "postgres", "runtime-tokio", "tls-rustls-aws-lc-rs",
//! ] }
//! tokio = { version = "1", features = ["full"] }
//! tracing-subscriber = "0.3"
//! ```
//!
//! Without AWS, use the variables that `kinesis-stream serve orders` prints, and run
//! `echo '{"id": 1, "customer": 3}' | kinesis-stream put`.

use std::time::Duration;

use anyhow::Context;
use kinesis_stream::{DatabaseFault, DatabaseSink, SinkDatabase, SinkKey, payload, prelude::*};
use sqlx::postgres::{PgDatabaseError, PgPoolOptions};
use sqlx::{AssertSqlSafe, Error, PgConnection, PgPool, PgTransaction, Result};

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS orders (id bigint NOT NULL CHECK (id >= 0), customer bigint NOT NULL);
    CREATE TABLE IF NOT EXISTS sink_states (consumer text, stream text, shard text, state text NOT NULL,
                                            PRIMARY KEY (consumer, stream, shard));";

struct Postgres(PgPool);

impl SinkDatabase for Postgres {
    type Transaction = PgTransaction<'static>;
    type Error = Error;

    async fn create(&self, key: &SinkKey) -> Result<()> {
        let create = sqlx::query("INSERT INTO sink_states VALUES ($1, $2, $3, '') ON CONFLICT DO NOTHING");
        create.bind(key.consumer()).bind(key.stream()).bind(key.shard()).execute(&self.0).await.map(drop)
    }

    async fn begin(&self, timeout: Duration) -> Result<Self::Transaction> {
        let (mut transaction, millis) = (self.0.begin().await?, timeout.as_millis());
        let limits = format!(
            "SET LOCAL statement_timeout = {millis}; SET LOCAL idle_in_transaction_session_timeout = {millis};
             SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'"
        );
        sqlx::raw_sql(AssertSqlSafe(limits)).execute(&mut *transaction).await?;
        Ok(transaction)
    }

    async fn lock(&self, transaction: &mut Self::Transaction, key: &SinkKey) -> Result<Option<String>> {
        let lock = "SELECT state FROM sink_states WHERE (consumer, stream, shard) = ($1, $2, $3) FOR UPDATE";
        let lock = sqlx::query_scalar(lock).bind(key.consumer()).bind(key.stream()).bind(key.shard());
        lock.fetch_optional(&mut **transaction).await
    }

    async fn store(&self, transaction: &mut Self::Transaction, key: &SinkKey, state: &str) -> Result<()> {
        let store = "UPDATE sink_states SET state = $4 WHERE (consumer, stream, shard) = ($1, $2, $3)";
        let store = sqlx::query(store).bind(key.consumer()).bind(key.stream()).bind(key.shard()).bind(state);
        store.execute(&mut **transaction).await.map(drop)
    }

    async fn commit(&self, transaction: Self::Transaction) -> Result<()> {
        transaction.commit().await
    }

    async fn rollback(&self, transaction: Self::Transaction) -> Result<()> {
        transaction.rollback().await
    }

    fn fault(&self, error: &Error) -> DatabaseFault {
        match (error, error.as_database_error().and_then(|error| error.try_downcast_ref::<PgDatabaseError>())) {
            (_, Some(refusal)) => DatabaseFault::of_postgres(refusal.code(), refusal.routine()),
            (Error::Io(_) | Error::Tls(_) | Error::Protocol(_) | Error::PoolTimedOut, _) => DatabaseFault::OUTAGE,
            (Error::Encode(_), _) => DatabaseFault::BAD_ROW,
            _ => DatabaseFault::SETUP,
        }
    }
}

#[derive(serde::Deserialize)]
struct Order {
    id: i64,
    customer: i64,
}

async fn insert(transaction: &mut PgTransaction<'static>, orders: &[Delivery<Order>]) -> Result<()> {
    let (ids, customers): (Vec<_>, Vec<_>) =
        orders.iter().map(Delivery::payload).map(|it| (it.id, it.customer)).unzip();
    let insert = sqlx::query("INSERT INTO orders (id, customer) SELECT * FROM unnest($1::bigint[], $2::bigint[])");
    insert.bind(ids).bind(customers).execute(&mut **transaction).await.map(drop)
}

/// After a failover, the pool would keep its connections to the old writer. Its own test of a returned connection
/// accepts a read-only server, and has no timeout for a dead one.
async fn is_writable(connection: &mut PgConnection) -> Result<bool> {
    let read_only = sqlx::query_scalar::<_, String>("SHOW transaction_read_only").fetch_one(connection);
    let read_only = tokio::time::timeout(Duration::from_secs(5), read_only).await.map_err(std::io::Error::from)??;
    Ok(read_only == "off")
}

async fn connect() -> anyhow::Result<Postgres> {
    let pool = PgPoolOptions::new().after_release(|connection, _| is_writable(connection).boxed());
    let pool = pool.connect(&std::env::var("DATABASE_URL").context("set DATABASE_URL")?).await?;
    sqlx::raw_sql(SCHEMA).execute(&pool).await?;
    Ok(Postgres(pool))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let sink = DatabaseSink::new(connect().await?);
    let broker = KinesisBroker::new().consumer("order-table").close_on_signals().connect().await?;
    let orders = KinesisStream::reliable("orders").dead_letter("orders-dead").dead_letter_if_missing(1);
    let orders = broker.subscribe(sink.resume(orders.stop_after_rejections(100))).await?;
    let written = sink.write(orders.decode_each(payload::json), insert).await;
    broker.shutdown().await?;
    Ok(written?)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_database_keeps_the_contract() -> anyhow::Result<()> {
    kinesis_stream::contract::run_database(connect().await?, connect().await?).await;
    Ok(())
}
