//! How many calls and bytes one shard takes before it throttles.

use std::collections::BTreeMap;

use anyhow::Context;
use aws_sdk_kinesis::{error::ProvideErrorMetadata, primitives::Blob, types::PutRecordsRequestEntry};
use futures::{StreamExt, TryStreamExt, stream};
use kinesis_stream::{KinesisBroker, KinesisStream};
use tokio::time::{Duration, Instant, sleep};

use super::Site;

const TIME: Duration = Duration::from_secs(5);
/// How many calls are under way. So many reach the limits also from far away.
const AT_ONCE: usize = 8;

/// The backlog: 20 MB, put at less than the 1 MB a second that a shard takes in.
const RECORD_BYTES: u32 = 50_000;
const RECORDS_PER_PUT: usize = 16;
const PUTS: usize = 25;

pub(super) async fn backlog(site: Site) -> anyhow::Result<String> {
    let (stream, _) = site.stream().await;
    let payload = "x".repeat(RECORD_BYTES as usize);
    for _ in 0..PUTS {
        site.harness.put_all(&stream, [("key", payload.as_str()); RECORDS_PER_PUT]).await;
        sleep(Duration::from_secs(1)).await;
    }
    let broker = KinesisBroker::new().endpoint(site.harness.endpoint()).test_credentials().connect().await?;
    let descriptor = KinesisStream::reliable(&stream).stop_at_tip();
    let records = broker.subscribe(descriptor).await?;
    let stats = records.stats_handle();
    let note_time = |record: kinesis_stream::Delivery| {
        record.ack();
        Instant::now()
    };
    let times: Vec<Instant> = records.map_ok(note_time).try_collect().await?;
    let shard = stats.snapshot().shards.into_iter().next().context("no shard was read")?;
    broker.shutdown().await?;
    // The bytes of the last pages are paid for after they have arrived, so the first half of the records counts.
    let half = u32::try_from(times.len() / 2)?;
    let (first, middle) = times.first().zip(times.get(half as usize)).context("no record was read")?;
    let mib = f64::from(half) * f64::from(RECORD_BYTES) / f64::from(1 << 20);
    let rate = mib / (*middle - *first).as_secs_f64();
    Ok(format!("{rate:.2} MiB a second; {} reads, and {} throttles", shard.reads, shard.throttles))
}

pub(super) async fn reads(site: Site) -> anyhow::Result<String> {
    let (stream, shard) = site.stream().await;
    let iterator = &site.iterator(&stream, &shard).await?;
    let client = &site.client;
    let read = || async move {
        let read = client.get_records().shard_iterator(iterator).limit(1).send().await;
        read.map_or_else(|error| code(&error), |_| accepted())
    };
    let reads = stream::repeat_with(read).buffer_unordered(AT_ONCE).take_until(sleep(TIME));
    Ok(counted(reads.collect().await))
}

pub(super) async fn writes(site: Site) -> anyhow::Result<String> {
    let (stream, _) = &site.stream().await;
    let entry = PutRecordsRequestEntry::builder().partition_key("key").data(Blob::new("payload")).build()?;
    let (client, batch) = (&site.client, &vec![entry; 500]);
    let write = || async move {
        match client.put_records().stream_name(stream).set_records(Some(batch.clone())).send().await {
            Ok(put) => put.records.into_iter().map(|record| record.error_code.unwrap_or_else(accepted)).collect(),
            Err(error) => vec![format!("requests refused with {}", code(&error))],
        }
    };
    let writes = stream::repeat_with(write).buffer_unordered(AT_ONCE).take_until(sleep(TIME));
    Ok(counted(writes.concat().await))
}

fn accepted() -> String {
    "accepted".to_owned()
}

fn code(error: &impl ProvideErrorMetadata) -> String {
    error.code().unwrap_or("no response").to_owned()
}

/// How often each answer came, in words.
fn counted(answers: Vec<String>) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for answer in answers {
        *counts.entry(answer).or_default() += 1;
    }
    counts.iter().map(|(answer, count)| format!("{count} {answer}")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::counted;

    #[test]
    fn equal_answers_are_counted() {
        let answers = ["accepted", "Throttled", "accepted"].map(ToOwned::to_owned).to_vec();
        assert_eq!(counted(answers), "1 Throttled, 2 accepted");
    }
}
