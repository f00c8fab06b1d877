//! The cost of reading: this library and a bare loop over the SDK read the same pages in one run.
//!
//! ```sh
//! cargo bench --workspace --bench read                                                              # the tables
//! cargo bench --workspace --bench read -- --only ack --record-bytes 100 --shards 4 --rounds 30      # one row
//! ```
//!
//! A canned Kinesis answers from another process, as fast as bytes can be copied. With `--formatted` it formats each
//! record instead, so that a fast reader has to wait for it. A round reads all of its shards to their ends in each of
//! these ways:
//!
//! - **bare**: a task for each shard that calls GetRecords with the iterator of the previous response, retries off;
//! - **floor**: the same loop in CBOR, which looks at each record where it lies in the response;
//! - **ack**: a subscription whose consumer, one task, calls [`Delivery::ack`] on every record;
//! - **commit**: the same with [`Delivery::commit`], 64 at a time, on a store in memory;
//! - **commit-on-main**, **chunks-on-main**: these two in `block_on`, as under `#[tokio::main]`, and not in a task;
//! - **chunks**: `map`, `buffer_unordered(64)`, `chunks_timeout(500)` and `commit_all`;
//! - **batches**: the same with [`batches`](Subscription::batches) of a page each, with one commit per batch;
//! - **loop**, **pipeline**: the README's first two programs in `block_on`, with lookups and writes that never wait;
//!   the pipeline has the README's settings, and ends in `process_chunks` with a timeout;
//! - **for-each-chunk**, **try-for-each**: that pipeline with an ack in `try_for_each_chunk`, or in `try_for_each`;
//! - **by-hand**: a call for each record that is pending once, 32 at a time, in `try_for_each_concurrent` with an ack
//!   or a nack, in `block_on` and with the README's settings;
//! - **by-drop**: the same, with [`ack_on_drop`] around each call;
//! - **handle**, **key-order**, **timeout**: those calls in [`handle`](DeliveryStreamExt::handle): alone, with
//!   `in_key_order`, and with `timeout`, which is the README's last program. With `--answered`, the calls of these
//!   five ways wait for another task instead, over a channel;
//! - **json**: as **ack**, in JSON instead of CBOR;
//! - **pushed**: as **ack**, with enhanced fan-out: the endpoint pushes the pages as events;
//! - **deaggregate**: as **ack**, with the same user records in aggregates of up to 50 KiB, as the Kinesis Producer
//!   Library writes them.
//!
//! Each looks at every byte of every record. Subscriptions have the default settings, and their reads
//! are not paced. CPU time (user plus system) is that of this process alone.
//!
//! A page holds 1,000 records, but no more than 2 MiB, which is what Kinesis returns from a shard per second: 32
//! records of 64 KiB. Page size and total number of pages (up to rounding) do not depend on the number of shards. The
//! endpoint obeys the limit of a read, so **loop**, whose batches hold 500 records, makes twice as many calls as bare.
//!
//! How to read it: the columns are the lowest CPU time per record of all rounds, the median, the highest number of
//! records per second, the median, and both as a multiple of the bare loop: best by best, and the median of the rounds.
//! Other work on the machine only adds CPU time, so the lowest value is the most accurate. If the two ratios differ
//! much, the machine was too busy. Records per second also depend on the endpoint, which needs a core for itself; CPU
//! time does not.
//!
//! Where the time goes: in **handle**, a record waits for its shard's turn, and the lease is checked again before the
//! call. In **commit-on-main**, waking the thread that writes the checkpoint costs more than the rest of the work on a
//! small record. In **deaggregate** at 1 KiB, most of the time goes to checking the MD5 sum of each aggregate.
//!
//! This is not a criterion bench: criterion measures one function after another by the wall clock. This bench needs the
//! CPU time of whole runs that take turns.

