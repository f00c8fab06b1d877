use std::{io, time::Duration};

use kinesis_stream::prelude::*;

trait Table {
    async fn insert(&self, rows: &Batch<String>) -> io::Result<()>;
    /// Whether no row can have caused the error, as with a refused or broken connection.
    fn is_outage(&self, error: &io::Error) -> bool;
}

async fn store(rows: impl Stream<Item = anyhow::Result<Delivery<String>>>, table: &impl Table) -> anyhow::Result<()> {
    rows.try_chunks_timeout(500, Duration::from_millis(50))
        .process_chunks(async |rows| match table.insert(&rows).await {
            Err(error) if table.is_outage(&error) => Err(HandlerError::unavailable(error).into()),
            written => anyhow::Ok(written?),
        })
        .timeout(Duration::from_secs(30))
        .await
}
