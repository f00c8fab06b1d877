//! Test a consumer without a network: deliveries, batches and whole subscriptions made by hand, and what your code
//! decided about each record. Feature `testing`, for dev-dependencies.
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
//! Everything works under tokio's paused clock (`#[tokio::test(start_paused = true)]`), where pauses take no time. It
//! all runs on the code that runs in production, with leases in memory, so that `commit` and redeliveries behave in the
//! same way. For splits, throttling and lost answers, run your consumer against the emulator of the crate
//! `kinesis-stream-testing`. The page `docs/testing.md` of the repository has whole tests.

pub use self::{
    item::TestItem,
    record::TestRecord,
    subscription::{TestSubscription, error},
    verdicts::{VerdictHandle, Verdicts},
};
pub use crate::state::verdicts::Verdict;
use crate::{Batch, Bytes};

mod deliveries;
mod item;
mod kinesis;
mod record;
mod subscription;
mod verdicts;

/// A record with this payload, to [build](TestRecord::build) a delivery of.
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

/// A batch of these records: payloads, or records made by [`delivery`].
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
/// Outside of a tokio runtime, or if two records of one shard have the same sequence number.
pub fn batch<R: Into<TestRecord>>(records: impl IntoIterator<Item = R>) -> (Batch, Verdicts) {
    let (deliveries, verdicts) = deliveries::deliver_all(records.into_iter().map(Into::into).collect());
    (deliveries.into_iter().collect(), verdicts)
}

/// A subscription that yields these records, and errors if there are any. Await it to start it.
///
/// The result is a real [`Subscription`](crate::Subscription), so every combinator works. It redelivers what is nacked,
/// and it ends once every record is settled or given up.
///
/// ```
/// use kinesis_stream::{KinesisStream, prelude::*, testing::{self, Verdict}};
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), KinesisError> {
/// let (orders, verdicts) = testing::subscription(["no book", "one book"])
///     .stream(KinesisStream::new("orders").max_attempts(2).pause_on_outage().dead_letter("orders-dead"))
///     .await;
///
/// orders
///     .tolerant()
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
/// A test whose handler never settles a record does not end, as the consumer would not in production. Set
/// [`max_attempts`](crate::KinesisStream::max_attempts), or put a `tokio::time::timeout` around the pipeline: under the
/// paused clock it takes no time.
pub fn subscription<I: Into<TestItem>>(items: impl IntoIterator<Item = I>) -> TestSubscription {
    TestSubscription::new(items.into_iter().map(Into::into).collect())
}
