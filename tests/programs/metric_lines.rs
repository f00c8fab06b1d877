//! CloudWatch lines from several runtimes, from a short job, and at the start of a subscription.

use std::{
    io,
    sync::{Arc, Mutex},
    thread,
};

use aws_smithy_runtime_api::client::http::SharedHttpClient;
use kinesis_stream::{CloudWatchMetrics, MemoryLeaseStore, prelude::*};
use kinesis_stream_support::canned::{ShardLoad, StrayThrottles, TimedStream};
use serde_json::Value;
use tokio::{
    runtime::{Builder, Runtime},
    time::{Instant, sleep},
};

use crate::{millis, seconds, service};

/// Keeps each write, after `delay` milliseconds.
#[derive(Clone, Default)]
struct Output {
    text: Arc<Mutex<String>>,
    delay: u64,
}

impl io::Write for Output {
    #[expect(clippy::disallowed_methods, reason = "the writer runs on a thread")]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        thread::sleep(millis(self.delay));
        self.text.lock().unwrap().push_str(str::from_utf8(bytes).unwrap());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Output {
    fn values(&self, metric: &str) -> Vec<u64> {
        let text = self.text.lock().unwrap();
        text.lines().filter_map(|line| serde_json::from_str::<Value>(line).unwrap()[metric].as_u64()).collect()
    }

    /// Waits up to five seconds until the values of `metric` add up to `sum`.
    #[expect(clippy::disallowed_methods, reason = "the writer runs on a thread")]
    fn assert_reaches(&self, metric: &str, sum: u64) {
        for _ in 0..500 {
            if self.values(metric).iter().sum::<u64>() == sum {
                return;
            }
            thread::sleep(millis(10));
        }
        panic!("{metric}: {:?}", self.values(metric));
    }

    async fn broker(&self, client: SharedHttpClient) -> ConnectedKinesisBroker {
        let metrics = CloudWatchMetrics::new("Quakes").writer(self.clone());
        service::broker(client, MemoryLeaseStore::new()).cloudwatch_metrics(metrics).connect().await.unwrap()
    }

    /// Connects to a Kinesis that refuses every record.
    async fn refused_broker(&self) -> ConnectedKinesisBroker {
        let refuse = |_, _| future::ready(service::error(400, "ValidationException", "malformed")).boxed();
        self.broker(service::client(Instant::now(), refuse)).await
    }

    /// Connects to a stream that holds ten records.
    async fn reading_broker(&self) -> ConnectedKinesisBroker {
        let shards = vec![ShardLoad { backlog: 10, per_second: 0 }];
        let throttles = StrayThrottles::Percent(0);
        self.broker(TimedStream { shards, record_bytes: 16, keys: 5, round_trip: millis(10), throttles }.start()).await
    }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().start_paused(true).build().unwrap()
}

fn record() -> Outgoing {
    Outgoing::new("k", "v")
}

async fn ack_ten_records(broker: &ConnectedKinesisBroker) -> Subscription {
    let mut records = broker.subscribe(service::live()).await.unwrap();
    records.by_ref().take(10).for_each(async |record| record.unwrap().ack()).await;
    records
}

#[test]
fn failures_on_a_runtime_that_then_idles_are_reported() {
    let (main, idle, output) = (runtime(), runtime(), Output::default());
    let publisher = main.block_on(output.refused_broker()).publisher();
    let sink = idle.block_on(async { publisher.sink("quakes") }).unwrap();
    idle.block_on(sink.publish(record())).unwrap_err();
    idle.block_on(publisher.publish("quakes", record())).unwrap_err();
    main.block_on(async { sleep(seconds(100)).await });
    output.assert_reaches("PublishFailed", 2);
}

#[test]
fn a_subscription_on_a_runtime_that_then_idles_is_reported() {
    let (main, idle, output) = (runtime(), runtime(), Output::default());
    let broker = main.block_on(output.reading_broker());
    let _records = idle.block_on(ack_ten_records(&broker));
    main.block_on(async { sleep(seconds(100)).await });
    output.assert_reaches("Acked", 10);
}

#[test]
fn the_end_of_the_main_runtime_reports_the_failures_of_a_runtime_that_never_ends() {
    let (main, idle, output) = (runtime(), runtime(), Output::default());
    let publisher = main.block_on(output.refused_broker()).publisher();
    idle.block_on(publisher.publish("quakes", record())).unwrap_err();
    drop(main);
    assert_eq!(output.values("PublishFailed"), [1]);
}

#[test]
fn a_runtime_for_each_call_does_not_write_a_line_for_each_call() {
    let (main, output) = (runtime(), Output::default());
    let broker = main.block_on(output.refused_broker());
    for _ in 0..20 {
        runtime().block_on(broker.publisher().publish("quakes", record())).unwrap_err();
    }
    drop(main);
    assert_eq!(output.values("PublishFailed"), [20]);
}

#[test]
fn a_short_job_gets_its_last_line_through_a_slow_output() {
    let output = Output { delay: 550, ..Output::default() };
    runtime().block_on(async { drop(ack_ten_records(&output.reading_broker().await).await) });
    assert_eq!(output.values("Acked").iter().sum::<u64>(), 10);
}

#[test]
fn the_start_of_a_subscription_adds_no_sample_to_the_metrics_of_its_state() {
    let output = Output::default();
    runtime().block_on(async {
        let _records = ack_ten_records(&output.reading_broker().await).await;
        sleep(seconds(70)).await;
    });
    assert_eq!(output.values("Leases"), [1, 1, 0]);
    assert_eq!(output.values("Stalled"), [0, 0, 0]);
}

#[test]
fn the_end_of_the_main_runtime_reports_a_subscription_on_a_runtime_that_never_ends() {
    let (main, idle, output) = (runtime(), runtime(), Output::default());
    let broker = main.block_on(output.reading_broker());
    let _records = idle.block_on(ack_ten_records(&broker));
    drop(main);
    assert_eq!(output.values("Acked").iter().sum::<u64>(), 10);
}

#[test]
fn a_runtime_whose_clock_is_ahead_does_not_stop_the_lines() {
    let (main, output) = (runtime(), Output::default());
    let publisher = main.block_on(output.refused_broker()).publisher();
    for (runtime, wait) in [(&runtime(), 600), (&main, 200)] {
        runtime.block_on(publisher.publish("quakes", record())).unwrap_err();
        runtime.block_on(async { sleep(seconds(wait)).await });
    }
    output.assert_reaches("PublishFailed", 2);
}

#[test]
fn the_end_of_the_main_runtime_counts_the_records_in_flight_on_a_runtime_that_never_ends() {
    let (main, idle, output) = (runtime(), runtime(), Output::default());
    let broker = main.block_on(output.refused_broker());
    let mut sink = idle.block_on(async { broker.publisher().sink("quakes") }).unwrap();
    idle.block_on(futures::SinkExt::feed(&mut sink, record())).unwrap();
    drop(main);
    assert_eq!(output.values("PublishFailed"), [1]);
}

#[test]
fn a_runtime_that_has_ended_does_not_cancel_the_missed_ticks_of_the_main_runtime() {
    let (main, output) = (runtime(), Output::default());
    let publisher = main.block_on(output.refused_broker()).publisher();
    main.block_on(async { sleep(millis(10)).await });
    runtime().block_on(async {
        tokio::time::advance(seconds(30)).await;
        publisher.publish("quakes", record()).await.unwrap_err();
        sleep(millis(1_100)).await;
    });
    main.block_on(async {
        tokio::time::advance(seconds(32)).await;
        sleep(millis(10)).await;
    });
    output.assert_reaches("PublishFailed", 1);
}
