use std::time::Duration;

use kinesis_stream::prelude::*;

trait Atlas {
    async fn locate(&self, quake: &[u8]) -> std::io::Result<String>;
}

fn located(quakes: Subscription, atlas: &impl Atlas) -> impl Stream<Item = Result<Delivery<String>, KinesisError>> {
    quakes.map_retrying(64, async move |quake| atlas.locate(quake.payload()).await).timeout(Duration::from_secs(5))
}
