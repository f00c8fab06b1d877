//! A job that copies the new orders to PostgreSQL, each exactly once, and exits with 0 only if none is missing. It
//! needs `DATABASE_URL` and a table `orders (id bigint, customer bigint)`. Its optional argument is the deadline in
//! seconds.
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

use std::{env, time::Duration};

use anyhow::Context;
use kinesis_stream::tokio_postgres::{Transaction, types::Type};
use kinesis_stream::{PostgresLeaseStore, PostgresSink, payload, prelude::*};

#[derive(serde::Deserialize)]
struct Order {
    id: i64,
    customer: i64,
}

async fn insert(transaction: &Transaction<'_>, orders: &[Delivery<Order>]) -> anyhow::Result<()> {
    let (ids, customers): (Vec<_>, Vec<_>) = orders.iter().map(|it| (it.payload().id, it.payload().customer)).unzip();
    let insert = "INSERT INTO orders (id, customer) SELECT * FROM unnest($1, $2)";
    transaction.execute_typed(insert, &[(&ids, Type::INT8_ARRAY), (&customers, Type::INT8_ARRAY)]).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let url = env::var("DATABASE_URL").context("set DATABASE_URL")?;
    let seconds = env::args().nth(1).map_or(Ok(7_200), |text| text.parse()).context("give the deadline in seconds")?;
    let (sink, leases) = (PostgresSink::new(&url, "positions")?, PostgresLeaseStore::new(&url, "leases")?);
    let broker = KinesisBroker::new().consumer("nightly-orders").lease_store(leases.create_if_missing());
    let broker = broker.close_on_signals().connect().await?;
    let orders = KinesisStream::reliable("orders").stop_at_tip().deadline(Duration::from_secs(seconds));
    let orders = orders.dead_letter("orders-dead").dead_letter_if_missing(1).stop_after_rejections(100);
    let orders = broker.subscribe(sink.resume(orders)).await?;
    let written = sink.write(orders.decode_each(payload::json), insert).await;
    broker.shutdown().await?;
    Ok(written?)
}
