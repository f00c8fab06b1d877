use std::time::Duration;

use kinesis_stream::prelude::*;

trait Table {
    async fn insert(&self, rows: &[Delivery]) -> std::io::Result<()>;
}

async fn archive(quakes: Subscription, table: &impl Table) -> anyhow::Result<()> {
    let mut chunks = quakes.tolerant().try_chunks_timeout(500, Duration::from_millis(50));
    while let Some(chunk) = chunks.try_next().await? {
        if let Err(error) = table.insert(&chunk).await {
            Batch::from_iter(chunk).nack_because(&error);
            return Err(error.into());
        }
        if let Err(error) = commit_all(chunk).await
            && error.class() != ErrorClass::Transient
        {
            return Err(error.into());
        }
    }
    Ok(())
}
