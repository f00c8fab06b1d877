//! Publishes records in batches, to any number of streams.

use std::{
    collections::HashMap,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use kinesis_stream::{KinesisError, Outgoing, PublishSink, PublishTo, Publisher};

/// Each key has one record in flight, so a single key waits this long for each of its records.
const LINGER: Duration = Duration::from_millis(2);

pub(super) struct Outlet {
    publisher: Publisher,
    sinks: Mutex<HashMap<String, PublishSink>>,
    /// `PutRecords` was denied. Earlier releases needed only `PutRecord`.
    is_one_by_one: AtomicBool,
}

impl Outlet {
    pub(super) fn new(publisher: Publisher) -> Self {
        Self { publisher, sinks: Mutex::default(), is_one_by_one: AtomicBool::new(false) }
    }

    /// Returns once the record is stored or has failed.
    pub(super) async fn publish(&self, stream: &str, mut record: Outgoing) -> Result<(), KinesisError> {
        if !self.is_one_by_one.load(Relaxed) {
            match self.sink(stream)?.publish(record).await.map_err(kinesis_stream::PublishError::into_parts) {
                Ok(_) => return Ok(()),
                Err((denied, KinesisError::Denied { .. })) => record = denied,
                Err((_, cause)) => return Err(cause),
            }
            self.is_one_by_one.store(true, Relaxed);
        }
        self.publisher.publish(stream, record).await.map(drop)
    }

    fn sink(&self, stream: &str) -> Result<PublishSink, KinesisError> {
        let mut sinks = self.sinks.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(sink) = sinks.get(stream) {
            return Ok(sink.clone());
        }
        let sink = self.publisher.sink(PublishTo::new(stream).linger(LINGER))?;
        sinks.insert(stream.to_owned(), sink.clone());
        Ok(sink)
    }
}
