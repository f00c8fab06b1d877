//! Programs that were aimed at a change of behaviour, and have found a difference. Each runs on both libraries, so
//! these files may use only what the last release has.

mod answers;
mod chunks;
mod gateways;
mod lineage;
mod loss_order;
mod losses;
mod metric_lines;
mod missing_shards;
mod pacing;
mod postgres;
mod publishing;
mod recreations;
mod resharding;
mod schemas;
mod services;
mod threads;
mod wrapper;

use std::env;

use tokio::time::Duration;

/// The value for the library of this build, where today's differs on purpose.
fn corrected<T>(release: T, today: T) -> T {
    if env::var("KINESIS_STREAM_LIBRARY").is_ok_and(|library| library != "today") { release } else { today }
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
