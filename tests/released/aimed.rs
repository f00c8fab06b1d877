//! Programs that were aimed at a change of behaviour, and have found a difference. Each runs on both libraries, so
//! these files may use only what the last release has.

mod answers;
mod losses;
mod publishing;
mod recreations;
mod threads;

use tokio::time::Duration;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
