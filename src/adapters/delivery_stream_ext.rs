//! The extension trait that adds the adapters to every stream of deliveries.

use std::{fmt::Display, hash::Hash};

use futures::Stream;

use super::{
    batches::{Batches, batch_builder::Grouping},
    calls::{Called, handle::Handle, map_retrying::MapRetrying, retrying_calls},
    closable::Closable,
    concurrent::{buffer_by::BufferBy, key_order::QueueBy},
    delivery_fn::DeliveryFn,
    fold::FoldByShard,
    order::Resequence,
    split::{DecodeEach, FilterAcking, SplitEach},
};
use crate::{
    delivery::{
        Delivery,
        step::{EndingNeeds, StepId, StepInput, StepRole},
    },
    error::{KinesisError, function::FunctionError},
};

/// An extension trait for streams of deliveries. It adds what the combinators of [`futures`] do not offer: concurrent
/// processing of deliveries, ordered processing for each partition key, and batches. It is in the
/// [`prelude`](crate::prelude).
///
/// The trait is implemented for every stream of `Result<Delivery<T>, E>`, including a
/// [`Subscription`](crate::Subscription), a [`Tolerant`](crate::adapters::Tolerant) subscription, and the streams that
/// `map_ok`, `err_into` and other combinators make from them.
pub trait DeliveryStreamExt<T, E>: Stream<Item = Result<Delivery<T>, E>> + Sized {
    /// Calls `f` for up to `n` items concurrently, settles each item according to the result, and closes the
    /// subscription at the end. An `n` of 0 counts as 1.
    ///
    /// ```
    /// use kinesis_stream::{payload, prelude::*};
    /// # async fn page(network: Option<&str>, place: &str) -> std::io::Result<()> { Ok(()) }
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Quake {
    ///     place: String,
    /// }
    ///
    /// async fn notify(quake: &Delivery<Quake>) -> anyhow::Result<()> {
    ///     Ok(page(quake.partition_key(), &quake.payload().place).await?)
    /// }
    ///
    /// async fn notify_all(quakes: Subscription) -> Result<(), KinesisError> {
    ///     quakes.decode_each(payload::json).handle(32, notify).await
    /// }
    /// ```
    ///
    /// | `f` returns | what happens |
    /// |---|---|
    /// | `Ok(())` | The item is acknowledged. |
    /// | `Err(error)` | The record is redelivered after a backoff, up to [`max_attempts`](crate::KinesisStream::max_attempts). The reason is the error with all its causes. |
    /// | [`HandlerError::reject`](crate::HandlerError::reject) | The record is rejected immediately, without another attempt. |
    /// | [`HandlerError::unavailable`](crate::HandlerError::unavailable) | Delivery pauses until a probe succeeds, and no attempt is used. |
    /// | [`HandlerError::overloaded`](crate::HandlerError::overloaded) | The call is repeated after a backoff, during which it counts among the `n` calls. No attempt is used. |
    ///
    /// The error may be any `std::error::Error`, an `anyhow` error, a `Box<dyn Error>` or a string. A [part of a
    /// record](Delivery::split) that fails is retried individually, as in [`map_retrying`](Self::map_retrying).
    ///
    /// To give your function a client or state, pass an async closure that borrows them, as in
    /// `async |quake| notify(&client, quake).await`. A plain closure that returns the future does not compile. `f` is
    /// cloned for each item, so do not `move` values into it that are large or not `Clone`.
    ///
    /// Calls run in any order unless you add [`in_key_order`](Handle::in_key_order), and have no time limit unless you
    /// add a [`timeout`](Handle::timeout). They share one core unless you add [`parallel`](Handle::parallel).
    ///
    /// The shards share the `n` calls. If there are several shards, a single shard gets at most about seven eighths of
    /// the calls, so a shard whose calls hang leaves some slots to the other shards. While `n` calls are running, the
    /// calls of upstream steps continue, so they may use the same pool or lock as `f`.
    ///
    /// # The end
    ///
    /// When the stream ends or fails, the future [closes](crate::Closer::close) the subscriptions that it reads. It
    /// completes once their dead letters are sent, their checkpoints are stored and their leases are released, so
    /// `main` can then return. Calls and dead letters that outlast the
    /// [`drain_timeout`](crate::KinesisStream::drain_timeout) are cancelled, and their records are delivered again
    /// after a restart. If the items come through a channel, the future can only close the subscriptions from which it
    /// has received an item.
    ///
    /// If a step such as `take` or `take_until` ends the stream, the future finishes all items that the step has let
    /// through, and then closes the subscriptions. It cancels its calls, with a warning, only if no item finishes for
    /// `drain_timeout`, or for the [`timeout`](Handle::timeout) if that is longer. Without a timeout, that limit is
    /// five minutes while items are waiting for a call, provided that the stream reports its length: `take` does, but a
    /// later `split_each` hides it. To stop within a deadline, use [`close_on`](Self::close_on).
    ///
    /// # Errors
    ///
    /// The error has the type of the stream's errors, such as `anyhow::Error`.
    ///
    /// - The first error of the stream. A [`KinesisError`] that the library
    ///   [handles itself](crate::KinesisStream::yield_handled_errors) is passed over, unless you convert it. Without
    ///   [dead letters](crate::KinesisStream::dead_letter), a record that is rejected or exhausts its attempts causes
    ///   such an error. That record is delivered again after a restart.
    /// - The error of a [job](crate::KinesisStream::stop_at_tip) that has not processed its whole range.
    /// - [`KinesisError::Store`] if the lease store did not accept the last checkpoint or the release.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future nacks the items in its calls.
    /// `try_join!` drops the future when another branch fails, and `select!` drops it when another branch completes.
    /// Nothing then waits for the last checkpoints, so await [`shutdown`](crate::ConnectedKinesisBroker::shutdown)
    /// before `main` returns.
    ///
    /// # Panics
    ///
    /// With [dead letters](crate::KinesisStream::dead_letter), a panic in `f` counts as a failed attempt, as does a
    /// panic in the function of any other step of this library. Without them, the panic propagates. It also propagates
    /// once ten records in a row have panicked and no later call succeeds for 15 s, as happens after a lock is
    /// poisoned.
    ///
    /// If a panic propagates, including a panic from an upstream step, the future nacks the unfinished items, closes
    /// the subscriptions as it does when the stream ends, and then panics too.
    fn handle<F, X, Kind>(self, n: usize, f: F) -> Handle<Self, T, E, F, impl Future<Output = Called<T, ()>>>
    where
        F: AsyncFn(&Delivery<T>) -> Result<(), X> + Clone,
        X: FunctionError<Kind>,
        E: From<KinesisError> + 'static,
    {
        let input = StepInput::for_ending(EndingNeeds { closes_sources: true, ..EndingNeeds::default() });
        let calls = retrying_calls(input.with_length(self.size_hint().1), n, f);
        Handle::new(self, calls)
    }

    /// Replaces each payload with the result of `f`, for up to `n` items concurrently, and retries calls that fail.
    /// Items are yielded as they succeed, in any order, and errors from the source are passed through immediately. An
    /// `n` of 0 counts as 1.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn geocode(quake: &[u8]) -> std::io::Result<String> { Ok(String::new()) }
    ///
    /// fn places(quakes: Subscription) -> impl Stream<Item = Result<Delivery<String>, KinesisError>> {
    ///     quakes.map_retrying(64, async |quake| geocode(quake.payload()).await)
    /// }
    /// ```
    ///
    /// A call fails if `f` returns an error, or exceeds its [`timeout`](MapRetrying::timeout). Only the failed item is
    /// retried, so `f` is not called again for the other [parts](Delivery::split) of its record.
    ///
    /// - The first backoff is 20 ms. It grows fivefold until it reaches the backoff set by
    ///   [`retry_backoff`](crate::KinesisStream::retry_backoff). The backoff before the last attempt makes up the
    ///   difference, so the attempts span as long as those of `handle`. Other items continue meanwhile.
    /// - Each item gets [`max_attempts`](crate::KinesisStream::max_attempts) attempts. After the last attempt, its
    ///   whole record is set aside, with the last error as the reason. Once a call succeeds, the item's earlier
    ///   failures do not count against later steps.
    /// - `f` and its errors work as in [`handle`](Self::handle), so `f` can reject a record, or report an outage or
    ///   overload.
    /// - Pausing the shard, a close, a hand-over or a lost lease ends the retries, and nacks the record.
    /// - A bounded read waits for the calls and retries.
    /// - The shards share the `n` calls, as in [`handle`](Self::handle).
    ///
    /// # Order
    ///
    /// If [`in_key_order`](Handle::in_key_order) or [`buffer_by_key`](Self::buffer_by_key) follows, the items of one
    /// partition key get their calls one at a time and in order, and a failing item delays only its key. To overlap
    /// the calls of one key instead, put [`resequence`](Self::resequence) after this step, which makes a failing item
    /// delay its whole shard. [`buffer_by_shard`](Self::buffer_by_shard) and
    /// [`in_order`](crate::adapters::Process::in_order) do that by themselves.
    ///
    /// This step knows neither the key of a later [`buffer_by`](Self::buffer_by), nor a step behind a channel. Without
    /// `resequence`, such a keyed step ends the subscription with [`Invalid`](crate::KinesisError::Invalid) before its
    /// first call.
    ///
    /// # Cancel safety
    ///
    /// `next` is cancel safe. Dropping the stream nacks the items that it holds. Calls run only while the stream
    /// is polled, unless they are [`parallel`](MapRetrying::parallel).
    ///
    /// # Panics
    ///
    /// A panic in `f` either counts as a failed attempt or propagates, as in [`handle`](Self::handle). If it
    /// propagates, polling panics and the item is nacked. Do not poll the stream after that.
    fn map_retrying<U, F, X, Kind>(self, n: usize, f: F) -> MapRetrying<Self, T, F, impl Future<Output = Called<T, U>>>
    where
        F: AsyncFn(&Delivery<T>) -> Result<U, X> + Clone,
        X: FunctionError<Kind>,
    {
        let calls = retrying_calls(StepInput::new(StepRole::Worker).with_length(self.size_hint().1), n, f);
        MapRetrying::new(self, calls)
    }

    /// Like [`Subscription::close_on`](crate::Subscription::close_on), for use after `tolerant_with`, `decode_each`,
    /// `split_each`, `filter_acking` or `map_retrying`.
    ///
    /// # Panics
    ///
    /// Panics outside of a tokio runtime.
    #[must_use]
    fn close_on(self, signal: impl Future<Output = ()> + Send + 'static) -> Self
    where
        Self: Closable,
    {
        self.subscription().spawn_close_on(signal);
        self
    }

    /// Runs up to `n` futures concurrently, at most one for each partition key, and yields their results as they
    /// finish.
    ///
    /// This adapter works like `try_buffer_unordered`, but keeps the order of each key. (AWS Lambda calls this its
    /// parallelization factor.)
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn balance(account: Option<&str>, booking: &[u8]) -> Result<(), KinesisError> { Ok(()) }
    ///
    /// async fn book(bookings: Subscription) -> Result<(), KinesisError> {
    ///     bookings
    ///         .buffer_by_key(32, async |delivery| {
    ///             // One booking of an account at a time, in the order in which they were put.
    ///             balance(delivery.partition_key(), delivery.payload()).await?;
    ///             delivery.ack();
    ///             Ok(())
    ///         })
    ///         .try_for_each(async |_| Ok(()))
    ///         .await
    /// }
    /// ```
    ///
    /// - **It yields** the result of each future as soon as it finishes, so the results for different keys come in any
    ///   order. It also yields each error from the source immediately. Neither kind of error ends the stream.
    /// - **It ends** once the source has ended and all futures have finished.
    /// - **Its futures run only while it is polled,** as with any buffered stream. If your downstream code stops
    ///   polling for a while, a timeout inside `f` keeps running, and may expire although the work was done. Keep the
    ///   downstream code short, or write with
    ///   [`try_for_each_chunk`](crate::adapters::TryChunksTimeout::try_for_each_chunk), which keeps polling.
    ///
    /// # Order
    ///
    /// `f` is called for the deliveries of a key in the order in which they arrive. Each call starts only after the
    /// future for the key's previous delivery has finished.
    ///
    /// If a future nacks its delivery (or drops it, where a drop counts as a nack), the key is blocked. Later
    /// deliveries with that key wait until the record has been redelivered and its next future has finished without
    /// nacking it. Other keys continue. It does not matter where the record is settled. A record that always fails
    /// therefore blocks its key, and eventually, through [`max_in_flight`](crate::KinesisStream::max_in_flight), its
    /// shard. There are three ways to prevent that:
    ///
    /// - [Reject](Delivery::reject) a record for which no attempt can succeed. Its key continues immediately. Under
    ///   [`resume_from`](crate::KinesisStream::resume_from), the key instead waits until the record is settled.
    /// - Set [`max_attempts`](crate::KinesisStream::max_attempts). The key continues once the [dead
    ///   letter](crate::KinesisStream::dead_letter) is written, or once the stream has yielded
    ///   [`AttemptsSpent`](crate::KinesisError::AttemptsSpent).
    /// - Check [`Delivery::attempt`], before or in `f`, and set the record aside yourself.
    ///
    /// A delivery that is still unsettled when its future finishes, because it is in the result or in another task,
    /// does not block its key. Only the futures are then ordered. If that delivery is nacked later, it is redelivered
    /// after the deliveries that have started in the meantime.
    ///
    /// Equal keys are treated as the same key wherever they come from: from another shard, after a split or merge or
    /// through explicit hash keys, or from another stream that is merged into this stream. A record without a partition
    /// key is unordered, and waits for no other record.
    ///
    /// # How many may wait
    ///
    /// - The shards share the `n` futures, and the [`max_waiting`](BufferBy::max_waiting) deliveries that may wait for
    ///   their key, 1,000 by default. A shard that has reached its share of either limit delivers no new records, while
    ///   the other shards continue. The source is still polled, so that the futures of upstream steps keep running.
    /// - Deliveries that wait behind a nacked delivery do not count, because other keys have to make progress
    ///   meanwhile. They are unsettled, so their shard's `max_in_flight` bounds them: choose it with this in mind.
    ///
    /// # When a shard is lost
    ///
    /// If a shard's lease is lost, or its reading restarts, the shard's deliveries that are waiting in this adapter are
    /// dropped without a call of `f`. The instance that reads the shard next delivers them again. At a close or a
    /// hand-over, running futures finish and waiting deliveries are nacked. The exception is a waiting delivery that
    /// precedes work that has already started. It can still start during the first half of the drain time, so that the
    /// checkpoint covers that work.
    ///
    /// # Cost
    ///
    /// About a microsecond for each delivery, for any number of keys. Nothing is spawned: the futures run in the task
    /// that polls the stream. An `n` of 0 counts as 1.
    ///
    /// # Cancel safety
    ///
    /// `next` is cancel safe. Dropping the stream drops the running futures, whose deliveries are redelivered. It nacks
    /// the waiting deliveries. `f` was not called for these, so they use no attempt.
    ///
    /// # Panics
    ///
    /// A panic in `f` or in its future either nacks the delivery and yields nothing, or propagates, as in
    /// [`handle`](Self::handle). If it propagates, polling panics. Do not poll the stream after that.
    fn buffer_by_key<R, F, Fut>(self, n: usize, f: F) -> BufferBy<Self, T, F, Fut>
    where
        F: FnMut(Delivery<T>) -> Fut,
        Fut: Future<Output = Result<R, E>>,
    {
        BufferBy::new(self, QueueBy::PartitionKey, n, f)
    }

    /// Runs up to `n` futures concurrently, at most one for each shard, and yields their results as they finish.
    /// Otherwise this behaves like [`buffer_by_key`](Self::buffer_by_key), with the shard in place of the key.
    ///
    /// This adapter keeps the complete order of each shard. The children of a split or merge start once all records of
    /// their parents are settled. Under [`resume_from`](crate::KinesisStream::resume_from), it
    /// [resequences](Self::resequence) its source first.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn append(log: &str, line: &[u8]) -> Result<(), KinesisError> { Ok(()) }
    ///
    /// async fn keep_logs(lines: Subscription) -> Result<(), KinesisError> {
    ///     lines
    ///         .buffer_by_shard(8, async |delivery| {
    ///             append(delivery.shard().as_str(), delivery.payload()).await?;
    ///             delivery.ack();
    ///             Ok(())
    ///         })
    ///         .try_for_each(async |()| Ok(()))
    ///         .await
    /// }
    /// ```
    fn buffer_by_shard<R, F, Fut>(self, n: usize, f: F) -> BufferBy<Self, T, F, Fut>
    where
        F: FnMut(Delivery<T>) -> Fut,
        Fut: Future<Output = Result<R, E>>,
    {
        BufferBy::new(self, QueueBy::Shard, n, f)
    }

    /// Like [`buffer_by_key`](Self::buffer_by_key), but with a key that you choose, such as a field of the decoded
    /// payload.
    ///
    /// Once a [part](Delivery::split) has failed, the other parts of its record do not start. They keep their places in
    /// the queues of their keys until the record is redelivered or set aside.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    ///
    /// async fn book(bookings: Subscription) -> Result<(), KinesisError> {
    ///     let account = |booking: &Delivery| booking.payload().first().copied();
    ///     bookings.buffer_by(32, account, async |booking| Ok(booking.ack())).try_collect().await
    /// }
    /// ```
    fn buffer_by<K: Hash, R, F, Fut>(
        self,
        n: usize,
        key: impl Fn(&Delivery<T>) -> K + Send + Sync + 'static,
        f: F,
    ) -> BufferBy<Self, T, F, Fut>
    where
        F: FnMut(Delivery<T>) -> Fut,
        Fut: Future<Output = Result<R, E>>,
    {
        BufferBy::new(self, QueueBy::Key(DeliveryFn::hashing(key)), n, f)
    }

    /// Replaces each payload with the value that `decode` returns for it. If `decode` fails, the record is
    /// [rejected](Delivery::reject) with the error as the reason.
    ///
    /// Errors from the source are passed through, and `next` is cancel safe. To decode on all cores, add
    /// [`parallel`](DecodeEach::parallel).
    ///
    /// ```
    /// use kinesis_stream::{payload, prelude::*};
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Quake {
    ///     magnitude: f64,
    /// }
    ///
    /// fn decoded(quakes: Subscription) -> impl Stream<Item = Result<Delivery<Quake>, KinesisError>> {
    ///     quakes.decode_each(payload::json)
    /// }
    /// ```
    fn decode_each<U, X, F>(self, decode: F) -> DecodeEach<Self, F>
    where
        F: FnMut(&T) -> Result<U, X>,
        X: Display,
    {
        DecodeEach { source: self, decode, id: StepId::unique() }
    }

    /// [Splits](Delivery::split) each delivery into the items that `split` decodes from its payload. This is the
    /// `flat_map` of deliveries.
    ///
    /// If `split` fails, the record is [rejected](Delivery::reject) with the error as the reason. For limits in bytes,
    /// an item counts with its share of the stored record, not with its decoded size.
    ///
    /// While a downstream step of the library is full, or has enough items from a shard, the parts wait in this
    /// adapter, just as records wait in the subscription. Errors and the parts of other shards can overtake them
    /// meanwhile.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    ///
    /// fn lines(texts: Subscription) -> impl Stream<Item = Result<Delivery<String>, KinesisError>> {
    ///     texts.split_each(|text| str::from_utf8(text).map(|text| text.lines().map(String::from).collect::<Vec<_>>()))
    /// }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// `next` is cancel safe. Dropping the stream nacks the parts that it has not yielded.
    fn split_each<I, X, F>(self, split: F) -> SplitEach<Self, F, I::Item>
    where
        F: FnMut(&T) -> Result<I, X>,
        I: IntoIterator,
        X: Display,
    {
        SplitEach::new(self, split)
    }

    /// Yields the deliveries that `keeps` accepts, and acknowledges the others with [`skip`](Delivery::skip). A plain
    /// `filter` would drop them, so they would be redelivered forever.
    ///
    /// Errors are passed through, and `next` is cancel safe.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    ///
    /// fn in_alaska(quakes: Subscription) -> impl Stream<Item = Result<Delivery, KinesisError>> {
    ///     quakes.filter_acking(|quake| quake.partition_key() == Some("ak"))
    /// }
    /// ```
    fn filter_acking<F: FnMut(&Delivery<T>) -> bool>(self, keeps: F) -> FilterAcking<Self, F> {
        FilterAcking { source: self, predicate: keeps, id: StepId::unique() }
    }

    /// Restores the order of each shard's deliveries, in whole records, however the upstream steps reordered them.
    ///
    /// The stream holds a delivery until all parts of its record have arrived, and every earlier record of the shard
    /// has been yielded or is settled. The [parts](Delivery::split) of a record are then yielded together, in the order
    /// in which they were split. If an upstream step nacks one part, the other parts are discarded and the record is
    /// redelivered, so no part is yielded twice. If a downstream step nacks a record, the shard waits, and the
    /// redelivery is yielded first. Errors are passed through immediately.
    ///
    /// A later [`process`](crate::Batches::process),
    /// [`process_chunks`](crate::adapters::TryChunksTimeout::process_chunks) or [`handle`](Self::handle) with one slot
    /// keeps this order when its calls fail.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn look_up(order: Delivery) -> Result<Delivery, KinesisError> { Ok(order) }
    ///
    /// fn enriched(orders: Subscription) -> impl Stream<Item = Result<Delivery, KinesisError>> {
    ///     orders.map_ok(look_up).try_buffer_unordered(64).resequence()
    /// }
    /// ```
    ///
    /// Held deliveries count towards [`max_in_flight`](crate::KinesisStream::max_in_flight) and
    /// [`max_buffered_bytes`](crate::KinesisStream::max_buffered_bytes). If they stop the shard while the missing
    /// record is in an upstream step, the shard resumes delivering after a second, up to twice these bounds, in case
    /// that step is waiting for more input. A record that always fails stops its shard: set
    /// [`max_attempts`](crate::KinesisStream::max_attempts), or reject the record.
    ///
    /// When a shard leaves this instance, the records that are complete and in order are still yielded, and the rest
    /// are nacked without using an attempt. Superseded deliveries are not yielded.
    ///
    /// # Errors
    ///
    /// The subscription ends with [`Invalid`](crate::KinesisError::Invalid) if one record that is not nacked keeps its
    /// shard at a bound, or at its end, for [`patience`](crate::KinesisStream::patience).
    ///
    /// # Cancel safety
    ///
    /// `next` is cancel safe. Dropping the stream nacks the deliveries that it holds.
    fn resequence(self) -> Resequence<Self, T> {
        Resequence::new(self, false)
    }

    /// Folds the records of each shard into one value, such as a file, and yields that value with an
    /// [`AckSet`](crate::AckSet). The library keeps no payloads, so a fold can take millions of records.
    ///
    /// `init` creates the value, and receives the first record of the fold. `add` adds each record, including the
    /// first, and returns the record's weight. If `add` fails, the record is [rejected](Delivery::reject); leave the
    /// value unchanged in that case.
    ///
    /// A fold closes at [`max_weight`](FoldByShard::max_weight) (64 MiB), after [`max_wait`](FoldByShard::max_wait) (1
    /// minute), and when its shard is handed over, ends or closes. Later records then start the next fold, while
    /// earlier records that are still upstream join the closing fold. Without
    /// [`resume_from`](crate::KinesisStream::resume_from), the fold stops waiting for these records once none has
    /// arrived for a second. A fold whose lease was lost is discarded. Errors are passed through immediately.
    ///
    /// Under `resume_from`, the position of a fold is exact. The fold is yielded only once every record up to that
    /// position is in a fold or settled. It therefore also waits for records in other `AckSet`s, and for dead letters
    /// that are not written yet.
    ///
    /// `add` receives the deliveries in the order in which they arrive. Put [`resequence`](Self::resequence) before
    /// this adapter if `add` needs them in shard order, or if a step nacks [parts](Delivery::split). Otherwise the
    /// other parts of a nacked record are folded twice. Under `resume_from`, the library prevents that by discarding
    /// the fold and reading the shard again. If this happens repeatedly, it logs a warning and makes a separate fold
    /// for each record.
    ///
    /// ```
    /// use std::io::Write;
    ///
    /// use kinesis_stream::prelude::*;
    /// # async fn upload(name: String, file: Vec<u8>) -> std::io::Result<()> { Ok(()) }
    ///
    /// async fn archive(lines: Subscription) -> anyhow::Result<()> {
    ///     let mut files = lines.fold_by_shard(|_| Vec::new(), |file, line| file.write(line.payload()));
    ///     while let Some(file) = files.try_next().await? {
    ///         upload(file.position.to_string(), file.value).await?;
    ///         file.acks.ack();
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// `next` is cancel safe. Dropping the stream nacks its open folds.
    fn fold_by_shard<A, X, I, F>(self, init: I, add: F) -> FoldByShard<Self, A, I, F>
    where
        I: FnMut(&Delivery<T>) -> A,
        F: FnMut(&mut A, &Delivery<T>) -> Result<usize, X>,
        X: Display,
    {
        FoldByShard::new(self, init, add)
    }

    /// Groups the deliveries into batches of at most `size`, which must be between 1 and 10,000. This also works for
    /// deliveries whose payloads have been mapped.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn insert(rows: &[Delivery<String>]) {}
    ///
    /// async fn archive(quakes: Subscription) -> Result<(), KinesisError> {
    ///     quakes
    ///         .map_ok(|quake| quake.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    ///         .batches(500)?
    ///         .try_for_each(async |batch| {
    ///             insert(batch.deliveries()).await;
    ///             Ok(batch.ack())
    ///         })
    ///         .await
    /// }
    /// ```
    ///
    /// A batch waits up to 50 ms for more records ([`max_wait`](Batches::max_wait)). [`Subscription::batches`] does the
    /// same, and also makes each read request as many records as a batch holds. With this method, reads keep their
    /// [`read_limit`](crate::KinesisStream::read_limit). For batches to fill,
    /// [`max_in_flight`](crate::KinesisStream::max_in_flight) has to be at least twice the size. If it is not, a
    /// warning is logged once.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if `size` is outside its limits. In that case the source is dropped.
    ///
    /// [`Subscription::batches`]: crate::Subscription::batches
    fn batches(self, size: usize) -> Result<Batches<Self, T, E>, KinesisError> {
        Batches::from_stream(self, size, Grouping::Mixed)
    }

    /// Like [`batches`](Self::batches), but each batch holds records from a single shard, delivered under a single
    /// [`epoch`](Delivery::epoch). The batches of all shards fill concurrently, each with its own deadline.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if `size` is outside the limits of [`batches`](Self::batches). In that case
    /// the source is dropped.
    fn batches_by_shard(self, size: usize) -> Result<Batches<Self, T, E>, KinesisError> {
        Batches::from_stream(self, size, Grouping::ByShard)
    }
}

impl<S, T, E> DeliveryStreamExt<T, E> for S where S: Stream<Item = Result<Delivery<T>, E>> {}
