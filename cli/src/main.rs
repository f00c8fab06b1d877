//! `kinesis-stream`: publishes and prints records, and inspects and manages a stream's consumers. `README.md` documents
//! the commands.
//!
//! ```text
//! options ─► access ─► stream_client  (Kinesis calls) ─┐
//!                      consumer       (lease rows)    ─┴► report ─► leases, lag, top
//!                                                         edit   ◄─ reset, release
//!
//! put/input (bytes to text) ─► put/entries (lines, JSON), put/table (CSV) ─► put/record_builder (keys) ─► put
//!
//! keys/scan (reads) ─► keys/load_counter (counts) ─► keys/view
//! ```
//!
//! The decision logic is pure and has table-driven tests: `liveness` (which lease holders are alive), `lineage` (the
//! shard tree), `reset/plan` (the checkpoints that a reset writes), `lag_search` (how far a checkpoint is behind),
//! `expiry` (whether it has expired), `top/history` (rates) and `keys/load_counter` (whether a split helps).
//!
//! Text is printed through `output`, which escapes it and does not panic on a closed pipe.

#![warn(clippy::print_stdout, clippy::print_stderr)]

use std::{io::Write, process::ExitCode};

mod access;
mod admin;
mod cli_error;
mod consumer;
mod create;
mod credentials;
#[cfg(feature = "demo")]
mod demo;
mod edit;
mod escape;
mod expiry;
mod globals;
mod hints;
mod json_record;
mod keys;
mod lag;
mod lag_search;
mod leases;
mod lineage;
mod liveness;
mod log;
mod options;
mod output;
mod position;
mod postgres;
mod put;
mod redrive;
mod rejects;
mod release;
mod report;
mod reset;
#[cfg(feature = "demo")]
mod serve;
mod shard_name;
mod shards;
mod stream_client;
mod streams;
mod tail;
mod top;

use crate::{
    access::Access,
    options::{CliOptions, Command, View},
};

#[tokio::main]
async fn main() -> ExitCode {
    let options = match CliOptions::parse_args(std::env::args_os()) {
        Ok(options) => options,
        Err(error) => return cli_error::report_usage(&error),
    };
    options.notes.iter().for_each(|note| output::print_stderr(note));
    log::start(options.log_level());
    match Box::pin(run(options)).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => cli_error::report(&failure),
    }
}

async fn run(CliOptions { command, access, json, .. }: CliOptions) -> anyhow::Result<()> {
    match command {
        Command::View(view @ (View::Leases(_) | View::Lag(_) | View::Top(_))) => {
            run_view(view, &access.with_inferred_consumer().await, json).await
        }
        Command::View(view) => run_view(view, &access, json).await,
        Command::Put(options) => put::run(options, &access, json).await,
        Command::Create(options) => create::run(&options, &access, json).await,
        Command::Redrive(options) => redrive::run(&options.with_consumer_filter(&access), &access, json).await,
        Command::Completions { shell } => {
            // Generate into a buffer, because `clap_complete` panics if a write fails.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut CliOptions::build_command(), env!("CARGO_BIN_NAME"), &mut script);
            Ok(std::io::stdout().write_all(&script)?)
        }
        #[cfg(feature = "demo")]
        Command::Serve(options) => serve::run(&options, &access, json).await,
        #[cfg(feature = "demo")]
        Command::Demo { view } => {
            let demo = demo::Demo::start().await?;
            let shown = run_view(view, demo.access(), json).await;
            demo.stop().await;
            shown
        }
    }
}

/// Runs one of the commands that work both on a real stream and under `demo`.
async fn run_view(view: View, access: &Access, json: bool) -> anyhow::Result<()> {
    match view {
        View::Leases(options) => leases::run(&options, access, json).await,
        View::Lag(options) => lag::run(&options, access, json).await,
        View::Streams(options) => streams::run(&options, access, json).await,
        View::Keys(options) => keys::run(&options, access, json).await,
        View::Shards => shards::run(access, json).await,
        View::Tail(options) => tail::run(options, access, json).await,
        View::Reset(options) => reset::run(&options, access, json).await,
        View::Release(options) => release::run(&options, access, json).await,
        View::Top(options) => top::run(&options, access).await,
    }
}
