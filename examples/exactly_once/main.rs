//! Writes events to a database, each one exactly once, although the processes that do it are killed and paused.
//!
//! `cargo run -p store-examples --example exactly_once -- --sqlite` needs no server: the database is a file. With
//! PostgreSQL:
//!
//! ```text
//! .ci/with-postgres cargo run -p store-examples --example exactly_once
//! ```
//!
//! starts a server from Debian's packages. `--postgres URL` uses one that runs already. It has the leases, too.
//!
//! Three workers share a stream. This program publishes events, kills workers with `SIGKILL`, pauses them with
//! `SIGSTOP` for longer than their leases live, and splits and merges shards, all at random. Then every event must be
//! in the database once. The table has no unique key that would hide a repeat. In front of the sink, a lookup reorders
//! the events and fails for some. The server of `with-postgres` also gets a new password, and crashes.
//!
//! The sink is `PostgresSink`, or a `DatabaseSink` on the database of `examples/sqlite.rs`.

use std::{
    env,
    process::{self, ExitCode},
};

use clap::{Parser, Subcommand};
use kinesis_stream_support::{
    Rng,
    programs::{Failure, SERVER_VARIABLE, Tables, exit_code},
};

use crate::worker::Work;

#[expect(dead_code, reason = "this needs only the database of that program")]
#[path = "../sqlite.rs"]
mod sqlite;
mod storm;
mod worker;

/// Copy a stream to a database with three workers that are killed and paused, each event exactly once.
#[derive(Clone, Debug, Parser)]
struct Options {
    /// Use a SQLite file, which needs no server
    #[arg(long, conflicts_with = "postgres")]
    sqlite: bool,
    /// The PostgreSQL server, as in `postgres://user@host/database` [default: that of `EXACTLY_ONCE_POSTGRES`]
    #[arg(long, value_name = "URL")]
    postgres: Option<String>,
    /// How many storms to play, one after another
    #[arg(long, value_name = "N", default_value_t = 1)]
    rounds: u64,
    /// The seed of the first storm; it decides what happens, and the machine decides when [default: a random one]
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,
    /// How many times a storm kills or pauses a worker, or reshards the stream
    #[arg(long, value_name = "N", default_value_t = 12)]
    actions: u32,
    #[command(subcommand)]
    role: Option<Role>,
}

/// What a process does that is not the first one.
#[derive(Clone, Debug, Subcommand)]
enum Role {
    /// Be a worker of a storm
    #[command(hide = true)]
    Worker(Work),
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code("error,dynoxide=off", run(Options::parse())).await
}

/// Plays the storms. The first one that lost or repeated an event ends the program with an error.
async fn run(options: Options) -> Result<(), Failure> {
    if let Some(Role::Worker(work)) = &options.role {
        return worker::run(work).await;
    }
    let server = options.postgres.or_else(|| env::var(SERVER_VARIABLE).ok()).filter(|_| !options.sqlite);
    if server.is_none() && !options.sqlite {
        return Err("name a PostgreSQL server with --postgres, or use a file with --sqlite".into());
    }
    let first = options.seed.unwrap_or_else(|| process::id().into());
    for seed in (0..options.rounds).map(|round| first.wrapping_add(round)) {
        let tables = Tables::new(server.as_deref());
        let outcome = storm::play(&tables, Rng(seed), options.actions).await;
        tables.remove().await?;
        println!("seed {seed}: {}", outcome.map_err(|failure| format!("seed {seed}: {failure}"))?);
    }
    println!("every event is in the database exactly once");
    Ok(())
}
