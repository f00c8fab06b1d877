//! How well a pipeline with real work uses the cores, beside a bare loop over the SDK with a task for each shard.
//!
//! ```sh
//! cargo bench --workspace --bench cores                     # all tables
//! cargo bench --workspace --bench cores -- --only heavy
//! ```
//!
//! A canned Kinesis in another process has 16 shards that lag. Each round reads them once in each way:
//!
//! - **decode**: the work is in `decode_each` or `split_each`, and `handle(32)` drops the result.
//! - **calls**: the work is in the calls of `handle(32)`.
//! - **pardecode** and **parcalls**: those two with `parallel()`.
//! - **spawned**: each call of `handle(32)` awaits a plain `tokio::spawn`, which neither a timeout nor a drop cancels.
//!
//! The last line is the peak memory of a log shipper on 100 shards that lag, in a process of its own (Linux only).

use std::{env, fs, hint::black_box, process::Command, sync::Arc, time::Duration};

use aws_sdk_kinesis::{
    Client,
    primitives::Blob,
    types::{PutRecordsRequestEntry, ShardIteratorType},
};
use clap::{Parser, ValueEnum};
use futures::{future::try_join_all, stream};
use kinesis_stream::{
    archive::{Files, JsonLines},
    prelude::*,
};
use kinesis_stream_support::canned::{self, Canned};
use tokio::{runtime::Builder, time::timeout};

use self::{
    computing::{LOGS, MODEL_CORES, log_events, magnitudes, on_a_model_core, values},
    cost::{Cost, Result, STREAM, clients, print_table},
};

mod computing;
mod cost;
mod slow_archive;

const SHARDS: usize = 16;
const CALLS: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Work {
    /// Parses 5 lines of JSON into `Value`s, and passes one field of each on
    Light,
    /// Parses 60 such lines
    Heavy,
    /// Like `light`, and passes the whole `Value`s on, so another thread frees them
    LightValues,
    /// Like `heavy`, and passes the whole `Value`s on
    HeavyValues,
    /// Splits gzipped CloudWatch Logs into 500 events
    Logs,
    /// Calls `PutRecords` through the SDK
    Sdk,
    /// Sleeps for 2 ms on one of eight modelled cores
    Model,
    /// Archives the logs in a store whose writes take a second
    Shipper,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Way {
    Bare,
    Decode,
    ParDecode,
    Calls,
    ParCalls,
    Spawned,
}

#[derive(Parser)]
struct Options {
    /// One kind of work alone
    #[arg(long)]
    only: Option<Work>,
    /// One way alone, for a profile
    #[arg(long)]
    way: Option<Way>,
    /// How often each way runs
    #[arg(long, default_value_t = 11, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// `cargo bench` passes this. Without it, a small run only checks that the bench works.
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() -> Result<()> {
    canned::serve_if_spawned();
    let options = Options::parse();
    let Some(work) = options.only else {
        for work in Work::value_variants().iter().filter_map(Work::to_possible_value) {
            let mut process = Command::new(env::current_exe()?);
            let status = process.args(env::args().skip(1)).args(["--only", work.get_name()]).status()?;
            if !status.success() {
                return Err(format!("{}: {status}", work.get_name()).into());
            }
        }
        return Ok(());
    };
    let mut runtime = Builder::new_multi_thread();
    if work == Work::Model {
        runtime.worker_threads(MODEL_CORES);
    }
    runtime.enable_all().build()?.block_on(async {
        match work {
            Work::Light => compare(&options, work, (3, 1_000), magnitudes::<5>).await,
            Work::Heavy => compare(&options, work, (2, 200), magnitudes::<60>).await,
            Work::LightValues => compare(&options, work, (3, 1_000), values::<5>).await,
            Work::HeavyValues => compare(&options, work, (2, 200), values::<60>).await,
            Work::Logs => compare(&options, work, (2, 25), log_events).await,
            Work::Sdk => compare(&options, work, (2, 125), magnitudes::<0>).await,
            Work::Model => compare(&options, work, (2, 40), on_a_model_core).await,
            Work::Shipper => ship(&options).await,
        }
    })
}

/// What is done with one record.
struct Job<U> {
    compute: fn() -> Result<Vec<U>>,
    /// The client through which the record is published, if it is.
    publisher: Option<Client>,
}

impl<U> Job<U> {
    async fn run(&self, data: &[u8]) -> Result<()> {
        black_box((self.compute)()?);
        if let Some(client) = &self.publisher {
            let record = PutRecordsRequestEntry::builder().partition_key("key").data(Blob::new(data)).build()?;
            // Boxed, so that the other kinds of work do not move the large future of the SDK.
            Box::pin(client.put_records().stream_name(STREAM).records(record).send()).await?;
        }
        Ok(())
    }
}

/// Prints the table of one kind of work. The `size` is the pages of a shard, and the records of a page.
async fn compare<U: Send + Sync + 'static>(
    options: &Options,
    work: Work,
    size: (usize, usize),
    compute: fn() -> Result<Vec<U>>,
) -> Result<()> {
    let (pages, records_per_page) = if options.bench { size } else { (1, 1) };
    let record_bytes = if work == Work::Logs { LOGS.len() } else { 1 << 10 };
    let canned = Canned { shards: SHARDS, records_per_page, record_bytes, pages: Some(pages), ..Canned::default() };
    let records = SHARDS * pages * records_per_page;
    let kinesis = canned.spawn()?;
    let (client, broker) = clients(kinesis.endpoint()).await?;
    let job = Arc::new(Job { compute, publisher: (work == Work::Sdk).then(|| client.clone()) });
    let ways = match options.way {
        Some(way) => vec![way],
        None if work == Work::Sdk => vec![Way::Bare, Way::Calls, Way::ParCalls, Way::Spawned],
        None => Way::value_variants().to_vec(),
    };
    let stream = KinesisStream::reliable(STREAM).start_at(KinesisPosition::horizon());
    let stream = stream.read_limit(u32::try_from(records_per_page)?).reads_per_second(u32::MAX);
    let mut costs = vec![Vec::new(); ways.len()];
    let rounds = if options.bench { options.rounds } else { 1 };
    for _ in 0..rounds {
        for (way, costs) in ways.iter().zip(&mut costs) {
            let read = async {
                if *way == Way::Bare {
                    return bare(&client, &job).await;
                }
                pipeline(broker.subscribe(stream.clone()).await?, records, (work, *way), Arc::clone(&job)).await
            };
            let (cost, done) = Cost::of(read).await?;
            if done != records {
                return Err(format!("{way:?} has done {done} of {records} records").into());
            }
            costs.push(cost);
        }
    }
    println!("{work:?}, {records} records of {record_bytes} B:");
    print_table(&ways, &costs, u32::try_from(records)?);
    Ok(())
}

/// A task for each shard, which works through each page before it reads the next. Returns the number of records.
async fn bare<U: 'static>(client: &Client, job: &Arc<Job<U>>) -> Result<usize> {
    let shards = (0..SHARDS).map(|shard| tokio::spawn(bare_shard(client.clone(), shard, Arc::clone(job))));
    try_join_all(shards).await?.into_iter().sum()
}

