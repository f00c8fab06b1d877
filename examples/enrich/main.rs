//! Looks up something for each record, for up to 32 records at once, and keeps the order of each partition key. Retries
//! failed records, and sends malformed ones to a dead-letter stream.
//!
//! `cargo run --example enrich` needs no AWS account. It publishes 1,707 earthquakes to an emulator; the key is a
//! square of the map, and some of the records are truncated. A slow service that sometimes fails enriches each record.
//! After a failure the program gives the record back: later records of its key wait for the redelivery, and other keys
//! continue. It rejects a record that can never be enriched, which becomes a dead letter, and its key continues. At the
//! end the program checks that every record was enriched exactly once, in the order of its key, or is a dead letter.

use std::{
    collections::{HashMap, HashSet},
    pin::pin,
    process::ExitCode,
    time::Duration,
};

use clap::Parser;
use kinesis_stream::{DeadLetter, prelude::*};
use kinesis_stream_support::programs::{
    Breach, Failure, Kinesis, Published, clean, exit_code, id_of, record_id,
    samples::{Gazetteer, by_square},
};
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

/// Enrich a stream of earthquakes, many at once, in the order of each key.
///
/// Without `--stream`, `--endpoint` and `--region`, an emulator in this process has the streams. Another stream must
/// exist. It receives the earthquakes; other records that arrive are enriched, too.
#[derive(Debug, Parser)]
#[command(mut_arg("stream", |stream| stream.requires("dead_letter")))]
struct Options {
    /// How many records to enrich at once
    #[arg(long, value_name = "N", default_value_t = 32)]
    at_once: usize,
    #[command(flatten)]
    kinesis: Kinesis,
    /// The name of an existing stream for dead letters
    #[arg(long, value_name = "NAME", requires = "stream")]
    dead_letter: Option<String>,
}

/// The longest time that a run may take, also on AWS.
const PATIENCE: Duration = Duration::from_mins(3);

/// Stands for a table of enriched events: the id of each record, and its nearest town.
type Table = Mutex<Vec<(String, String)>>;

#[tokio::main]
async fn main() -> ExitCode {
    // Without a timeout, a lost record would block the program without end.
    exit_code("warn", async { timeout(PATIENCE, run(Options::parse())).await? }).await
}

/// Enriches one record. `buffer_by_key` starts the next record of its key once this one is settled. Returns its id,
/// unless it will be retried.
async fn enrich(quake: Delivery, service: &Gazetteer, table: &Table) -> Result<Option<String>, KinesisError> {
    let id = id_of(&quake);
    match service.nearest_town(quake.payload(), quake.attempt()).await {
        Ok(town) => {
            table.lock().await.push((id.clone(), town));
            quake.ack();
            Ok(Some(id))
        }
        Err(failure) if failure.is::<serde_json::Error>() => {
            quake.reject(format_args!("not an event: {failure}"));
            Ok(Some(id))
        }
        Err(failure) => {
            quake.nack_because(failure);
            Ok(None)
        }
    }
}

async fn run(Options { at_once, mut kinesis, dead_letter }: Options) -> Result<(), Failure> {
    let (emulator, dead_letter) = (kinesis.emulate().await, dead_letter.as_deref().unwrap_or("earthquakes-dead"));
    if let Some(emulator) = &emulator {
        emulator.create_stream(dead_letter, 1).await;
    }
    let broker = kinesis.broker().consumer("enrich").connect().await?;
    let quakes = KinesisStream::reliable(kinesis.stream())
        .initial_position(KinesisPosition::latest())
        .retry_backoff(Duration::from_millis(200)..=Duration::from_secs(2))
        .dead_letter(dead_letter)
        .max_attempts(u32::MAX) // Sets aside only what `enrich` rejects.
        .stop_after_rejections(100);
    // The subscription reads every record that is published after `subscribe` returned.
    let quakes = broker.subscribe(quakes).await?;
    let (closer, stats) = (quakes.closer(), quakes.stats_handle());
    let published = Published::new(&broker, kinesis.stream(), by_square()).await?;

    let (service, table) = (Gazetteer::default(), Table::default());
    let mut results = pin!(quakes.buffer_by_key(at_once, async |quake| enrich(quake, &service, &table).await));
    let (mut open, mut given_back) = (published.ids().collect::<HashSet<_>>(), 0);
    while !open.is_empty()
        && let Some(result) = results.try_next().await?
    {
        match result {
            Some(id) => drop(open.remove(&id)),
            None => given_back += 1,
        }
    }
    // The library writes dead letters in the background.
    let is_truncated = |event: &[u8]| !event.ends_with(b"}");
    let truncated = by_square().filter(|(_, event)| is_truncated(event.as_bytes())).count();
    while stats.snapshot().shards.iter().map(|shard| shard.dead_letters).sum::<u64>() < truncated as u64 {
        sleep(Duration::from_millis(20)).await;
    }
    clean(&closer.close().await)?;
    let letters = KinesisStream::reliable(dead_letter).stop_at_tip();
    let mut dead = read_dead_letters(broker.subscribe(letters).await?).await?;
    broker.shutdown().await?;

    let (rows, towns): (Vec<String>, HashSet<String>) = table.lock().await.drain(..).unzip();
    println!("{} records published", published.ids().len());
    println!("{} rows, near {} towns, up to {} enriched at once", rows.len(), towns.len(), service.most());
    println!("{given_back} given back for a retry, {} dead letters", dead.len());
    published.check_only(|event| !is_truncated(event), rows, &[])?;
    published.check_only(is_truncated, dead.keys(), &[Breach::Reordered])?;
    dead.retain(|_, reason| reason.starts_with("not an event"));
    let with_reason = published.check_only(is_truncated, dead.keys(), &[Breach::Reordered]);
    with_reason.map_err(|_| "a dead letter does not state the reason")?;
    println!("every record was enriched exactly once, in the order of its key, or is a dead letter");
    Ok(())
}

/// Reads all dead letters: the ids of the original records, and why they failed.
async fn read_dead_letters(letters: Subscription) -> Result<HashMap<String, String>, KinesisError> {
    let read = async |delivery: Delivery| {
        let letter = DeadLetter::try_from(&delivery)?;
        let (record, reason) = (letter.record(), letter.reason().to_owned());
        delivery.ack();
        Ok((record_id(record.shard(), record.sequence_number(), record.partition_key().unwrap_or_default()), reason))
    };
    letters.and_then(read).try_collect().await
}
