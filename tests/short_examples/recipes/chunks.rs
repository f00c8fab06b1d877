use std::time::Duration;

use kinesis_stream::prelude::*;

async fn archive(quakes: Subscription, insert: impl AsyncFn(&[Delivery]) -> std::io::Result<()>) -> anyhow::Result<()> {
    let mut chunks = quakes.tolerant().try_chunks_timeout(500, Duration::from_millis(50));
    while let Some(chunk) = chunks.try_next().await? {
        if let Err(error) = insert(&chunk).await {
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
