//! What the subscriptions of one instance share that have the same consumer and lease store (E7).
//!
//! **A shared read is as fresh as a separate one.** Subscriptions that ask at about the same time get their rows from
//! one call, which begins after all of them have asked. It is consistent if one of them needs that. Nothing is cached,
//! so no lease can look older than it is.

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
    util::mutex::lock,
};

/// What an instance holds or has asked for.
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

/// The share of each instance.
pub(crate) type LeaseShares = BTreeMap<Arc<str>, LeaseShare>;

/// A subscription that waits for its rows.
#[derive(Debug)]
struct WaitingRead {
    stream: Arc<str>,
    consistency: Consistency,
    /// Gets none if the store reads one stream at a time.
    rows: oneshot::Sender<Option<Result<Leases, StoreError>>>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct SiblingSubscriptions {
    pub(crate) endpoints: Arc<Endpoints>,
    started_at: Instant,
    /// The subscriptions that wait for the read that is about to begin. None if there is no such read.
    pending_batch: Mutex<Option<Vec<WaitingRead>>>,
    shares: Mutex<SharesByStream>,
}

#[derive(Debug, Default)]
struct SharesByStream {
    streams: BTreeMap<Arc<str>, LeaseShares>,
    total: LeaseShares,
}

/// Ends the gathering of a read, also if its leader is dropped. Its waiters then ask again.
struct ReadBatchGuard<'a>(&'a Mutex<Option<Vec<WaitingRead>>>);

impl Drop for ReadBatchGuard<'_> {
    fn drop(&mut self) {
        *lock(self.0) = None;
    }
}

impl Default for SiblingSubscriptions {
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
    /// The time from which all count their intervals, so that they ask for their rows together. None while there is
    /// only one.
    pub(crate) fn interval_origin(&self) -> Option<Instant> {
        (lock(&self.shares).streams.len() > 1).then_some(self.started_at)
    }

    /// Runs a step of one stream, which sees the shares of all others and returns its own. None removes the stream.
    /// Steps take turns, so that two streams do not ask for leases to make up the same difference.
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

    /// The rows of a stream, read together with those of the siblings that ask within `window`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: if this future made the call, the others make a new one.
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

    async fn run_batched_read(&self, store: &dyn LeaseStore, consumer: &str, window: Duration) {
        let guard = ReadBatchGuard(&self.pending_batch);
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
            // The send fails only if that subscription no longer waits.
            let _ = waiter.rows.send(rows.next());
        }
    }
}
