//! State shared by *sibling* subscriptions: subscriptions of one instance that have the same consumer and lease store
//! (E7).
//!
//! **A batched read is as fresh as a separate read.** Subscriptions that request their rows at about the same time get
//! them from one call, which starts after all the requests. The call is strongly consistent if any request needs that.
//! Nothing is cached, so no lease can look older than it is.

use std::{
    collections::BTreeMap,
    mem,
    ops::{Add, Sub},
    slice,
    sync::{Arc, Mutex},
};

use tokio::{
    sync::oneshot,
    time::{Duration, Instant, sleep},
};

use crate::{
    error::service::StoreError,
    lease::{Consistency, Endpoints, LeaseStore, Leases},
    util::{mutex::lock, on_drop::OnDrop},
};

/// The leases that one instance holds or has requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseShare {
    pub(crate) leases: usize,
    /// The total weight of the leases; 0 in a stream that is not balanced by throughput (E8).
    pub(crate) load: u64,
}

impl Add for LeaseShare {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { leases: self.leases + other.leases, load: self.load + other.load }
    }
}

impl Sub for LeaseShare {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { leases: self.leases - other.leases, load: self.load - other.load }
    }
}

/// The lease share of each instance, by owner id.
pub(crate) type LeaseShares = BTreeMap<Arc<str>, LeaseShare>;

/// A subscription's request for its lease rows, waiting for the next batched read.
#[derive(Debug)]
struct WaitingRead {
    stream: Arc<str>,
    consistency: Consistency,
    /// Receives the rows, or `None` if the store does not support reading several streams in one call.
    rows: oneshot::Sender<Option<Result<Leases, StoreError>>>,
}

/// Batches the lease reads of sibling subscriptions, and totals their lease shares so that the fleet is balanced across
/// streams.
#[derive(Debug)]
pub(crate) struct SiblingSubscriptions {
    pub(crate) endpoints: Arc<Endpoints>,
    started_at: Instant,
    /// The requests collected for the next batched read. `None` if no batch is being collected.
    pending_batch: Mutex<Option<Vec<WaitingRead>>>,
    shares: Mutex<SharesByStream>,
}

/// The lease shares in each stream, and their sum over all streams.
#[derive(Debug, Default)]
struct SharesByStream {
    streams: BTreeMap<Arc<str>, LeaseShares>,
    total: LeaseShares,
}

impl Default for SiblingSubscriptions {
    /// Creates the state that an instance's subscriptions with the same consumer and lease store share, with no pending
    /// lease read and no lease shares.
    fn default() -> Self {
        Self {
            endpoints: Arc::default(),
            started_at: Instant::now(),
            pending_batch: Mutex::default(),
            shares: Mutex::default(),
        }
    }
}

impl SiblingSubscriptions {
    /// Returns the instant from which all siblings count their intervals, so that they request their rows at the same
    /// time. Returns `None` while there is at most one stream.
    pub(crate) fn interval_origin(&self) -> Option<Instant> {
        (lock(&self.shares).streams.len() > 1).then_some(self.started_at)
    }

    /// Runs `step` with the total shares of all other streams, and stores its result as the shares of `stream`. A
    /// result of `None` removes the stream. The shares are the leases that each instance holds or has requested. The
    /// coordinator runs its planner in `step`, so that the fleet is balanced across streams.
    ///
    /// `step` runs under a lock, so that two streams do not both request leases to correct the same imbalance.
    pub(crate) fn with_shares(&self, stream: &Arc<str>, step: impl FnOnce(&LeaseShares) -> Option<LeaseShares>) {
        let SharesByStream { streams, total } = &mut *lock(&self.shares);
        for (owner, share) in streams.remove(stream).into_iter().flatten() {
            total.entry(owner).and_modify(|total| *total = *total - share);
        }
        total.retain(|_, total| total.leases > 0);
        if let Some(shares) = step(total) {
            for (owner, share) in &shares {
                let total = total.entry(Arc::clone(owner)).or_default();
                *total = *total + *share;
            }
            streams.insert(Arc::clone(stream), shares);
        }
    }

    /// Reads the lease rows of `stream`, in one call with the siblings that request their rows within `window`.
    /// Siblings are this instance's subscriptions with the same consumer and lease store. Without siblings, this reads
    /// from the store directly.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: if this future was leading the batched read, the other waiters start a new read.
    pub(crate) async fn read_leases(
        &self,
        store: &dyn LeaseStore,
        (consumer, stream): (&str, &Arc<str>),
        consistency: Consistency,
        window: Duration,
    ) -> Result<Leases, StoreError> {
        while self.interval_origin().is_some() {
            let (sender, rows) = oneshot::channel();
            let is_leader = {
                let mut batch = lock(&self.pending_batch);
                let is_leader = batch.is_none();
                batch.get_or_insert_default().push(WaitingRead {
                    stream: Arc::clone(stream),
                    consistency,
                    rows: sender,
                });
                is_leader
            };
            if is_leader {
                self.run_batched_read(store, consumer, window).await;
            }
            match rows.await {
                Ok(Some(rows)) => return rows,
                Ok(None) => return store.read_leases(consumer, stream).await,
                Err(_) => {}
            }
        }
        if consistency == Consistency::Eventual
            && let Some(read) = store.read_stale(consumer, slice::from_ref(stream))
            && let Some(rows) = read.await?.pop()
        {
            return rows;
        }
        store.read_leases(consumer, stream).await
    }

    /// Leads one batched read: collects requests for `window`, reads all their streams in one store call, and sends
    /// each waiter its rows.
    ///
    /// The read is eventually consistent only if every waiter allows that. If the store has no such multi-stream call,
    /// each waiter receives `None` and reads its own stream.
    async fn run_batched_read(&self, store: &dyn LeaseStore, consumer: &str, window: Duration) {
        // The batch must also close if the future that leads the read is dropped. The other waiters then retry.
        let guard = OnDrop(|| *lock(&self.pending_batch) = None);
        sleep(window).await;
        let waiters = lock(&self.pending_batch).as_mut().map(mem::take).unwrap_or_default();
        drop(guard);
        let streams: Vec<_> = waiters.iter().map(|waiter| Arc::clone(&waiter.stream)).collect();
        let may_be_stale = waiters.iter().all(|waiter| waiter.consistency == Consistency::Eventual);
        let read =
            if may_be_stale { store.read_stale(consumer, &streams) } else { store.read_streams(consumer, &streams) };
        let rows = match read {
            Some(read) => read.await.unwrap_or_else(|error| vec![Err(error); streams.len()]),
            None => Vec::new(),
        };
        let mut rows = rows.into_iter();
        for waiter in waiters {
            // The send fails only if that subscription has stopped waiting.
            let _ = waiter.rows.send(rows.next());
        }
    }
}
