use kinesis_stream::prelude::*;
use tokio::time::{Duration, timeout};

trait Table {
    async fn insert(&self, rows: &Batch) -> std::io::Result<()>;
}

async fn insert_all(quakes: Subscription, table: &impl Table) -> Result<(), KinesisError> {
    quakes.batches(500)?.process(8, async |batch| timeout(Duration::from_secs(30), table.insert(&batch)).await?).await
}
