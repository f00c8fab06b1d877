//! The cost of publishing: this library and a bare loop over the SDK that batches by hand put the same records.
//!
//! ```sh
//! cargo bench --workspace --bench publish                                                 # the table
//! cargo bench --workspace --bench publish -- --only sink --record-bytes 100 --rounds 30   # one row, for a profiler
//! ```
//!
//! A canned Kinesis answers from another process, as fast as it can count. A round puts all records in each of
//! these ways:
//!
//! - **bare**: the SDK's PutRecords with 500 records a call, eight calls at a time, retries off. It keeps no order
//!   within a key, makes no second attempt, and has no result per record;
//! - **floor**: the same loop, which writes its requests in CBOR in place and only counts the results;
//! - **sink**: `forward` into a sink with default settings, with ten thousand keys in turn;
//! - **relaxed**: the same, with the order relaxed;
//! - **each**: [`PublishSink::publish`] for every record, with ten thousand calls in flight;
//! - **packed**: as **sink**, with [`PublishTo::aggregate_across_keys`]. The endpoint has one shard.
//!
//! CPU time (user plus system) is that of this process alone. Read the table like that of `read`.
//!
//! Where the time goes: a key that the sink does not hold yet costs an MD5 hash and a queue of its own. With as many
//! `--keys` as `--records`, every record has that cost. An aggregate costs an MD5 sum. In **each**, most of the extra
//! time goes to the futures in flight and to their results.
//!
//! Every way signs its requests with SHA-256. On a processor without SHA instructions, that takes a quarter of the
//! library's time at 100 B, so the library's own work weighs less in the ratios.

use std::{io, iter, num::NonZeroUsize};

use aws_sdk_kinesis::Client;
use bytes::Bytes;
use clap::{Parser, ValueEnum};
use kinesis_stream::{ConnectedKinesisBroker, prelude::*};
use kinesis_stream_support::canned::{self, Canned, Process};
use minicbor::{Decoder, Encoder};
use tokio::runtime;

use self::{
    cost::{Cost, Result, STREAM, clients, print_table},
    floor::{InCbor, members},
    putting::{CALLS, RECORDS_A_CALL, bare},
};

mod cost;
mod floor;
mod putting;

/// How many calls of `publish` are in flight.
const IN_FLIGHT: usize = 10_000;

#[derive(Clone, Parser)]
struct Options {
    /// How many rounds to measure. One more round runs before them, to warm up.
    #[arg(long, default_value_t = 15)]
    rounds: usize,
    /// The sizes of a record to put.
    #[arg(long, num_args = 1.., default_values_t = [100, 1024])]
    record_bytes: Vec<usize>,
    /// How many records each round puts.
    #[arg(long, default_value_t = 200_000)]
    records: u32,
    /// How many keys take turns. A sink holds about 26,000 records, so by default most wait behind one of their key.
    #[arg(long, default_value = "10000")]
    keys: NonZeroUsize,
    /// The threads of the runtime.
    #[arg(long, default_value_t = 2)]
    threads: usize,
    /// Puts only in these ways. The ratios are to the first one.
    #[arg(long, num_args = 1..)]
    only: Option<Vec<Way>>,
    /// `cargo bench` passes this. Without it, one small round only checks that the bench works.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A way to put.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Way {
    Bare,
    Floor,
    Sink,
    Relaxed,
    Each,
    Packed,
}

fn main() -> Result<()> {
    canned::serve_if_spawned();
    let mut options = Options::parse();
    if !options.bench {
        options = Options { rounds: 1, records: 2_000, ..options };
    }
    let runtime = runtime::Builder::new_multi_thread().worker_threads(options.threads).enable_all().build()?;
    for record_bytes in options.record_bytes.clone() {
        runtime.block_on(compare(&options, record_bytes))?;
    }
    Ok(())
}

