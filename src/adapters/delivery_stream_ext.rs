//! The methods that every stream of deliveries has.

use std::{fmt::Display, hash::Hash};

use futures::Stream;

use super::{
    batches::{Batches, batch_builder::Grouping},
    calls::{Called, handle::Handle, handler_error::FunctionError, map_retrying::MapRetrying, retrying_calls},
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
        step::{StepId, StepRole},
    },
    error::KinesisError,
};

/// Adds to streams of deliveries what the combinators of [`futures`] lack: work on many deliveries at once, on those of
/// one partition key one after another, and batches. In the [`prelude`](crate::prelude).
///
/// Every stream of `Result<Delivery<T>, E>` has it: a [`Subscription`](crate::Subscription), a
/// [`Tolerant`](crate::Tolerant) one, and what `map_ok`, `err_into` and others make of them.
pub trait DeliveryStreamExt<T, E>: Stream<Item = Result<Delivery<T>, E>> + Sized {
    /// Calls `f` for up to `n` items at a time, settles each as `f` answers, and closes the subscription at the end. An
    /// `n` of 0 counts as 1.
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
    /// | `Err(error)` | The record is redelivered after a pause, up to [`max_attempts`](crate::KinesisStream::max_attempts). The reason is the error with all its causes. |
    /// | [`HandlerError::reject`](crate::HandlerError::reject) | The record is given up at once. |
    /// | [`HandlerError::unavailable`](crate::HandlerError::unavailable) | Delivery pauses until a probe succeeds, and no attempt is spent. |
    /// | [`HandlerError::overloaded`](crate::HandlerError::overloaded) | The call is repeated after a pause, during which it counts among the `n` calls. No attempt is spent. |
    ///
    /// The error may be any `std::error::Error`, that of `anyhow`, a `Box<dyn Error>` or a text. A
    /// [part of a record](Delivery::split) that fails is retried alone, as in [`map_retrying`](Self::map_retrying).
    ///
    /// To give your function a client or state, pass an async closure that borrows them, as in
    /// `async |quake| notify(&client, quake).await`. A plain closure that returns the future does not compile. A clone
    /// of `f` is called for each item, so do not `move` what is large or not `Clone` into it.
    ///
    /// Calls run in any order unless you add [`in_key_order`](Handle::in_key_order), and for any time unless you add a
    /// [`timeout`](Handle::timeout). They share one core unless you add [`parallel`](Handle::parallel).
    ///
    /// The shards share the `n` calls. Among several shards, one gets about seven eighths of them at most, so a shard
    /// whose calls hang leaves some to the others. While `n` calls run, those of earlier steps run on, so they may use
    /// the same pool or lock as `f`.
    ///
    /// # The end
    ///
    /// When the stream ends or fails, this [closes](crate::Closer::close) the subscriptions that it reads. It returns
    /// once their dead letters are sent, checkpoints stored and leases released, so `main` may end there. Calls and
    /// dead letters that outlast the [`drain_timeout`](crate::KinesisStream::drain_timeout) are cancelled, and the next
    /// start delivers their records. Behind a channel, it knows only the subscriptions of which it has got an item.
    ///
    /// If a step such as `take` or `take_until` ends the stream, this finishes all items that the step has let through,
    /// and then closes. It cancels its calls, with a warning, only once no item has been finished for `drain_timeout`,
    /// or for a longer [`timeout`](Handle::timeout). Without a timeout, that limit is five minutes while items wait for
    /// a call, if the stream states its length: `take` does, and a later `split_each` hides it. To stop within a
    /// deadline, use [`close_on`](Self::close_on).
    ///
    /// # Errors
    ///
    /// - The first error of the stream, except for those that [`tolerant`](crate::Subscription::tolerant) hides.
    ///   Without [dead letters](crate::KinesisStream::dead_letter), a record that is given up is one. The next start
    ///   delivers that record again.
    /// - [`KinesisError::Incomplete`] if a bounded read has ended or was closed with work left.
    /// - [`KinesisError::Store`] if the lease store did not accept the last checkpoint or the release.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future nacks the items in its calls, whatever [`on_drop`](crate::KinesisStream::on_drop) says.
    /// `try_join!` drops it when another branch fails, and `select!` when another one ends. Nothing then waits for the
    /// last checkpoints, so await [`shutdown`](crate::ConnectedKinesisBroker::shutdown) before `main` returns.
    ///
    /// # Panics
    ///
    /// With [`max_attempts`](crate::KinesisStream::max_attempts) and dead letters, a panic of `f` is a failed attempt,
    /// as is one in the function of any other step of this library. The panic goes on without those settings, and once
    /// ten records in a row have panicked and no later call succeeds for 15 s, as after a poisoned lock.
    ///
    /// If a panic goes on, also one of a step before it, the future nacks the unfinished items, closes the
    /// subscriptions as when the stream ends, and then panics too.
    fn handle<F, X, Kind>(self, n: usize, f: F) -> Handle<Self, T, F, impl Future<Output = Called<T, ()>>>
    where
        F: AsyncFn(&Delivery<T>) -> Result<(), X> + Clone,
        X: FunctionError<Kind>,
        E: Into<KinesisError>,
    {
        let calls = retrying_calls(self.size_hint().1, n, f, StepRole::Handle);
        Handle::new(self, calls)
    }

