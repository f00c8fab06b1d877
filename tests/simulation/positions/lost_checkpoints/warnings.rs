//! Skips that are possible but not certain get a warning (H7).

use super::expiry::{Expiring, modes};
use crate::simulation::model::harness::CapturedLogs;
use kinesis_stream_seeds::sampled;

const EXPIRED: &str = "the checkpoint has expired";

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
