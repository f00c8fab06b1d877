//! Records that wait in an adapter, and what holding them means for their subscription.

use std::{
    mem,
    sync::{Arc, atomic::Ordering},
};

use crate::{
    budget::{ShardWaitingBytes, WaitingBytesGuard},
    delivery::{acker::Acker, record::Delivery, shard_handle::ShardHandle, step::hold_back::StoppedShards},
    state::{context::SubscriptionContext, shard::Shard},
};

/// A batch or parts that no handler has seen. Dropping it nacks them without spending an attempt, whatever `on_drop`
/// says, and then ends its hold.
#[derive(Debug, Default)]
pub(crate) struct Buffered<C: Default + IntoIterator<Item: Into<Acker>>> {
    pub(crate) records: C,
    pub(crate) hold: FlowControlHold,
}

impl<C: Default + IntoIterator<Item: Into<Acker>>> Buffered<C> {
    /// Holds records without counting their bytes. That suits the rest of a record or a batch on which work has begun.
    #[inline]
    pub(crate) fn new(records: C) -> Self {
        Self { records, hold: FlowControlHold::default() }
    }

    /// Takes the records out. The hold lasts until this is dropped.
    #[inline]
    pub(crate) fn take(&mut self) -> C {
        mem::take(&mut self.records)
    }
}

impl<T> Buffered<Vec<Delivery<T>>> {
    /// Adds a delivery, which counts against `max_buffered_bytes`.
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

/// Like [`Buffered`], for one delivery. Most records of lagging shards pass through one, so it has no whole [`FlowControlHold`].
#[derive(Debug)]
pub(crate) struct BufferedDelivery<T> {
    /// None once it is taken. The bytes count and the read stays open until this is dropped.
    pub(crate) delivery: Option<Delivery<T>>,
    _bytes: WaitingBytesGuard,
    read: Option<OpenReadGuard>,
}

impl<T> BufferedDelivery<T> {
    /// Counts the delivery against `max_buffered_bytes`.
    #[inline]
    pub(crate) fn new(delivery: Delivery<T>) -> Self {
        let bytes = delivery.handle().state.returned_bytes.track_bytes(delivery.bytes());
        Self { delivery: Some(delivery), _bytes: bytes, read: None }
    }

    /// See [`FlowControlHold::keep_read_open`].
    #[inline]
    pub(crate) fn keep_read_open(&mut self) {
        self.read = self.delivery.as_ref().and_then(|delivery| OpenReadGuard::for_shard(delivery.handle()));
    }
}

impl<T> Drop for BufferedDelivery<T> {
    #[inline]
    fn drop(&mut self) {
        if let Some(delivery) = self.delivery.take() {
            // The value may hold a resource, so it is dropped before the record can be redelivered.
            Acker::from(delivery).nack_unseen();
        }
    }
}

/// What a holder asks of its subscription, until it drops this. A running handler and a fold have one without records.
#[derive(Debug, Default)]
pub(crate) struct FlowControlHold {
    /// The bytes of each run of records of one shard. Most holds have one run, which needs no allocation.
    earlier_runs: Vec<WaitingBytesGuard>,
    last_run: Option<WaitingBytesGuard>,
    backpressure: Option<BackpressureGuard>,
    read: Option<OpenReadGuard>,
}

impl FlowControlHold {
    /// A hold that only [keeps the read open](Self::keep_read_open).
    #[inline]
    pub(crate) fn for_work(shard: &ShardHandle) -> Self {
        let mut hold = Self::default();
        hold.keep_read_open(shard);
        hold
    }

    /// A bounded read does not end meanwhile, since a record may still be nacked (B6).
    #[inline]
    pub(crate) fn keep_read_open(&mut self, shard: &ShardHandle) {
        if let Some(read) = OpenReadGuard::for_shard(shard) {
            self.read = Some(read);
        }
    }

    /// The shard delivers no new records: they stay in their pages. Redeliveries continue. This also works through
    /// other combinators (B1).
    pub(crate) fn apply_backpressure(&mut self, shard: &ShardHandle) {
        self.backpressure.get_or_insert_with(|| BackpressureGuard::new(shard, None));
    }

    /// Applies backpressure that also holds back the parts in an earlier `split_each`. So the holder must be able to
    /// lift it without getting the rest of a record.
    pub(crate) fn stop_shard(&mut self, shard: &ShardHandle, stopped: &StoppedShards) {
        self.backpressure.get_or_insert_with(|| {
            // Only `split_each` needs the list, so other pipelines do not pay for it.
            let is_split = shard.state.context.pipeline.has_split_each.load(Ordering::Relaxed);
            BackpressureGuard::new(shard, is_split.then(|| stopped.clone()))
        });
    }

    pub(crate) fn lift_backpressure(&mut self) {
        self.backpressure = None;
    }

    /// Whether the subscription waits for this hold to end: a shard is at `max_buffered_bytes`, or a bounded read has
    /// nothing left to yield.
    pub(crate) fn blocks_subscription(&self) -> bool {
        self.earlier_runs.iter().chain(&self.last_run).any(WaitingBytesGuard::is_shard_full)
            || self.read.as_ref().is_some_and(|read| read.0.has_yielded_all())
    }

    #[inline]
    fn count_bytes<T>(&mut self, delivery: &Delivery<T>) {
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

/// The part of a [`FlowControlHold`] that keeps a bounded read open.
#[derive(Debug)]
pub(crate) struct OpenReadGuard(Arc<SubscriptionContext>);

impl OpenReadGuard {
    /// None unless the read is bounded.
    #[inline]
    pub(crate) fn for_shard(shard: &ShardHandle) -> Option<Self> {
        Self::for_subscription(&shard.state.context)
    }

    #[inline]
    pub(super) fn for_subscription(context: &Arc<SubscriptionContext>) -> Option<Self> {
        context.settings.stop_at.as_ref()?;
        context.pipeline.pending_work.fetch_add(1, Ordering::Relaxed);
        Some(Self(Arc::clone(context)))
    }
}

impl Drop for OpenReadGuard {
    fn drop(&mut self) {
        if self.0.pipeline.pending_work.fetch_sub(1, Ordering::Release) == 1 {
            self.0.events.wake();
        }
    }
}
