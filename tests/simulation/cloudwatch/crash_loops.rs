//! A record that kills each process that takes its shard, so that no line of its owner reports the lag.

use std::{cell::RefCell, collections::BTreeMap};

use futures::{StreamExt, future::join_all};
use serde_json::Value;
use tokio::time::{Duration, sleep, timeout};

use super::{alarms::Stack, connect, lines_of};
use crate::simulation::model::harness::{Harness, horizon, name, seconds};

const MINUTES: u64 = 24;

#[derive(Clone, Copy, Debug)]
struct CrashLoop {
    instances: u64,
    restart_delay: Duration,
    lease_ttl: Duration,
}

impl CrashLoop {
    /// The lines that the processes have written before they were killed.
    fn lines(self) -> Vec<Value> {
        let killed_at = RefCell::new(BTreeMap::new());
        let mut lines = lines_of(async |metrics| {
            let harness = Harness::new(&["a", "b", "c"]);
            let supervise = async |slot: u64| {
                sleep(seconds(slot)).await;
                loop {
                    let owner = format!("{slot}-{}", harness.millis());
                    let instance = harness.instance(&owner);
                    let broker = connect(&instance, &metrics).await;
                    let stream = horizon().poll_interval(seconds(2)).lease_ttl(self.lease_ttl);
                    let mut subscription = broker.subscribe(stream).await.unwrap();
                    assert_eq!(name(&subscription.next().await.unwrap().unwrap()), "a0");
                    instance.die(subscription);
                    killed_at.borrow_mut().insert(owner, harness.millis());
                    sleep(self.restart_delay).await;
                }
            };
            let running = timeout(seconds(MINUTES * 60), join_all((0..self.instances).map(supervise)));
            let put = async {
                sleep(seconds(30)).await;
                harness.kinesis.put("a", 1);
            };
            tokio::join!(running, put).0.unwrap_err();
        });
        let killed_at = killed_at.into_inner();
        lines.retain(|line| {
            let written_at = u128::from(line["_aws"]["Timestamp"].as_u64().unwrap());
            killed_at.get(line["owner"].as_str().unwrap()).is_none_or(|killed_at| written_at < *killed_at)
        });
        lines
    }
}

// L11
#[test]
fn a_crash_loop_in_which_others_report_leases_fires_the_restarts() {
    let lines = CrashLoop { instances: 6, restart_delay: seconds(10), lease_ttl: seconds(10) }.lines();
    assert_eq!(Stack::new(&[]).fired(&lines, MINUTES, 0), ["Restarts"]);
    assert_eq!(Stack::new(&[]).fired(&lines, MINUTES, 150), ["Restarts"]);
    assert_eq!(Stack::new(&[("MaxStarts", "1000")]).fired(&lines, MINUTES, 0), [""; 0]);
}

// L11
#[test]
fn a_crash_loop_of_three_instances_fires_the_restarts_also_with_a_backoff_or_a_long_lease() {
    for (restart_delay, lease_ttl) in [(10, 10), (240, 10), (10, 60)] {
        let crash_loop =
            CrashLoop { instances: 3, restart_delay: seconds(restart_delay), lease_ttl: seconds(lease_ttl) };
        let fired = Stack::new(&[]).fired(&crash_loop.lines(), MINUTES, 0);
        assert!(fired.contains(&"Restarts".to_owned()), "{crash_loop:?}: {fired:?}");
    }
}
