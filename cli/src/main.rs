//! `kinesis-stream`: puts and prints records, and steers the consumers of a stream. `README.md` has the commands.
//!
//! ```text
//! options ─► access ─► stream    (calls on Kinesis)        ─┐
//!                      consumer  (the rows of its leases)  ─┴► report ─► leases, lag, top
//!                                                              edit   ◄─ reset, release
//!
//! put/input (bytes to text) ─► put/entries (lines, JSON), put/table (CSV) ─► put/records (keys) ─► put (the sink)
//!
//! keys/scan (reads) ─► keys/census (counts) ─► keys/view
//! ```
//!
//! The decisions are pure and have tables of tests: `holders` (who is alive), `lineage` (the tree of shards),
//! `reset/plan` (what a reset writes), `progress` (how far a checkpoint is behind), `top/history` (rates) and
//! `keys/census` (whether a split helps).
//!
//! All text leaves through `output`, which escapes it and does not panic at a closed pipe.

#![warn(clippy::print_stdout, clippy::print_stderr)]

use std::{io::Write, process::ExitCode};

mod access;
mod admin;
mod consumer;
mod create;
mod credentials;
#[cfg(feature = "demo")]
mod demo;
mod edit;
mod ending;
mod escape;
mod globals;
mod hints;
mod holders;
mod json_record;
mod keys;
mod lag;
mod leases;
mod lineage;
mod log;
mod options;
mod output;
mod position;
mod postgres;
mod progress;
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
mod stream;
mod streams;
mod tail;
mod top;

use crate::{
    access::Access,
    options::{Command, Options, View},
};

#[tokio::main]
async fn main() -> ExitCode {
    let options = match Options::read(std::env::args_os()) {
        Ok(options) => options,
        Err(error) => return ending::report_usage(&error),
    };
    options.notes.iter().for_each(|note| output::note(note));
    log::start(options.log_level());
    match Box::pin(run(options)).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => ending::report(&failure),
    }
}

async fn run(Options { command, access, json, .. }: Options) -> anyhow::Result<()> {
    match command {
        Command::View(view @ (View::Leases(_) | View::Lag(_) | View::Top(_))) => {
            show(view, &access.with_only_consumer().await, json).await
        }
        Command::View(view) => show(view, &access, json).await,
        Command::Put(options) => put::run(options, &access, json).await,
        Command::Create(options) => create::run(&options, &access, json).await,
        Command::Redrive(options) => redrive::run(&options.of_consumer(&access), &access, json).await,
        Command::Completions { shell } => {
            // The generator panics if it cannot write.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Options::grammar(), env!("CARGO_BIN_NAME"), &mut script);
            Ok(std::io::stdout().write_all(&script)?)
        }
        #[cfg(feature = "demo")]
        Command::Serve(options) => serve::run(&options, &access, json).await,
        #[cfg(feature = "demo")]
        Command::Demo { view } => {
            let demo = demo::Demo::start().await?;
            let shown = show(view, demo.access(), json).await;
            demo.stop().await;
            shown
        }
    }
}

async fn show(view: View, access: &Access, json: bool) -> anyhow::Result<()> {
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
