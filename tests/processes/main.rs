//! A fleet of real processes: several instances of the example `worker` share one stream and one lease table. The test
//! kills, stops, closes and starts them at random. It records all output of the workers and all writes to the table in
//! one history, and `checker` checks the invariants on it.
//!
//! `KINESIS_STREAM_SEEDS=7` runs one seed, `KINESIS_STREAM_SEEDS=0..30` a range. With `--nocapture` it prints how long
//! takeovers took, and how many records were redelivered. The seed decides the actions, the machine decides the timing.

#![cfg(unix)]
#![expect(clippy::unwrap_used, reason = "a failed helper fails the test")]

use tokio::{task::JoinSet, time::Duration};

use kinesis_stream_support::seeds;

use crate::{fleet::Kind, report::Report};

mod checker;
mod cloudwatch;
mod fleet;
mod history;
mod metrics;
mod mixed;
mod moves;
mod outage;
mod page;
mod postgres;
mod prometheus;
mod report;
mod row;
mod source;
mod storm;
mod takeover;
mod trial;
mod verdicts;
mod worker;

/// The timeout of every wait.
const PATIENCE: Duration = Duration::from_secs(30);

// A1, A3, E2 to E5
#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_with_random_kills_settles_every_record_in_order_and_no_worker_writes_under_a_lost_lease() {
    play_seeds(Kind::DynamoDb).await;
}

// A1, B14, E2 to E5
#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_of_parallel_workers_loses_nothing_and_keeps_the_order_of_each_key() {
    play_seeds(Kind::Parallel).await;
}

/// Plays the seeds of the environment, or else the first one.
async fn play_seeds(kind: Kind) {
    let (mut seeds, mut running, mut report) = (seeds(1), JoinSet::new(), Report::default());
    loop {
        while running.len() < 2
            && let Some(seed) = seeds.next()
        {
            running.spawn(storm::play(kind, seed));
        }
        let Some(outcome) = running.join_next().await else { break };
        let outcome = outcome.unwrap_or_else(|failed| std::panic::resume_unwind(failed.into_panic()));
        println!("{outcome}");
        report.0.push(outcome);
    }
    println!("{report}");
}
