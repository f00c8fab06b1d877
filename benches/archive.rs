//! The archive beside a bare loop that decodes and encodes the same: gzip records of CloudWatch Logs, from memory into
//! files in memory.
//!
//! ```sh
//! cargo bench --workspace --all-features --bench archive
//! ```
//!
//! - **bare**: one task with one file for each shard. It compresses as the lines come, or fills the columns by hand.
//! - **archive**: a test subscription, `split_each` and `Archive::write`, with the default limits.
//!
//! The ways take turns. "Records" in the table are log events. CPU time is that of all threads.
//!
//! By default, each of seven rounds writes two million events of four shards. For Parquet, the bare loop knows its six
//! columns, while the archive checks each item against the schema.

use std::{
    hint::black_box,
    io::{self, Write},
    iter,
    sync::Arc,
    time::UNIX_EPOCH,
};

use clap::Parser;
use flate2::{Compression, write::GzEncoder};
use kinesis_stream::{
    Bytes,
    archive::{
        Archive, Encoder, Files, JsonLines, Parquet,
        object_store::{ObjectStore, memory::InMemory},
    },
    payload::{self, LogEvent},
    prelude::*,
    testing,
};
use kinesis_stream_support::Rng;
use parquet::{
    basic::ZstdLevel,
    data_type::{ByteArray, ByteArrayType, Int64Type},
    file::{properties::WriterProperties, writer::SerializedFileWriter},
    schema::parser::parse_message_type,
};
use serde_json::json;

use self::cost::{Cost, Result, print_table};

#[expect(dead_code, reason = "this bench has no endpoint")]
mod cost;

const SHARDS: usize = 4;

const SCHEMA: &str = "message event {
    required binary owner (STRING);
    required binary logGroup (STRING);
    required binary logStream (STRING);
    required binary id (STRING);
    required binary message (STRING);
    required int64 timestamp (TIMESTAMP(MILLIS, true));
}";

