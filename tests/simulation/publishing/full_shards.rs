//! The warning of a shard that keeps throttling (P4).

use futures::SinkExt;
use tokio::time::sleep;

use super::{
    numbered,
    quota::{Quota, REFILLS},
    send, sink, to,
};
use crate::{
    FailureKind, Outgoing,
    simulation::model::{
        harness::{CapturedLogs, millis, seconds},
        put_service::{Outcome, PutService},
    },
};

const FULL: &str = "a shard of the target is full";

// P4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn one_warning_names_the_full_shard_and_the_remedies_within_twenty_seconds() {
    for (refill, hot) in REFILLS.into_iter().flat_map(|refill| [(refill, 11), (refill, 20)]) {
        let logs = CapturedLogs::new();
        let put_service = Quota { shards: |_| 4, ..Quota::one_shard(100, refill) }.service();
        let mut sink = sink(&put_service, to());
        for tick in 1..=600 {
            for (shard, records) in [(0, 5), (1, 5), (2, hot), (3, 5)] {
                for number in 0..records {
                    let record = Outgoing::new(format!("{tick} {shard} {number}"), "x");
                    sink.feed(record.explicit_hash_key(shard << 126)).await.unwrap();
                }
            }
            sleep(millis(100)).await;
            if tick == 200 || tick == 600 {
                let lines = logs.with(FULL);
                let is_right = |line: &String| line.contains("2 of 4") && line.contains("partition keys");
                assert!(matches!(&lines[..], [line] if is_right(line)), "{refill} {hot}: {lines:?}");
            }
        }
    }
}

// P4
#[tokio::test(start_paused = true)]
async fn stray_throttles_and_short_bursts_are_no_full_shard() {
    let stray = PutService::new(|_, entries| {
        if entries.len() > 10 { Outcome::Fails(vec![(0, FailureKind::Throttled)]) } else { Outcome::Stored }
    });
    for (put_service, records, pause) in [(stray, 50, 1), (Quota::one_shard(100, 1).service(), 200, 10)] {
        let logs = CapturedLogs::new();
        let mut sink = sink(&put_service, to());
        for _ in 0..30 {
            send(&mut sink, numbered(records, records).collect()).await;
            sleep(seconds(pause)).await;
        }
        assert!(sink.stats().throttles >= 20);
        assert_eq!(logs.with(FULL), [""; 0]);
    }
}
