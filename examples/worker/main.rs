//! One of several instances of a consumer, with its leases in DynamoDB: a program to copy and to start from. Start as
//! many as you like, on any host: each one reads its share of the shards. Kill one, and the others take over its
//! shards.
//!
//! `cargo run -p store-examples --example worker` needs nothing else. It starts a Kinesis and a DynamoDB emulator in
//! this process, publishes 20 earthquakes a second, and prints the command for a second worker. `--stream`,
//! `--endpoint`, `--dynamodb-endpoint` and `--region` select real services. `--postgres` keeps the leases in
//! PostgreSQL.
//!
//! It prints one line a second that says how it is, and the address of its status page. The page's server also has
//! `/metrics` for Prometheus, and `/health`, `/ready` and `/live` for whoever watches it: see `server.rs`.
//! `--cloudwatch NAMESPACE` adds lines from which CloudWatch extracts metrics.
//!
//! It shuts down gracefully on SIGTERM and Ctrl-C. The exit code is not 0 after a fatal error, or if closing left
//! something behind.
//!
//! Your work goes into `handler.rs`. You do not need the journal: it prints every record as JSON, for tests.

use std::{process::ExitCode, sync::Arc, time::Duration};

use clap::Parser;
use kinesis_stream::prelude::*;
use kinesis_stream_support::{
    chain,
    programs::{Failure, Journal, Monitor, clean, exit_code, trickle},
    unique,
};
use tokio::select;
use tokio_util::sync::CancellationToken;

mod handler;
mod options;
mod server;
mod timings;

use crate::options::Options;

/// How many records the worker handles at the same time, at most one of each partition key.
const AT_ONCE: usize = 64;

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    let owner = options.owner.clone().unwrap_or_else(|| unique("worker"));
    let journal = if options.journal { Journal::printed(owner.clone()) } else { Journal::default() };
    let running = run(options, &owner, &journal).inspect_err(|failure| journal.error(&**failure));
    // This hides the emulator's warning that the table is missing.
    exit_code("warn,dynoxide=error", async { running.await?.iter().try_for_each(clean) }).await
}

/// Consumes until a stop signal. Returns what closing left behind.
async fn run(mut options: Options, owner: &str, journal: &Journal) -> Result<Vec<CloseReport>, Failure> {
    let emulators = options.emulate().await;
    // Before the subscription, which looks the recorder of metrics up when it starts.
    let monitor = Arc::new(Monitor::default());
    let page = format!("http://{}/", server::start(options.listen, Arc::clone(&monitor)).await?);
    eprintln!("status page: {page}");

    let broker = options.broker(owner)?.close_on_signals().connect().await?;
    let subscription = broker.subscribe(options.descriptor()).await?;
    monitor.watch(subscription.stats_handle(), !options.journal);
    journal.ready(&page);

    // At a signal or at `--limit` the stream ends, and `consume` returns once all records in flight are done.
    let stop = CancellationToken::new();
    let subscription = subscription.close_on(stop.clone().cancelled_owned());
    let pause = Duration::from_millis(50);
    let ended = select! {
        ended = consume(subscription, &options, journal, &stop) => ended,
        ended = trickle(broker.publisher(), options.kinesis.stream(), pause), if emulators.is_some() => ended,
    };
    let reports = broker.shutdown().await;
    ended?;
    let reports = reports?;
    for report in &reports {
        journal.closed(report);
    }
    Ok(reports)
}

/// Handles records, each key in order, until the stream ends.
async fn consume(
    records: Subscription,
    options: &Options,
    journal: &Journal,
    stop: &CancellationToken,
) -> Result<(), Failure> {
    let errors = journal.clone();
    let records = records.tolerant_with(move |error| errors.error(error));
    if options.handler.parallel {
        let texts = records.decode_each(|payload| String::from_utf8(payload.to_vec())).parallel();
        let handler = Arc::new(options.handler.clone());
        let journal = journal.clone();
        let calls = texts.handle(AT_ONCE, async move |text| handler.call(text, &journal).await);
        return Ok(calls.in_key_order().parallel().await?);
    }
    let mut done = records.buffer_by_key(AT_ONCE, |delivery| options.handler.handle(delivery, journal));
    let mut left = options.limit.unwrap_or(usize::MAX);
    while let Some(outcome) = done.next().await {
        match outcome {
            Ok(()) => left = left.saturating_sub(1),
            Err(error) if error.class() == ErrorClass::Fatal => return Err(error.into()),
            Err(error) => {
                // An operator has to act. Without `--dead-letter`, an unreadable record stalls its shard.
                // The other shards continue.
                tracing::error!(error = chain(&error), "the stream has an error");
                journal.error(&error);
            }
        }
        if left == 0 {
            stop.cancel();
        }
    }
    Ok(())
}
