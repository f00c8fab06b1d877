//! Outputs that are slow, blocked or closed.

use std::{io, sync::mpsc};

use tokio::{runtime::Builder, time::sleep};

use super::{connect, metrics, paused};
use crate::{
    CloudWatchMetrics,
    simulation::model::harness::{CapturedLogs, Harness, block_until, compute_for, horizon, next, seconds},
};

const REPORT: &str = "CloudWatch metrics are not written";

/// Commits a record a minute under one lease, and so makes six lines.
fn consume(metrics: CloudWatchMetrics) {
    paused().block_on(Box::pin(async move {
        let harness = Harness::new(&["a"]);
        let broker = connect(&harness.instance("one"), &metrics).await;
        let mut subscription = broker.subscribe(horizon()).await.unwrap();
        for _ in 0..5 {
            harness.kinesis.put("a", 1);
            next(&mut subscription).await.commit().await.unwrap();
            sleep(seconds(59)).await;
        }
        broker.shutdown().await;
        assert_eq!((harness.checkpoint("a").await.as_str(), harness.takes().await), ("after a4", 1));
    }));
}

// L11
#[test]
fn a_blocked_output_holds_up_nothing_is_reported_and_gets_its_lines_later() {
    let logs = CapturedLogs::new();
    let (sender, writes) = mpsc::sync_channel(0);
    consume(metrics(move |_| sender.send(()).map_err(io::Error::other)));
    block_until(|| !logs.with(REPORT).is_empty());
    assert_eq!(logs.with(REPORT).len(), 1);
    assert_eq!(writes.iter().count(), 6);
}

// L11
#[test]
fn an_output_that_is_closed_or_panics_is_reported_once_and_tried_for_each_line() {
    for panics in [false, true] {
        let logs = CapturedLogs::new();
        let (sender, writes) = mpsc::channel();
        consume(metrics(move |_| {
            sender.send(()).unwrap();
            assert!(!panics, "a writer that panics");
            Err(io::ErrorKind::BrokenPipe.into())
        }));
        assert_eq!(writes.iter().count(), 6);
        assert_eq!(logs.with(REPORT).len(), 1);
    }
}

// L11
#[test]
fn a_shutdown_and_the_end_of_either_runtime_wait_for_the_last_line() {
    for shuts_down in [false, true] {
        for mut builder in [Builder::new_current_thread(), Builder::new_multi_thread()] {
            let (sender, writes) = mpsc::channel();
            let metrics = metrics(move |bytes| {
                compute_for(20);
                sender.send(String::from_utf8(bytes.to_vec()).unwrap()).map_err(io::Error::other)
            });
            let runtime = builder.enable_time().build().unwrap();
            let broker = runtime.block_on(Box::pin(async {
                let broker = connect(&Harness::new(&["a"]).instance("one"), &metrics).await;
                drop(broker.subscribe(horizon()).await.unwrap());
                broker
            }));
            if shuts_down {
                runtime.block_on(broker.shutdown());
            } else {
                drop(runtime);
            }
            assert!(writes.try_iter().any(|line| line.contains("ended")), "{shuts_down}");
        }
    }
}
