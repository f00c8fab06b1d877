use std::{io::Write, time::Duration};

use kinesis_stream::{DynamoDbLeaseStore, payload, prelude::*};
use tokio_util::sync::CancellationToken;

#[derive(serde::Deserialize)]
struct Order {
    id: u64,
}

#[derive(serde::Deserialize)]
struct Refund {
    cents: u64,
}

trait Service<T> {
    async fn call(&self, payload: &T) -> anyhow::Result<()>;
}

struct Shop;

impl Service<Order> for Shop {
    async fn call(&self, order: &Order) -> anyhow::Result<()> {
        Ok(writeln!(std::io::stdout(), "shipped order {}", order.id)?)
    }
}

impl Service<Refund> for Shop {
    async fn call(&self, refund: &Refund) -> anyhow::Result<()> {
        Ok(writeln!(std::io::stdout(), "repaid {} cents", refund.cents)?)
    }
}

/// Tells an outage from a bad record. For a service, request its `/health`.
async fn check() -> anyhow::Result<()> {
    Ok(std::io::stdout().flush()?)
}

async fn consume<T: serde::de::DeserializeOwned>(
    broker: &ConnectedKinesisBroker,
    stop: &CancellationToken,
    name: &str,
    service: &impl Service<T>,
) -> Result<(), KinesisError> {
    let _guard = stop.clone().drop_guard(); // Cancels the token when this function returns, also after an error.
    let stream = KinesisStream::reliable(name).dead_letter(format!("{name}-dead")).sink_check(check).remember_acks();
    let records = broker.subscribe(stream).await?.close_on(stop.clone().cancelled_owned());
    let call = async |record: &Delivery<T>| service.call(record.payload()).await;
    records.decode_each(payload::json).handle(32, call).timeout(Duration::from_secs(10)).await
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let leases = DynamoDbLeaseStore::new("leases")?;
    let broker = KinesisBroker::new().consumer("shop").lease_store(leases).close_on_signals().connect().await?;
    let stop = CancellationToken::new();
    let orders = consume::<Order>(&broker, &stop, "orders", &Shop);
    let refunds = consume::<Refund>(&broker, &stop, "refunds", &Shop);
    let (shipped, repaid) = tokio::join!(orders, refunds);
    shipped?;
    repaid?;
    Ok(())
}
