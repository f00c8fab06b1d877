//! Archives CloudWatch Logs events to compressed files, each exactly once. The pipeline is in `worker.rs`. In front of
//! the archive, a lookup reorders the events and fails for some.
//!
//! `cargo run -p store-examples --example archive` publishes 1,000 gzip records to an emulator, archives their events
//! to a folder, reads the files back, and fails unless each event is there once. `--kill-after 1000` kills the consumer
//! again and again. `--storms 1` runs three consumers under `SIGKILL`, `SIGSTOP`, splits and merges. On an
//! S3-compatible server:
//!
//! ```text
//! .ci/with-seaweedfs cargo run -p store-examples --features object-store-aws --example archive -- --s3 --storms 1
//! ```

use std::{
    env, fs,
    num::{NonZeroU64, NonZeroUsize},
    path::PathBuf,
    process::ExitCode,
};

use clap::{Parser, Subcommand};
use kinesis_stream_support::{
    programs::{Failure, exit_code},
    unique,
};

use crate::{place::Place, worker::Work};

mod place;
mod trial;
mod worker;

/// Archive log events to compressed files, and check that each is there exactly once.
#[derive(Debug, Parser)]
struct Options {
    /// Kill the consumer whenever it has archived N events, and start another
    #[arg(long, value_name = "N", conflicts_with = "storms")]
    kill_after: Option<NonZeroUsize>,
    /// Play N storms: three consumers are killed and paused while the stream is resharded
    #[arg(long, value_name = "N")]
    storms: Option<NonZeroU64>,
    /// The seed of the first storm
    #[arg(long, default_value_t = 1, requires = "storms")]
    seed: u64,
    /// Keep the archive in this folder [default: a temporary one, removed after a successful run]
    #[arg(long, value_name = "FOLDER", conflicts_with = "s3")]
    out: Option<String>,
    /// Use the server that .ci/with-seaweedfs started
    #[arg(long)]
    s3: bool,
    /// Write Parquet in place of JSON Lines; needs `--features parquet`
    #[arg(long)]
    parquet: bool,
    /// Copy the files and the expected ids to this folder, for count.py
    #[arg(long, value_name = "FOLDER")]
    download: Option<PathBuf>,
    #[command(subcommand)]
    child: Option<Child>,
}

#[derive(Debug, Subcommand)]
enum Child {
    #[command(hide = true)]
    Worker(Work),
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code("error,dynoxide=off,kinesis_stream::archive=warn", run(Options::parse())).await
}

async fn run(options: Options) -> Result<(), Failure> {
    if let Some(Child::Worker(work)) = options.child {
        return worker::run(work).await;
    }
    if options.parquet && !cfg!(feature = "parquet") {
        return Err("--parquet needs a build with `--features parquet`".into());
    }
    let temporary = env::temp_dir().join(unique("archive"));
    let store = if options.s3 {
        env::var("KINESIS_STREAM_S3_ENDPOINT").map_err(|_| "--s3 needs a server: run this under .ci/with-seaweedfs")?
    } else {
        options.out.clone().unwrap_or_else(|| temporary.display().to_string())
    };
    for round in 0..options.storms.map_or(1, NonZeroU64::get) {
        // Each round has a new stream, which needs its own prefix.
        let place = Place { store: store.clone(), prefix: unique("logs"), parquet: options.parquet };
        trial::run(&options, &place, options.storms.map(|_| options.seed.wrapping_add(round))).await?;
    }
    if temporary.exists() {
        fs::remove_dir_all(temporary)?;
        println!("the folder was removed; keep the files with --out FOLDER");
    }
    println!("every event is in the archive exactly once");
    Ok(())
}
