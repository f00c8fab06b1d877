//! A subscription that yields a test's records and errors.

use std::{fmt, future::IntoFuture, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};

use super::{deliveries::identity, item::TestItem, kinesis::ScriptedKinesis, verdicts::Verdicts};
use crate::{
    engine::state::context::SubscriptionContext,
    error::{
        ErrorClass, KinesisError,
        chain::ErrorChain,
        service::{Action, FailureKind, ServiceFailure},
    },
    lease::MemoryLeaseStore,
    position::KinesisPosition,
    subscription::{Subscription, descriptor::KinesisStream, start},
    types::id::ShardId,
};

/// A builder for a test subscription, created by [`subscription`](fn@super::subscription). Await it to start the
/// subscription.
#[must_use = "await it to start it"]
pub struct TestSubscription {
    items: Vec<TestItem>,
    stream: KinesisStream,
}

impl TestSubscription {
    pub(super) fn new(items: Vec<TestItem>) -> Self {
        Self { items, stream: KinesisStream::reliable("test") }
    }

    /// Sets the stream's name and settings, such as retries, dead letters and the effect of a drop. Pass the value that
    /// your program subscribes with. The default is a stream named `test` with default settings.
    ///
    /// Start and stop positions are ignored: the subscription yields every record, starting with the first, and ends
    /// after the last. It always polls, even if the stream has [`fan_out`](KinesisStream::fan_out). Dead-letter streams
    /// need not exist: [`Verdicts::dead_letters`] returns the dead letters that were written.
    ///
    /// Because the subscription ends, it counts as a bounded read. As in production, dead letters with limited attempts
    /// need a [`sink_check`](KinesisStream::sink_check), and the subscription does not end while that fails.
    pub fn stream(self, stream: impl Into<KinesisStream>) -> Self {
        Self { stream: stream.into(), ..self }
    }

    /// Starts a real subscription against a `ScriptedKinesis` and an in-memory lease store. Overrides the stream's
    /// positions so that it reads every record and then ends. Panics if the subscription cannot start.
    async fn start(self) -> (Subscription, Verdicts) {
        let fail =
            |error: KinesisError| -> ! { panic!("the test subscription does not start: {}", ErrorChain(&error)) };
        let (name, mut settings) = self.stream.into_validated().unwrap_or_else(|error| fail(error));
        (settings.start_at, settings.resume_from) = (None, None);
        settings.initial_position = KinesisPosition::horizon();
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
    /// The future panics if it is polled outside a tokio runtime, if a stream setting or a record is outside its
    /// limits, if two records in the same shard have the same sequence number, or if a record's attempt is not 1.
    fn into_future(self) -> Self::IntoFuture {
        self.start().boxed()
    }
}

impl fmt::Debug for TestSubscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestSubscription").field("items", &self.items.len()).finish_non_exhaustive()
    }
}

/// Creates an error of the given class, as a subscription would yield it. Use it to test how your pipeline handles
/// errors. As in production, the classes `Transient` and `Loss` reach the pipeline only with
/// [`yield_handled_errors`](KinesisStream::yield_handled_errors), or through `tolerant_with`.
///
/// ```
/// use kinesis_stream::{ErrorClass, prelude::*, testing};
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() {
/// let failed = testing::error(ErrorClass::Transient);
/// let (orders, _) = testing::subscription([Ok("one book"), Err(failed), Ok("another book")]).await;
///
/// // The subscription hides the error, because the library handles it.
/// let orders = orders.map_ok(|order| {
///     let payload = order.payload().clone();
///     order.ack();
///     payload
/// });
/// assert_eq!(orders.try_collect::<Vec<_>>().await.unwrap(), ["one book", "another book"]);
/// # }
/// ```
///
/// To get an error of class [`Record`](ErrorClass::Record) that carries one of your records, you do not need this
/// function. Without a dead-letter stream, the subscription yields that error after a
/// [`reject`](crate::Delivery::reject) or after [`max_attempts`](KinesisStream::max_attempts). A subscription ends
/// after an error of class [`Fatal`](ErrorClass::Fatal).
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
        },
        ErrorClass::Fatal => {
            KinesisError::StreamGone { stream, source: failure(Action::DescribeStreamSummary, FailureKind::NotFound) }
        }
    }
}
