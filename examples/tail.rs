//! Prints a stream as it arrives.
//!
//! `cargo run --example tail -- --demo` reads earthquakes from an emulator in this process;
//! `cargo run --example tail -- --stream NAME` reads a real stream. It keeps no checkpoint: dropping a record
//! acknowledges it, and the next run starts at `--from`.

use std::{
    io::{self, ErrorKind, Write},
    process::ExitCode,
    time::Duration,
};

use clap::Parser;
use jiff::Timestamp;
use kinesis_stream::prelude::*;
use kinesis_stream_support::programs::{Failure, Kinesis, exit_code, trickle};
use tokio::select;

/// Print a Kinesis stream as it arrives: time, shard, partition key, headers, payload.
#[derive(Debug, Parser)]
#[command(mut_arg("stream", |stream| stream.help("The name of the stream").required_unless_present("demo")))]
struct Options {
    #[command(flatten)]
    kinesis: Kinesis,
    /// Where to start: latest, horizon, "90min ago", a time as in 2026-02-01T12:00:00Z, or Unix milliseconds
    #[arg(long, value_name = "POSITION", default_value = "latest")]
    from: KinesisPosition,
    /// Stop after N records
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    /// Read a stream of earthquakes from an emulator in this process
    #[arg(long, conflicts_with_all = ["stream", "endpoint", "region"])]
    demo: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code("warn", run(Options::parse())).await
}

async fn run(mut options: Options) -> Result<(), Failure> {
    let _emulator = options.kinesis.emulate().await;
    let (broker, name) = (options.kinesis.broker().close_on_signals().connect().await?, options.kinesis.stream());
    let stream = KinesisStream::reliable(name).start_at(options.from);
    let subscription = broker.subscribe(stream).await?;
    let printing = subscription
        .take(options.limit.unwrap_or(usize::MAX))
        .map_err(Failure::from)
        .try_for_each(|delivery| future::ready(print(&delivery).map(|()| delivery.ack()).map_err(Failure::from)));
    let ended = select! {
        ended = printing => ended,
        ended = trickle(broker.publisher(), name, Duration::from_millis(100)), if options.demo => ended,
    };
    broker.shutdown().await?;
    match ended {
        Err(failure) if is_closed_pipe(&failure) => Ok(()),
        ended => ended,
    }
}

/// Whether the reader of the output closed the pipe, as in `tail | head`.
fn is_closed_pipe(failure: &Failure) -> bool {
    failure.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::BrokenPipe)
}

/// Prints a record as one line.
fn print(delivery: &Delivery) -> io::Result<()> {
    let time = delivery.arrived_at().and_then(|time| Timestamp::try_from(time).ok());
    let mut words = vec![
        time.map_or_else(|| "-".to_owned(), |time| format!("{time:.3}")),
        delivery.shard().to_string(),
        delivery.partition_key().unwrap_or("-").to_owned(),
    ];
    words.extend(delivery.headers().iter().map(|(name, value)| format!("{name}={}", String::from_utf8_lossy(value))));
    words.push(String::from_utf8_lossy(delivery.payload()).into_owned());
    // A payload may hold control characters, which a terminal would obey.
    let harmless = words.join("  ").replace(char::is_control, "\u{fffd}");
    writeln!(io::stdout(), "{harmless}")
}
