use kinesis_stream::prelude::*;

trait Pager {
    async fn alert(&self, quake: &[u8]) -> std::io::Result<()>;
}

async fn alert_all(quakes: Subscription, pager: &impl Pager) -> Result<(), KinesisError> {
    let mut quakes = quakes.filter_acking(|quake| quake.payload().starts_with(b"strong"));
    while let Some(quake) = quakes.try_next().await? {
        // After an error, the library logs it and delivers the record again, so the loop can go on.
        _ = ack_on_drop(async move { pager.alert(quake.payload()).await }).await;
    }
    Ok(())
}
