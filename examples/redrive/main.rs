//! Publishes dead letters again, to the streams from which they came.
//!
//! `cargo run --example redrive -- --stream quakes-dead` counts the dead letters by stream and reason, and publishes
//! nothing. With `--publish` it publishes them, in the order of their keys, and settles each after its put. A file
//! holds how far it came, so that the next run with the same filter publishes only newer ones.
//!
//! `cargo run --example redrive -- --demo` needs no AWS account: it makes dead letters on an emulator, publishes some
//! of them again, and checks the result.

use std::{path::PathBuf, process::ExitCode};

use clap::Parser;
use kinesis_stream::{EmbeddedLeaseStore, Held, LeaseStore, MemoryLeaseStore, StoreError, Take, Write, prelude::*};
use kinesis_stream_support::programs::{Failure, Kinesis, exit_code};

mod demo;
mod filter;
mod letters;

use self::{filter::Filter, letters::Summary};

/// Publish dead letters again, to the streams from which they came.
///
/// Handlers must be idempotent: all consumers of these streams get the records again, behind newer ones of their key.
#[derive(Debug, Parser)]
#[command(mut_arg("stream", |stream| stream.help("The stream of dead letters").required_unless_present("demo")))]
struct Options {
    #[command(flatten)]
    kinesis: Kinesis,
    #[command(flatten)]
    filter: Filter,
    /// Publish them. Without this, only count them
    #[arg(long)]
    publish: bool,
    /// The file that holds how far the program came; it is made if it does not exist
    #[arg(long, value_name = "FILE", default_value = "redrive.redb")]
    leases: PathBuf,
    /// Make dead letters on an emulator in this process, and publish some of them again
    #[arg(long, conflicts_with_all = ["stream", "endpoint", "region", "publish"])]
    demo: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code("warn", run(Options::parse())).await
}

async fn run(options: Options) -> Result<(), Failure> {
    let Some(stream) = &options.kinesis.stream else { return demo::run().await };
    let leases = EmbeddedLeaseStore::open(&options.leases)?;
    let summary = redrive(options.kinesis.broker(), stream, &options.filter, &leases, options.publish).await?;
    print!("{summary}");
    println!("{}", if options.publish { "published again" } else { "nothing was published: add --publish" });
    Ok(())
}

/// Counts the dead letters that the filter selects, and publishes them if that is wanted.
async fn redrive(
    broker: KinesisBroker,
    stream: &str,
    filter: &Filter,
    leases: &EmbeddedLeaseStore,
    publish: bool,
) -> Result<Summary, Failure> {
    let consumer = filter.consumer();
    // One process at a time opens the file, so it can use a fixed id. The next one gets its leases at once.
    let broker = broker.consumer(&*consumer).owner_id("redrive");
    let broker = if publish {
        broker.lease_store(leases.clone())
    } else {
        broker.lease_store(copy(leases, &consumer, stream).await?)
    };
    let broker = broker.connect().await?;
    let letters = KinesisStream::reliable(stream).stop_at_tip();
    let letters = broker.subscribe(letters).await?;
    let publisher = publish.then(|| broker.publisher());
    let summary = letters::pass(letters, filter, publisher.as_ref()).await;
    broker.shutdown().await?;
    summary
}

/// Copies checkpoints into memory, so that a run that only counts does not move them.
async fn copy(leases: &EmbeddedLeaseStore, consumer: &str, stream: &str) -> Result<MemoryLeaseStore, StoreError> {
    let copy = MemoryLeaseStore::new();
    for row in leases.leases(consumer, stream).await? {
        let take = Take::new(row.key.clone(), "copy").with_parents(row.parents).with_stream_created(row.stream_created);
        if let Write::Applied(lease) = copy.take(&take).await? {
            let held = Held::new(row.key, "copy", lease.epoch);
            if let Some(checkpoint) = &row.checkpoint {
                copy.checkpoint(&held, checkpoint).await?;
            }
            copy.release(&held).await?;
        }
    }
    Ok(copy)
}
