//! [`Batch`], a group of records that are delivered and settled together.

use std::{
    fmt::{self, Display},
    slice,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
    vec,
};

use bytes::Bytes;

use crate::{
    config::{position_sink::PositionSink, redelivery::NackReason},
    delivery::{
        Delivery, TryMapError, commit_all,
        step::{Assignment, ResequenceStage, StepEvent, ack_all, report_batch_nack, sink_positions},
    },
    error::KinesisError,
    types::{commit::Commit, sink_position::SinkPosition},
};

/// A group of deliveries that arrived together, and that you have to settle. `T` is the payload type, as in
/// [`Delivery`].
///
/// | call | meaning |
/// |---|---|
/// | [`commit().await`](Self::commit) | all are done; returns once the checkpoints are stored, with one write for each shard |
/// | [`ack()`](Self::ack) | all are done; the next checkpoint records that in the lease store |
/// | [`commit_first(n).await`](Self::commit_first) | the first `n` are done; the rest are redelivered |
/// | [`commit_except(failed).await`](Self::commit_except) | all are done except the failed records, which are redelivered |
/// | [`commit_rejecting(reasons).await`](Self::commit_rejecting) | all are done except the records with a reason, which are rejected |
/// | [`nack()`](Self::nack), [`nack_because(reason)`](Self::nack_because), [`nack_after(pause)`](Self::nack_after) | none is done; all are redelivered |
/// | [`reject(reason)`](Self::reject) | none can ever succeed; all become dead letters or errors, without another attempt |
/// | drop | all are redelivered, except inside [`ack_on_drop`](crate::ack_on_drop) |
///
/// A batch is a collection of deliveries. You can take each delivery out and settle it individually, and you can
/// collect any deliveries into a batch:
///
/// ```
/// # use kinesis_stream::{Batch, Delivery};
/// /// Acknowledges records without a payload, which there is nothing to do for.
/// fn with_payload(batch: Batch) -> Batch {
///     let (rest, empty): (Batch, Batch) = batch.into_iter().partition(|delivery| !delivery.payload().is_empty());
///     empty.ack();
///     rest
/// }
/// ```
///
/// As with [`Delivery::nack`], a nacked record is redelivered after a backoff and after later records, in whichever
/// batch is being filled at that time. [`attempt`](Delivery::attempt) counts the record's deliveries. If
/// [`max_attempts`](crate::KinesisStream::max_attempts) is set, it applies to each record, not to the batch.
#[must_use = "a batch that is dropped is redelivered; commit or ack it"]
pub struct Batch<T = Bytes> {
    pub(crate) deliveries: Vec<Delivery<T>>,
    /// Set if the user's sink stores positions, and [`sink_positions`](Self::sink_positions) found none for a shard.
    lacks_position: AtomicBool,
    /// Set once the user has accessed the deliveries.
    was_read: AtomicBool,
    /// Whether this is a trial batch, which only tests that a built-in sink works (Z6). The sink must roll its write
    /// back.
    pub(crate) is_trial: bool,
}

#[cfg(feature = "json")]
impl Batch {
    /// Decodes each payload as JSON, like [`try_map`](Self::try_map) with the `serde_json` decoder. Requires the `json`
    /// feature.
    ///
    /// ```
    /// # use kinesis_stream::prelude::*;
    /// #[derive(serde::Deserialize)]
    /// struct Quake {
    ///     magnitude: f64,
    /// }
    ///
    /// fn decoded(batch: Batch) -> Batch<Quake> {
    ///     let (quakes, malformed) = batch.json();
    ///     malformed.into_iter().for_each(TryMapError::reject);
    ///     quakes
    /// }
    /// ```
    pub fn json<T: serde::de::DeserializeOwned>(self) -> (Batch<T>, Vec<TryMapError<Bytes, serde_json::Error>>) {
        self.try_map(|payload| crate::payload::json_text::parse_single_value(payload))
    }
}

impl<T> Batch<T> {
    pub(crate) fn from_deliveries(deliveries: Vec<Delivery<T>>) -> Self {
        Self { deliveries, lacks_position: false.into(), was_read: false.into(), is_trial: false }
    }

