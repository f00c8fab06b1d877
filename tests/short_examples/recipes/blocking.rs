use std::{io, sync::Arc, time::Duration};

use kinesis_stream::prelude::*;
use tokio::task::spawn_blocking;

trait Table: Send + Sync + 'static {
    fn insert(&self, rows: &Batch) -> io::Result<()>;
}

async fn store(quakes: Subscription, table: Arc<impl Table>) -> Result<(), KinesisError> {
    let work = quakes.try_chunks_timeout(500, Duration::from_millis(50)).process_chunks(|rows| {
        let table = Arc::clone(&table);
        async move { spawn_blocking(move || table.insert(&rows)).await? }
    });
    work.timeout(Duration::from_secs(30)).await
}
