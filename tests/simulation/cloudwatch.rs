//! The lines for CloudWatch, and the alarms of `ops/cloudwatch.yml` (L11).

use std::{
    io::{self, Write},
    sync::{Arc, mpsc},
};

use serde_json::Value;
use tokio::{
    runtime::{Builder, Runtime},
    time::{Instant, sleep},
};

use crate::{
    CloudWatchMetrics, ConnectedKinesisBroker, KinesisBroker, LeaseStore,
    simulation::model::harness::{Instance, seconds},
    util::clock::wall_millis,
};

mod alarms;
mod crash_loops;
mod fleet;
mod lines;
mod outputs;
mod producers;
mod runtimes;

/// A writer that calls a function for each write.
struct Writes<F>(F);

impl<F: FnMut(&[u8]) -> io::Result<()>> Write for Writes<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.0)(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn metrics(write: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static) -> CloudWatchMetrics {
    CloudWatchMetrics::new("Quakes").writer(Writes(write))
}

fn paused() -> Runtime {
    Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

/// Runs a `main` to the end of its runtime. Returns its lines, with timestamps that count from its start.
fn lines_of(main: impl AsyncFnOnce(CloudWatchMetrics)) -> Vec<Value> {
    let (sender, writes) = mpsc::channel();
    let metrics = metrics(move |bytes| sender.send(bytes.to_vec()).map_err(io::Error::other));
    let start = paused().block_on(Box::pin(async {
        // The wall clock of all tests stands still before the instant at which any of them first read it.
        while wall_millis(Instant::now()) == 0 {
            sleep(seconds(60)).await;
        }
        let start = wall_millis(Instant::now());
        main(metrics).await;
        start
    }));
    let parse = |write: Vec<u8>| {
        let mut line: Value = serde_json::from_slice(write.strip_suffix(b"\n").unwrap()).unwrap();
        line["_aws"]["Timestamp"] = (line["_aws"]["Timestamp"].as_i64().unwrap() - start).into();
        line
    };
    writes.into_iter().map(parse).collect()
}

fn second(line: &Value) -> u64 {
    line["_aws"]["Timestamp"].as_u64().unwrap() / 1_000
}

fn sum(lines: &[Value], metric: &str) -> u64 {
    lines.iter().filter_map(|line| line[metric].as_u64()).sum()
}

async fn connect(instance: &Instance, metrics: &CloudWatchMetrics) -> ConnectedKinesisBroker {
    let broker = KinesisBroker::on(Arc::clone(&instance.service) as Arc<_>).consumer("test");
    let broker = broker.lease_store(Arc::clone(&instance.table) as Arc<dyn LeaseStore>);
    broker.owner_id(Arc::clone(&instance.owner)).cloudwatch_metrics(metrics.clone()).connect().await.unwrap()
}
