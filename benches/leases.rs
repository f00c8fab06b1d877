//! What a fleet costs in DynamoDB: the capacity units that the table server reports, and dollars a month on demand.
//!
//! ```sh
//! cargo bench --workspace --bench leases
//! .ci/with-kcl cargo bench --workspace --bench leases -- --kcl --fleets 20x3
//! ```
//!
//! The instances run in this process with the default intervals, and the workers of the KCL as processes with theirs.
//! Their shards are idle, so the writes are renewals. The table is the emulator, behind a proxy that adds up the units.
//!
//! - **after a change**: the 15 s after the last lease has moved, in which every instance still reads consistently.
//! - **at rest** (E9): a minute, from 36 s after that move.

use std::{
    collections::BTreeMap,
    env,
    process::{Child, Command, Stdio},
    str::FromStr,
    time::Duration,
};

use clap::Parser;
use kinesis_stream::{DynamoDbLeaseStore, LeaseStore, prelude::*};
use kinesis_stream_support::{
    CapacityMeter, DynamoDb,
    canned::{self, Canned},
};
use tokio::{
    runtime,
    time::{Instant, sleep},
};

use self::cost::{Result, STREAM, config};

#[expect(dead_code, reason = "the other benches compare with a bare loop")]
mod cost;

const TABLE: &str = "leases";
const CONSUMER: &str = "default";

/// Dollars for a million units on demand in us-east-1, and the minutes of a month.
const READ_PRICE: f64 = 0.125;
const WRITE_PRICE: f64 = 0.625;
const MONTH: f64 = 730.0 * 60.0;

#[derive(Parser)]
struct Options {
    /// Shards and instances, as in `100x10`.
    #[arg(long, num_args = 1.., default_values = ["20x3", "100x10", "1000x50"])]
    fleets: Vec<Size>,
    /// Also runs the Kinesis Client Library, with a Java process for each instance.
    #[arg(long)]
    kcl: bool,
    /// `cargo bench` passes this. Without it, one small fleet with short intervals only checks that the bench works.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy)]
struct Size {
    shards: usize,
    instances: usize,
}

impl FromStr for Size {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let size = |(shards, instances): (&str, &str)| {
            Some(Self { shards: shards.parse().ok()?, instances: instances.parse().ok()? })
        };
        let size = text.split_once('x').and_then(size).filter(|size| (1..=size.shards).contains(&size.instances));
        size.ok_or("expected SHARDSxINSTANCES with at least as many shards as instances, such as 100x10")
    }
}

fn main() -> Result<()> {
    canned::serve_if_spawned();
    let mut options = Options::parse();
    let interval = Duration::from_millis(if options.bench { 3_000 } else { 200 });
    if !options.bench {
        options.fleets = vec![Size { shards: 4, instances: 2 }];
    }
    println!(
        "shards  instances                            units a minute: read     write   dollars a month: read   write"
    );
    runtime::Builder::new_multi_thread().enable_all().build()?.block_on(async {
        for size in options.fleets {
            Site::start(size, interval).await?.run_library().await?;
            if options.kcl {
                Site::start(size, interval).await?.run_kcl().await?;
            }
        }
        Ok(())
    })
}

/// A stream and a table for one fleet.
struct Site {
    size: Size,
    /// The renewal interval.
    interval: Duration,
    kinesis: canned::Process,
    table: DynamoDb,
    meter: CapacityMeter,
}

impl Site {
    async fn start(size: Size, interval: Duration) -> Result<Self> {
        let kinesis =
            Canned { shards: size.shards, records_per_page: 0, record_bytes: 0, ..Canned::default() }.spawn()?;
        let table = DynamoDb::start();
        Ok(Self { size, interval, kinesis, meter: CapacityMeter::before(table.endpoint()).await?, table })
    }

