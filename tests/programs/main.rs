//! Small programs as users write them, each with the result that it relies on: what is stored, how long it takes, and
//! what the next start gets. Kinesis answers in this process, so most run for minutes or days on a paused clock.

#![expect(clippy::unwrap_used, reason = "a failed helper fails the test")]

mod answers;
mod chunks;
mod database;
mod gateways;
mod lineage;
mod loss_order;
mod losses;
mod metric_lines;
mod missing_shards;
mod pacing;
mod postgres;
mod publishing;
mod ranges;
mod recreations;
mod resharding;
mod retention;
mod schemas;
mod service;
mod services;
mod threads;
mod wrapper;

use tokio::time::Duration;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
