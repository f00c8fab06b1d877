//! A subscription to the records of a test.

use std::{fmt, future::IntoFuture, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};

use super::{deliveries::identity, item::TestItem, kinesis::ScriptedKinesis, verdicts::Verdicts};
use crate::{
    error::{
        ErrorClass, KinesisError,
        chain::ErrorChain,
        service::{Action, FailureKind, ServiceFailure},
    },
    lease::MemoryLeaseStore,
    position::KinesisPosition,
    state::context::SubscriptionContext,
    subscription::{Subscription, descriptor::KinesisStream, start},
    types::id::ShardId,
};

/// A subscription that a test describes: see [`subscription`](fn@super::subscription). Awaiting it starts it.
#[must_use = "await it to start it"]
pub struct TestSubscription {
    items: Vec<TestItem>,
    stream: KinesisStream,
}

impl TestSubscription {
    pub(super) fn new(items: Vec<TestItem>) -> Self {
        Self { items, stream: KinesisStream::new("test") }
    }

    /// The stream as your program subscribes to it, with its name and settings: retries, dead letters, what a drop
    /// means. By default a stream `test` with default settings.
    ///
    /// Settings of where to begin and where to stop do not apply: the subscription yields every record from the first
    /// on, and it ends after the last one. It polls, even if the stream has [`fan_out`](KinesisStream::fan_out).
    /// Dead-letter streams need not exist: [`Verdicts::dead_letters`] has what is written.
    ///
    /// Since the subscription ends, it counts as a bounded read. So under [`reliable`](KinesisStream::reliable), an
    /// outage that you do not report with `unavailable` uses attempts after 2 min.
    pub fn stream(self, stream: impl Into<KinesisStream>) -> Self {
        Self { stream: stream.into(), ..self }
    }

    async fn start(self) -> (Subscription, Verdicts) {
        let fail =
            |error: KinesisError| -> ! { panic!("the test subscription does not start: {}", ErrorChain(&error)) };
        let (name, mut settings) = self.stream.into_validated().unwrap_or_else(|error| fail(error));
        (settings.start_at, settings.resume_from) = (None, None);
        settings.initial_position = Some(KinesisPosition::horizon());
        settings.stop_at = Some(KinesisPosition::latest());
        settings.fan_out = None;
        settings.is_scripted = true;
        let (kinesis, keys) = ScriptedKinesis::new(self.items);
        let (kinesis, store) = (Arc::new(kinesis), Arc::new(MemoryLeaseStore::new()));
        let context = SubscriptionContext::new(identity(&name), settings, Arc::clone(&kinesis) as _, store);
        context.verdicts.enable();
        kinesis.attach(&context);
        let verdicts = Verdicts::new(Arc::clone(&context), kinesis, keys);
        match start::start(context).await {
            Ok(subscription) => (subscription, verdicts),
            Err(error) => fail(error),
        }
    }
}

impl IntoFuture for TestSubscription {
    type Output = (Subscription, Verdicts);
    type IntoFuture = BoxFuture<'static, Self::Output>;

    /// Starts the subscription.
    ///
    /// # Panics
    ///
    /// The future panics outside of a tokio runtime, if a setting of the stream or a record is outside its limits, if
    /// two records of one shard have the same sequence number, or if a record has an attempt.
    fn into_future(self) -> Self::IntoFuture {
        self.start().boxed()
    }
}

impl fmt::Debug for TestSubscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestSubscription").field("items", &self.items.len()).finish_non_exhaustive()
    }
}

/// An error of this class as a subscription yields it, to test what your pipeline does with it.
///
/// ```
/// use kinesis_stream::{ErrorClass, prelude::*, testing};
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() {
/// let failed = testing::error(ErrorClass::Transient);
/// let (orders, _) = testing::subscription([Ok("one book"), Err(failed), Ok("another book")]).await;
///
/// // `tolerant` hides the error, because the library handles it.
/// let orders = orders.tolerant().map_ok(|order| {
///     let payload = order.payload().clone();
///     order.ack();
///     payload
/// });
/// assert_eq!(orders.try_collect::<Vec<_>>().await.unwrap(), ["one book", "another book"]);
/// # }
/// ```
///
/// An error of class [`Record`](ErrorClass::Record) that carries one of your records comes by itself: after
/// [`reject`](crate::Delivery::reject) or [`max_attempts`](KinesisStream::max_attempts), without a dead-letter stream.
/// A subscription ends after an error of class [`Fatal`](ErrorClass::Fatal).
#[must_use]
pub fn error(class: ErrorClass) -> KinesisError {
    let (stream, shard): (Arc<str>, ShardId) = ("test".into(), "shardId-000000000000".into());
    let failure = |action, kind| ServiceFailure::new(action, kind, "made by a test");
    let read = |kind| KinesisError::Read {
        stream: Arc::clone(&stream),
        shard: shard.clone(),
        failures: 1,
        gave_up: false,
        source: failure(Action::GetRecords, kind),
    };
    match class {
        ErrorClass::Transient => read(FailureKind::Unavailable),
        ErrorClass::Loss => {
            KinesisError::CheckpointLost { stream, shard, checkpoint: format!("49{:054}", 0).into(), source: None }
        }
        ErrorClass::Lasting => {
            let source = Arc::new(read(FailureKind::Denied));
            KinesisError::Lasting { stream, lasted: Duration::from_mins(2), source }
        }
        ErrorClass::Record => KinesisError::AggregatedRecord {
            stream,
            shard,
            sequence_number: format!("49{:054}", 0).into(),
            partition_key: Some("key".into()),
            data: Bytes::from_static(b"made by a test"),
            lacks_keys: false,
            is_skipped: true,
        },
        ErrorClass::Fatal => {
            KinesisError::StreamGone { stream, source: failure(Action::DescribeStreamSummary, FailureKind::NotFound) }
        }
    }
}