    async fn run_library(&self) -> Result<()> {
        let stream = KinesisStream::reliable(STREAM).initial_position(KinesisPosition::latest());
        let stream = stream.poll_interval(20 * self.interval).renew_interval(self.interval);
        let mut fleet = Vec::new();
        for _ in 0..self.size.instances {
            let leases = store(self.meter.endpoint())?.create_if_missing();
            let broker =
                KinesisBroker::from_config(config(self.kinesis.endpoint())).consumer("default").lease_store(leases);
            fleet.push(broker.connect().await?.subscribe(stream.clone().lease_ttl(self.interval * 10 / 3)).await?);
        }
        let rows = store(&self.table.endpoint())?;
        self.until_even(&rows).await?;
        self.measure("kinesis-stream, after a change", 5).await;
        sleep(7 * self.interval).await;
        self.measure("kinesis-stream, at rest", 21).await;
        futures::future::join_all(fleet.into_iter().map(Subscription::close)).await;
        Ok(())
    }

    async fn run_kcl(&self) -> Result<()> {
        let classes = env::var("KINESIS_STREAM_KCL_3").map_err(|_| "--kcl needs the KCL: run this by .ci/with-kcl")?;
        let worker = |number: usize| {
            let mut java = Command::new("java");
            java.args(["-XX:TieredStopAtLevel=1", "-cp", &classes, "interop.Counter", "--intervals", "default"]);
            java.args(["--kinesis", self.kinesis.endpoint(), "--dynamodb", self.meter.endpoint(), "--stream", STREAM]);
            java.args(["--application", TABLE, "--worker", &format!("kcl-{number}"), "--initial-position", "LATEST"]);
            java.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(Worker)
        };
        let _fleet = (0..self.size.instances).map(worker).collect::<Result<Vec<_>, _>>()?;
        let rows = store(&self.table.endpoint())?.bare_shard_ids();
        // The KCL balances by CPU, so its shares need not become even.
        self.until(&rows, |_| true).await?;
        sleep(20 * self.interval).await;
        self.measure("KCL 3.5.1", 21).await;
        Ok(())
    }

    async fn until_even(&self, rows: &DynamoDbLeaseStore) -> Result<()> {
        let Size { shards, instances } = self.size;
        let fair = shards / instances..=shards.div_ceil(instances);
        self.until(rows, |shares| shares.len() == instances && shares.iter().all(|share| fair.contains(share))).await
    }

    /// Waits until every shard has an owner and the shares are as they should be.
    async fn until(&self, rows: &DynamoDbLeaseStore, is_done: impl Fn(&[usize]) -> bool) -> Result<()> {
        let until = Instant::now() + Duration::from_mins(10);
        while Instant::now() < until {
            let mut shares = BTreeMap::<_, usize>::new();
            // The table may not exist yet.
            let rows = rows.leases(CONSUMER, STREAM).await.unwrap_or_default();
            for owner in rows.into_iter().filter_map(|row| row.owner) {
                *shares.entry(owner).or_default() += 1;
            }
            let shares: Vec<usize> = shares.into_values().collect();
            if shares.iter().sum::<usize>() == self.size.shards && is_done(&shares) {
                return Ok(());
            }
            sleep(self.interval / 3).await;
        }
        Err("the shards were not shared within ten minutes: run a smaller fleet, or on a quieter machine".into())
    }

    /// Prints the cost of this many renewal intervals.
    async fn measure(&self, what: &str, intervals: u32) {
        let (_, begun) = (self.meter.take(), Instant::now());
        sleep(intervals * self.interval).await;
        let (units, minutes) = (self.meter.take(), begun.elapsed().as_secs_f64() / 60.0);
        assert!(units.read > 0.0 && units.write > 0.0, "the server reports no units");
        let (read, write, Size { shards, instances }) = (units.read / minutes, units.write / minutes, self.size);
        let dollars = |units: f64, price: f64| units * MONTH * price / 1e6;
        print!("{shards:6}{instances:11}  {what:32}{read:14.0}{write:10.0}");
        println!("{:24.2}{:8.2}", dollars(read, READ_PRICE), dollars(write, WRITE_PRICE));
    }
}

fn store(endpoint: &str) -> Result<DynamoDbLeaseStore> {
    Ok(DynamoDbLeaseStore::new(TABLE)?.endpoint(endpoint).test_credentials())
}

/// A worker of the KCL. Dropping it kills it.
struct Worker(Child);

impl Drop for Worker {
    fn drop(&mut self) {
        // It may have ended already.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