    /// Replaces each payload with what `f` returns, for up to `n` items at a time, and retries a call that fails. Items
    /// are yielded as they succeed, in any order, and errors of the source pass at once. An `n` of 0 counts as 1.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn geocode(quake: &[u8]) -> std::io::Result<String> { Ok(String::new()) }
    ///
    /// fn places(quakes: Subscription) -> impl Stream<Item = Result<Delivery<String>, KinesisError>> {
    ///     quakes.tolerant().map_retrying(64, async |quake| geocode(quake.payload()).await)
    /// }
    /// ```
    ///
    /// A call fails if `f` returns an error, or exceeds the [`timeout`](MapRetrying::timeout) of 5 s. Only that item is
    /// retried, so the other [parts](Delivery::split) of its record are not looked up again.
    ///
    /// - The first pause is 20 ms. It grows fivefold until it meets that of
    ///   [`retry_backoff`](crate::KinesisStream::retry_backoff). Other items continue meanwhile.
    /// - Each item has [`max_attempts`](crate::KinesisStream::max_attempts). After the last one its whole record is
    ///   given up, with that error as the reason. Once a call succeeds, its failures do not count against later steps.
    /// - `f` and its errors are those of [`handle`](Self::handle), so it can reject a record, or report an outage or
    ///   overload.
    /// - A pause of the shard, a close, a hand-over or a lost lease ends the retries, and nacks the record.
    /// - A bounded read waits for the calls and retries.
    /// - The shards share the `n` calls, as in [`handle`](Self::handle).
    ///
    /// # Cancel safety
    ///
    /// `next` is cancel safe. Dropping the stream nacks the items that it holds, whatever
    /// [`on_drop`](crate::KinesisStream::on_drop) says. Calls run only while the stream is polled, unless they are
    /// [`parallel`](MapRetrying::parallel).
    ///
    /// # Panics
    ///
    /// A panic of `f` is a failed attempt, or goes on, as in [`handle`](Self::handle). If it goes on, polling panics
    /// and the item is nacked. Do not poll the stream after that.
    fn map_retrying<U, F, X, Kind>(self, n: usize, f: F) -> MapRetrying<Self, T, F, impl Future<Output = Called<T, U>>>
    where
        F: AsyncFn(&Delivery<T>) -> Result<U, X> + Clone,
        X: FunctionError<Kind>,
    {
        let calls = retrying_calls(self.size_hint().1, n, f, StepRole::Worker);
        MapRetrying::new(self, calls)
    }

    /// [`Subscription::close_on`](crate::Subscription::close_on), behind `decode_each`, `split_each`, `filter_acking`
    /// or `map_retrying`.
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