    /// Returns the assignment of the batch's shard, or `Revoked` if the batch is empty. All records must belong to the
    /// same generation of the same shard.
    pub(crate) fn assignment(&self) -> Assignment {
        self.deliveries.first().map_or(Assignment::Revoked, |first| first.handle().assignment())
    }

    /// Guards against acknowledging a batch that cannot have been written (Z4), and returns the batch if it may be
    /// acknowledged.
    ///
    /// If the user requested a sink position, got none, and never accessed the records, then the records cannot be in
    /// the sink. In that case this nacks them, ends the subscription and returns the error. If the user did access the
    /// records, it only logs a warning.
    pub(crate) fn check_before_ack(self) -> Result<Self, KinesisError> {
        let Some(first) = self.deliveries.first().filter(|_| self.lacks_position.load(Relaxed)) else {
            return Ok(self);
        };
        let (shard, handle) = (first.shard(), first.handle());
        if self.was_read.load(Relaxed) {
            handle.report(StepEvent::NoPosition);
            return Ok(self);
        }
        let problem = format!(
            "a batch of shard {shard} had no position, and was acknowledged without being written; write its rows \
             even then, or get exact positions from `process` with one key for each record"
        );
        let error = KinesisError::invalid("sink", problem);
        handle.fail(error.clone());
        self.into_iter().for_each(Delivery::nack_unseen);
        Err(error)
    }

    /// Returns the number of deliveries. A batch that a stream yields is never empty.
    #[must_use]
    pub fn len(&self) -> usize {
        self.deliveries.len()
    }

