//! With the default settings, only an ack or a dead letter passes a record (L12).

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use futures::StreamExt;
use tokio::time::{Duration, sleep};

use crate::{
    Delivery, KinesisError, KinesisStream, TryChunkStreamExt,
    simulation::model::harness::{Instance, millis, name},
    util::mutex::lock,
};

mod blocked_ends;
mod defaults;
mod errors;

/// A sink that stores the names of records, unless it refuses them.
#[derive(Clone)]
struct Sink {
    refuses: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    stored: Arc<Mutex<BTreeSet<String>>>,
}

impl Sink {
    fn healthy() -> Self {
        Self::refusing(|_| false)
    }

    fn refusing(refuses: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        Self { refuses: Arc::new(refuses), stored: Arc::default() }
    }

    fn write(&self, record: &Delivery) -> Result<(), &'static str> {
        if (self.refuses)(name(record)) {
            return Err("refused");
        }
        lock(&self.stored).insert(format!("{}:{:?}", name(record), record.sub_sequence_number()));
        Ok(())
    }

    fn write_and_settle(&self, record: Delivery) {
        match self.write(&record) {
            Ok(()) => record.ack(),
            Err(reason) => record.nack_because(reason),
        }
    }

    fn len(&self) -> usize {
        lock(&self.stored).len()
    }
}

/// Runs a pipeline of lookups and chunks for at most this time. It ends at the first error, and closes in either case.
async fn run(instance: &Instance, stream: KinesisStream, sink: &Sink, time: Duration) -> Result<(), KinesisError> {
    let subscription = instance.subscribe(stream).await;
    let closer = subscription.closer();
    let look_up = async |record| {
        sleep(millis(5)).await;
        record
    };
    let write = async |chunk: Vec<Delivery>| {
        for record in chunk {
            sink.write_and_settle(record);
        }
        Ok(())
    };
    let records = subscription.close_on(sleep(time)).map(look_up).buffer_unordered(64);
    let result = records.try_chunks_timeout(100, millis(50)).try_for_each_chunk(write).await;
    closer.close().await;
    result
}