use std::{
    io, iter, process,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

use aws_sdk_kinesis::{Client, types::ShardIteratorType};
use clap::{Parser, ValueEnum};
use futures::future::try_join_all;
use kinesis_stream::{ConnectedKinesisBroker, KinesisBroker, WireFormat, prelude::*};
use kinesis_stream_support::canned::{self, Canned, Process};
use minicbor::{Decoder, Encoder, data::Type};
use tokio::{
    runtime,
    sync::{mpsc, oneshot},
    time::{Duration, timeout},
};

use self::{
    calling::{Calling, Wait},
    cost::{Cost, Result, STREAM, clients, config, print_table},
    floor::{InCbor, members},
    reading::{ack, bare, ending, look, records, subscribed, title, unpaced},
};

mod calling;
mod cost;
mod floor;
mod reading;

/// Commits that wait for the store at the same time.
const COMMITS: usize = 64;

/// The size at which the Kinesis Producer Library closes an aggregate.
const AGGREGATE_BYTES: usize = 50 << 10;

#[derive(Clone, Parser)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
struct Options {
    /// How many rounds to measure. One more round runs before them, to warm up.
    #[arg(long, default_value_t = 9)]
    rounds: usize,
    /// The sizes of a record to read.
    #[arg(long, num_args = 1.., default_values_t = [100, 1024, 65536])]
    record_bytes: Vec<usize>,
    /// The numbers of shards to read.
    #[arg(long, num_args = 1.., default_values_t = [1, 4, 64])]
    shards: Vec<usize>,
    /// How many pages all shards have together. Each has at least one.
    #[arg(long, default_value_t = 192)]
    pages: usize,
    /// The endpoint formats each record, and does not copy its pages from a template.
    #[arg(long)]
    formatted: bool,
    /// The call for each record waits for an answer from another task, and does not wake itself.
    #[arg(long)]
    answered: bool,
    /// The threads of the runtime.
    #[arg(long, default_value_t = 2)]
    threads: usize,
    /// Reads only in these ways. The first one is the baseline of the ratios.
    #[arg(long, num_args = 1..)]
    only: Vec<Way>,
    /// After the warm-up, prints the id of this process and waits for a line, so that a profiler can attach.
    #[arg(long)]
    wait: bool,
    /// `cargo bench` passes this. Without it, one small round only checks that the bench works.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A way to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Way {
    Bare,
    Floor,
    Ack,
    Commit,
    Chunks,
    CommitOnMain,
    ChunksOnMain,
    Batches,
    Loop,
    Pipeline,
    ForEachChunk,
    TryForEach,
    ByHand,
    ByDrop,
    Handle,
    KeyOrder,
    Timeout,
    Json,
    Pushed,
    Deaggregate,
}

/// The consumer of enhanced fan-out. The endpoint has every consumer.
const CONSUMER: &str = "arn:aws:kinesis:us-east-1:000000000000:stream/bench/consumer/bench:1517363000";

fn main() -> Result<()> {
    canned::serve_if_spawned();
    let mut options = Options::parse();
    if !options.bench {
        options = Options { rounds: 1, pages: 4, shards: vec![1, 4], ..options };
    }
    if options.only.is_empty() {
        options.only = Way::value_variants().to_vec();
    }
    let runtime = runtime::Builder::new_multi_thread().worker_threads(options.threads).enable_all().build()?;
    for &record_bytes in &options.record_bytes {
        for &shards in &options.shards {
            let canned =
                Canned { formats_each_record: options.formatted, ..ending(shards, record_bytes, options.pages) };
            runtime.block_on(compare(&options, canned))?;
        }
    }
    Ok(())
}

/// Reads these records in every way, in turns, and prints the costs.
async fn compare(options: &Options, canned: Canned) -> Result<()> {
    let setup = Setup::start(canned, if options.answered { answering_task() } else { Wait::PendingOnce }).await?;
    let ways = &options.only;
    let mut costs = vec![Vec::new(); ways.len()];
    for round in 0..=options.rounds {
        if options.wait && round == 1 {
            println!("process {} is warm; enter a line to continue", process::id());
            io::stdin().read_line(&mut String::new())?;
        }
        for (way, costs) in iter::zip(ways, &mut costs) {
            let cost = setup.measure(*way).await?;
            if round > 0 {
                costs.push(cost);
            }
        }
    }
    println!("\n{}{}:", title(&canned), if canned.formats_each_record { "; formatted" } else { "" });
    print_table(ways, &costs, records(&canned));
    Ok(())
}

fn answering_task() -> Wait {
    let (requests, mut received) = mpsc::unbounded_channel::<oneshot::Sender<()>>();
    tokio::spawn(async move {
        while let Some(request) = received.recv().await {
            _ = request.send(());
        }
    });
    Wait::Answer(requests)
}

/// The endpoints and their clients. The connections are open after the first round.
struct Setup {
    canned: Canned,
    client: Client,
    broker: ConnectedKinesisBroker,
    in_json: ConnectedKinesisBroker,
    /// The endpoint with the same user records in aggregates.
    aggregated: (Canned, ConnectedKinesisBroker),
    wait: Wait,
    _processes: [Process; 2],
}

impl Setup {
    async fn start(canned: Canned, wait: Wait) -> Result<Self> {
        let aggregated = in_aggregates(canned);
        let processes = [canned.spawn()?, aggregated.spawn()?];
        let (client, broker) = clients(processes[0].endpoint()).await?;
        let in_json = KinesisBroker::from_config(config(processes[0].endpoint())).wire_format(WireFormat::Json);
        let in_json = in_json.connect().await?;
        let aggregated = (aggregated, clients(processes[1].endpoint()).await?.1);
        Ok(Self { canned, client, broker, in_json, aggregated, wait, _processes: processes })
    }

    async fn measure(&self, way: Way) -> Result<Cost> {
        let Self { canned, client, broker, in_json, aggregated, wait, .. } = self;
        // A page need not divide into equal aggregates, so theirs may have fewer records.
        let all = if way == Way::Deaggregate {
            records(&aggregated.0) * u32::try_from(aggregated.0.user_records)?
        } else {
            records(canned)
        };
        let stream = || KinesisStream::reliable(STREAM);
        let checked = || stream().sink_check(async || io::Result::Ok(()));
        let as_in_readme = || checked().dead_letter_with(async |_| io::Result::Ok(())).remember_acks();
        let calls =
            |way| on_main(broker, as_in_readme(), canned, move |subscription| call_each(subscription, all, way, wait));
        let run = async {
            match way {
                Way::Bare => bare(client, STREAM, canned, Duration::ZERO).await,
                Way::Floor => floor(client, canned).await,
                Way::Chunks => subscribed(broker, stream(), canned, |subscription| chunks(subscription, all)).await,
                Way::CommitOnMain => on_main(broker, stream(), canned, |subscription| commit(subscription, all)).await,
                Way::ChunksOnMain => on_main(broker, stream(), canned, |subscription| chunks(subscription, all)).await,
                Way::Ack => subscribed(broker, stream(), canned, |subscription| ack(subscription, all)).await,
                Way::Commit => subscribed(broker, stream(), canned, |subscription| commit(subscription, all)).await,
                Way::Batches => {
                    let size = canned.records_per_page;
                    subscribed(broker, stream(), canned, |subscription| batches(subscription, size, all)).await
                }
                Way::Loop => on_main(broker, stream(), canned, |quakes| batch_loop(quakes, all)).await,
                Way::Pipeline | Way::ForEachChunk | Way::TryForEach => {
                    on_main(broker, as_in_readme(), canned, |quakes| pipeline(quakes, all, way)).await
                }
                Way::ByHand => calls(Calling::ByHand).await,
                Way::ByDrop => calls(Calling::ByDrop).await,
                Way::Handle => calls(Calling::Handle).await,
                Way::KeyOrder => calls(Calling::KeyOrder).await,
                Way::Timeout => calls(Calling::Timeout).await,
                Way::Json => subscribed(in_json, stream(), canned, |subscription| ack(subscription, all)).await,
                Way::Pushed => {
                    let pushed = stream().fan_out(FanOut::arn(CONSUMER));
                    subscribed(broker, pushed, canned, |subscription| ack(subscription, all)).await
                }
                Way::Deaggregate => {
                    let (canned, broker) = aggregated;
                    subscribed(broker, stream(), canned, |subscription| ack(subscription, all)).await
                }
            }
        };
        let (cost, read) = Cost::of(run).await?;
        if read == all {
            let scale = f64::from(records(canned)) / f64::from(all);
            Ok(Cost { wall: cost.wall.mul_f64(scale), cpu: cost.cpu.mul_f64(scale) })
        } else {
            Err(io::Error::other(format!("there are {all} records, but {way:?} read {read}")).into())
        }
    }
}

/// As [`subscribed`], with the consumer on this thread, which is no worker of the runtime.
async fn on_main<F: Future<Output = Result<u32>>>(
    broker: &ConnectedKinesisBroker,
    stream: KinesisStream,
    canned: &Canned,
    consume: impl FnOnce(Subscription) -> F,
) -> Result<u32> {
    let subscription = broker.subscribe(unpaced(stream, canned)?).await?;
    let closer = subscription.closer();
    let read = consume(subscription).await;
    closer.close().await;
    read
}

/// The same user records in aggregates. The Kinesis Producer Library closes one at 50 KiB.
fn in_aggregates(canned: Canned) -> Canned {
    let most = (AGGREGATE_BYTES / canned.record_bytes.max(1)).max(1);
    let records_per_page = canned.records_per_page.div_ceil(most);
    Canned { records_per_page, user_records: canned.records_per_page / records_per_page, ..canned }
}

async fn floor(client: &Client, canned: &Canned) -> Result<u32> {
    let shards = (0..canned.shards).map(|shard| tokio::spawn(floor_of(client.clone(), shard, canned.records_per_page)));
    try_join_all(shards).await?.into_iter().sum()
}

async fn floor_of(client: Client, shard: usize, limit: usize) -> Result<u32> {
    let place = client.get_shard_iterator().stream_name(STREAM).shard_id(format!("shardId-{shard:012}"));
    let mut next = place.shard_iterator_type(ShardIteratorType::TrimHorizon).send().await?.shard_iterator;
    let mut read = 0;
    while let Some(iterator) = next.take() {
        let mut e = Encoder::new(Vec::new());
        e.map(2)?.str("ShardIterator")?.str(&iterator)?.str("Limit")?.u64(limit as u64)?;
        let call = InCbor::new(e.into_writer());
        client.get_records().shard_iterator(iterator).customize().interceptor(call.clone()).send().await?;
        members(&mut Decoder::new(&call.response().await?), |d, name| {
            match name {
                "NextShardIterator" if d.datatype()? == Type::String => next = Some(d.str()?.to_owned()),
                "Records" => floor::each(d.array()?, d, |d| {
                    members(d, |d, name| {
                        if name == "Data" {
                            read += look(d.bytes()?);
                        } else {
                            d.skip()?;
                        }
                        Ok(())
                    })
                })?,
                _ => d.skip()?,
            }
            Ok(())
        })?;
    }
    Ok(read)
}

async fn chunks(subscription: Subscription, records: u32) -> Result<u32> {
    let mut chunks = subscription
        .take(usize::try_from(records)?)
        .map(async |delivery| delivery.map(|delivery| delivery.map(|bytes| look(&bytes))))
        .buffer_unordered(COMMITS)
        .chunks_timeout(500, Duration::from_millis(50));
    let mut read = 0;
    while let Some(chunk) = chunks.next().await {
        let rows = chunk.into_iter().collect::<Result<Vec<_>, KinesisError>>()?;
        read += rows.iter().map(Delivery::payload).sum::<u32>();
        commit_all(rows).await?;
    }
    Ok(read)
}

async fn batch_loop(subscription: Subscription, records: u32) -> Result<u32> {
    let mut batches = subscription.batches(500)?;
    let mut read = 0;
    while read < records {
        let batch = batches.try_next().await?.ok_or("the stream has ended early")?;
        read += batch.payloads().map(|payload| look(payload)).sum::<u32>();
        batch.ack();
    }
    Ok(read)
}

async fn pipeline(subscription: Subscription, records: u32, way: Way) -> Result<u32> {
    let chunks = subscription
        .take(usize::try_from(records)?)
        .map(async |delivery| {
            let delivery = delivery?;
            match timeout(Duration::from_secs(5), async { look(delivery.payload()) }).await {
                Ok(row) => return anyhow::Ok(Some(delivery.map(|_| row))),
                Err(error) => delivery.nack_because(error),
            }
            Ok(None)
        })
        .buffer_unordered(64)
        .try_filter_map(future::ok)
        .try_chunks_timeout(500, Duration::from_millis(50));
    let read = AtomicU32::new(0);
    let write = |rows: &Batch<u32>| _ = read.fetch_add(rows.payloads().sum(), Relaxed);
    let write_and_ack = async |chunk: Vec<Delivery<u32>>| {
        let rows = Batch::from_iter(chunk);
        write(&rows);
        rows.ack();
        Ok(())
    };
    match way {
        Way::ForEachChunk => chunks.try_for_each_chunk(write_and_ack).await?,
        Way::TryForEach => chunks.try_for_each(write_and_ack).await?,
        _ => {
            let work = chunks.process_chunks(async |rows| {
                write(&rows);
                anyhow::Ok(())
            });
            work.timeout(Duration::from_secs(30)).await?;
        }
    }
    Ok(read.into_inner())
}

async fn commit(subscription: Subscription, records: u32) -> Result<u32> {
    let committed = subscription
        .take(usize::try_from(records)?)
        .map_ok(async |delivery| {
            let seen = look(delivery.payload());
            delivery.commit().await.map(|_| seen)
        })
        .try_buffer_unordered(COMMITS);
    Ok(committed.try_fold(0, async |read, seen| Ok(read + seen)).await?)
}

async fn call_each(subscription: Subscription, records: u32, way: Calling, wait: &Wait) -> Result<u32> {
    let read = AtomicU32::new(0);
    let deliveries = subscription.take(usize::try_from(records)?);
    way.call_each(deliveries, wait, |delivery| _ = read.fetch_add(look(delivery.payload()), Relaxed)).await?;
    Ok(read.into_inner())
}

async fn batches(subscription: Subscription, size: usize, records: u32) -> Result<u32> {
    let mut batches = subscription.batches(size)?;
    let mut read = 0;
    while read < records
        && let Some(batch) = batches.try_next().await?
    {
        read += batch.payloads().map(|payload| look(payload)).sum::<u32>();
        batch.commit().await?;
    }
    Ok(read)
}
