use kinesis_stream::prelude::*;

fn quakes() -> KinesisStream {
    KinesisStream::new("quakes").ack_on_drop()
}

async fn alert_all(
    quakes: Subscription,
    alert: impl AsyncFn(&[u8]) -> std::io::Result<()>,
) -> Result<(), KinesisError> {
    quakes
        .tolerant()
        .try_filter(|quake| future::ready(quake.payload().starts_with(b"strong")))
        .map_ok(async |quake| {
            if let Err(error) = alert(quake.payload()).await {
                quake.nack_because(error);
            }
            Ok(())
        })
        .try_buffer_unordered(64)
        .try_collect()
        .await
}