async fn bare_shard<U>(client: Client, shard: usize, job: Arc<Job<U>>) -> Result<usize> {
    let place = client.get_shard_iterator().stream_name(STREAM).shard_id(format!("shardId-{shard:012}"));
    let mut next = place.shard_iterator_type(ShardIteratorType::TrimHorizon).send().await?.shard_iterator;
    let mut done = 0;
    while let Some(iterator) = next {
        let page = client.get_records().shard_iterator(iterator).send().await?;
        if job.publisher.is_some() {
            let run = |at: usize| job.run(page.records[at].data.as_ref());
            stream::iter(0..page.records.len()).map(Ok).try_for_each_concurrent(CALLS / SHARDS, run).await?;
        } else {
            for record in &page.records {
                job.run(record.data.as_ref()).await?;
            }
        }
        done += page.records.len();
        next = page.next_shard_iterator;
    }
    Ok(done)
}

/// Works on so many records. Returns how many were acknowledged.
async fn pipeline<U: Send + Sync + 'static>(
    subscription: Subscription,
    count: usize,
    kind: (Work, Way),
    job: Arc<Job<U>>,
) -> Result<usize> {
    let stats = subscription.stats_handle();
    let records = subscription.take(count);
    let compute = job.compute;
    let decode = move |_: &_| compute();
    let shared = Arc::clone(&job);
    let call = async move |record: &Delivery| shared.run(record.payload()).await;
    let spawn = async |record: &Delivery| {
        let job = Arc::clone(&job);
        let data = record.payload().clone();
        tokio::spawn(async move { job.run(&data).await }).await?
    };
    match kind {
        (Work::Logs, Way::Decode) => records.split_each(decode).handle(CALLS, look).await?,
        (Work::Logs, Way::ParDecode) => records.split_each(decode).parallel().handle(CALLS, look).await?,
        (_, Way::Decode) => records.decode_each(decode).handle(CALLS, look).await?,
        (_, Way::ParDecode) => records.decode_each(decode).parallel().handle(CALLS, look).await?,
        (_, Way::Bare | Way::Calls) => records.handle(CALLS, call).await?,
        (_, Way::ParCalls) => records.handle(CALLS, call).parallel().await?,
        (_, Way::Spawned) => records.handle(CALLS, spawn).await?,
    }
    Ok(usize::try_from(stats.snapshot().shards.iter().map(|shard| shard.acked).sum::<u64>())?)
}

async fn look<T: Sync>(item: &Delivery<T>) -> Result<()> {
    black_box(item.payload());
    Ok(())
}

/// Runs the log shipper with the default settings, and prints its peak memory.
async fn ship(options: &Options) -> Result<()> {
    let (shards, seconds) = if options.bench { (100, 75) } else { (2, 3) };
    let kinesis = Canned::backlog(shards, LOGS.len()).spawn()?;
    let (_, broker) = clients(kinesis.endpoint()).await?;
    let stream = KinesisStream::reliable(STREAM);
    let (archive, records) = slow_archive::subscribe(&broker, stream, Duration::from_secs(1)).await?;
    let events = records.split_each(|_| log_events());
    let events = if options.way == Some(Way::Decode) { events.boxed() } else { events.parallel().boxed() };
    let mut count = 0;
    let written = archive.write(events.inspect(|_| count += 1), Files::new(JsonLines::gzip));
    let ended = timeout(Duration::from_secs(seconds), written).await;
    if ended.is_ok() || count == 0 {
        return Err(format!("the shipper has got {count} events: {ended:?}").into());
    }
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok());
    println!("Shipper, {shards} shards: {} MiB, {} events a second", peak.unwrap_or(0_u64) >> 10, count / seconds);
    Ok(())
}