    /// [`Subscription::close_on_signals`](crate::Subscription::close_on_signals), behind `tolerant`, `decode_each`,
    /// `split_each`, `filter_acking` or `map_retrying`.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`] if the operating system refuses a signal handler.
    fn close_on_signals(self) -> Result<Self, KinesisError>
    where
        Self: Closable,
    {
        self.subscription().register_for_signals().map(|()| self)
    }

    /// Runs up to `n` futures at once, at most one for each partition key, and yields their results as they finish.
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
    ///         .tolerant()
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
    /// - **It yields** the result of each future as soon as it finishes, so results of different keys come in any
    ///   order. It also yields each error of the source, at once. Neither kind of error ends the stream.
    /// - **It ends** once the source has ended and all futures have finished.
    /// - **Its futures run only while it is polled,** like those of every buffered stream. If your code behind it
    ///   pauses, a time limit inside of `f` runs on and may end although the work was done. Keep the code behind it
    ///   short, or write with [`try_for_each_chunk`](crate::TryChunksTimeout::try_for_each_chunk), which keeps polling.
    ///
    /// # Order
    ///
    /// `f` is called for the deliveries of a key in the order in which they arrive, and for each one only after the
    /// future of the one before has finished.
    ///
    /// A delivery that its future nacked (or dropped, where a drop counts as a nack) blocks its key: later deliveries
    /// of the key wait until it was redelivered and its next future finished without nacking it. Other keys continue.
    /// It does not matter where the record is settled. So a record that always fails blocks its key, and in the end,
    /// through [`max_in_flight`](crate::KinesisStream::max_in_flight), its shard. Three things prevent that:
    ///
    /// - [Reject](Delivery::reject) a record that no attempt can help. Its key continues at once.
    /// - Set [`max_attempts`](crate::KinesisStream::max_attempts). The key continues once the
    ///   [dead letter](crate::KinesisStream::dead_letter) is written, or once the stream has yielded
    ///   [`AttemptsSpent`](crate::KinesisError::AttemptsSpent).
    /// - Look at [`Delivery::attempt`], before or in `f`, and put the record aside yourself.
    ///
    /// A delivery that outlives its future unsettled, in the result or in another task, blocks nothing: the order is
    /// then that of the futures. If it is nacked later, it is redelivered after those that started meanwhile.
    ///
    /// A key is the same key wherever it comes from: another shard, after a split or merge or through explicit hash
    /// keys, and another stream that is merged into this one. A record without a partition key has no order and waits
    /// for none.
    ///
    /// # How many may wait
    ///
    /// - The shards share the `n` futures, and the [`max_waiting`](BufferBy::max_waiting) deliveries that may wait for
    ///   their key, 1,000 by default. A shard that has its share of either delivers no new records, and the others
    ///   continue. The source is still polled, so that the futures of earlier steps run on.
    /// - Deliveries that wait behind one that was nacked do not count, because other keys have to make progress
    ///   meanwhile. They are unsettled, so the `max_in_flight` of their shard bounds them: choose it with this in mind.
    ///
    /// # When a shard is lost
    ///
    /// If the lease of a shard is lost, or its reading starts over, deliveries of it that wait here are dropped and `f`
    /// is not called for them: the instance that reads the shard next delivers them again. At a close or a hand-over,
    /// running futures finish and waiting deliveries are nacked. Only those that precede work that has begun are still
    /// started, for half of the drain time, so that the checkpoint covers that work.
    ///
    /// # Cost
    ///
    /// About a microsecond for each delivery, for any number of keys. Nothing is spawned: the futures run in the task
    /// that polls the stream. An `n` of 0 counts as 1.
    ///
    /// # Cancel safety
    ///
    /// `next` is cancel safe. Dropping the stream drops the running futures, with the usual effect on the deliveries in
    /// them. It nacks waiting deliveries, also under [`OnDrop::Ack`](crate::OnDrop::Ack). `f` was not called for these,
    /// so they keep the attempts they had.
    ///
    /// # Panics
    ///
    /// A panic of `f` or of its future nacks the delivery and yields nothing, or goes on, as in
    /// [`handle`](Self::handle). If it goes on, polling panics. Do not poll the stream after that.
    fn buffer_by_key<R, F, Fut>(self, n: usize, f: F) -> BufferBy<Self, T, F, Fut>
    where
        F: FnMut(Delivery<T>) -> Fut,
        Fut: Future<Output = Result<R, E>>,
    {
        BufferBy::new(self, QueueBy::PartitionKey, n, f)
    }

