use std::io;

use backon::{ExponentialBuilder, Retryable};
use kinesis_stream::prelude::*;
use tokio::time::{Duration, sleep};

trait Service {
    async fn send(&self, quake: &[u8]) -> io::Result<()>;
}

async fn write(quake: Delivery, service: &impl Service) {
    let pauses = ExponentialBuilder::new().with_min_delay(Duration::from_millis(50)).with_jitter();
    let pauses = pauses.with_max_delay(Duration::from_secs(2)).without_max_times();
    let is_refusal = |error: &io::Error| error.kind() == io::ErrorKind::QuotaExceeded;
    // The retries end with the lease, so at the latest once the drain of a close or a hand-over has run out.
    let call = (|| service.send(quake.payload())).retry(pauses).sleep(sleep);
    match call.when(|error| is_refusal(error) && quake.lease().is_held()).await {
        Ok(()) => quake.ack(),
        Err(error) if is_refusal(&error) => quake.unavailable(error),
        Err(error) => quake.nack_because(error),
    }
}
