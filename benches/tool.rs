//! The cost of the command-line tool: `put` and `tail` beside bare loops over the SDK, which neither parse nor print.
//!
//! ```sh
//! cargo build --release --package kinesis-stream-cli
//! cargo bench --workspace --bench tool -- --tool "$PWD/target/release/kinesis-stream"
//! ```
//!
//! A canned Kinesis answers from another process. `put` reads JSON Lines with random keys (**lines**) or with
//! `--key-field` (**keyed**), or typed CSV (**csv**). `tail` prints into a file: as text, with `--raw`, or with
//! `--json`. It keeps to the quota of each shard, so only its CPU time is comparable.
//!
//! The CPU time of the tool includes its start, and comes from `/proc`, in hundredths of a second.

use std::{
    env,
    fmt::Write,
    fs::{self, File},
    iter,
    path::{Path, PathBuf},
    process,
};

use bytes::Bytes;
use clap::Parser;
use kinesis_stream_support::canned::{self, Canned};
use tokio::{
    process::Command,
    runtime::Runtime,
    time::{Duration, Instant},
};

use self::cost::{Cost, Result, STREAM, clients, print_table};

mod cost;
mod putting;
#[expect(dead_code, reason = "the tool has its own subscription")]
mod reading;

#[derive(Parser)]
struct Options {
    /// The program `kinesis-stream`.
    #[arg(long)]
    tool: Option<PathBuf>,
    /// How many rounds to measure.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// The sizes of a record.
    #[arg(long, num_args = 1.., default_values_t = [100, 5_000])]
    record_bytes: Vec<usize>,
    /// The number of shards. Each has one page.
    #[arg(long, default_value_t = 200)]
    shards: usize,
    /// `cargo bench` passes this. Without it, one small round only checks that the bench works.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug)]
enum Way {
    BarePut,
    Lines,
    Keyed,
    Csv,
    BareRead,
    Text,
    Raw,
    Json,
}

fn main() -> Result<()> {
    canned::serve_if_spawned();
    let mut options = Options::parse();
    if !options.bench {
        options = Options { rounds: 1, shards: 2, ..options };
    }
    let Some(tool) = &options.tool else {
        println!("skipped: this bench needs --tool");
        return Ok(());
    };
    let directory = env::temp_dir().join(format!("kinesis-stream-bench-{}", process::id()));
    fs::create_dir(&directory)?;
    let runtime = Runtime::new()?;
    let compared = options.record_bytes.iter().try_for_each(|record_bytes| {
        let canned = reading::ending(options.shards, *record_bytes, options.shards);
        runtime.block_on(compare(tool, &directory, canned, options.rounds))
    });
    fs::remove_dir_all(directory)?;
    compared
}

async fn compare(tool: &Path, directory: &Path, canned: Canned, rounds: u32) -> Result<()> {
    let (kinesis, records) = (canned.spawn()?, reading::records(&canned));
    let (client, _) = clients(kinesis.endpoint()).await?;
    let (payload, limit) = (Bytes::from(vec![b'x'; canned.record_bytes]), records.to_string());
    write_inputs(directory, records, canned.record_bytes)?;
    let run = async |arguments: &[&str]| run(tool, directory, kinesis.endpoint(), arguments).await;
    let tail = async |format: &[&str]| run(&[&["tail", "--from", "horizon", "--limit", &limit], format].concat()).await;
    let measure = async |way| match way {
        Way::BarePut => Ok(Cost::of(putting::bare(&client, (0..records).map(|id| id.to_string()), &payload)).await?.0),
        Way::Lines => run(&["put", "records.jsonl"]).await,
        Way::Keyed => run(&["put", "--key-field", "id", "records.jsonl"]).await,
        Way::Csv => run(&["put", "--format", "csv", "--typed", "records.csv"]).await,
        Way::BareRead => Ok(Cost::of(reading::bare(&client, STREAM, &canned, Duration::ZERO)).await?.0),
        Way::Text => tail(&[]).await,
        Way::Raw => tail(&["--raw"]).await,
        Way::Json => tail(&["--json"]).await,
    };
    for ways in [[Way::BarePut, Way::Lines, Way::Keyed, Way::Csv], [Way::BareRead, Way::Text, Way::Raw, Way::Json]] {
        let mut costs = vec![Vec::new(); ways.len()];
        for _ in 0..rounds {
            for (way, costs) in iter::zip(ways, &mut costs) {
                costs.push(measure(way).await?);
            }
        }
        println!("\n{records} records of {} B:", canned.record_bytes);
        print_table(&ways, &costs, records);
    }
    Ok(())
}

/// Writes the same events as JSON Lines and as CSV. Each becomes a record of about `record_bytes`, but at least 45.
fn write_inputs(directory: &Path, records: u32, record_bytes: usize) -> Result<()> {
    let note = "x".repeat(record_bytes.saturating_sub(45));
    let (mut lines, mut csv) = (String::new(), "id,mag,felt,note\n".to_owned());
    for id in 0..records {
        writeln!(lines, r#"{{"id":{id},"mag":1.5,"felt":true,"note":"{note}"}}"#)?;
        writeln!(csv, "{id},1.5,true,{note}")?;
    }
    fs::write(directory.join("records.jsonl"), lines)?;
    Ok(fs::write(directory.join("records.csv"), csv)?)
}

async fn run(tool: &Path, directory: &Path, endpoint: &str, arguments: &[&str]) -> Result<Cost> {
    let mut command = Command::new(tool);
    command.args(arguments).args(["--stream", STREAM]).current_dir(directory).env_clear();
    command.env("AWS_ENDPOINT_URL", endpoint).env("AWS_REGION", "us-east-1");
    command.env("AWS_ACCESS_KEY_ID", "test").env("AWS_SECRET_ACCESS_KEY", "test");
    command.stdout(File::create(directory.join("output"))?);
    let (started_at, spent) = (Instant::now(), children_cpu_time()?);
    let status = command.status().await?;
    if !status.success() {
        return Err(format!("{arguments:?} has ended with {status}").into());
    }
    Ok(Cost { wall: started_at.elapsed(), cpu: children_cpu_time()?.saturating_sub(spent) })
}

/// Returns the user and system time of the child processes that have ended.
fn children_cpu_time() -> Result<Duration> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let (_, after_name) = stat.rsplit_once(')').ok_or("/proc/self/stat has no name")?;
    let ticks = after_name.split_whitespace().skip(13).take(2).map(str::parse::<u64>).sum::<Result<u64, _>>()?;
    Ok(Duration::from_millis(10 * ticks))
}