    /// Runs up to `n` futures at once, at most one for each shard, and yields their results as they finish. In all else
    /// it is [`buffer_by_key`](Self::buffer_by_key), with the shard in place of the key.
    ///
    /// This adapter keeps the whole order of each shard. The children of a split or merge begin once all records of
    /// their parents are settled. Under [`resume_from`](crate::KinesisStream::resume_from), it
    /// [resequences](Self::resequence) its source first.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn append(log: &str, line: &[u8]) -> Result<(), KinesisError> { Ok(()) }
    ///
    /// async fn keep_logs(lines: Subscription) -> Result<(), KinesisError> {
    ///     lines
    ///         .tolerant()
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

    /// Like [`buffer_by_key`](Self::buffer_by_key), with a key of yours, such as a field of the decoded payload.
    ///
    /// Once a [part](Delivery::split) has failed, the other parts of its record do not start. They keep their places
    /// until the record is redelivered or given up.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    ///
    /// async fn book(bookings: Subscription) -> Result<(), KinesisError> {
    ///     let account = |booking: &Delivery| booking.payload().first().copied();
    ///     bookings.tolerant().buffer_by(32, account, async |booking| Ok(booking.ack())).try_collect().await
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

    /// Replaces each payload with what `decode` makes of it. An error [rejects](Delivery::reject) the record with that
    /// reason. Errors of the source pass, and `next` is cancel safe. To decode on all cores, add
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

    /// [Splits](Delivery::split) each delivery into the items that `split` decodes from its payload: the `flat_map` of
    /// deliveries. An error [rejects](Delivery::reject) the record with that reason. Bounds in bytes count an item by
    /// its share of the stored record, and not by its decoded size.
    ///
    /// While a later step of the library is full, or has enough items of a shard, the parts wait here, as records wait
    /// in the subscription. The parts of other shards, and errors, can pass them meanwhile.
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

    /// Yields the deliveries that `keeps` accepts, and acknowledges the others by [`skip`](Delivery::skip). A plain
    /// `filter` drops them, so they are redelivered for ever. Errors pass, and `next` is cancel safe.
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

    /// Puts the deliveries of each shard back into their order, in whole records, whatever the steps before it did.
    ///
    /// The stream holds a delivery until its record is whole and every earlier record of the shard has passed or is
    /// settled. The [parts](Delivery::split) of a record then pass together, in the order of their split. If an
    /// upstream step nacks one part, the others are discarded and the record is redelivered, so none passes twice. A
    /// record that a downstream step nacks makes its shard wait, and its redelivery passes first. Errors pass at once.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn look_up(order: Delivery) -> Result<Delivery, KinesisError> { Ok(order) }
    ///
    /// fn enriched(orders: Subscription) -> impl Stream<Item = Result<Delivery, KinesisError>> {
    ///     orders.tolerant().map_ok(look_up).try_buffer_unordered(64).resequence()
    /// }
    /// ```
    ///
    /// Held deliveries count in [`max_in_flight`](crate::KinesisStream::max_in_flight) and
    /// [`max_buffered_bytes`](crate::KinesisStream::max_buffered_bytes). If they stop the shard while the missing
    /// record is in an upstream step, the shard delivers more after a second, up to twice these bounds, in case that
    /// step waits for input. A record that always fails stops its shard: set
    /// [`max_attempts`](crate::KinesisStream::max_attempts), or reject it.
    ///
    /// When a shard leaves, what is whole and in order still passes, and the rest is nacked without spending an
    /// attempt. Superseded deliveries do not pass.
    ///
    /// # Errors
    ///
    /// The subscription ends with [`Invalid`](crate::KinesisError::Invalid) if one record that is not nacked keeps its
    /// shard at a bound, or at its end, for [`patience`](crate::KinesisStream::patience).
    ///
    /// # Cancel safety
    ///
    /// `next` is cancel safe. Dropping the stream nacks what it holds.
    fn resequence(self) -> Resequence<Self, T> {
        Resequence::new(self, false)
    }

