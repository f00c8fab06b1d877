//! Clones of a broker on several runtimes.

use std::{io, sync::mpsc};

use futures::SinkExt;
use serde_json::Value;
use tokio::time::sleep;

use super::{metrics, paused, sum};
use crate::{
    CloudWatchMetrics, FailureKind, KinesisBroker, Outgoing,
    simulation::{
        model::{
            harness::{Harness, horizon, next, seconds},
            put_service::{Outcome, PutService},
        },
        pipelines::pairs::pairs,
    },
};

fn lines_of_runtimes(main: impl FnOnce(CloudWatchMetrics)) -> Vec<Value> {
    let (sender, writes) = mpsc::channel();
    main(metrics(move |bytes| sender.send(serde_json::from_slice(bytes).unwrap()).map_err(io::Error::other)));
    writes.into_iter().collect()
}

/// What has become of the first runtime when the second runtime subscribes.
#[derive(Clone, Copy, Debug, PartialEq)]
enum FirstRuntime {
    HasEnded,
    EndsMeanwhile,
    IsIdle,
}

// L11
#[test]
fn a_subscription_on_a_second_runtime_writes_all_its_lines() {
    let states = [FirstRuntime::HasEnded, FirstRuntime::EndsMeanwhile, FirstRuntime::IsIdle];
    for (connects_again, state) in pairs(&[true, false], &states) {
        let lines = lines_of_runtimes(|metrics| {
            let (first, second) = (paused(), paused());
            let harness = second.block_on(async { Harness::new(&["a"]) });
            let instance = second.block_on(async { harness.instance("one") });
            let broker = KinesisBroker::on(instance.service).cloudwatch_metrics(metrics);
            let mut connected = first.block_on(Box::pin(broker.clone().connect())).unwrap();
            let first = Some(first).take_if(|_| state != FirstRuntime::HasEnded);
            if connects_again {
                connected = second.block_on(Box::pin(broker.connect())).unwrap();
            }
            let mut subscription = second.block_on(Box::pin(connected.subscribe(horizon()))).unwrap();
            let _first = { first }.take_if(|_| state == FirstRuntime::IsIdle);
            second.block_on(Box::pin(async {
                harness.kinesis.put("a", 1);
                next(&mut subscription).await.ack();
                sleep(seconds(70)).await;
            }));
            drop(second);
        });
        let health: Vec<_> = lines.iter().map(|line| line["health"].as_str().unwrap_or("none")).collect();
        // The end of the first runtime adds a line, because the process could exit then.
        let running = vec!["ok"; 2 + usize::from(state == FirstRuntime::EndsMeanwhile)];
        assert_eq!(health, [vec!["none"], running, vec!["ended"]].concat(), "{state:?}, {connects_again}");
        assert_eq!(sum(&lines, "Acked"), 1);
    }
}

// L11
#[test]
fn a_publisher_that_outlives_the_runtime_of_its_broker_counts_its_failures() {
    let lines = lines_of_runtimes(|metrics| {
        let broker = paused().block_on(Box::pin(async {
            let service = PutService::new(|_, _| Outcome::Refused(FailureKind::Denied));
            KinesisBroker::on(service).cloudwatch_metrics(metrics).connect().await.unwrap()
        }));
        paused().block_on(Box::pin(broker.publisher().publish("s", Outgoing::new("k", "quake")))).unwrap_err();
    });
    assert_eq!(sum(&lines, "PublishFailed"), 1);
}

// L11
#[test]
fn a_sink_on_a_second_runtime_writes_its_lines_whatever_becomes_of_the_first_runtime() {
    // The end of the first runtime counts the record in flight as failed, because the process could exit then.
    for (state, expected) in [(FirstRuntime::EndsMeanwhile, (5, 1)), (FirstRuntime::IsIdle, (4, 0))] {
        let lines = lines_of_runtimes(|metrics| {
            let (first, second) = (paused(), paused());
            let broker = KinesisBroker::on(PutService::kind()).cloudwatch_metrics(metrics);
            let broker = first.block_on(Box::pin(broker.connect())).unwrap();
            let mut sink = second.block_on(async { broker.publisher().sink("s") }).unwrap();
            second.block_on(sink.feed(Outgoing::new("k", "quake"))).unwrap();
            let _first = Some(first).take_if(|_| state == FirstRuntime::IsIdle);
            second.block_on(async { sleep(seconds(130)).await });
            drop(second);
        });
        assert_eq!((lines.len(), sum(&lines, "PublishFailed")), expected, "{state:?}");
    }
}
