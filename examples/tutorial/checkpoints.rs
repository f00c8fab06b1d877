use std::time::Duration;

use kinesis_stream::{DynamoDbLeaseStore, payload, prelude::*};

#[derive(serde::Deserialize)]
struct Order {
    id: u32,
    customer: String,
    items: u32,
}

async fn ship(order: &Delivery<Order>) -> anyhow::Result<()> {
    let Order { id, customer, items } = order.payload();
    tokio::time::sleep(Duration::from_millis(100 + u64::from(*items))).await; // Stands for a call to the warehouse.
    if *items > 100 || (*id == 1 && order.attempt() < 3) {
        println!("order {id}: attempt {} failed", order.attempt());
        anyhow::bail!("out of stock");
    }
    println!("order {id}: shipped {items} items to {customer}");
    Ok(())
}

/// Stands for a request to the warehouse's `/health`.
async fn check() -> anyhow::Result<()> {
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let leases = DynamoDbLeaseStore::new("leases")?;
    let broker = KinesisBroker::new().consumer("shipping").lease_store(leases).close_on_signals().connect().await?;
    let orders = KinesisStream::reliable("orders").max_attempts(3).dead_letter("orders-dead").sink_check(check);
    let orders = broker.subscribe(orders).await?;
    orders.decode_each(payload::json).handle(32, ship).timeout(Duration::from_secs(10)).await?;
    Ok(())
}
