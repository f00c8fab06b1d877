//! Two consumers of one stream, in one process. Each one sees every record, and has separate leases and checkpoints.
//!
//! `cargo run --example fan_out` needs no AWS account. It publishes 1,707 earthquakes to an emulator. The consumer
//! `archive` writes all of them to a file, in batches. The consumer `alerts` checks each record, and raises an alert
//! for each strong earthquake. Neither waits for the other. At the end the program checks that both saw every record
//! once.

use std::{fs, path::Path, process::ExitCode, time::Duration};

use clap::Parser;
use kinesis_stream::{MemoryLeaseStore, prelude::*};
use kinesis_stream_support::{
    earthquakes,
    programs::{Breach, Failure, Kinesis, Published, Scratch, exit_code, id_of},
};
use serde_json::Value;
use tokio::{fs::File, io::AsyncWriteExt, time::sleep};

/// Read a stream of earthquakes with two consumers at once.
///
/// Without `--stream`, `--endpoint` and `--region`, an emulator in this process has the stream. Another stream must
/// exist. It receives the earthquakes; records of other programs are read, too.
#[derive(Debug, Parser)]
struct Options {
    /// The smallest magnitude that raises an alert
    #[arg(long, value_name = "MAGNITUDE", default_value_t = 5.0)]
    strong: f64,
    #[command(flatten)]
    kinesis: Kinesis,
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code("warn", run(Options::parse())).await
}

async fn run(Options { strong, mut kinesis }: Options) -> Result<(), Failure> {
    let (_emulator, scratch) = (kinesis.emulate().await, Scratch::new()?);
    let broker = kinesis.broker().lease_store(MemoryLeaseStore::new()).connect().await?;
    let published = Published::new(&broker, kinesis.stream(), earthquakes::by_network()).await?;

    // `stop_at_tip` ends both streams once they have read everything. A service leaves that out.
    let quakes = KinesisStream::reliable(kinesis.stream()).stop_at_tip();
    let file = scratch.file("earthquakes.ndjson");
    // A consumer is a name, and one store can hold the leases of many. Two programs can do the same with a store that
    // both can reach.
    let archive = archive(broker.subscribe(quakes.clone().consumer("archive")).await?, &file);
    let alerts = alert(broker.subscribe(quakes.consumer("alerts")).await?, strong);
    let (archived, looked_at) = future::try_join(archive, alerts).await?;
    broker.shutdown().await?;

    let lines = fs::read_to_string(&file)?.lines().count();
    let raised: Vec<&String> = looked_at.iter().filter_map(|(id, is_raised)| is_raised.then_some(id)).collect();
    println!("{} records published", published.ids().len());
    println!("archive: {lines} lines in the file");
    println!("alerts: {} looked at, {} of magnitude {strong} or more", looked_at.len(), raised.len());
    if lines != archived.len() {
        return Err("the file does not have one line for each record".into());
    }
    published.check(archived, &[])?;
    published.check(looked_at.iter().map(|(id, _)| id), &[Breach::Reordered])?;
    published.check_only(|quake| is_strong(quake, strong), raised, &[Breach::Reordered])?;
    println!("both saw every record exactly once");
    Ok(())
}

/// Writes all records to a file, in batches. Returns which ones.
async fn archive(quakes: Subscription, path: &Path) -> Result<Vec<String>, Failure> {
    let mut file = File::create(path).await?;
    let mut archived = Vec::new();
    let mut batches = quakes.batches(500)?;
    while let Some(batch) = batches.try_next().await? {
        let lines: Vec<&[u8]> = batch.payloads().flat_map(|quake| [quake.as_ref(), b"\n"]).collect();
        file.write_all(&lines.concat()).await?;
        // Tokio writes in the background, and only this returns the error.
        file.flush().await?;
        // Settle records only after they are on the disk.
        file.sync_data().await?;
        archived.extend(batch.iter().map(id_of));
        batch.ack();
    }
    Ok(archived)
}

/// Raises an alert for each strong earthquake, sixteen at a time. Returns each record, and whether it raised an alert.
async fn alert(quakes: Subscription, strong: f64) -> Result<Vec<(String, bool)>, Failure> {
    let look = async |quake: Delivery| {
        let id = id_of(&quake);
        if !is_strong(quake.payload(), strong) {
            // A redelivery would do no harm, so the checkpoint can wait for the next write.
            quake.ack();
            return Ok((id, false));
        }
        // Stands for the slow call that raises the alert.
        sleep(Duration::from_millis(20)).await;
        // Ask for a checkpoint at once, so that a restart seldom raises the alert again.
        // After a transient error, the library keeps trying to store the checkpoint.
        if let Err(error) = quake.commit().await
            && error.class() != ErrorClass::Transient
        {
            return Err(error);
        }
        Ok((id, true))
    };
    let looked_at = quakes.map_ok(look).try_buffer_unordered(16).try_collect().await;
    looked_at.map_err(|error: KinesisError| error.into())
}

/// Whether the record is an earthquake of at least this magnitude.
fn is_strong(json: &[u8], strong: f64) -> bool {
    serde_json::from_slice::<Value>(json).is_ok_and(|quake| quake["mag"].as_f64().is_some_and(|mag| mag >= strong))
}
