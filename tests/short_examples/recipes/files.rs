use std::{io::Write, time::Duration};

use kinesis_stream::prelude::*;

trait Bucket {
    async fn upload(&self, name: String, file: Vec<u8>) -> std::io::Result<()>;
}

async fn archive(lines: Subscription, bucket: &impl Bucket) -> anyhow::Result<()> {
    let files = lines.resequence().fold_by_shard(|_| Vec::new(), |file, line| file.write(line.payload()));
    let mut files = files.max_weight(64 << 20).max_wait(Duration::from_mins(1));
    while let Some(file) = files.try_next().await? {
        bucket.upload(file.position.to_string(), file.value).await?;
        file.acks.ack();
    }
    Ok(())
}
