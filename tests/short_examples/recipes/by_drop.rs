use kinesis_stream::prelude::*;

fn quakes() -> KinesisStream {
    KinesisStream::reliable("quakes").ack_on_drop()
}

trait Pager {
    async fn alert(&self, quake: &[u8]) -> std::io::Result<()>;
}

async fn alert_all(quakes: Subscription, pager: &impl Pager) -> Result<(), KinesisError> {
    quakes
        .filter_acking(|quake| quake.payload().starts_with(b"strong"))
        .map_ok(async |quake| {
            if let Err(error) = pager.alert(quake.payload()).await {
                quake.nack_because(error);
            }
            Ok(())
        })
        .try_buffer_unordered(64)
        .try_collect()
        .await
}
