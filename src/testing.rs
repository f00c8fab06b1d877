//! Utilities for testing a consumer without a network.
//!
//! Build deliveries, batches and whole subscriptions from test data, and check the outcome that your code reported for
//! each record. Enable the `testing` feature in your dev-dependencies.
//!
//! | to test | use |
//! |---|---|
//! | a handler of one record | [`delivery`] |
//! | a handler of batches | [`batch()`] |
//! | a pipeline, with redeliveries and errors | [`subscription`](fn@subscription) |
//!
//! ```
//! use kinesis_stream::{prelude::*, testing::{self, Verdict}};
//!
//! async fn handle(order: Delivery) -> Result<(), KinesisError> {
//!     match str::from_utf8(order.payload()) {
//!         Ok("out of stock") => order.nack_because("out of stock"),
//!         Ok(_) => order.ack(),
//!         Err(malformed) => order.reject(malformed),
//!     }
//!     Ok(())
//! }
//!
//! #[tokio::main(flavor = "current_thread", start_paused = true)]
//! async fn main() -> Result<(), KinesisError> {
//!     let (order, verdict) = testing::delivery("one book").partition_key("alice").build();
//!     handle(order).await?;
//!     assert_eq!(verdict.get(), Verdict::Acked);
//!     Ok(())
//! }
//! ```
//!
//! Everything works with tokio's paused clock (`#[tokio::test(start_paused = true)]`), where delays take no real time.
//! These utilities run the production code with an in-memory lease store, so `commit` and redeliveries behave as they
//! do in production. To test shard splits, throttling and lost responses, run your consumer against the emulator in the
//! `kinesis-stream-testing` crate. See `docs/testing.md` in the repository for complete tests.

pub use self::{
    item::TestItem,
    record::TestRecord,
    subscription::{TestSubscription, error},
    verdicts::{VerdictHandle, Verdicts},
};
pub use crate::engine::state::verdicts::Verdict;
use crate::{Batch, Bytes};

mod deliveries;
mod item;
mod kinesis;
mod record;
mod subscription;
mod verdicts;

/// Creates a test record with the given payload. Call [`build`](TestRecord::build) to turn it into a delivery.
///
/// ```
/// use kinesis_stream::testing::{self, Verdict};
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() {
/// let (order, verdict) = testing::delivery("one book").header("trace", "t1").attempt(3).build();
/// assert_eq!(order.payload(), "one book");
/// assert_eq!(order.attempt(), 3);
///
/// assert_eq!(verdict.get(), Verdict::Open);
/// order.reject("no such customer");
/// assert_eq!(verdict.get(), Verdict::Rejected { reason: "no such customer".into() });
/// # }
/// ```
pub fn delivery(payload: impl Into<Bytes>) -> TestRecord {
    TestRecord::new(payload.into())
}

/// Creates a batch of the given records, and returns it with a handle to their outcomes. Each record is either a
/// payload or a record created by [`delivery`].
///
/// ```
/// use kinesis_stream::testing::{self, Verdict};
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), kinesis_stream::KinesisError> {
/// let (orders, verdicts) = testing::batch(["one book", "no book"]);
/// orders.commit_except(|_, order| order.payload() == "no book").await?;
/// assert_eq!(verdicts.all(), [Verdict::Acked, Verdict::Nacked { reason: None, after: None }]);
/// # Ok(())
/// # }
/// ```
///
/// # Panics
///
/// Panics if called outside a tokio runtime, or if two records in the same shard have the same sequence number.
pub fn batch<R: Into<TestRecord>>(records: impl IntoIterator<Item = R>) -> (Batch, Verdicts) {
    let (deliveries, verdicts) = deliveries::deliver_all(records.into_iter().map(Into::into).collect());
    (deliveries.into_iter().collect(), verdicts)
}

/// Creates a subscription that yields the given records and errors. Await it to start it.
///
/// The result is a real [`Subscription`](crate::Subscription), so every combinator works. It redelivers nacked records,
/// and ends once every record is settled or set aside.
///
/// ```
/// use kinesis_stream::{KinesisStream, prelude::*, testing::{self, Verdict}};
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), KinesisError> {
/// let stream = KinesisStream::reliable("orders").max_attempts(2).dead_letter("orders-dead");
/// let (orders, verdicts) = testing::subscription(["no book", "one book"])
///     .stream(stream.sink_check(async || std::io::Result::Ok(())))
///     .await;
///
/// orders
///     .try_for_each_concurrent(64, async |order| {
///         if order.payload() == "no book" {
///             return Ok(order.nack_because("out of stock"));
///         }
///         Ok(order.ack())
///     })
///     .await?;
///
/// let nacked = Verdict::Nacked { reason: Some("out of stock".into()), after: None };
/// assert_eq!(verdicts.all(), [nacked.clone(), Verdict::Acked]);
/// assert_eq!(verdicts.attempts(0), [nacked.clone(), nacked]);
/// assert_eq!(verdicts.dead_letters()[0].reason(), "out of stock");
/// # Ok(())
/// # }
/// ```
///
/// If the handler never settles a record, the test never ends, just like the consumer in production. Set
/// [`max_attempts`](crate::KinesisStream::max_attempts), or wrap the pipeline in `tokio::time::timeout`, which takes no
/// real time with the paused clock.
pub fn subscription<I: Into<TestItem>>(items: impl IntoIterator<Item = I>) -> TestSubscription {
    TestSubscription::new(items.into_iter().map(Into::into).collect())
}
