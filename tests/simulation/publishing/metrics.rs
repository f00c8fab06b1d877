//! The metrics of publishing (P3).

use std::collections::BTreeMap;

use metrics::with_local_recorder;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use tokio::{runtime::Builder, time::sleep};

use super::{numbered, quota::Quota, records, send, sink, to};
use crate::simulation::model::put_service::{Outcome, PutService};

use crate::{
    PublishTo,
    error::service::FailureKind,
    publishing::record::Outgoing,
    simulation::model::harness::{millis, seconds},
};

/// The metrics by name and labels, except the stream's. Histograms show how many values they hold.
fn seen(recorder: &DebuggingRecorder) -> BTreeMap<String, f64> {
    let mut seen = BTreeMap::new();
    for (key, _, _, value) in recorder.snapshotter().snapshot().into_vec() {
        let name = key.key().name().trim_start_matches("kinesis_producer_");
        let labels = key.key().labels().filter(|label| label.key() != "stream");
        let name = labels.fold(name.to_owned(), |name, label| name + " " + label.value());
        let value = match value {
            DebugValue::Counter(count) => f64::from(u32::try_from(count).unwrap()),
            DebugValue::Gauge(level) => level.into_inner(),
            DebugValue::Histogram(times) => f64::from(u32::try_from(times.len()).unwrap()),
        };
        seen.insert(name, value);
    }
    seen
}

// P3
#[test]
fn two_sinks_and_a_single_record_add_up_in_the_metrics_of_their_stream() {
    let recorder = DebuggingRecorder::new();
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    with_local_recorder(&recorder, || {
        runtime.block_on(async {
            let put_service = PutService::new(|k, _| match k {
                0 => Outcome::Fails(vec![(0, FailureKind::Throttled), (1, FailureKind::Denied)]),
                1 => Outcome::Hangs,
                _ => Outcome::Stored,
            });
            let (mut one, mut other) = (sink(&put_service, to()), sink(&put_service, to()));
            send(&mut one, records("abc")).await;
            sleep(seconds(3)).await;
            send(&mut other, records("de")).await;
            sleep(seconds(3)).await;
            put_service.publisher().1.publish("s", Outgoing::new("f", "x")).await.unwrap();
            let metrics = seen(&recorder);
            let of = |name: &str| metrics[name];
            // The first sink stored "c", the other one "d" and "e". "a" is in the request that hangs.
            assert_eq!((of("records_total"), of("bytes_total")), (4.0, 8.0));
            assert_eq!((of("failed_total denied"), of("failed_total refused")), (1.0, 0.0));
            assert_eq!((of("retries_total"), of("throttles_total")), (1.0, 1.0));
            assert_eq!((of("in_flight"), of("in_flight_bytes"), of("waiting")), (1.0, 1_280.0, 0.0));
            assert_eq!((of("call_seconds PutRecords ok"), of("call_seconds PutRecord ok")), (2.0, 1.0));
        });
    });
    // The hanging record ends with its runtime. A snapshot resets the gauges, so this one shows the change.
    with_local_recorder(&recorder, || drop(runtime));
    let metrics = seen(&recorder);
    assert_eq!((metrics["in_flight"], metrics["in_flight_bytes"]), (-1.0, -1_280.0));
}

// P4
#[test]
fn the_gauge_of_the_oldest_record_is_that_of_the_slowest_sink_of_its_stream() {
    let recorder = DebuggingRecorder::new();
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    with_local_recorder(&recorder, || {
        runtime.block_on(async {
            // The sinks of all tests share the gauge of a stream.
            let to = || PublishTo::new("saturated");
            let mut saturated = sink(&Quota::one_shard(100, 1).service(), to());
            let mut quick = sink(&PutService::kind(), to());
            send(&mut saturated, numbered(2_000, 2_000).collect()).await;
            sleep(millis(10_500)).await;
            send(&mut quick, records("a")).await;
            quick.close().await.unwrap();
            sleep(millis(1)).await;
            let oldest = seen(&recorder)["oldest_seconds"];
            assert!((9.5..=10.5).contains(&oldest), "{oldest}");
            saturated.flush().await.unwrap();
            sleep(seconds(2)).await;
            assert!(seen(&recorder)["oldest_seconds"] < f64::EPSILON);
        });
    });
}
