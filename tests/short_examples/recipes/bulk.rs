use std::io;

use kinesis_stream::prelude::*;
use tokio::time::{Duration, timeout};

struct Response {
    status: u16,
    retry_after: Duration,
    item_statuses: Vec<u16>,
}

trait Index {
    async fn send(&self, batch: &Batch) -> io::Result<Response>;
}

async fn index_all(quakes: Subscription, client: &impl Index) -> Result<(), KinesisError> {
    let work = quakes.batches(500)?.process(8, async |batch| {
        let sent = timeout(Duration::from_secs(30), client.send(&batch)).await;
        let sent = sent.map_err(|_| HandlerError::unavailable("the request timed out"))?;
        let response = sent.map_err(HandlerError::unavailable)?;
        match response.status {
            200..300 => {}
            429 => return Err(HandlerError::overloaded("status 429").retry_after(response.retry_after).into()),
            503 => return Err(HandlerError::unavailable("status 503").into()),
            status => anyhow::bail!("status {status}"), // Halves the batch.
        }
        let mut failures = BatchFailures::none();
        for index in 0..batch.len() {
            match response.item_statuses.get(index) {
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
