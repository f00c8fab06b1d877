//! Writes orders to PostgreSQL, each exactly once. It needs `DATABASE_URL` and a table `orders (id bigint, name text)`.
//! Orders that are malformed, break a constraint or keep failing go to the stream `orders-dead`. For Amazon RDS, end
//! the URL with `?sslrootcert=global-bundle.pem`.
//!
//! ```toml
//! anyhow = "1"
//! kinesis-stream = { path = "../kinesis-stream", features = ["json", "postgres-tls"] }
//! serde = { version = "1", features = ["derive"] }
//! tokio = { version = "1", features = ["full"] }
//! tracing-subscriber = "0.3"
//! ```
//!
//! Without AWS, use the variables that `kinesis-stream serve orders` prints, and run
//! `echo '{"id": 1, "customer": 3}' | kinesis-stream put`.

use std::time::Duration;

use anyhow::Context;
use kinesis_stream::tokio_postgres::{Transaction, types::Type};
use kinesis_stream::{PostgresLeaseStore, PostgresSink, payload, prelude::*};

#[derive(serde::Deserialize)]
struct Order {
    id: i64,
    customer: i64,
}

async fn look_up(order: &Delivery<Order>) -> anyhow::Result<(i64, String)> {
    // Your call to a service goes here. If it fails or takes more than 5 s, it is retried.
    Ok((order.payload().id, format!("customer {}", order.payload().customer)))
}

async fn check() -> anyhow::Result<()> {
    // Ask that service for its health here. `PostgresSink` notices an outage of the database itself.
    Ok(())
}

async fn insert(transaction: &Transaction<'_>, orders: &[Delivery<(i64, String)>]) -> anyhow::Result<()> {
    let (ids, names): (Vec<_>, Vec<_>) = orders.iter().map(|order| order.payload().clone()).unzip();
    let insert = "INSERT INTO orders (id, name) SELECT * FROM unnest($1, $2)";
    Ok(transaction.execute_typed(insert, &[(&ids, Type::INT8_ARRAY), (&names, Type::TEXT_ARRAY)]).await.map(drop)?)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let url = std::env::var("DATABASE_URL").context("set DATABASE_URL")?;
    let (sink, leases) = (PostgresSink::new(&url, "positions")?, PostgresLeaseStore::new(&url, "leases")?);
    let broker = KinesisBroker::new().consumer("order-table").lease_store(leases.create_if_missing());
    let broker = broker.close_on_signals().connect().await?;
    let orders = KinesisStream::reliable("orders").dead_letter("orders-dead").dead_letter_if_missing(1);
    let orders = broker.subscribe(sink.resume(orders.sink_check(check).stop_after_rejections(100))).await?;
    let rows = orders.decode_each(payload::json).map_retrying(64, look_up).timeout(Duration::from_secs(5));
    let written = sink.write(rows, insert).await;
    broker.shutdown().await?;
    Ok(written?)
}
