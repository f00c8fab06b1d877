//! [`ack_on_drop`], which settles the deliveries that a future has dropped by the result of that future (A2).

use std::{
    fmt::Display,
    pin::Pin,
    task::{Context, Poll, ready},
};

use pin_project::{pin_project, pinned_drop};

use super::calls::handler_error::{FailureClass, classify_by_display};
use crate::delivery::step::{DropScope, Nack};

/// Runs `work`, and acknowledges the deliveries that it has dropped once it returns `Ok`.
///
/// ```
/// use kinesis_stream::prelude::*;
/// # async fn insert(row: &[u8]) -> std::io::Result<()> { Ok(()) }
///
/// async fn write(record: Result<Delivery, KinesisError>) -> anyhow::Result<()> {
///     Ok(insert(record?.payload()).await?)
/// }
///
/// async fn archive(records: Subscription) -> anyhow::Result<()> {
///     records.map(|record| ack_on_drop(write(record))).buffer_unordered(64).try_collect().await
/// }
/// ```
///
/// This works for a [`Delivery`](crate::Delivery), a part, a [`Batch`](crate::Batch), an [`Acker`](crate::Acker) and an
/// [`AckSet`](crate::AckSet), and for any value that contains them. They stay unsettled until `work` returns. If scopes
/// are nested, the innermost decides. A delivery that `work` settles keeps that outcome, and one that it returns is
/// still yours to settle.
///
/// **`Ok` says that every dropped record is done,** even one whose error or timeout `work` has swallowed, or one that
/// still waits in a channel whose receiver `work` drops. So take one record or one batch first, and wrap the work on
/// it, up to its last write. If `work` only makes a row for a later step, return the row inside its delivery, with
/// [`Delivery::map`](crate::Delivery::map).
///
/// An error inside a `Vec`, an `Option` or a tuple counts as swallowed, so use `try_join_all` and not `join_all`. A
/// `Result` directly inside the `Ok` does not compile. Put `timeout` around `ack_on_drop`, and not inside it:
///
/// ```compile_fail,E0283
/// # use kinesis_stream::prelude::*;
/// # async fn write(record: Delivery) -> std::io::Result<()> { Ok(()) }
/// # fn call(record: Delivery, limit: std::time::Duration) {
/// let written = ack_on_drop(tokio::time::timeout(limit, write(record)));
/// # }
/// ```
///
/// These records are redelivered instead:
///
/// - **A delivery that is dropped anywhere else,** as by a filter, in a spawned task or in `spawn_blocking`, or one
///   that `work` only borrows. Filter with [`filter_acking`](crate::DeliveryStreamExt::filter_acking), give a task its
///   own `ack_on_drop`, and return the delivery from a blocking function.
/// - **What a step of this library holds or cancels** inside `work`.
/// - **The records of a subscription that `work` reads itself,** if it reads on after a drop, or if the subscription is
///   stopped or dropped meanwhile. A subscription that still runs then ends with
///   [`Invalid`](crate::KinesisError::Invalid). The exception is a job that has reached its stop.
///
/// `work` also reads a subscription if a channel or a shared buffer brings it a record that was yielded after the call
/// of `ack_on_drop`. It reads on if it has dropped a record, has waited, and then drops such a record.
///
/// # Errors
///
/// Returns the error of `work`, and nacks all dropped deliveries with it as the reason, as
/// [`Batch::nack_because`](crate::Batch::nack_because) does. A [`HandlerError`](crate::HandlerError) keeps its meaning:
/// `unavailable` declares an outage, `overloaded` postpones the records without using an attempt, and `reject` gives up
/// the record. If `work` has dropped several records, `reject` is a plain error. So in a batch, reject the bad delivery
/// itself and go on, or let [`process_chunks`](crate::adapters::TryChunksTimeout::process_chunks) find it. An
/// `AckSet` is nacked in the same way whatever the error is, because its records have no attempts.
///
/// # Cancel safety
///
/// Dropping the future acknowledges nothing, and neither does a panic of `work`: its deliveries are redelivered.
#[inline]
pub fn ack_on_drop<T, E, M>(work: impl Future<Output = Result<T, E>>) -> impl Future<Output = Result<T, E>>
where
    T: NoNestedResult<M>,
    E: Display,
{
    AckOnDrop { work: Some(work), scope: DropScope::begin() }
}

/// Holds for any type but `Result`, for which the compiler cannot choose between the two implementations. Rust has no
/// negative bounds.
pub trait NoNestedResult<M> {}

impl<T> NoNestedResult<()> for T {}

impl<T, E> NoNestedResult<bool> for Result<T, E> {}

/// An `async fn` would not do: if it were dropped before its first poll, a scope around it would get its deliveries.
#[pin_project(PinnedDrop)]
struct AckOnDrop<F> {
    /// `None` once it has returned.
    #[pin]
    work: Option<F>,
    scope: DropScope,
}

impl<T, E: Display, F: Future<Output = Result<T, E>>> Future for AckOnDrop<F> {
    type Output = Result<T, E>;

    #[inline]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T, E>> {
        let mut this = self.project();
        let result = ready!(this.scope.enter(|| {
            let polled =
                this.work.as_mut().as_pin_mut().expect("`ack_on_drop` was polled after it had returned").poll(cx);
            // A future may own deliveries until it is dropped itself.
            if polled.is_ready() {
                this.work.set(None);
            }
            polled
        }));
        match &result {
            Ok(_) => this.scope.ack(),
            Err(_) if this.scope.is_empty() => {}
            Err(error) => match classify_by_display(error) {
                (FailureClass::Nack(nack), reason) => this.scope.nack(nack, &reason),
                (FailureClass::Overloaded(pause), reason) => this.scope.nack(Nack::Retry(Some(pause)), &reason),
            },
        }
        Poll::Ready(result)
    }
}

#[pinned_drop]
impl<F> PinnedDrop for AckOnDrop<F> {
    #[inline]
    fn drop(self: Pin<&mut Self>) {
        let mut this = self.project();
        if this.work.is_some() || !this.scope.is_empty() {
            this.scope.enter(|| this.work.set(None));
            this.scope.cancel();
        }
    }
}
