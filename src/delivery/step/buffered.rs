//! Containers for records that wait in an adapter, and the flow control that they apply to their subscription.

use std::{
    mem,
    sync::{Arc, atomic::Ordering},
};

use crate::{
    delivery::{
        acker::Acker, open_read::OpenReadGuard, record::Delivery, shard_handle::ShardHandle,
        step::hold_back::StoppedShards,
    },
    engine::{
        budget::{ShardWaitingBytes, WaitingBytesGuard},
        state::shard::Shard,
    },
};

/// A batch, or a group of parts, that no handler has seen.
///
/// Dropping it nacks the records without using an attempt, and then releases its `hold`.
#[derive(Debug, Default)]
pub(crate) struct Buffered<C: Default + IntoIterator<Item: Into<Acker>>> {
    pub(crate) records: C,
    pub(crate) hold: FlowControlHold,
}

impl<C: Default + IntoIterator<Item: Into<Acker>>> Buffered<C> {
    /// Wraps `records` without counting their bytes. Use this for the remainder of a record or batch on which work has
    /// already started.
    #[inline]
    pub(crate) fn new(records: C) -> Self {
        Self { records, hold: FlowControlHold::default() }
    }

    /// Takes the records out. The `hold` stays in effect until `self` is dropped.
    #[inline]
    pub(crate) fn take(&mut self) -> C {
        mem::take(&mut self.records)
    }
}

impl<T> Buffered<Vec<Delivery<T>>> {
    /// Adds a delivery, and counts its bytes towards `max_buffered_bytes`.
    #[inline]
    pub(crate) fn push(&mut self, delivery: Delivery<T>) {
        self.hold.count_bytes(&delivery);
        self.records.push(delivery);
    }
}

impl<C: Default + IntoIterator<Item: Into<Acker>>> Drop for Buffered<C> {
    fn drop(&mut self) {
        for record in self.take() {
            record.into().nack_unseen();
        }
    }
}

/// Like [`Buffered`], but for a single delivery. Most records of lagging shards pass through this type, so it avoids
/// the cost of a full [`FlowControlHold`].
#[derive(Debug)]
pub(crate) struct BufferedDelivery<T> {
    /// The delivery, or `None` once it has been taken. Its bytes are counted, and a bounded read stays open, until the
    /// `BufferedDelivery` is dropped.
    pub(crate) delivery: Option<Delivery<T>>,
    _bytes: WaitingBytesGuard,
    read: Option<OpenReadGuard>,
}

impl<T> BufferedDelivery<T> {
    /// Wraps the delivery, and counts its bytes towards `max_buffered_bytes`.
    #[inline]
    pub(crate) fn new(delivery: Delivery<T>) -> Self {
        let bytes = delivery.handle().state.returned_bytes.track_bytes(delivery.bytes());
        Self { delivery: Some(delivery), _bytes: bytes, read: None }
    }

    /// Keeps a bounded read open until `self` is dropped. See [`FlowControlHold::keep_read_open`].
    #[inline]
    pub(crate) fn keep_read_open(&mut self) {
        self.read = self.delivery.as_ref().and_then(|delivery| OpenReadGuard::for_shard(delivery.handle()));
    }
}

impl<T> Drop for BufferedDelivery<T> {
    #[inline]
    fn drop(&mut self) {
        if let Some(delivery) = self.delivery.take() {
            // The payload may hold a resource, so drop it before the record can be redelivered.
            Acker::from(delivery).nack_unseen();
        }
    }
}

/// A guard for the flow control that a step applies to its subscription: counted bytes, backpressure, and keeping a
/// bounded read open.
///
/// Dropping the guard releases all three. A running handler and a fold use a hold without buffering any records.
#[derive(Debug, Default)]
pub(crate) struct FlowControlHold {
    /// The byte counts of all runs before `last_run`, where a run is consecutive records from one shard. Most holds
    /// have a single run, which needs no allocation.
    earlier_runs: Vec<WaitingBytesGuard>,
    last_run: Option<WaitingBytesGuard>,
    backpressure: Option<BackpressureGuard>,
    read: Option<OpenReadGuard>,
}

