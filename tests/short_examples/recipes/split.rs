use std::time::Duration;

use kinesis_stream::prelude::*;

trait Table {
    async fn insert(&self, lines: &Batch<String>) -> std::io::Result<()>;
}

async fn load(logs: Subscription, table: &impl Table) -> Result<(), KinesisError> {
    // A decoding error rejects the record.
    logs.split_each(|text| str::from_utf8(text).map(|text| text.lines().map(String::from).collect::<Vec<_>>()))
        .filter_acking(|line| !line.payload().starts_with("DEBUG"))
        .batches(500)?
        .max_weight(1 << 20, |line| line.payload().len())
        .group_by(100, |line| line.partition_key().map(String::from))
        .process(8, async |batch| table.insert(&batch).await)
        .timeout(Duration::from_secs(30))
        .await
}
