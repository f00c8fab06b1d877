//! Skips that are possible but not certain get a warning (H7, R5).

use super::expiry::{Expiring, modes};
use crate::{
    KinesisPosition, MemoryLeaseStore,
    simulation::{
        model::harness::{CapturedLogs, Harness, horizon, latest, seconds, within},
        pipelines::steps::Transactions,
        positions::exactly_once::sink::Sink,
    },
};
use kinesis_stream_seeds::sampled;

const EXPIRED: &str = "the checkpoint has expired";
const NOT_FOUND: &str = "no checkpoint was found";

// H7
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_outage_loses_the_records_of_business_hours_in_silence() {
    for stream in modes() {
        // The first run is too short for a quiet mark, or long enough.
        for (first_run, hours) in [10, 200].into_iter().flat_map(|run| (26..=71).step_by(9).map(move |h| (run, h))) {
            let logs = CapturedLogs::new();
            let mut shard = Expiring::new(24);
            shard.put();
            shard.run(stream.clone(), first_run).await;
            // The outage begins on a Thursday at 9:00.
            for hour in 0..hours {
                if hour < 48 && hour % 24 < 8 {
                    shard.pass(2, 30);
                } else {
                    shard.idle(60);
                }
            }
            let kept = shard.idle(0);
            let (records, errors) = shard.run(stream.clone(), 40).await;
            assert_eq!((records, errors + logs.with(EXPIRED).len()), (kept, 1), "{first_run} s, {hours} h");
        }
    }
}

// H7, R14
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_restart_within_the_retention_gets_no_warning() {
    for stream in sampled(3, modes()) {
        for (retention, hours) in [(24, 20), (168, 100)] {
            let logs = CapturedLogs::new();
            let mut shard = Expiring::new(retention);
            shard.put();
            for records in [1, 0, 0] {
                assert_eq!(shard.run(stream.clone(), 700).await, (records, 0));
                shard.idle(hours * 60);
            }
            assert_eq!(logs.with("checkpoint"), [""; 0], "{retention} h");
        }
    }
}

// R5
#[tokio::test(start_paused = true)]
async fn a_consumer_without_checkpoints_warns_once_unless_it_has_chosen_its_start() {
    let table = [
        (latest(), 1),
        (Sink::default().resumes(latest()), 1),
        (Transactions::default().resumes(latest()), 1),
        (horizon(), 0),
        (latest().initial_position(KinesisPosition::latest()), 0),
        (latest().start_at(KinesisPosition::latest()), 0),
    ];
    for (row, (stream, warnings)) in table.into_iter().enumerate() {
        let logs = CapturedLogs::new();
        let harness = Harness::new(&["a", "b"]);
        // Neither a restart nor a child shard repeats the warning.
        for (parent, children) in [("a", ["c", "d"]), ("b", ["e", "f"])] {
            let mut subscription = harness.instance("me").subscribe(stream.clone()).await;
            harness.kinesis.split(parent, children);
            within(&mut subscription, seconds(30)).await;
            subscription.close().await;
            assert_eq!(logs.with(NOT_FOUND).len(), warnings, "row {row}");
        }
    }
}

// R5
#[tokio::test(start_paused = true)]
async fn leases_in_memory_are_not_expected_to_have_a_checkpoint() {
    let logs = CapturedLogs::new();
    let instance = Harness::new(&["a"]).instance("me");
    instance.subscribe_in_memory(latest(), &MemoryLeaseStore::new()).await.close().await;
    assert_eq!(logs.with(NOT_FOUND), [""; 0]);
}