impl FlowControlHold {
    /// Creates a `FlowControlHold` that only [keeps a bounded read open](Self::keep_read_open), for work that may still
    /// nack a record.
    #[inline]
    pub(crate) fn for_work(shard: &ShardHandle) -> Self {
        let mut hold = Self::default();
        hold.keep_read_open(shard);
        hold
    }

    /// Keeps a bounded read from ending while this hold exists, because a record may still be nacked (B6).
    #[inline]
    pub(crate) fn keep_read_open(&mut self, shard: &ShardHandle) {
        if let Some(read) = OpenReadGuard::for_shard(shard) {
            self.read = Some(read);
        }
    }

    /// Stops the shard from delivering new records, which stay in their pages. Redeliveries continue. This works even
    /// if other combinators lie between the step and the subscription (B1).
    pub(crate) fn apply_backpressure(&mut self, shard: &ShardHandle) {
        self.backpressure.get_or_insert_with(|| BackpressureGuard::new(shard, None));
    }

    /// Applies backpressure, and adds the shard to `stopped`, so that an upstream `split_each` also holds back the
    /// shard's parts.
    ///
    /// The caller must therefore be able to lift the backpressure without receiving the remaining parts of a record.
    pub(crate) fn stop_shard(&mut self, shard: &ShardHandle, stopped: &StoppedShards) {
        self.backpressure.get_or_insert_with(|| {
            // Only `split_each` needs the list, so other pipelines skip the cost of maintaining it.
            let is_split = shard.state.context.pipeline.has_split_each.load(Ordering::Relaxed);
            BackpressureGuard::new(shard, is_split.then(|| stopped.clone()))
        });
    }

    pub(crate) fn lift_backpressure(&mut self) {
        self.backpressure = None;
    }

    /// Returns `true` if the subscription is waiting for this hold to be released, because a shard has reached
    /// `max_buffered_bytes` or a bounded read has nothing left to yield. A batch that is being filled then closes
    /// early, because waiting would not bring more records.
    pub(crate) fn blocks_subscription(&self) -> bool {
        self.earlier_runs.iter().chain(&self.last_run).any(WaitingBytesGuard::is_shard_full)
            || self.read.as_ref().is_some_and(OpenReadGuard::has_yielded_all)
    }

    /// Counts the delivery's size towards its shard's waiting bytes. Consecutive deliveries from one shard share a
    /// guard.
    #[inline]
    pub(crate) fn count_bytes<T>(&mut self, delivery: &Delivery<T>) {
        let (shard, bytes) = (&delivery.handle().state.returned_bytes, delivery.bytes());
        match &mut self.last_run {
            Some(run) if run.belongs_to(shard) => run.add(bytes),
            _ => self.start_run(shard, bytes),
        }
    }

    fn start_run(&mut self, shard: &ShardWaitingBytes, bytes: usize) {
        if let Some(earlier) = self.last_run.replace(shard.track_bytes(bytes)) {
            self.earlier_runs.push(earlier);
        }
    }
}

/// Keeps a shard from delivering new records. Dropping the shard's last guard wakes the shard.
#[derive(Debug)]
struct BackpressureGuard {
    shard: Arc<Shard>,
    listed_in: Option<StoppedShards>,
}

impl BackpressureGuard {
    fn new(shard: &ShardHandle, listed_in: Option<StoppedShards>) -> Self {
        shard.state.backpressure.fetch_add(1, Ordering::SeqCst);
        if let Some(stopped) = &listed_in {
            stopped.add(shard.state.serial);
        }
        Self { shard: Arc::clone(&shard.state), listed_in }
    }
}

impl Drop for BackpressureGuard {
    fn drop(&mut self) {
        if let Some(stopped) = &self.listed_in {
            stopped.remove(self.shard.serial);
        }
        if self.shard.backpressure.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.shard.wake();
        }
    }
}
