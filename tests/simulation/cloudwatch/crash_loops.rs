//! A record that kills each process that takes its shard, so that no line of its owner reports the lag.

use std::{cell::RefCell, io, sync::mpsc};

use futures::{StreamExt, future::join_all};
use serde_json::Value;
use tokio::time::{Duration, Instant, sleep, timeout};

use super::{alarms::Stack, connect, lines_of, metrics};
use crate::{
    simulation::model::harness::{Harness, horizon, name, seconds},
    util::clock::wall_millis,
};

const MINUTES: u64 = 24;

#[derive(Clone, Copy, Debug)]
struct CrashLoop {
    instances: u64,
    restart_delay: Duration,
    lease_ttl: Duration,
    /// A restarted process has the id of its predecessor, and so takes the leases back at once.
    has_stable_ids: bool,
}

/// One run of an instance.
struct Process {
    output: mpsc::Receiver<Value>,
    killed_at: Option<i64>,
}

impl CrashLoop {
    /// The lines that the processes have written before they were killed.
    fn lines(self) -> Vec<Value> {
        let processes = RefCell::new(Vec::new());
        let mut start = 0;
        lines_of(async |_| {
            start = wall_millis(Instant::now());
            let harness = Harness::new(&["a", "b", "c"]);
            let supervise = async |slot: u64| {
                sleep(seconds(slot)).await;
                loop {
                    let (sender, output) = mpsc::channel();
                    let metrics =
                        metrics(move |line| sender.send(serde_json::from_slice(line)?).map_err(io::Error::other));
                    let index = processes.borrow().len();
                    processes.borrow_mut().push(Process { output, killed_at: None });
                    let id = if self.has_stable_ids { slot } else { index as u64 };
                    let instance = harness.instance(&format!("pod-{id}"));
                    let broker = connect(&instance, &metrics).await;
                    let stream = horizon().poll_interval(seconds(2)).lease_ttl(self.lease_ttl);
                    let mut subscription = broker.subscribe(stream).await.unwrap();
                    assert_eq!(name(&subscription.next().await.unwrap().unwrap()), "a0");
                    instance.die(subscription);
                    processes.borrow_mut()[index].killed_at = Some(wall_millis(Instant::now()));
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
        let mut lines = Vec::new();
        for process in processes.into_inner() {
            for mut line in process.output {
                let written_at = line["_aws"]["Timestamp"].as_i64().unwrap();
                if process.killed_at.is_none_or(|killed_at| written_at <= killed_at) {
                    line["_aws"]["Timestamp"] = (written_at - start).into();
                    lines.push(line);
                }
            }
        }
        lines
    }
}

const THREE_INSTANCES: CrashLoop = CrashLoop {
    instances: 3,
    restart_delay: Duration::from_secs(10),
    lease_ttl: Duration::from_secs(10),
    has_stable_ids: false,
};

// L11
#[test]
#[ignore = "slow"]
fn a_crash_loop_in_which_others_report_leases_fires_only_the_restarts() {
    let lines = CrashLoop { has_stable_ids: true, ..THREE_INSTANCES }.lines();
    assert_eq!(Stack::new(&[]).fired(&lines, MINUTES, 0), ["Restarts"]);
    assert_eq!(Stack::new(&[]).fired(&lines, MINUTES, 150), ["Restarts"]);
    assert_eq!(Stack::new(&[("MaxStarts", "1000")]).fired(&lines, MINUTES, 0), [""; 0]);
}

// L11
#[test]
#[ignore = "slow"]
fn a_crash_loop_fires_the_restarts_also_with_a_backoff_or_a_long_lease() {
    for crash_loop in [
        THREE_INSTANCES,
        CrashLoop { restart_delay: seconds(240), ..THREE_INSTANCES },
        CrashLoop { lease_ttl: seconds(60), ..THREE_INSTANCES },
    ] {
        let fired = Stack::new(&[]).fired(&crash_loop.lines(), MINUTES, 0);
        assert!(fired.contains(&"Restarts".to_owned()), "{crash_loop:?}: {fired:?}");
    }
}
