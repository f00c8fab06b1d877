//! Concurrent work that preserves the order within each key: exposes a [`KeyedExecutor`] as a stream of results.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
    thread,
};

use futures::{Stream, stream::FusedStream};
use pin_project::{pin_project, pinned_drop};

use super::{KeyedExecutor, RetryBacklog, key_order::QueueBy};
use crate::{
    adapters::order::resequencer::Resequencer,
    delivery::{
        Delivery,
        step::{OwningCall, ShieldEnd, ShieldStart, StepInput, StepRole, poll_scope},
    },
};

/// A stream of the results of concurrent work on deliveries, returned by
/// [`buffer_by_key`](crate::DeliveryStreamExt::buffer_by_key) and
/// [`buffer_by_shard`](crate::DeliveryStreamExt::buffer_by_shard).
///
/// This stream is fused. It is `Unpin` if the source is, even if the futures are not. It is `Send` if the source, `f`
/// and the futures are.
#[must_use = "streams do nothing unless polled"]
#[pin_project(PinnedDrop)]
pub struct BufferBy<S, T, F, Fut> {
    _shield_start: ShieldStart,
    // Declared first so that it is dropped first. Once the subscription is gone, dropping the deliveries in the user's
    // futures is no failure.
    #[pin]
    source: S,
    executor: KeyedExecutor<T, KeyedCall<Fut>>,
    f: F,
    _shield_end: ShieldEnd,
}

/// One call of the user's function. Resolves to `None` if the call has panicked (A15).
#[pin_project]
struct KeyedCall<Fut> {
    /// `None` after a panic.
    #[pin]
    future: Option<Fut>,
    call: OwningCall,
}

/// Drops a future while its panic is still unwinding, so that a delivery captured by one of its closures counts as
/// dropped by the panic.
struct DropOnUnwind<'a, Fut>(Pin<&'a mut Option<Fut>>);

impl<Fut> Drop for DropOnUnwind<'_, Fut> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.set(None);
        }
    }
}

impl<Fut: Future> Future for KeyedCall<Fut> {
    type Output = Option<Fut::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let polled = this.call.run(|| {
            let mut future = DropOnUnwind(this.future);
            future.0.as_mut().as_pin_mut().map(|future| future.poll(cx))
        });
        polled.flatten().map_or(Poll::Ready(None), |polled| polled.map(Some))
    }
}

#[pinned_drop]
impl<S, T, F, Fut> PinnedDrop for BufferBy<S, T, F, Fut> {
    fn drop(self: Pin<&mut Self>) {
        self.project().executor.dispatcher.nack_waiting();
    }
}

impl<S, T, F, Fut> BufferBy<S, T, F, Fut> {
    pub(in crate::adapters) fn new(source: S, queue_by: QueueBy<T>, n: usize, f: F) -> Self
    where
        S: Stream,
    {
        let input = StepInput::new(StepRole::Worker).with_length(source.size_hint().1);
        let executor = KeyedExecutor::new(input, queue_by, n);
        Self { source, executor, f, _shield_start: ShieldStart, _shield_end: ShieldEnd }
    }

    /// Sets how many deliveries may wait for their key. The default is 1,000, which is one page at the default
    /// [`read_limit`](crate::KinesisStream::read_limit). 0 is treated as 1.
    ///
    /// A shard that has reached its share of this limit delivers no new records, while the other shards continue.
    /// Several shards together may have twice as many deliveries waiting, in addition to the deliveries that upstream
    /// steps were holding. Deliveries that wait behind a nacked record do not count.
    ///
    /// Raise the limit if some keys are much more frequent than others: the more deliveries may wait, the more other
    /// keys the step finds. Each waiting delivery counts against
    /// [`max_buffered_bytes`](crate::KinesisStream::max_buffered_bytes).
    pub fn max_waiting(mut self, max: usize) -> Self {
        self.executor.dispatcher.keys.max_waiting = max.max(1);
        self
    }

    /// Returns the source stream, so that you can get its handles.
    pub fn get_ref(&self) -> &S {
        &self.source
    }
}

impl<S, T, E, R, F, Fut> Stream for BufferBy<S, T, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    F: FnMut(Delivery<T>) -> Fut,
    Fut: Future<Output = Result<R, E>>,
{
    type Item = Result<R, E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut this = self.project();
        let mut poll_source = |resequencer: Option<&mut Resequencer<T>>, cx: &mut Context<'_>| match resequencer {
            Some(resequencer) => resequencer.poll_delivery(this.source.as_mut(), cx),
            None => this.source.as_mut().poll_next(cx),
        };
        let mut first_call = |delivery, _| {
            let call = OwningCall::start(&delivery);
            KeyedCall { future: call.run(|| poll_scope::with_cleared_scope(|| (this.f)(delivery))), call }
        };
        ready!(this.executor.yield_point.poll_proceed(cx));
        while let Poll::Ready(finished) = this.executor.poll_finished(&mut poll_source, &mut first_call, cx)? {
            let Some((result, queue)) = finished else { return Poll::Ready(None) };
            this.executor.release_queue(queue);
            if result.is_some() {
                return Poll::Ready(result);
            }
        }
        this.executor.poll_progress_timeout(RetryBacklog::default(), cx).map(|()| None)
    }

    /// The lower bound is zero, because waiting deliveries may still be nacked without producing a result.
    fn size_hint(&self) -> (usize, Option<usize>) {
        (0, self.executor.max_remaining(&self.source))
    }
}

impl<S, T, E, R, F, Fut> FusedStream for BufferBy<S, T, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    F: FnMut(Delivery<T>) -> Fut,
    Fut: Future<Output = Result<R, E>>,
{
    fn is_terminated(&self) -> bool {
        self.executor.is_done()
    }
}

impl<S: fmt::Debug, T, F, Fut> fmt::Debug for BufferBy<S, T, F, Fut> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BufferBy")
            .field("source", &self.source)
            .field("running", &self.executor.dispatcher.running_count())
            .field("waiting", &self.executor.dispatcher.waiting_count())
            .finish_non_exhaustive()
    }
}
