//! The examples that users copy: their text, and what they do as processes. `.ci/run short-examples` runs the latter.

#![cfg(unix)]
#![expect(clippy::unwrap_used, reason = "a failed helper fails the test")]

mod crash_loops;
mod failover;
mod glue;
mod mixed;
mod nginx;
mod nightly;
mod outage_recipes;
mod pager;
mod pipeline;
mod process;
mod quickstart;
mod recipes;
mod restarts;
mod runs;
#[expect(dead_code, reason = "these tests only restart a server")]
#[path = "../integration/postgres/servers.rs"]
mod servers;
mod spawned_recipes;
mod state;
mod stops;
mod storms;
mod text;
mod troubles;
mod tutorial;

// `servers` imports `eventually` from a module of this name.
use process as wire;
