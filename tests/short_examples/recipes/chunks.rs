use kinesis_stream::prelude::*;
use tokio::time::{Duration, timeout};

trait Table {
    async fn insert(&self, rows: &[Delivery]) -> std::io::Result<()>;
}

async fn archive(quakes: Subscription, table: &impl Table) -> anyhow::Result<()> {
    let chunks = quakes.err_into().try_chunks_timeout(500, Duration::from_millis(50));
    let work = chunks.try_for_each_chunk(async |chunk| {
        let written = timeout(Duration::from_secs(30), table.insert(&chunk)).await;
        if let Err(error) = written.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Batch::from_iter(chunk).nack_because(&error);
            return Err(error.into());
        }
        match commit_all(chunk).await {
            Err(error) if error.class() != ErrorClass::Transient => Err(error.into()),
            _ => Ok(()),
        }
    });
    work.await
}
