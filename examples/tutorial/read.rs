use kinesis_stream::prelude::*;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let broker = KinesisBroker::new().consumer("shipping").close_on_signals().connect().await?;
    let mut orders = broker.subscribe(KinesisStream::reliable("orders")).await?;
    while let Some(order) = orders.try_next().await? {
        println!("{} {}", order.shard(), String::from_utf8_lossy(order.payload()));
        order.ack();
    }
    broker.shutdown().await?;
    Ok(())
}
