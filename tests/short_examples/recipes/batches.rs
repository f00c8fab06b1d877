use std::time::Duration;

use kinesis_stream::prelude::*;

trait Table {
    async fn insert(&self, rows: &Batch) -> std::io::Result<()>;
}

async fn insert_all(quakes: Subscription, table: &impl Table) -> Result<(), KinesisError> {
    quakes.batches(500)?.process(8, async |batch| table.insert(&batch).await).timeout(Duration::from_secs(30)).await
}
