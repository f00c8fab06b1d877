//! Publishes records in batches, to any number of streams.

use std::{
    collections::HashMap,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{FutureExt, future::join};
use kinesis_stream::{KinesisError, Outgoing, PublishError, PublishSink, PublishTo, Publisher};

/// How long a record waits for other records to share its request.
const LINGER: Duration = Duration::from_millis(2);

/// While at most this many records are in flight, each is flushed without lingering. A key has only one record in
/// flight, so with few keys every record would wait out the linger and still not fill a request.
const MAX_EAGER_FLUSH_RECORDS: usize = 4;

pub(super) struct RedrivePublisher {
    publisher: Publisher,
    sinks: Mutex<HashMap<String, PublishSink>>,
    linger: Duration,
    in_flight: AtomicUsize,
    /// Whether `PutRecords` was denied, so that records are sent with `PutRecord`.
    is_batching_denied: AtomicBool,
}

impl RedrivePublisher {
    pub(super) fn new(publisher: Publisher) -> Self {
        Self {
            publisher,
            sinks: Mutex::default(),
            linger: LINGER,
            in_flight: AtomicUsize::new(0),
            is_batching_denied: AtomicBool::new(false),
        }
    }

    /// Publishes a record, and returns once it is stored or has failed. Falls back to `PutRecord` if `PutRecords` is
    /// denied.
    pub(super) async fn publish(&self, stream: &str, mut record: Outgoing) -> Result<(), KinesisError> {
        if !self.is_batching_denied.load(Relaxed) {
            match self.send(&self.sink(stream)?, record).await.map_err(PublishError::into_parts) {
                Ok(()) => return Ok(()),
                Err((denied, KinesisError::Denied { .. })) => record = denied,
                Err((_, cause)) => return Err(cause),
            }
            self.is_batching_denied.store(true, Relaxed);
        }
        self.publisher.publish(stream, record).await.map(drop)
    }

    async fn send(&self, sink: &PublishSink, record: Outgoing) -> Result<(), PublishError> {
        let should_flush = self.in_flight.fetch_add(1, Relaxed) < MAX_EAGER_FLUSH_RECORDS;
        // Poll the flush only once, which ends the linger. Awaiting it would also wait for the records of other keys.
        let eager_flush = async {
            if should_flush {
                drop(sink.clone().flush().now_or_never());
            }
        };
        let (sent, ()) = join(sink.publish(record), eager_flush).await;
        self.in_flight.fetch_sub(1, Relaxed);
        sent.map(drop)
    }

    fn sink(&self, stream: &str) -> Result<PublishSink, KinesisError> {
        let mut sinks = self.sinks.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(sink) = sinks.get(stream) {
            return Ok(sink.clone());
        }
        let sink = self.publisher.sink(PublishTo::new(stream).linger(self.linger))?;
        sinks.insert(stream.to_owned(), sink.clone());
        Ok(sink)
    }
}

#[cfg(test)]
mod tests {
    use kinesis_stream::KinesisBroker;
    use kinesis_stream_testing::Emulator;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_records_of_a_single_key_do_not_linger() {
        let kinesis = Emulator::start();
        kinesis.create_stream("orders", 1).await;
        let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).region("us-east-1").test_credentials();
        let broker = broker.connect().await.unwrap();
        let outlet = RedrivePublisher { linger: Duration::from_mins(1), ..RedrivePublisher::new(broker.publisher()) };
        for _ in 0..2 * MAX_EAGER_FLUSH_RECORDS {
            let published = outlet.publish("orders", Outgoing::new("key", "text"));
            timeout(Duration::from_secs(10), published).await.expect("the record does not linger").unwrap();
        }
    }
}
