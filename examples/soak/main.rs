//! A soak test: reads and settles records for a long time, and measures the memory of the process.
//!
//! `cargo run --example soak` takes 20 seconds. The intended use is `cargo run --release --example soak -- --minutes 30
//! --picture soak.svg`. The Kinesis emulator runs in another process, so the measured memory is that of the consumer,
//! and of the producer, which keeps one byte per record. Records arrive at a steady rate. The consumer repeats four
//! phases: steady; disorder, with records given back and dropped; slow; catching up. Meanwhile the program splits and
//! merges shards.
//!
//! The program fails unless every record was settled. It prints the memory over time, and whether it grew between the
//! first and the last third of the run.

use std::{path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use clap::{Parser, value_parser};
use kinesis_stream::prelude::*;
use kinesis_stream_support::programs::{
    Failure, clean, exit_code,
    soak::{self, Phase, STREAM, Soak},
};
use tokio::time::sleep;

/// Read a stream for a long time, and see whether memory grows.
#[derive(Debug, Parser)]
struct Options {
    /// How long to put records
    #[arg(long, value_name = "MINUTES", default_value_t = 1.0 / 3.0)]
    minutes: f64,
    /// How many records of 1 KiB to put in a second, in steps of 20
    #[arg(long, value_name = "RECORDS", default_value_t = 200)]
    rate: u32,
    /// The initial number of shards
    #[arg(long, value_name = "SHARDS", default_value_t = 4, value_parser = value_parser!(u32).range(1..))]
    shards: u32,
    /// Neither split nor merge shards, because each shard that ever existed takes a little memory
    #[arg(long)]
    keep_shards: bool,
    /// Draw the memory over time to this SVG file
    #[arg(long, value_name = "PATH")]
    picture: Option<PathBuf>,
    /// Run the emulator, as the child process
    #[arg(long, hide = true)]
    serve: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code("error", run(Options::parse())).await
}

async fn run(options: Options) -> Result<(), Failure> {
    if options.serve {
        return soak::serve();
    }
    let (_process, kinesis) = soak::server().await?;
    kinesis.create_stream(STREAM, options.shards).await;
    let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).test_credentials().connect().await?;
    let records = broker.subscribe(KinesisStream::reliable(STREAM)).await?;
    let (stats, closer) = (records.stats_handle(), records.closer());

    let soak = Arc::new(Soak::new(options.rate, Duration::try_from_secs_f64(options.minutes * 60.0)?)?);
    let consumer = tokio::spawn(consume(records, Arc::clone(&soak)));
    let reshard_on = (!options.keep_shards).then_some(&kinesis);
    let measured = soak.measure(&broker.publisher(), stats, reshard_on, options.picture.as_deref()).await;
    let report = closer.close().await;
    consumer.await??;
    broker.shutdown().await?;
    measured.and(clean(&report))
}

/// Consumes 64 records at a time, until the subscription is closed.
async fn consume(subscription: Subscription, soak: Arc<Soak>) -> Result<(), KinesisError> {
    subscription.try_for_each_concurrent(64, |delivery| treat(delivery, &soak)).await
}

/// Handles a record as the current phase demands.
async fn treat(delivery: Delivery, soak: &Soak) -> Result<(), KinesisError> {
    let number = soak::number(delivery.payload());
    let chance = number.unwrap_or_default().wrapping_mul(2_654_435_761) % 100;
    match soak.phase() {
        Phase::Steady | Phase::CatchingUp => delivery.ack(),
        Phase::Slow => {
            sleep(Duration::from_millis(600)).await;
            delivery.ack();
        }
        Phase::Disorder => {
            sleep(Duration::from_millis(chance as u64)).await;
            match chance {
                _ if delivery.attempt() > 1 => drop(delivery.commit().await?),
                0..6 => {
                    delivery.nack();
                    return Ok(());
                }
                // Dropped, so it is redelivered, too.
                6..9 => return Ok(()),
                9..40 => drop(delivery.commit().await?),
                _ => delivery.ack(),
            }
        }
    }
    soak.settled(number);
    Ok(())
}
