use kinesis_stream::prelude::*;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let broker = KinesisBroker::new().consumer("shipping").close_on_signals().connect().await?;
    let orders = KinesisStream::new("orders").initial_position(KinesisPosition::horizon());
    let mut orders = broker.subscribe(orders).await?.tolerant();
    while let Some(order) = orders.try_next().await? {
        println!("{} {}", order.shard(), String::from_utf8_lossy(order.payload()));
        order.ack();
    }
    broker.shutdown().await;
    Ok(())
}
