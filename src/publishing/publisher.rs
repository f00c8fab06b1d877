//! [`Publisher`]: publishes one record with PutRecord, many records with PutRecords, or a flow through a sink.

use std::{fmt, sync::Arc};

use futures::future::join;
use tokio::sync::oneshot;

use crate::{
    engine::connection::Connection,
    error::KinesisError,
    publishing::{
        completion::Completion,
        error::PublishError,
        meter::PublishMeter,
        options::PublishTo,
        record::{Outgoing, Published},
        sender,
        shared::SinkShared,
        single,
        sink::PublishSink,
        unreported::HandleId,
    },
};

/// Publishes records over a broker's connection.
///
/// A `Publisher` is cheap to clone. You can get it from a broker that is not connected yet, and it works as soon as the
/// broker is connected.
#[derive(Clone)]
pub struct Publisher {
    connection: Arc<Connection>,
}

impl Publisher {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        PublishMeter::describe();
        Self { connection }
    }

    /// Publishes one record with `PutRecord`, and returns the shard and the sequence number that the service assigned.
    ///
    /// For more than a few records per second, a [`sink`](Self::sink) needs fewer calls and less CPU. `stream` is a
    /// name or a [`PublishTo`]. Of its settings, [`delivery_timeout`](PublishTo::delivery_timeout) and
    /// [`max_attempts`](PublishTo::max_attempts) apply.
    ///
    /// ```no_run
    /// # use kinesis_stream::prelude::*;
    /// # async fn example(broker: KinesisBroker) -> Result<(), KinesisError> {
    /// let publisher = broker.publisher();
    /// let connected = broker.connect().await?;
    /// let quake = Outgoing::new("ci", r#"{"mag": 1.27}"#).header("source", "usgs");
    /// let published = publisher.publish("quakes", quake).await?;
    /// println!("{} {}", published.shard(), published.sequence_number());
    /// connected.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// This method has the same contract as [`PublishSink::publish`]: a transient failure is retried for two minutes by
    /// default, with a backoff that starts at 0.1 s and doubles up to 5 s, plus jitter. So this call waits for an
    /// outage to end. Each attempt is a single call, which the SDK does not retry.
    ///
    /// # Errors
    ///
    /// Returns one of the causes that [`PublishError`] lists. The error does not contain the record, so clone the
    /// record first if you need it again.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: if the future is dropped, the record may or may not be published. Nothing is sent afterwards.
    pub async fn publish(&self, stream: impl Into<PublishTo>, record: Outgoing) -> Result<Published, KinesisError> {
        single::publish(&self.connection, stream.into(), record).await
    }

    /// Publishes many records, up to 500 per request, and returns one result per record in the order given.
    ///
    /// The records are sent in the same way as by a [`sink`](Self::sink). Use this method when all records are
    /// available up front. `stream` is a name, or a [`PublishTo`] with settings.
    ///
    /// ```no_run
    /// # use kinesis_stream::prelude::*;
    /// # async fn example(publisher: Publisher, quakes: Vec<Outgoing>) {
    /// for failed in publisher.publish_all("quakes", quakes).await.into_iter().filter_map(Result::err) {
    ///     eprintln!("{failed}");
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Each failed record has its own [`PublishError`]. An error that affects all records, such as an invalid setting,
    /// is returned for each record, so that the caller gets every record back.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: a dropped future sends nothing more, and records in flight may or may not be published.
    ///
    /// # Panics
    ///
    /// Never: every accepted record gets a result.
    pub async fn publish_all(
        &self,
        stream: impl Into<PublishTo>,
        records: impl IntoIterator<Item = Outgoing, IntoIter: Send>,
    ) -> Vec<Result<Published, PublishError>> {
        let records = records.into_iter();
        let shared = match SinkShared::new(Arc::clone(&self.connection), stream.into()) {
            Ok(shared) => Arc::new(shared),
            Err(cause) => return records.map(|record| Err(PublishError::new(record, 0, cause.clone()))).collect(),
        };
        let submitting = async {
            let mut receivers = Vec::new();
            for record in records {
                let (caller, receiver) = oneshot::channel();
                let submitted = shared
                    .submit(record, Completion::Caller(caller), HandleId::default())
                    .map(|submitted| submitted.wait_id);
                if let Ok(Some(waiting)) = submitted {
                    shared.wait_for_admission(waiting).await;
                }
                receivers.push(submitted.map(|_| receiver));
            }
            shared.close();
            receivers
        };
        let (receivers, ()) = join(submitting, sender::run(Arc::clone(&shared))).await;
        let mut results = Vec::with_capacity(receivers.len());
        for receiver in receivers {
            results.push(match receiver {
                Ok(receiver) => receiver.await.expect("the sender resolves every record"),
                Err(refused) => Err(refused),
            });
        }
        results
    }

    /// Creates a [`PublishSink`] for one stream.
    ///
    /// The sink batches records, keeps the order of each partition key, retries failed entries, and bounds the bytes in
    /// flight. `stream` is a name, or a [`PublishTo`] with settings.
    ///
    /// Creating the sink makes no call to Kinesis. The broker only has to be connected by the time you send the first
    /// record.
    ///
    /// ```no_run
    /// # use kinesis_stream::prelude::*;
    /// # async fn example(publisher: Publisher, quakes: Vec<Outgoing>) -> Result<(), Box<dyn std::error::Error>> {
    /// let sink = publisher.sink(PublishTo::new("quakes").order(PublishOrder::Relaxed))?;
    /// stream::iter(quakes).map(Ok).forward(sink).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the stream name or a setting is outside its limits.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn sink(&self, stream: impl Into<PublishTo>) -> Result<PublishSink, KinesisError> {
        Ok(PublishSink::start(SinkShared::new(Arc::clone(&self.connection), stream.into())?))
    }
}

impl fmt::Debug for Publisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publisher").finish_non_exhaustive()
    }
}
