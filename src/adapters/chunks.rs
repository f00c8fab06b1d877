//! Adapters that collect the items of any stream into chunks, with a time limit.
//!
//! Unlike [`batches`](super::batches), which takes only deliveries, these adapters take items of any type, so they can
//! follow a `map`. Each adapter fills an [`open_chunk`], which the [`flush_schedule`] flushes early when a shard is
//! waiting for its records. [`for_each`] and [`process_chunks`](super::process::process_chunks) end a pipeline with a
//! call for each chunk, and queue the next chunks in a [`buffer`].
//!
//! **The item type is a separate type parameter.** With `S::Item` in a field, the compiler cannot prove that a stream
//! over an async closure is `Send`, so a pipeline with these adapters after such a closure could not be spawned.

pub(super) mod buffer;
mod filler;
mod flush_schedule;
pub(crate) mod for_each;
mod open_chunk;

use std::{
    convert::{Infallible, identity},
    fmt,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::{Stream, TryFuture, stream::FusedStream};
use pin_project::pin_project;

use self::{
    buffer::ChunkBuffer,
    filler::ChunkFiller,
    for_each::{ForEachChunk, TryForEachChunk},
};
use crate::{
    delivery::step::{EndingNeeds, StepInput, StepRole},
    error::KinesisError,
};

/// An extension trait that adds chunking with a time limit to every stream. It is in the [`prelude`](crate::prelude).
pub trait ChunkStreamExt<T>: Stream<Item = T> + Sized {
    /// Collects items into vectors. A vector is yielded once it has `n` items, or `timeout` after its first item.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use kinesis_stream::prelude::*;
    /// # async fn insert(rows: &[Delivery<String>]) {}
    ///
    /// async fn archive(quakes: Subscription) -> Result<(), KinesisError> {
    ///     let text = |quake: Delivery| quake.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    ///     let mut chunks = quakes.map_ok(text).chunks_timeout(500, Duration::from_millis(50));
    ///     while let Some(chunk) = chunks.next().await {
    ///         let (mut rows, mut ended) = (Vec::new(), Ok(()));
    ///         for item in chunk {
    ///             match item {
    ///                 Ok(quake) => rows.push(quake),
    ///                 // It carries its record, and a chunk may have several of them.
    ///                 Err(error) if error.class() == ErrorClass::Record => eprintln!("{error}"),
    ///                 Err(error) => ended = Err(error),
    ///             }
    ///         }
    ///         insert(&rows).await;
    ///         rows.into_iter().for_each(Delivery::ack);
    ///         ended?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// - **It yields** vectors of between 1 and `n` items; an `n` of 0 counts as 1. `timeout` has no upper limit. With
    ///   zero, a vector holds only the items that are already available.
    /// - **A vector is yielded early** if a shard is waiting for its records, because the shard is at
    ///   [`max_in_flight`](crate::KinesisStream::max_in_flight), has ended, or is being handed over or closed. This
    ///   does not work through a channel.
    /// - **It ends** when the source ends. Any remaining items are yielded first, without waiting.
    /// - **Errors** are treated as ordinary items. [`try_chunks_timeout`](TryChunkStreamExt::try_chunks_timeout) yields
    ///   them as errors. Prefer that method to collecting a chunk into a `Result`, which drops the good items if there
    ///   is an error.
    ///
    /// Dropping the stream drops the source first, and then the items that it holds. For deliveries, see also
    /// [`DeliveryStreamExt::batches`], which has more features.
    ///
    /// # Cancel safety
    ///
    /// `next` is cancel safe: items that were not yielded stay in the stream.
    ///
    /// # Panics
    ///
    /// Polling panics outside of a tokio runtime.
    ///
    /// [`DeliveryStreamExt::batches`]: crate::DeliveryStreamExt::batches
    fn chunks_timeout(self, n: usize, timeout: Duration) -> ChunksTimeout<Self, T> {
        ChunksTimeout(ChunkFiller::new(self, n, timeout))
    }
}

impl<S: Stream<Item = T>, T> ChunkStreamExt<T> for S {}

/// An extension trait that adds chunking with a time limit to every stream of results. It is in the
/// [`prelude`](crate::prelude).
pub trait TryChunkStreamExt<T, E>: Stream<Item = Result<T, E>> + Sized {
    /// Like [`chunks_timeout`](ChunkStreamExt::chunks_timeout), for a stream of results. On an error, it first yields
    /// the items collected so far, and then the error. A downstream `try_` combinator therefore sees every item that
    /// preceded the error, and no item is lost.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use kinesis_stream::prelude::*;
    /// # async fn insert(rows: &[Delivery]) {}
    ///
    /// async fn archive(quakes: Subscription) -> Result<(), KinesisError> {
    ///     quakes
    ///         .try_chunks_timeout(500, Duration::from_millis(50))
    ///         .try_for_each_chunk(async |chunk| {
    ///             insert(&chunk).await;
    ///             chunk.into_iter().for_each(Delivery::ack);
    ///             Ok(())
    ///         })
    ///         .await
    /// }
    /// ```
    ///
    /// The stream of chunks continues after an error, as its source does.
    ///
    /// # Cancel safety
    ///
    /// `next` is cancel safe: items that were not yielded stay in the stream.
    ///
    /// # Panics
    ///
    /// Polling panics outside of a tokio runtime.
    fn try_chunks_timeout(self, n: usize, timeout: Duration) -> TryChunksTimeout<Self, T, E> {
        TryChunksTimeout(ChunkFiller::new(self, n, timeout))
    }
}

impl<S: Stream<Item = Result<T, E>>, T, E> TryChunkStreamExt<T, E> for S {}

/// The stream returned by [`chunks_timeout`](ChunkStreamExt::chunks_timeout). It is fused.
#[must_use = "streams do nothing unless polled"]
#[pin_project]
pub struct ChunksTimeout<S, T>(#[pin] ChunkFiller<S, T, Infallible>);

impl<S, T> ChunksTimeout<S, T> {
    /// Returns the source stream, so that you can get its handles.
    pub fn get_ref(&self) -> &S {
        &self.0.source
    }

    /// Like [`try_for_each_chunk`](TryChunksTimeout::try_for_each_chunk), for items of any type and a function that
    /// cannot fail. The future completes once the source has ended and the call for the last chunk has finished.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use kinesis_stream::prelude::*;
    /// # async fn insert(rows: &[Delivery]) {}
    ///
    /// async fn archive(quakes: impl Stream<Item = Delivery>) {
    ///     quakes
    ///         .chunks_timeout(500, Duration::from_millis(50))
    ///         .for_each_chunk(async |chunk| {
    ///             insert(&chunk).await;
    ///             Batch::from_iter(chunk).ack();
    ///         })
    ///         .await;
    /// }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the running call, and drops the source and the waiting items. No record is
    /// acknowledged by this.
    ///
    /// # Panics
    ///
    /// Polling panics outside of a tokio runtime, and if `f` panics.
    pub fn for_each_chunk<Fut, F>(self, f: F) -> ForEachChunk<S, T, Fut, F>
    where
        F: FnMut(Vec<T>) -> Fut,
        Fut: Future<Output = ()>,
        S: Stream<Item = T>,
    {
        let (source, buffer) = self.0.into_buffer(StepInput::new(StepRole::Last), |never| match never {});
        ForEachChunk::new(source, buffer, f)
    }
}

impl<S: Stream<Item = T>, T> Stream for ChunksTimeout<S, T> {
    type Item = Vec<T>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.project().0.poll_next(Ok, cx).map(|next| next.map(|Ok(chunk)| chunk))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<S: Stream<Item = T>, T> FusedStream for ChunksTimeout<S, T> {
    fn is_terminated(&self) -> bool {
        self.0.is_terminated()
    }
}

impl<S: fmt::Debug, T> fmt::Debug for ChunksTimeout<S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt_as("ChunksTimeout", f)
    }
}

/// The stream returned by [`try_chunks_timeout`](TryChunkStreamExt::try_chunks_timeout). It is fused.
#[must_use = "streams do nothing unless polled"]
#[pin_project]
pub struct TryChunksTimeout<S, T, E>(#[pin] ChunkFiller<S, T, E>);

impl<S, T, E> TryChunksTimeout<S, T, E> {
    /// Returns the source stream, so that you can get its handles.
    pub fn get_ref(&self) -> &S {
        &self.0.source
    }

    /// Calls `f` for one chunk at a time, in order.
    ///
    /// Unlike `try_for_each`, this keeps polling the source during a call. The next chunk therefore fills meanwhile, a
    /// slow write does not make upstream lookups time out, and lookups and writes can share a pool.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use kinesis_stream::prelude::*;
    /// # async fn look_up(quake: Delivery) -> anyhow::Result<Delivery<String>> { Ok(quake.map(|_| String::new())) }
    /// # async fn insert(rows: &[Delivery<String>]) -> anyhow::Result<()> { Ok(()) }
    ///
    /// async fn archive(quakes: Subscription) -> anyhow::Result<()> {
    ///     quakes
    ///         .map(async |quake| look_up(quake?).await)
    ///         .buffer_unordered(64)
    ///         .try_chunks_timeout(500, Duration::from_millis(50))
    ///         .try_for_each_chunk(async |chunk| {
    ///             insert(&chunk).await?;
    ///             Batch::from_iter(chunk).ack();
    ///             Ok(())
    ///         })
    ///         .await
    /// }
    /// ```
    ///
    /// - **It neither settles nor retries.** A record that `f` nacks is redelivered after the chunks that are already
    ///   waiting. To survive an outage of the sink, call [`Batch::unavailable`](crate::Batch::unavailable) and return
    ///   `Ok`. Nacking a chunk uses an attempt of every record in it, so use [`process_chunks`](Self::process_chunks)
    ///   to isolate a single bad row.
    /// - **The future returned by `f` cannot borrow state mutably.** Keep a connection or a file in a
    ///   `tokio::sync::Mutex`, and let `f` borrow the mutex.
    /// - **Backpressure:** once the next chunk is full, the subscription stops delivering, and only the lookups that
    ///   have already started continue. A channel cannot be held back, so up to 10,000 further items are taken from it.
    /// - **A close or a hand-over** flushes the open chunk, except through a channel. Neither cancels a call, except
    ///   in a bounded read, so give your writes a timeout. `drain_timeout` has to cover three writes, or the records of
    ///   the last chunks are delivered again.
    ///
    /// # Errors
    ///
    /// An error from `f` is returned immediately, even a [`HandlerError`](crate::HandlerError).
    ///
    /// On an error from the source, the subscription stops delivering. `f` is still called for the items that preceded
    /// the error, and can still commit them. Then the error is returned. If one of these calls fails, its error is
    /// returned instead.
    ///
    /// The future completes only once a subscription that it owns has closed. It then fails as
    /// [`handle`](crate::DeliveryStreamExt::handle) does: for a [job](crate::KinesisStream::stop_at_tip) that has not
    /// processed its whole range, a subscription that has failed, or a last checkpoint that may not be stored.
    ///
    /// Items that are not passed to `f` are never acknowledged.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the running call, and drops the source and the waiting items. No record is
    /// acknowledged by this, even inside `ack_on_drop`, so the records are delivered again. An error from the source
    /// that is waiting for the call to finish is dropped too, along with any record that it carries, so configure dead
    /// letters.
    ///
    /// # Panics
    ///
    /// Polling panics outside of a tokio runtime, and if `f` panics.
    pub fn try_for_each_chunk<Fut, F>(self, f: F) -> TryForEachChunk<S, T, E, Fut, F>
    where
        F: FnMut(Vec<T>) -> Fut,
        Fut: TryFuture<Ok = (), Error = E>,
        S: Stream,
        E: From<KinesisError>,
    {
        let (source, buffer) = self.into_buffer(EndingNeeds { takes_deliveries: false, ..EndingNeeds::default() });
        TryForEachChunk::new(source, buffer, f)
    }

    /// Splits the adapter into its source and a buffer with the items collected so far, for a step that makes a call
    /// for each chunk, and returns the outcome of a job.
    pub(super) fn into_buffer(self, needs: EndingNeeds) -> (S, ChunkBuffer<T, E>)
    where
        S: Stream,
    {
        let input = StepInput::for_ending(needs).with_length(self.0.source.size_hint().1);
        self.0.into_buffer(input, identity)
    }
}

impl<S: Stream<Item = Result<T, E>>, T, E> Stream for TryChunksTimeout<S, T, E> {
    type Item = Result<Vec<T>, E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.project().0.poll_next(identity, cx)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<S: Stream<Item = Result<T, E>>, T, E> FusedStream for TryChunksTimeout<S, T, E> {
    fn is_terminated(&self) -> bool {
        self.0.is_terminated()
    }
}

impl<S: fmt::Debug, T, E> fmt::Debug for TryChunksTimeout<S, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt_as("TryChunksTimeout", f)
    }
}

#[cfg(test)]
mod tests;