#[derive(Parser)]
struct Options {
    /// How many rounds to measure. One more round runs before them, to warm up.
    #[arg(long, default_value_t = 7)]
    rounds: usize,
    /// How many log events all shards have together.
    #[arg(long, default_value_t = 2_000_000)]
    events: u32,
    /// How many of them a record holds.
    #[arg(long, default_value_t = 100)]
    events_per_record: u32,
    /// The formats of the files.
    #[arg(long, num_args = 1.., default_values = ["gzip", "zstd", "parquet"])]
    formats: Vec<Format>,
    /// `cargo bench` passes this. Without it, one small round only checks that the bench works.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug)]
enum Way {
    Bare,
    Archive,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Format {
    Gzip,
    Zstd,
    Parquet,
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut options = Options::parse();
    if !options.bench {
        options = Options { rounds: 1, events: 2_000, ..options };
    }
    let (mut rng, each) = (Rng(1), options.events_per_record.max(1));
    let records = (0..options.events / each).map(|_| record(&mut rng, each)).collect::<io::Result<Arc<[_]>>>()?;
    for format in options.formats {
        let (ways, mut costs, mut bytes) = ([Way::Bare, Way::Archive], [Vec::new(), Vec::new()], [0; 2]);
        for round in 0..=options.rounds {
            for ((way, costs), bytes) in iter::zip(ways, &mut costs).zip(&mut bytes) {
                let cost;
                (cost, *bytes) = tokio::spawn(run(way, format, Arc::clone(&records))).await??;
                costs.extend((round > 0).then_some(cost));
            }
        }
        println!("{format:?}: the files have {} bytes, those of the bare loop {}", bytes[1], bytes[0]);
        print_table(&ways, &costs, options.events / each * each);
    }
    Ok(())
}

fn record(rng: &mut Rng, events: u32) -> io::Result<Bytes> {
    let host = format!("host-{}", rng.below(40));
    let event = |_| {
        let (path, status) = (*rng.pick(&["cart", "search", "orders", "login"]), *rng.pick(&[200, 200, 200, 404, 503]));
        let (trace, user, took) = (rng.below(u64::MAX), rng.below(100_000), rng.below(900));
        let message = format!("INFO trace={trace:016x} GET /api/v2/{path}?user={user} status={status} took {took} ms");
        let id = format!("3940{:020}{:032}", rng.below(1 << 30), rng.below(100));
        json!({ "id": id, "timestamp": 1_767_225_600_000 + rng.below(60_000), "message": message })
    };
    let message = json!({
        "messageType": "DATA_MESSAGE",
        "owner": "123456789012",
        "logGroup": "/shop/api",
        "logStream": host,
        "subscriptionFilters": ["archive"],
        "logEvents": (0..events).map(event).collect::<Vec<_>>(),
    });
    let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
    gzip.write_all(message.to_string().as_bytes())?;
    Ok(gzip.finish()?.into())
}

/// Returns the cost, and the size of all files.
async fn run(way: Way, format: Format, records: Arc<[Bytes]>) -> Result<(Cost, u64)> {
    let gzip = || Ok(GzEncoder::new(Vec::new(), Compression::new(6)));
    let (zstd, parquet) = (|| zstd::Encoder::new(Vec::new(), 3), Parquet::new(SCHEMA)?);
    match (way, format) {
        (Way::Bare, Format::Gzip) => Cost::of(async { bare_lines(&records, gzip, GzEncoder::finish) }).await,
        (Way::Bare, Format::Zstd) => Cost::of(async { bare_lines(&records, zstd, zstd::Encoder::finish) }).await,
        (Way::Bare, Format::Parquet) => Cost::of(async { bare_columns(&records) }).await,
        (Way::Archive, Format::Gzip) => archive(&records, Files::new(JsonLines::gzip)).await,
        (Way::Archive, Format::Zstd) => archive(&records, Files::new(JsonLines::zstd)).await,
        (Way::Archive, Format::Parquet) => archive(&records, Files::new(move || parquet.clone())).await,
    }
}

async fn archive(records: &[Bytes], files: Files<LogEvent, impl Encoder<LogEvent>>) -> Result<(Cost, u64)> {
    let (bucket, count) = (Arc::new(InMemory::new()), records.len() * payload::cloudwatch_logs(&records[0])?.len());
    let archive = Archive::new(Arc::clone(&bucket) as _, "");
    let on_shard = |(n, record): (usize, &Bytes)| testing::delivery(record.clone()).shard(format!("{}", n % SHARDS));
    let records: Vec<_> = records.iter().enumerate().map(on_shard).collect();
    let unpaced = KinesisStream::reliable("logs").reads_per_second(u32::MAX);
    let (records, verdicts) = testing::subscription(records).stream(archive.resume(unpaced)).await;
    // The read itself would end only with its next listing.
    let events = records.split_each(payload::cloudwatch_logs).take(count);
    let (cost, ()) = Cost::of(async { Ok(Box::pin(archive.write(events, files)).await?) }).await?;
    if verdicts.all().iter().any(|verdict| *verdict != testing::Verdict::Acked) {
        return Err("the archive has not committed every record".into());
    }
    Ok((cost, bucket.list(Some(&"data".into())).try_fold(0, |sum, file| future::ok(sum + file.size)).await?))
}

fn bare_lines<W: Write>(
    records: &[Bytes],
    open: impl Fn() -> io::Result<W>,
    finish: impl Fn(W) -> io::Result<Vec<u8>>,
) -> Result<u64> {
    let (mut files, mut lines) = (iter::repeat_with(open).take(SHARDS).collect::<io::Result<Vec<_>>>()?, Vec::new());
    for (n, record) in records.iter().enumerate() {
        lines.clear();
        for event in payload::cloudwatch_logs(record)? {
            serde_json::to_writer(&mut lines, &event)?;
            lines.push(b'\n');
        }
        files[n % SHARDS].write_all(&lines)?;
    }
    files.into_iter().map(|file| Ok(black_box(finish(file)?).len() as u64)).sum()
}

/// Each shard is one file, with a row group for each 1,000 records.
fn bare_columns(records: &[Bytes]) -> Result<u64> {
    let zstd = parquet::basic::Compression::ZSTD(ZstdLevel::try_new(3)?);
    let mut size = 0;
    for shard in 0..SHARDS {
        let properties = WriterProperties::builder().set_compression(zstd).build();
        let mut file = SerializedFileWriter::new(Vec::new(), parse_message_type(SCHEMA)?.into(), properties.into())?;
        for records in records.iter().skip(shard).step_by(SHARDS).collect::<Vec<_>>().chunks(1_000) {
            write_row_group(&mut file, records)?;
        }
        size += black_box(file.into_inner()?).len() as u64;
    }
    Ok(size)
}

fn write_row_group(file: &mut SerializedFileWriter<Vec<u8>>, records: &[&Bytes]) -> Result<()> {
    let (mut texts, mut times) = (<[Vec<ByteArray>; 5]>::default(), Vec::new());
    for record in records {
        let events = payload::cloudwatch_logs(record)?;
        let Some(first) = events.first() else { continue };
        let shared = [&first.owner, &first.log_group, &first.log_stream].map(|text| ByteArray::from(&**text));
        for event in events {
            let own = [event.id, event.message].map(|text| ByteArray::from(text.into_bytes()));
            iter::zip(&mut texts, shared.iter().cloned().chain(own)).for_each(|(column, text)| column.push(text));
            times.push(i64::try_from(event.timestamp.duration_since(UNIX_EPOCH)?.as_millis())?);
        }
    }
    let mut rows = file.next_row_group()?;
    let mut texts = texts.into_iter();
    while let Some(mut column) = rows.next_column()? {
        match texts.next() {
            Some(texts) => column.typed::<ByteArrayType>().write_batch(&texts, None, None)?,
            None => column.typed::<Int64Type>().write_batch(&times, None, None)?,
        };
        column.close()?;
    }
    rows.close()?;
    Ok(())
}