    /// Returns `true` if the batch has no deliveries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.deliveries.is_empty()
    }

    /// Returns the deliveries. The deliveries of each shard are in order, except that redeliveries appear where they
    /// arrived.
    pub fn deliveries(&self) -> &[Delivery<T>] {
        self.mark_read();
        &self.deliveries
    }

    fn mark_read(&self) {
        if !self.was_read.load(Relaxed) {
            self.was_read.store(true, Relaxed);
            self.update_unwritten();
        }
    }

    /// Gives the deliveries the condition of [`check_before_ack`](Self::check_before_ack), for the case of a drop.
    fn update_unwritten(&self) {
        if self.lacks_position.load(Relaxed) {
            let is_unwritten = !self.was_read.load(Relaxed);
            self.deliveries.iter().for_each(|delivery| delivery.set_unwritten(is_unwritten));
        }
    }

    /// Returns an iterator over the deliveries.
    pub fn iter(&self) -> slice::Iter<'_, Delivery<T>> {
        self.deliveries().iter()
    }

    /// Returns an iterator over the payloads.
    pub fn payloads(&self) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator {
        self.iter().map(Delivery::payload)
    }

    /// Returns the positions to store in your sink, in the same transaction that writes the effects of this batch.
    ///
    /// The result has the last position for each shard and epoch, so a batch from a single shard
    /// ([`batches_by_shard`](crate::Subscription::batches_by_shard), [`process`](crate::Batches::process)) has one
    /// position. See [`resume_from`](crate::KinesisStream::resume_from).
    ///
    /// A position skips no record if you write the whole batch. It also covers the records that your handler then
    /// rejects or names in a [`BatchFailures`](crate::BatchFailures), so a restart would skip those records.
    ///
    /// Under `resume_from`, the position of a batch of [`process`](crate::Batches::process) is exact. Otherwise the
    /// position stops before an unsettled record that was nacked or is still in an upstream step. With
    /// [parts](Delivery::split), [keyed batches](crate::Batches::group_by) or
    /// [`process_chunks`](crate::adapters::TryChunksTimeout::process_chunks), it stops before any record that is
    /// neither settled nor entirely in this batch.
    ///
    /// The position may therefore be missing, or lie before some rows of this batch, which a restart then repeats.
    /// **Write the rows even then.** If you acknowledge such a batch without having accessed its deliveries, they are
    /// nacked and the subscription ends with [`KinesisError::Invalid`]. If you drop it instead, they are redelivered,
    /// even inside [`ack_on_drop`](crate::ack_on_drop).
    #[must_use]
    pub fn sink_positions(&self) -> Vec<SinkPosition> {
        let found = sink_positions(&self.deliveries).into_iter().filter_map(|(last, position)| {
            if position.is_none()
                && last.handle().settings().position_sink == PositionSink::User
                && last.handle().assignment() != Assignment::Revoked
            {
                self.lacks_position.store(true, Relaxed);
            }
            position
        });
        let found = found.collect();
        self.update_unwritten();
        found
    }

    /// Returns the deliveries that are not yet in a sink whose position is `stored`.
    ///
    /// Read that position in the same transaction that writes the deliveries. An earlier transaction whose outcome you
    /// never learned may have taken effect, and this method then leaves its records out.
    ///
    /// An [`in_order`](crate::adapters::Process::in_order) handler that stores the position of a batch must fail either
    /// the whole batch or none of it. If `stored` covers a record that the handler has failed individually, this method
    /// returns the whole retried batch, and the subscription ends with [`Invalid`](KinesisError::Invalid).
    ///
    /// ```
    /// # use kinesis_stream::{Batch, SinkPosition};
    /// fn rows<'a>(batch: &'a Batch, stored: Option<&SinkPosition>) -> Vec<&'a [u8]> {
    ///     batch.not_in_sink(stored).map(|delivery| delivery.payload().as_ref()).collect()
    /// }
    /// ```
    pub fn not_in_sink<'a>(&'a self, stored: Option<&SinkPosition>) -> impl Iterator<Item = &'a Delivery<T>> {
        let skips_failed = self.check_skipped_failure(stored);
        let stored = stored.filter(|_| !skips_failed);
        if let Some((first, stored)) = self.deliveries.first().zip(stored) {
            first.handle().on_position_stored(stored);
        }
        self.iter().filter(move |delivery| stored.is_none_or(|stored| !stored.covers(&delivery.unchecked_position())))
    }

    /// Returns `true` if this batch retries a record that the handler failed individually, although `stored` already
    /// covers that record. A restart would skip the record, so this also ends the subscription with an error.
    fn check_skipped_failure(&self, stored: Option<&SinkPosition>) -> bool {
        let Some(first) = self.deliveries.first().filter(|first| first.stage() == ResequenceStage::SINK) else {
            return false;
        };
        let shard = first.handle();
        let is_skipped =
            shard.take_failed_in_sink() && stored.is_some_and(|stored| stored.covers(&first.unchecked_position()));
        if is_skipped {
            let problem = format!(
                "the handler failed record {} of shard {}, but stored a position beyond it; fail the whole batch with \
                 `BatchFailures::all`, or store the position of the last record before the failed one",
                first.sequence_number(),
                shard.id()
            );
            shard.fail(KinesisError::invalid("sink", problem));
        }
        is_skipped
    }

    /// Maps every payload, as [`Delivery::map`] does.
    pub fn map<U>(self, mut map: impl FnMut(T) -> U) -> Batch<U> {
        self.into_iter().map(|delivery| delivery.map(&mut map)).collect()
    }

    /// Decodes every payload, as [`Delivery::try_map`] does. Returns a batch of the decoded deliveries, and an error
    /// for each delivery that failed, both in their original order. You still have to settle the deliveries in the
    /// errors.
    ///
    /// ```
    /// # use kinesis_stream::{Batch, TryMapError};
    /// /// Rejects records that cannot be decoded: a redelivery would not help.
    /// fn decoded(batch: Batch) -> Batch<String> {
    ///     let (texts, malformed) = batch.try_map(|bytes| String::from_utf8(bytes.to_vec()));
    ///     malformed.into_iter().for_each(TryMapError::reject);
    ///     texts
    /// }
    /// ```
    pub fn try_map<U, E>(self, mut map: impl FnMut(&T) -> Result<U, E>) -> (Batch<U>, Vec<TryMapError<T, E>>) {
        let (mut mapped, mut failed) = (Batch::default(), Vec::new());
        for delivery in self {
            match delivery.try_map(&mut map) {
                Ok(delivery) => mapped.deliveries.push(delivery),
                Err(error) => failed.push(error),
            }
        }
        (mapped, failed)
    }

    /// Keeps the first `n` deliveries in this batch and returns the rest. The returned batch is empty if there are no
    /// more than `n` deliveries.
    pub fn split_off(&mut self, n: usize) -> Self {
        let n = n.min(self.len());
        let rest = self.deliveries.split_off(n);
        // The new batch knows of no missing position, so reading it would not clear this.
        for delivery in &rest {
            delivery.set_unwritten(false);
        }
        Self::from_deliveries(rest)
    }

    /// Settles all deliveries, with one checkpoint write for each shard. Returns once the lease store holds the
    /// checkpoints, or once it is clear that it will not hold them now: see [`commit_all`].
    ///
    /// # Errors
    ///
    /// Returns the error of [`Delivery::commit`] for the first shard whose write keeps failing. All records stay
    /// settled, and the library keeps retrying the write. Returns [`KinesisError::Invalid`] if the batch cannot have
    /// been written: see [`sink_positions`](Self::sink_positions).
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, all deliveries are settled and their checkpoints will be written. Dropping the
    /// future before its first poll drops the batch.
    pub async fn commit(self) -> Result<Commit, KinesisError> {
        commit_all(self.check_before_ack()?.deliveries).await
    }

    /// Settles the first `n` deliveries, as [`commit`](Self::commit) does, and nacks the rest, as [`nack`](Self::nack)
    /// does. Use this when your sink writes in order and stops at the first failure.
    ///
    /// Returns the result of committing the first `n` deliveries. That is [`Commit::Deferred`] if the rest includes a
    /// redelivered record that precedes them in its shard.
    ///
    /// # Errors
    ///
    /// This method fails as [`commit`](Self::commit) does.
    ///
    /// # Cancel safety
    ///
    /// This method is as cancel safe as [`commit`](Self::commit). The first poll nacks the rest.
    pub async fn commit_first(mut self, n: usize) -> Result<Commit, KinesisError> {
        // Only the first record of the rest has failed, so nack individually. `Batch::nack` would log a failure of the
        // whole range.
        self.split_off(n).into_iter().for_each(Delivery::nack);
        self.commit().await
    }

    /// Nacks the deliveries for which `failed` returns true, as [`nack`](Self::nack) does, and settles all others, as
    /// [`commit`](Self::commit) does. `failed` receives each delivery and its index in the batch. Use this when your
    /// sink returns a result for each record.
    ///
    /// A failed record holds the checkpoint of its shard back until it is settled. If it precedes other records of its
    /// shard, the result is therefore [`Commit::Deferred`].
    ///
    /// ```
    /// # use kinesis_stream::{Batch, ErrorClass, KinesisError};
    /// # async fn send(rows: Vec<&[u8]>) -> Vec<Result<(), String>> { Vec::new() }
    /// async fn store(batch: Batch) -> Result<(), KinesisError> {
    ///     let results = send(batch.payloads().map(|payload| payload.as_ref()).collect()).await;
    ///     match batch.commit_except(|index, _| results[index].is_err()).await {
    ///         Err(error) if error.class() != ErrorClass::Transient => Err(error),
    ///         _ => Ok(()), // After a transient error, the library keeps trying to store the checkpoint.
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// This method fails as [`commit`](Self::commit) does.
    ///
    /// # Cancel safety
    ///
    /// This method is as cancel safe as [`commit`](Self::commit). The first poll calls `failed` and nacks the failed
    /// deliveries.
    pub async fn commit_except(
        self,
        mut failed: impl FnMut(usize, &Delivery<T>) -> bool,
    ) -> Result<Commit, KinesisError> {
        let mut done = Vec::with_capacity(self.len());
        for (index, delivery) in self.into_iter().enumerate() {
            if failed(index, &delivery) {
                delivery.nack();
            } else {
                done.push(delivery);
            }
        }
        commit_all(done).await
    }

    /// [Rejects](Delivery::reject) the deliveries for which `reason` returns a reason, and settles all others, as
    /// [`commit`](Self::commit) does. `reason` receives each delivery and its index in the batch. Use this when a retry
    /// would not help the records that failed. If it would help some of them, settle the deliveries individually.
    ///
    /// A rejected record holds the checkpoint of its shard back until its dead letter is written.
    /// If it precedes other records of its shard, the result is therefore [`Commit::Deferred`].
    ///
    /// ```
    /// # use kinesis_stream::{Batch, ErrorClass, KinesisError};
    /// # async fn send(rows: Vec<&[u8]>) -> Vec<Result<(), String>> { Vec::new() }
    /// async fn store(batch: Batch) -> Result<(), KinesisError> {
    ///     let results = send(batch.payloads().map(|payload| payload.as_ref()).collect()).await;
    ///     match batch.commit_rejecting(|index, _| results[index].as_ref().err()).await {
    ///         Err(error) if error.class() != ErrorClass::Transient => Err(error),
    ///         _ => Ok(()), // After a transient error, the library keeps trying to store the checkpoint.
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// This method fails as [`commit`](Self::commit) does.
    ///
    /// # Cancel safety
    ///
    /// This method is as cancel safe as [`commit`](Self::commit). The first poll calls `reason` and rejects the
    /// deliveries that have a reason.
    pub async fn commit_rejecting<R: Display>(
        self,
        mut reason: impl FnMut(usize, &Delivery<T>) -> Option<R>,
    ) -> Result<Commit, KinesisError> {
        let mut done = Vec::with_capacity(self.len());
        for (index, delivery) in self.into_iter().enumerate() {
            match reason(index, &delivery) {
                Some(reason) => delivery.reject(reason),
                None => done.push(delivery),
            }
        }
        commit_all(done).await
    }

    /// Settles all deliveries without waiting for the checkpoint, as [`Delivery::ack`] does.
    pub fn ack(self) {
        ack_all(self.check_before_ack().unwrap_or_default().deliveries);
    }

    /// Nacks all deliveries, as [`Delivery::nack`] does.
    pub fn nack(mut self) {
        report_batch_nack(&mut self.deliveries, &NackReason::Nacked);
        self.into_iter().for_each(Delivery::nack);
    }

    /// Nacks all deliveries with the same reason, as [`Delivery::nack_because`] does. The log shows the whole range of
    /// records, since any of them may be the cause.
    pub fn nack_because(mut self, reason: impl Display) {
        let reason = NackReason::from_message(reason);
        report_batch_nack(&mut self.deliveries, &reason);
        self.into_iter().for_each(|delivery| delivery.nack_because(&reason));
    }

    /// Nacks all deliveries because the sink is unavailable, as [`Delivery::unavailable`] does.
    pub fn unavailable(mut self, reason: impl Display) {
        let reason = NackReason::from_message(reason);
        report_batch_nack(&mut self.deliveries, &reason);
        self.into_iter().for_each(|delivery| delivery.unavailable(&reason));
    }

    /// Postpones all deliveries for `pause`, as [`Delivery::nack_after`] does.
    pub fn nack_after(mut self, pause: Duration) {
        report_batch_nack(&mut self.deliveries, &NackReason::Nacked);
        self.into_iter().for_each(|delivery| delivery.nack_after(pause));
    }

    /// Rejects all deliveries with the same reason and without another attempt, as [`Delivery::reject`] does.
    pub fn reject(self, reason: impl Display) {
        let reason = NackReason::from_message(reason);
        self.into_iter().for_each(|delivery| delivery.reject(&reason));
    }
}

impl<T> IntoIterator for Batch<T> {
    type Item = Delivery<T>;
    type IntoIter = vec::IntoIter<Delivery<T>>;

    fn into_iter(self) -> Self::IntoIter {
        self.mark_read();
        self.deliveries.into_iter()
    }
}

impl<'a, T> IntoIterator for &'a Batch<T> {
    type Item = &'a Delivery<T>;
    type IntoIter = slice::Iter<'a, Delivery<T>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<T> FromIterator<Delivery<T>> for Batch<T> {
    fn from_iter<I: IntoIterator<Item = Delivery<T>>>(deliveries: I) -> Self {
        Self::from_deliveries(deliveries.into_iter().collect())
    }
}

impl<T> Extend<Delivery<T>> for Batch<T> {
    fn extend<I: IntoIterator<Item = Delivery<T>>>(&mut self, deliveries: I) {
        self.deliveries.extend(deliveries);
    }
}

impl<T> Default for Batch<T> {
    fn default() -> Self {
        Self::from_deliveries(Vec::new())
    }
}

impl<T: fmt::Debug> fmt::Debug for Batch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.deliveries).finish()
    }
}
