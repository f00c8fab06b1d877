//! One of several instances of a consumer, with its leases in DynamoDB: a program to copy and to start from. Start as
//! many as you like, on any host: each one reads its share of the shards. Kill one, and the others take over its
//! shards.
//!
//! `cargo run --example worker` needs nothing else. It starts a Kinesis and a DynamoDB emulator in this process,
//! publishes 20 earthquakes a second, and prints the command for a second worker. `--stream`, `--endpoint`,
//! `--dynamodb-endpoint` and `--region` select real services. `--postgres` keeps the leases in PostgreSQL.
//!
//! It prints one line a second that says how it is, and the address of its status page. The page's server also has
//! `/metrics` for Prometheus, and `/health`, `/ready` and `/live` for whoever watches it: see `server.rs`.
//!
//! It shuts down gracefully on SIGTERM and Ctrl-C. The exit code is not 0 after a fatal error, or if closing left
//! something behind.
//!
//! Your work goes into `handler.rs`. You do not need `demo.rs` and `journal.rs`: the latter prints every record as
//! JSON, for tests.

use std::{process::ExitCode, sync::Arc};

use clap::Parser;
use kinesis_stream::{CloseReport, prelude::*};
use kinesis_stream_support::chain;
use tokio::{select, sync::Notify};

mod demo;
mod handler;
mod journal;
mod monitor;
mod options;
mod page;
mod server;
mod status;
mod stop_signal;
mod timings;

use crate::{demo::Demo, journal::Journal, monitor::Monitor, options::Options, stop_signal::StopSignal};

/// How many records the worker handles at the same time, at most one of each partition key.
const AT_ONCE: usize = 64;

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    options::log();
    let journal = Journal::new(options.owner(), options.journal);
    match run(options, &journal).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(failure) => {
            journal.error(&*failure);
            eprintln!("error: {}", chain(&*failure));
            ExitCode::FAILURE
        }
    }
}

/// An error that ends the program.
type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Consumes until a stop signal. Returns whether closing left nothing behind.
async fn run(mut options: Options, journal: &Journal) -> Result<bool, Failure> {
    let mut stop = StopSignal::listen()?;
    let demo = if options.is_demo() { Some(Demo::start(&mut options).await?) } else { None };
    // Before the subscription, which looks the recorder of metrics up when it starts.
    let monitor = Arc::new(Monitor::default());
    let page = format!("http://{}/", server::start(options.listen, Arc::clone(&monitor)).await?);
    eprintln!("status page: {page}");

    let broker = options.broker(journal.owner())?.connect().await?;
    let subscription = select! {
        subscription = broker.subscribe(options.descriptor()) => subscription?,
        () = stop.received() => {
            // This releases the leases taken so far.
            broker.shutdown().await;
            return Ok(true);
        }
    };
    monitor.watch(subscription.stats_handle(), !options.journal);
    journal.ready(&page);

    let enough = Arc::new(Notify::new());
    let limit_reached = Arc::clone(&enough);
    // The stream then ends, and `consume` returns once all records in flight are done.
    let subscription = subscription.close_on(async move {
        select! {
            () = stop.received() => {}
            () = limit_reached.notified() => {}
        }
    });
    let ended = select! {
        ended = consume(subscription, &options, journal, &enough) => ended,
        ended = demo::publish(demo.as_ref()) => ended,
    };
    let reports = broker.shutdown().await;
    ended?;
    for report in &reports {
        journal.closed(report);
    }
    Ok(reports.iter().all(CloseReport::is_clean))
}

/// Handles records, each key in order, until the stream ends.
async fn consume(records: Subscription, options: &Options, journal: &Journal, enough: &Notify) -> Result<(), Failure> {
    let records = records.tolerant_with(|error| journal.error(error));
    let mut done = records.buffer_by_key(AT_ONCE, async |delivery| {
        if journal.is_on() {
            journal.handle(delivery, &options.handler).await
        } else {
            options.handler.handle(delivery).await
        }
    });
    let mut left = options.limit.unwrap_or(usize::MAX);
    while let Some(outcome) = done.next().await {
        match outcome {
            Ok(()) => left = left.saturating_sub(1),
            Err(error) if error.class() == ErrorClass::Fatal => return Err(error.into()),
            Err(error) => {
                // A person has to act, or a record cannot be read. The others continue.
                tracing::error!(error = chain(&error), "the stream has an error");
                journal.error(&error);
            }
        }
        if left == 0 {
            enough.notify_one();
        }
    }
    Ok(())
}