/// Puts records of one size in every way, in turns, and prints the costs.
async fn compare(options: &Options, record_bytes: usize) -> Result<()> {
    let &Options { records, rounds, .. } = options;
    let setup = Setup::start(records, record_bytes, options.keys).await?;
    let ways = options.only.clone().unwrap_or_else(|| Way::value_variants().to_vec());
    let mut costs = vec![Vec::new(); ways.len()];
    for round in 0..=rounds {
        for (way, costs) in iter::zip(&ways, &mut costs) {
            let cost = setup.measure(*way).await?;
            if round > 0 {
                costs.push(cost);
            }
        }
    }
    println!("\n{records} records of {record_bytes} B:");
    print_table(&ways, &costs, records);
    Ok(())
}

/// The endpoint, both clients, and the records.
struct Setup {
    records: u32,
    payload: Bytes,
    keys: Vec<String>,
    client: Client,
    broker: ConnectedKinesisBroker,
    _process: Process,
}

impl Setup {
    async fn start(records: u32, record_bytes: usize, keys: NonZeroUsize) -> Result<Self> {
        let process = Canned::default().spawn()?;
        let (client, broker) = clients(process.endpoint()).await?;
        Ok(Self {
            records,
            payload: vec![7; record_bytes].into(),
            keys: (0..keys.get()).map(|key| format!("key-{key:06}")).collect(),
            client,
            broker,
            _process: process,
        })
    }

    /// The keys of all records.
    fn keys(&self) -> impl Iterator<Item = String> {
        self.keys.iter().cycle().take(self.records as usize).cloned()
    }

    fn outgoing(&self) -> impl Iterator<Item = Outgoing> {
        self.keys().map(|key| Outgoing::new(key, self.payload.clone()))
    }

    async fn measure(&self, way: Way) -> Result<Cost> {
        let run = async {
            match way {
                Way::Bare => bare(&self.client, self.keys(), &self.payload).await,
                Way::Floor => self.floor().await,
                Way::Sink => self.sink(PublishTo::new(STREAM)).await,
                Way::Relaxed => self.sink(PublishTo::new(STREAM).order(PublishOrder::Relaxed)).await,
                Way::Each => self.each().await,
                Way::Packed => self.sink(PublishTo::new(STREAM).aggregate_across_keys()).await,
            }
        };
        let (cost, put) = Cost::of(run).await?;
        if put == u64::from(self.records) {
            Ok(cost)
        } else {
            Err(io::Error::other(format!("there are {} records, but {way:?} put {put}", self.records)).into())
        }
    }

    async fn floor(&self) -> Result<u64> {
        stream::iter(self.keys().map(|key| (key, self.payload.clone())))
            .chunks(RECORDS_A_CALL)
            .map(|records| async move {
                let mut e = Encoder::new(Vec::with_capacity(records.len() * (self.payload.len() + 64)));
                e.map(2)?.str("StreamName")?.str(STREAM)?.str("Records")?.array(records.len() as u64)?;
                for (key, data) in &records {
                    e.map(2)?.str("Data")?.bytes(data)?.str("PartitionKey")?.str(key)?;
                }
                let call = InCbor::new(e.into_writer());
                self.client.put_records().stream_name(STREAM).customize().interceptor(call.clone()).send().await?;
                let (response, mut put) = (call.response().await?, 0);
                members(&mut Decoder::new(&response), |d, name| {
                    if name == "Records" {
                        put = d.probe().array()?.unwrap_or_default();
                    }
                    Ok(d.skip()?)
                })?;
                Ok(put)
            })
            .buffer_unordered(CALLS)
            .try_fold(0, async |sum, put| Ok(sum + put))
            .await
    }

    async fn sink(&self, to: PublishTo) -> Result<u64> {
        let mut sink = self.broker.publisher().sink(to)?;
        stream::iter(self.outgoing()).map(Ok).forward(&mut sink).await?;
        Ok(sink.stats().published)
    }

    async fn each(&self) -> Result<u64> {
        let sink = self.broker.publisher().sink(STREAM)?;
        let published = stream::iter(self.outgoing()).map(|record| sink.publish(record)).buffered(IN_FLIGHT);
        Ok(published.try_fold(0, async |sum, _| Ok(sum + 1)).await?)
    }
}
