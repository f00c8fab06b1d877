//! The memory of a process that catches up on many shards behind a slow sink.
//!
//! ```sh
//! cargo bench --workspace --bench backlog                      # the table
//! cargo bench --workspace --bench backlog -- --shards 1000
//! ```
//!
//! A canned Kinesis in another process has an endless backlog. It answers after 20 ms, with as many records as a read
//! asks for, at 50 MB a second. Each row runs in a process of its own, with the default settings:
//!
//! - **archive**: uncompressed JSON lines, into a store in memory whose puts take the given time. A task deletes the
//!   files that are published. The files in the store still count as memory of the process until then.
//! - **batches**: `batches_by_shard(1000)` into a sink that takes the given time. The batch size is the read limit, so
//!   the pages have 10 MB.
//!
//! How to read it: each column is a peak, in MiB. `unread` and `files` are what `stats()` reports, and `counted` adds
//! the pages that deliveries keep alive. `resident` is what the system reports (Linux only).

use std::{env, fs, process::Command, time::Duration};

use clap::Parser;
use kinesis_stream::{
    StatsHandle,
    archive::{Files, JsonLines},
    prelude::*,
};
use kinesis_stream_support::canned::{self, Canned};
use tokio::{
    select,
    time::{Instant, sleep},
};

mod slow_archive;

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug)]
enum Sink {
    /// With this `max_total_bytes` in MiB, or the default.
    Archive(Option<usize>),
    Batches,
}

/// The sinks, and the milliseconds that one of their calls takes.
const ROWS: [(Sink, u64); 6] = [
    (Sink::Archive(None), 100),
    (Sink::Archive(None), 1_000),
    (Sink::Archive(None), 600_000),
    (Sink::Archive(Some(128)), 1_000),
    (Sink::Batches, 1_000),
    (Sink::Batches, 600_000),
];

#[derive(Parser)]
struct Options {
    /// How many shards lag
    #[arg(long, default_value_t = 100)]
    shards: usize,
    /// The size of a record
    #[arg(long, default_value_t = 10_000)]
    record_bytes: usize,
    /// How long each row runs
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// One row alone, in this process, counted from 0
    #[arg(long)]
    only: Option<usize>,
    /// `cargo bench` passes this. Without it, a small run only checks that the bench works.
    #[arg(long, hide = true)]
    bench: bool,
}

#[tokio::main]
async fn main() -> Result<()> {
    canned::serve_if_spawned();
    let mut options = Options::parse();
    if !options.bench {
        options = Options { shards: 2, record_bytes: 100, seconds: 1, ..options };
    }
    if let Some(row) = options.only {
        let (sink, millis) = ROWS.get(row).ok_or("there is no such row")?;
        return measure(&options, *sink, Duration::from_millis(*millis)).await;
    }
    println!("{} shards, records of {} B:", options.shards, options.record_bytes);
    println!("{:30}{:>9}{:>9}{:>9}{:>9}{:>14}", "", "files", "unread", "counted", "resident", "MiB/s read");
    for row in 0..ROWS.len() {
        let mut process = Command::new(env::current_exe()?);
        let status = process.args(env::args().skip(1)).args(["--only", &row.to_string()]).status()?;
        if !status.success() {
            return Err(format!("row {row}: {status}").into());
        }
    }
    Ok(())
}

async fn measure(options: &Options, sink: Sink, delay: Duration) -> Result<()> {
    let kinesis = Canned::backlog(options.shards, options.record_bytes).spawn()?;
    let broker =
        KinesisBroker::new().consumer("bench").endpoint(kinesis.endpoint()).region("us-east-1").test_credentials();
    let broker = broker.connect().await?;
    let stream = KinesisStream::reliable("bench");
    let (name, time) = (format!("{sink:?}, {delay:?}"), Duration::from_secs(options.seconds));
    let Sink::Archive(bound) = sink else {
        let records = broker.subscribe(stream).await?;
        let report = report(&name, records.stats_handle(), time);
        let write = async |_| {
            sleep(delay).await;
            Ok::<_, KinesisError>(BatchFailures::none())
        };
        return select! {
            ended = records.batches_by_shard(1_000)?.process(8, write) => Err(format!("{ended:?}").into()),
            reported = report => reported,
        };
    };
    let (archive, records) = slow_archive::subscribe(&broker, stream, delay).await?;
    let report = report(&name, records.stats_handle(), time);
    let lines = records.map_ok(|record| record.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()));
    let files = bound.into_iter().fold(Files::new(JsonLines::plain), |files, mib| files.max_total_bytes(mib << 20));
    select! {
        ended = archive.write(lines, files) => Err(format!("{ended:?}").into()),
        reported = report => reported,
    }
}

/// Samples the statistics for this time, and prints a row.
async fn report(name: &str, stats: StatsHandle, time: Duration) -> Result<()> {
    let (began, mut files, mut unread, mut counted) = (Instant::now(), 0, 0, 0);
    while began.elapsed() < time {
        sleep(SAMPLE_INTERVAL).await;
        let now = stats.snapshot();
        (files, unread) = (files.max(now.archive_bytes), unread.max(now.bytes_held));
        counted = counted.max(now.archive_bytes + now.bytes_held + now.bytes_kept);
    }
    let read: u64 = stats.snapshot().shards.iter().map(|shard| shard.bytes).sum();
    if read == 0 {
        return Err("nothing was read".into());
    }
    let process = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident =
        process.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok());
    let (resident, rate) = (resident.unwrap_or(0_usize) >> 10, (read >> 20) / time.as_secs());
    println!("{name:30}{:9}{:9}{:9}{resident:9}{rate:14}", files >> 20, unread >> 20, counted >> 20);
    Ok(())
}
