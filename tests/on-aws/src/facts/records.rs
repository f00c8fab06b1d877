//! Records as the library reads them, in CBOR, and as the SDK reads them, in JSON.

use std::time::UNIX_EPOCH;

use anyhow::Context;
use futures::TryStreamExt;
use kinesis_stream::{KinesisBroker, KinesisStream};

use super::Site;

pub(super) async fn arrival_times(site: Site) -> anyhow::Result<String> {
    let (stream, shard) = site.stream().await;
    site.harness.put(&stream, "key", "payload").await;
    let broker = KinesisBroker::new().endpoint(site.harness.endpoint()).test_credentials().connect().await?;
    let descriptor = KinesisStream::reliable(&stream);
    let mut subscription = broker.subscribe(descriptor).await?;
    let delivery = subscription.try_next().await?.context("the subscription ended")?;
    let ours = delivery.arrived_at().context("the library read no arrival time")?.duration_since(UNIX_EPOCH)?;
    delivery.ack();
    broker.shutdown().await?;

    let mut iterator = site.iterator(&stream, &shard).await?;
    loop {
        let read = site.client.get_records().shard_iterator(iterator).send().await?;
        if let Some(record) = read.records.first() {
            let theirs = record.approximate_arrival_timestamp.context("the SDK read no arrival time")?.to_millis()?;
            return Ok(format!("{} and {theirs}", ours.as_millis()));
        }
        iterator = read.next_shard_iterator.context("the shard ended")?;
    }
}
