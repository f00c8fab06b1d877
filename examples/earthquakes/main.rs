//! Reads a week of earthquakes from Kinesis and archives them to a file, one JSON object a line.
//!
//! `cargo run --example earthquakes` needs nothing else. It starts a Kinesis emulator in this process, publishes 1,707
//! events to a stream of four shards, reads them as one stream, and checks that every event arrived, in order within
//! its seismic network. `--restart-after N` drops the subscription again and again; `--kill-after N` runs the consumer
//! in a child process, with its leases in a file, and kills that process; `--stream`, `--endpoint` and `--region`
//! select another Kinesis. The exit code is not 0 if a promise was broken.

use std::{
    env,
    fs::File,
    num::NonZeroUsize,
    path::PathBuf,
    process::{self, ExitCode},
};

use clap::Parser;
use kinesis_stream::{EmbeddedLeaseStore, MemoryLeaseStore, prelude::*};
use kinesis_stream_support::{
    earthquakes,
    programs::{Failure, Journal, Kinesis, Redeliveries, Scratch, clean, exit_code, stop_signal},
    unique,
};

mod consumer;

/// A week of earthquakes through Kinesis and into a file.
///
/// Without `--stream`, `--endpoint` and `--region`, an emulator in this process has the stream. With any of them the
/// stream is a real one, and the AWS settings of the environment and the profile supply the rest. If the stream is
/// missing, it is created with four shards. Records of other programs in it are read and skipped.
#[derive(Debug, Parser)]
struct Options {
    /// The file to write [default: earthquakes-<process id>.ndjson in the directory for temporary files]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Drop the subscription after N settled records, and subscribe again
    #[arg(long, value_name = "N")]
    restart_after: Option<NonZeroUsize>,
    /// Consume in a child process, kill it after N settled records, and start another
    #[arg(long, value_name = "N", conflicts_with = "restart_after")]
    kill_after: Option<NonZeroUsize>,
    /// Keep leases and checkpoints in this file, so that a killed run resumes at its checkpoints
    ///
    /// By default they are in memory; with `--kill-after`, in a temporary file.
    #[arg(long, value_name = "FILE")]
    leases: Option<PathBuf>,
    #[command(flatten)]
    kinesis: Kinesis,
    /// Consume the records of this run, as the child process
    #[arg(long, value_name = "RUN", hide = true, requires = "leases", requires = "out")]
    consume: Option<String>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    // A restart drops deliveries on purpose, so this hides the warning about that.
    exit_code(if options.restart_after.is_some() { "error" } else { "warn" }, run(options)).await
}

async fn run(options: Options) -> Result<(), Failure> {
    let Options { out, restart_after, kill_after, leases, mut kinesis, consume: child } = options;
    let (stop, _emulator) = (stop_signal()?, kinesis.emulate().await);
    let out = out.unwrap_or_else(|| env::temp_dir().join(format!("earthquakes-{}.ndjson", process::id())));
    let run = child.clone().unwrap_or_else(|| unique("run"));
    if child.is_none() {
        File::create(&out).map_err(|error| format!("{}: {error}", out.display()))?;
        stop.run_until_cancelled(Box::pin(publish(&kinesis, &run))).await.ok_or("interrupted")??;
    }
    let checks = Redeliveries::new(&out, earthquakes::by_network().collect(), &stop);

    if let Some(after) = kill_after {
        let scratch = Scratch::new()?;
        let leases = leases.unwrap_or_else(|| scratch.file("leases.redb"));
        let child = ["--consume".into(), run.into(), "--leases".into(), leases.into(), "--out".into(), (&out).into()];
        return checks.with_kills(after, &kinesis.arguments(child)).await;
    }
    let broker = match leases {
        // One process at a time opens the file, so it can use a fixed id. The next one gets its leases at once.
        Some(leases) => {
            kinesis.broker().consumer("archive").lease_store(EmbeddedLeaseStore::open(leases)?).owner_id("earthquakes")
        }
        None => kinesis.broker().lease_store(MemoryLeaseStore::new()),
    };
    let broker = broker.connect().await?;
    // The leases stay with the broker, so each subscription resumes at the checkpoint of the previous one.
    let consume = async |journal: &Journal| {
        // `stop_at_tip` ends the stream once it has read everything. A service leaves that out.
        let quakes = KinesisStream::reliable(kinesis.stream()).stop_at_tip();
        let quakes = broker.subscribe(quakes).await?.close_on(stop.clone().cancelled_owned());
        let closer = quakes.closer();
        consumer::archive(quakes, &run, &out, journal).await?;
        let mut report = closer.close().await;
        if stop.is_cancelled() {
            // An interrupted read does not reach the tip.
            report.unfinished.clear();
        }
        clean(&report)
    };
    let consumed = match child {
        Some(owner) => consume(&Journal::printed(owner)).await,
        None => checks.with_restarts(restart_after, consume).await,
    };
    broker.shutdown().await?;
    consumed
}

/// Publishes all events in order of time, many per request. The sink keeps the order of each network.
async fn publish(kinesis: &Kinesis, run: &str) -> Result<(), Failure> {
    let broker = kinesis.broker().lease_store(MemoryLeaseStore::new()).connect().await?;
    // A subscription can create its stream.
    broker.subscribe(KinesisStream::reliable(kinesis.stream()).create_if_missing(4)).await?.closer().close().await;
    let sink = broker.publisher().sink(kinesis.stream())?;
    let record = |(network, event)| Outgoing::new(network, event).header(consumer::RUN, run.to_owned());
    let records: Vec<Outgoing> = earthquakes::by_network().map(record).collect();
    let stored: Vec<_> = stream::iter(records).map(|record| sink.publish(record)).buffered(1_000).try_collect().await?;
    println!("{} records published", stored.len());
    broker.shutdown().await?;
    Ok(())
}