    /// Folds the records of each shard into one value, such as a file, and yields it with an
    /// [`AckSet`](crate::AckSet). The library keeps no payload, so a fold can take millions of records.
    ///
    /// `init` makes the value for the first record of a fold. `add` adds each record, the first one too, and returns
    /// its weight. An error [rejects](Delivery::reject) the record; leave the value unchanged then.
    ///
    /// A fold closes at [`max_weight`](FoldByShard::max_weight) (64 MiB), after [`max_wait`](FoldByShard::max_wait)
    /// (1 minute), and when its shard is handed over, ends or closes. Later records then begin the next fold, and
    /// earlier ones that are still under way join it. Without [`resume_from`](crate::KinesisStream::resume_from), it
    /// stops waiting for them after a second without one. A fold whose lease was lost is discarded. Errors pass at
    /// once.
    ///
    /// Under `resume_from`, the position of a fold is exact: the fold is yielded once every record up to there is in a
    /// fold or settled, also in other `AckSet`s and as a dead letter.
    ///
    /// `add` gets the deliveries as they come. Put [`resequence`](Self::resequence) in front if it needs their order,
    /// or if a step nacks [parts](Delivery::split). Otherwise the other parts of such a record are folded twice. Under
    /// `resume_from` the library prevents that: it discards the fold and reads the shard again, and if that repeats, it
    /// makes a fold of each record and warns.
    ///
    /// ```
    /// use std::io::Write;
    ///
    /// use kinesis_stream::prelude::*;
    /// # async fn upload(name: String, file: Vec<u8>) -> std::io::Result<()> { Ok(()) }
    ///
    /// async fn archive(lines: Subscription) -> anyhow::Result<()> {
    ///     let mut files = lines.tolerant().fold_by_shard(|_| Vec::new(), |file, line| file.write(line.payload()));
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

    /// The deliveries in batches of at most `size`, 1 to 10,000, also of payloads that were mapped before.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn insert(rows: &[Delivery<String>]) {}
    ///
    /// async fn archive(quakes: Subscription) -> Result<(), KinesisError> {
    ///     quakes
    ///         .tolerant()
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
    /// A batch waits for more records for 50 ms ([`max_wait`](Batches::max_wait)). [`Subscription::batches`] does the
    /// same, and also makes each read ask for as many records as a batch holds. Here, reads keep their
    /// [`read_limit`](crate::KinesisStream::read_limit). To fill batches, the
    /// [`max_in_flight`](crate::KinesisStream::max_in_flight) has to be at least twice the size; a warning says so
    /// once.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`] if `size` is outside of its limits. The source is dropped then.
    ///
    /// [`Subscription::batches`]: crate::Subscription::batches
    fn batches(self, size: usize) -> Result<Batches<Self, T, E>, KinesisError> {
        Batches::from_stream(self, size, Grouping::Mixed)
    }

    /// Like [`batches`](Self::batches), but a batch holds records of one shard only, delivered under one
    /// [`epoch`](Delivery::epoch). The batches of all shards are filled in parallel, each with a deadline.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`] if `size` is outside of the limits of [`batches`](Self::batches). The source is
    /// dropped then.
    fn batches_by_shard(self, size: usize) -> Result<Batches<Self, T, E>, KinesisError> {
        Batches::from_stream(self, size, Grouping::ByShard)
    }
}

impl<S, T, E> DeliveryStreamExt<T, E> for S where S: Stream<Item = Result<Delivery<T>, E>> {}
