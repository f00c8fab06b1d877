use std::io;

use kinesis_stream::prelude::*;
use tokio::time::{Duration, timeout};

/// `send` returns the status of the request, and that of each item.
async fn index_all(
    quakes: Subscription,
    send: impl AsyncFn(&Batch) -> io::Result<(u16, Vec<u16>)>,
) -> Result<(), KinesisError> {
    let work = quakes.tolerant().batches(500)?.process(8, async |batch| {
        let statuses = match timeout(Duration::from_secs(30), send(&batch)).await {
            Ok(Ok((200..300, statuses))) => statuses,
            Ok(Ok((429, _))) => vec![429; batch.len()],
            Ok(Ok((503, _))) => return Ok(BatchFailures::unavailable("status 503")),
            Ok(Ok((status, _))) => return Err(format!("status {status}")), // Halves the batch.
            Ok(Err(error)) => return Ok(BatchFailures::unavailable(error)),
            Err(_) => return Ok(BatchFailures::unavailable("the request timed out")),
        };
        let mut failures = BatchFailures::none();
        for index in 0..batch.len() {
            match statuses.get(index) {
                Some(200..300) => {}
                Some(400) => failures.reject(index, "status 400"),
                Some(429) => failures.overloaded(index, "status 429"),
                Some(status) => failures.retry(index, format!("status {status}")),
                None => failures.retry(index, "the response lacks the item"),
            }
        }
        Ok(failures)
    });
    work.await
}
