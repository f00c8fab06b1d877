//! Writes batches to a SQLite table. Each record has its effect exactly once, even if the consumer is killed.
//!
//! `cargo run -p store-examples --example batch_to_sqlite -- --kill-after 100` proves it. It publishes 1,707
//! earthquakes and runs the consumer in a child process, which it kills with `SIGKILL` whenever that has inserted 100
//! rows. At the end it checks that every record is in the table once, in the order of its key. Without `--kill-after`
//! the consumer runs undisturbed in this process.
//!
//! The library delivers each record *at least* once. Three rules make that *exactly* once in the table:
//!
//! 1. Shard and extended sequence number identify a row, and an insert leaves an existing row alone (`table.rs`).
//! 2. A batch is one transaction, so the table holds all of it or none.
//! 3. The consumer settles a batch only after the transaction is on the disk. If it dies in between, the batch is
//!    redelivered.

use std::{
    num::NonZeroUsize,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::Parser;
use kinesis_stream::{EmbeddedLeaseStore, prelude::*};
use kinesis_stream_support::{
    earthquakes,
    programs::{Failure, Kinesis, Published, Scratch, Signal, exit_code, kill_until_done},
};
use tokio::{task::block_in_place, time::sleep};

mod table;

use self::table::Table;

/// Publish earthquakes, and copy the stream to a SQLite table, each record exactly once.
///
/// Without `--stream`, `--endpoint` and `--region`, an emulator in this process has the stream. Another stream must
/// exist. It receives the earthquakes; all of its records are copied to the table.
#[derive(Debug, Parser)]
struct Options {
    /// Consume in a child process, kill it after N inserted rows, and start another
    #[arg(long, value_name = "N")]
    kill_after: Option<NonZeroUsize>,
    /// The database; the lease file is next to it [default: a temporary file]
    #[arg(long, value_name = "FILE")]
    db: Option<PathBuf>,
    #[command(flatten)]
    kinesis: Kinesis,
    /// Consume all records, as the child process
    #[arg(long, hide = true, requires = "db", requires = "stream")]
    consume: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code("warn", run(Options::parse())).await
}

/// The consumer: copies all records to the table. Reports how many rows each batch added.
async fn consume(kinesis: &Kinesis, db: &Path, inserted: impl Fn(usize)) -> Result<(), Failure> {
    let mut table = Table::open(db)?;
    // With a fixed id, a restarted consumer gets the leases of the killed one at once.
    let leases = EmbeddedLeaseStore::open(db.with_extension("redb"))?;
    let broker = kinesis.broker().consumer("sqlite").owner_id("sqlite").lease_store(leases).connect().await?;

    // `stop_at_tip` ends the stream once it has read everything. A service leaves that out.
    let quakes = KinesisStream::reliable(kinesis.stream()).stop_at_tip();
    let mut batches = broker.subscribe(quakes).await?.batches(100)?;
    // One batch at a time: SQLite has one writer, and the rows keep the order of the shards. The library reads ahead.
    while let Some(batch) = batches.try_next().await? {
        // SQLite blocks the thread.
        inserted(block_in_place(|| table.insert(&batch))?);
        // After a transient error, the library keeps trying to store the checkpoint.
        if let Err(error) = batch.commit().await
            && error.class() != ErrorClass::Transient
        {
            return Err(error.into());
        }
    }
    broker.shutdown().await?;
    Ok(())
}

/// Publishes the records, consumes them, and checks the table.
async fn run(options: Options) -> Result<(), Failure> {
    let Options { kill_after, db, mut kinesis, consume: is_child } = options;
    if let Some(db) = db.as_ref().filter(|_| is_child) {
        return consume(&kinesis, db, |rows| println!("{rows}")).await;
    }
    let (_emulator, scratch) = (kinesis.emulate().await, Scratch::new()?);
    let db = db.unwrap_or_else(|| scratch.file("earthquakes.sqlite"));
    let broker = kinesis.broker().connect().await?;
    let published = Published::new(&broker, kinesis.stream(), earthquakes::by_network()).await?;
    broker.shutdown().await?;

    let kills = match kill_after {
        Some(after) => consume_with_kills(&kinesis, &db, after.get()).await?,
        None => consume(&kinesis, &db, |_| ()).await.map(|()| 0)?,
    };
    let table = Table::open(&db)?;
    let rows = table.rows()?;
    println!("{} records published, {} rows, {kills} kills", published.ids().len(), rows.len());
    println!("{} redelivered records were ignored", table.repeats()?);
    published.check(rows, &[])?;
    println!("every record is in the table exactly once, in the order of its key");
    Ok(())
}

/// Runs the consumer in child processes, and kills each once it has inserted `after` rows. Returns the number of kills.
async fn consume_with_kills(kinesis: &Kinesis, db: &Path, after: usize) -> Result<u32, Failure> {
    let arguments = kinesis.arguments(["--consume".into(), "--db".into(), db.into()]);
    let killing = kill_until_done(&arguments, async |consumer, kills| {
        let mut rows = 0;
        while rows < after {
            let Some(inserted) = consumer.line().await? else { return Ok(()) };
            rows += inserted.parse::<usize>()?;
        }
        // It has just committed a transaction. Each consumer dies a bit later than the previous one: before it settles
        // the batch, while it does, after that, or in the middle of the next batch.
        sleep(Duration::from_millis(2) * kills).await;
        Ok(consumer.signal(Signal::Kill)?)
    });
    killing.await
}
