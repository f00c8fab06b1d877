//! Outputs that are slow, blocked or closed.

use std::{collections::BTreeSet, io, mem, sync::mpsc};

use serde_json::Value;
use tokio::{runtime::Builder, time::sleep};

use super::{Writes, connect, metrics, paused, sum};
use crate::{
    CloudWatchMetrics, FailureKind, KinesisBroker, Outgoing,
    simulation::{
        model::{
            harness::{CapturedLogs, Harness, block_until, compute_for, horizon, millis, next, seconds},
            put_service::{Outcome, PutService},
        },
        pipelines::pairs::pairs,
    },
};

const REPORT: &str = "CloudWatch metrics are not written";

/// Commits a record a minute under one lease, and so makes seven lines.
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
        broker.shutdown().await.unwrap();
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
    assert_eq!(writes.iter().count(), 7);
}

// L11
#[test]
fn an_output_that_is_closed_or_panics_is_reported_once_and_tried_for_each_line() {
    for panics in [false, true] {
        let logs = CapturedLogs::new();
        let (sender, writes) = mpsc::channel();
        consume(metrics(move |bytes| {
            sender.send(bytes.trim_ascii().to_vec()).unwrap();
            assert!(!panics, "a writer that panics");
            Err(io::ErrorKind::BrokenPipe.into())
        }));
        assert_eq!(writes.iter().collect::<BTreeSet<_>>().len(), 7);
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
                runtime.block_on(broker.shutdown()).unwrap();
            } else {
                drop(runtime);
            }
            assert!(writes.try_iter().any(|line| line.contains("ended")), "{shuts_down}");
        }
    }
}

/// The valid lines in an output that accepts only `accepted(number of the write, bytes)` bytes of a write.
fn valid_lines(mut accepted: impl FnMut(usize, &[u8]) -> usize + Send + 'static) -> Vec<Value> {
    let (sender, writes) = mpsc::channel();
    let mut number = 0;
    consume(metrics(move |bytes| {
        let count = accepted(number, bytes);
        number += 1;
        sender.send(bytes[..count].to_vec()).unwrap();
        if count == bytes.len() { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }));
    let output = String::from_utf8(writes.iter().flatten().collect()).unwrap();
    output.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

// L11
#[test]
fn writes_that_fail_or_are_torn_lose_no_line() {
    // The seventh write is the last line, so only the exit can repeat it.
    for (failing, torn_at) in pairs(&[2..3, 2..6, 6..7], &[0, 20]) {
        let range = failing.clone();
        let lines = valid_lines(move |number, bytes| if range.contains(&number) { torn_at } else { bytes.len() });
        assert_eq!((lines.len(), sum(&lines, "Acked")), (7, 5), "{failing:?}, torn at {torn_at}");
    }
}

// L11
#[test]
fn a_line_that_the_output_always_refuses_holds_up_no_other_line() {
    let mut refused = None;
    let lines = valid_lines(move |number, bytes| {
        let is_refused = refused.get_or_insert_with(|| bytes.trim_ascii().to_vec()) == bytes.trim_ascii();
        if is_refused || number == 2 { 0 } else { bytes.len() }
    });
    assert_eq!(lines.len(), 6);
}

// L11
#[test]
fn a_buffered_writer_whose_flush_fails_gets_each_line_once() {
    for failing in [1..3, 6..7] {
        let (sender, writes) = mpsc::channel();
        let mut number = 0;
        let output = Writes(move |bytes: &[u8]| {
            number += 1;
            if failing.contains(&(number - 1)) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            sender.send(String::from_utf8(bytes.to_vec()).unwrap()).map_err(io::Error::other)
        });
        consume(CloudWatchMetrics::new("Quakes").writer(io::BufWriter::new(output)));
        assert_eq!(writes.iter().collect::<String>().lines().count(), 7);
    }
}

// L11
#[test]
fn a_failed_line_is_repeated_although_no_other_line_follows() {
    let (sender, writes) = mpsc::channel();
    let mut is_first = true;
    let metrics = metrics(move |bytes| {
        if mem::take(&mut is_first) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        sender.send(serde_json::from_slice::<Value>(bytes).unwrap()).map_err(io::Error::other)
    });
    let logs = CapturedLogs::new();
    paused().block_on(Box::pin(async {
        let service = PutService::new(|_, _| Outcome::Refused(FailureKind::Denied));
        let broker = KinesisBroker::on(service).cloudwatch_metrics(metrics).connect().await.unwrap();
        broker.publisher().publish("s", Outgoing::new("k", "quake")).await.unwrap_err();
        sleep(seconds(10)).await;
        block_until(|| !logs.with(REPORT).is_empty());
        // The warning comes shortly before the output is marked as failing, so one minute may not suffice.
        let mut repeated = None;
        for _ in 0..100 {
            sleep(seconds(60)).await;
            repeated = writes.recv_timeout(millis(100)).ok();
            if repeated.is_some() {
                break;
            }
        }
        assert_eq!(repeated.unwrap()["PublishFailed"], 1);
    }));
}
