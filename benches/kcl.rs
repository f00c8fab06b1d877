//! This library beside the Kinesis Client Library (KCL) for Java.
//!
//! ```sh
//! .ci/with-kcl cargo bench --workspace --bench kcl
//! ```
//!
//! Both make at most five reads a second from each shard. The KCL reads no faster, so the other tables cannot have it.
//! Each reader is a separate process with its own lease table, reads an endless stream from a canned Kinesis in another
//! process, and has the settings of its authors. Each looks at every byte of every record. This library acknowledges
//! each record, the KCL checkpoints after each call.
//!
//! How to read it: both get the same number of records a second, until a shard gives more than 2 MiB a second. This
//! library keeps to that limit of Kinesis. CPU time is user plus system of the reading process, after a warm-up, mostly
//! for the compiler of Java. Peak memory is that of the process.

use std::{
    env, fs,
    io::{self, BufRead, BufReader, Write},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use clap::{Args, Parser, Subcommand};
use kinesis_stream::{DynamoDbLeaseStore, prelude::*};
use kinesis_stream_support::{
    DynamoDb,
    canned::{self, Canned},
};
use tokio::{
    runtime::{self, Runtime},
    time::{Instant, sleep},
};

use self::{
    cost::{Result, STREAM, config},
    reading::{ending, look},
};

#[expect(dead_code, reason = "the other benches compare with a bare loop")]
mod cost;
#[expect(dead_code, reason = "the other benches read to the end of a stream")]
mod reading;

const SHARDS: usize = 4;

/// A reader warms up for this long, and is then measured for as long again.
const PHASE: Duration = Duration::from_secs(20);

/// The system counts CPU time in hundredths of a second.
const TICK: Duration = Duration::from_millis(10);

#[derive(Parser)]
struct Options {
    /// The sizes of a record to read.
    #[arg(long, num_args = 1.., default_values_t = [100, 1024])]
    record_bytes: Vec<usize>,
    /// `cargo bench` passes this.
    #[arg(long, hide = true)]
    bench: bool,
    #[command(subcommand)]
    role: Option<Role>,
}

/// What a process does that is not the first one.
#[derive(Subcommand)]
enum Role {
    /// Reads with this library until the standard input ends.
    #[command(hide = true)]
    Read(Own),
}

/// This library, reading in a process of its own.
#[derive(Args, Clone, Debug)]
struct Own {
    endpoint: String,
    dynamodb: String,
}

fn main() -> Result<()> {
    canned::serve_if_spawned();
    let options = Options::parse();
    if let Some(Role::Read(reader)) = &options.role {
        return reader.run();
    }
    let Ok(classes) = env::var("KINESIS_STREAM_KCL_3") else {
        println!("skipped: run this by .ci/with-kcl");
        return Ok(());
    };
    runtime()?.block_on(async {
        for record_bytes in options.record_bytes {
            compare(&classes, record_bytes).await?;
        }
        Ok(())
    })
}

fn runtime() -> io::Result<Runtime> {
    runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()
}

impl Own {
    /// Reads until the standard input ends.
    fn run(&self) -> Result<()> {
        let count = Arc::new(AtomicU32::new(0));
        let runtime = runtime()?;
        let (reader, counted) = (self.clone(), Arc::clone(&count));
        runtime.spawn(async move { reader.read(&counted).await.expect("the stream has no end") });
        for line in io::stdin().lines() {
            line?;
            println!("{}", count.load(Ordering::Relaxed));
        }
        runtime.shutdown_background();
        Ok(())
    }

    async fn read(&self, count: &AtomicU32) -> Result<()> {
        let leases = DynamoDbLeaseStore::new("leases")?.endpoint(&*self.dynamodb).test_credentials();
        let broker = KinesisBroker::from_config(config(&self.endpoint))
            .consumer("default")
            .lease_store(leases.create_if_missing());
        let stream = KinesisStream::reliable(STREAM);
        let mut records = broker.connect().await?.subscribe(stream).await?;
        while let Some(record) = records.try_next().await? {
            count.fetch_add(look(record.payload()), Ordering::Relaxed);
            record.ack();
        }
        Ok(())
    }
}

/// Prints a row for each reader.
async fn compare(classes: &str, record_bytes: usize) -> Result<()> {
    let canned = Canned { pages: None, ..ending(SHARDS, record_bytes, SHARDS) };
    let (kinesis, tables) = (canned.spawn()?, [DynamoDb::start(), DynamoDb::start()]);
    println!("\n{record_bytes} B a record, {} records a page, {SHARDS} shards:", canned.records_per_page);
    println!("                  records a second    CPU a record, ns    peak memory, MiB");
    let mut ours = Command::new(env::current_exe()?);
    ours.args(["read", kinesis.endpoint(), &tables[0].endpoint()]);
    Reader::start(ours)?.measure("kinesis-stream").await?;
    let mut theirs = Command::new("java");
    theirs.args(["-cp", classes, "interop.Counter", "--kinesis", kinesis.endpoint()]);
    theirs.args(["--dynamodb", &tables[1].endpoint(), "--stream", STREAM, "--application", "leases"]);
    theirs.args(["--worker", "kcl", "--initial-position", "TRIM_HORIZON"]);
    Reader::start(theirs)?.measure("KCL 3.5.1").await
}

/// A running reader. Dropping it kills it.
struct Reader {
    process: Child,
    asking: ChildStdin,
    answers: BufReader<ChildStdout>,
}

/// What a reader has done so far.
struct Progress {
    at: Instant,
    records: u32,
    cpu: Duration,
}

impl Reader {
    fn start(mut command: Command) -> Result<Self> {
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let (Some(asking), Some(answers)) = (process.stdin.take(), process.stdout.take()) else {
            return Err(io::Error::other("the streams are piped").into());
        };
        Ok(Self { process, asking, answers: BufReader::new(answers) })
    }

    async fn measure(mut self, name: &str) -> Result<()> {
        while self.progress()?.records == 0 {
            sleep(Duration::from_millis(100)).await;
        }
        sleep(PHASE).await;
        let before = self.progress()?;
        sleep(PHASE).await;
        let after = self.progress()?;
        let records = f64::from(after.records - before.records);
        let speed = records / (after.at - before.at).as_secs_f64();
        let cpu = after.cpu.saturating_sub(before.cpu).as_secs_f64() * 1e9 / records;
        println!("{name:18}{speed:16.0}{cpu:20.0}{:20}", self.peak_mib()?);
        Ok(())
    }

    fn progress(&mut self) -> Result<Progress> {
        self.asking.write_all(b"\n")?;
        loop {
            let mut line = String::new();
            if self.answers.read_line(&mut line)? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
            // The worker of the KCL writes its states, too.
            if let Ok(records) = line.trim().parse() {
                return Ok(Progress { at: Instant::now(), records, cpu: self.cpu()? });
            }
        }
    }

    /// User and system time, the 14th and 15th field. The second field is a name in parentheses.
    fn cpu(&self) -> Result<Duration> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.process.id()))?;
        let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
        let ticks: u32 = fields.map(str::parse::<u32>).sum::<Result<_, _>>()?;
        Ok(TICK * ticks)
    }

    fn peak_mib(&self) -> Result<u32> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.id()))?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
        Ok(peak.ok_or_else(|| io::Error::other("the system does not report peak memory"))?.parse::<u32>()? / 1024)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // It may have ended already.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
