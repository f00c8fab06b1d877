use std::time::Duration;

use kinesis_stream::{Bytes, prelude::*};
use tokio::task::spawn_blocking;

trait Bucket {
    async fn upload(&self, file: Vec<u8>) -> anyhow::Result<()>;
}

async fn upload_all(
    orders: Subscription,
    compress: fn(&[Bytes]) -> Vec<u8>,
    bucket: &impl Bucket,
) -> Result<(), KinesisError> {
    let uploads = orders.batches(500)?.process(8, async |batch| {
        let payloads: Vec<Bytes> = batch.payloads().cloned().collect();
        let file = spawn_blocking(move || compress(&payloads)).await?;
        bucket.upload(file).await
    });
    uploads.timeout(Duration::from_mins(1)).await
}
