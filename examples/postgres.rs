//! Writes orders to PostgreSQL, each exactly once. It needs `DATABASE_URL` and a table `orders (id bigint, name text)`.

use kinesis_stream::{PostgresLeaseStore, PostgresSink, payload, prelude::*, tokio_postgres::Transaction};
use serde_json::Value;

/// Your call to a service goes here.
async fn look_up(order: Delivery<Value>) -> Result<Delivery<(Option<i64>, String)>, KinesisError> {
    Ok(order.map(|order| (order["id"].as_i64(), format!("customer {}", order["customer"]))))
}

async fn insert(transaction: &Transaction<'_>, orders: &[Delivery<(Option<i64>, String)>]) -> anyhow::Result<()> {
    let (ids, names): (Vec<_>, Vec<_>) = orders.iter().map(|order| order.payload().clone()).unzip();
    transaction.execute("INSERT INTO orders SELECT * FROM unnest($1::bigint[], $2::text[])", &[&ids, &names]).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let url = std::env::var("DATABASE_URL")?;
    let (sink, leases) = (PostgresSink::new(&url, "positions")?, PostgresLeaseStore::new(&url, "leases")?);
    let broker = KinesisBroker::new().consumer("order-table").lease_store(leases.create_if_missing()).connect().await?;
    let orders = KinesisStream::new("orders").initial_position(KinesisPosition::horizon()).dead_letter("orders-dead");
    let orders = broker.subscribe(sink.resume(orders)).await?.close_on(tokio::signal::ctrl_c().map(drop));
    let rows = orders.tolerant().decode_each(payload::json).map_ok(look_up).try_buffer_unordered(64);
    let written = sink.write(rows, insert).await;
    broker.shutdown().await;
    Ok(written?)
}
