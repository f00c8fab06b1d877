//! Which batch a record goes into, and when a batch is done. Bookkeeping only: it reads the clock and waits for
//! nothing.
//!
//! **Batches by shard are filled in parallel,** each with a deadline. Closing a batch whenever the shard changes would
//! make one batch of each small page of many quiet shards. Batches go out in the order of their first records, so a
//! busy shard keeps no quiet one waiting.
//!
//! **A batch grows until it is taken,** also past its deadline. A full one applies backpressure to its shard, so that
//! the next records stay in their pages (B1).

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::{
    batch::Batch,
    measure::{KeyHash, Measure},
};
use crate::{
    budget::CountedBytes,
    delivery::Delivery,
    state::{pending_work::PendingWork, shard::Backpressure},
};

/// A batch that may wait longer than this goes out early if a shard waits for its records. Shorter waits are not worth
/// the look.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// Whether a batch may hold records of several shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grouping {
    Mixed,
    /// Records of one shard and one generation of it, so all under one lease.
    ByShard,
}

/// A batch that nobody has taken. It holds at least one record.
#[derive(Debug)]
struct WaitingBatch<T> {
    since: Instant,
    batch: Batch<T>,
    key: Option<KeyHash>,
    weight: usize,
    /// One for each run of records of a shard.
    bytes: Vec<CountedBytes>,
    /// Some once it takes no more records.
    closed: Option<Backpressure>,
    /// A stream that ends by itself waits until its last records are in a batch that was yielded.
    work: Option<PendingWork>,
}

impl<T> WaitingBatch<T> {
    fn first(&self) -> &Delivery<T> {
        &self.batch.deliveries[0]
    }

    fn push(&mut self, delivery: Delivery<T>) {
        match self.batch.deliveries.last().zip(self.bytes.last_mut()) {
            Some((last, bytes)) if last.shares_shard(&delivery) => bytes.add(delivery.bytes()),
            _ => self.bytes.push(delivery.shard_state().returned_bytes.count_bytes(delivery.bytes())),
        }
        self.batch.deliveries.push(delivery);
    }

    fn close(&mut self) {
        self.closed = Some(Backpressure::on(self.first().shard_state()));
    }

    fn is_due(&self, max_wait: Duration, now: Instant) -> bool {
        self.closed.is_some() || now - self.since >= max_wait
    }

    /// Whether a bound, a hand-over, the end of a shard or the end of the stream waits for its records.
    fn is_awaited(&self, max_wait: Duration) -> bool {
        let mut shards = self.batch.deliveries.chunk_by(Delivery::shares_shard);
        self.bytes.iter().any(CountedBytes::is_full)
            || self.work.as_ref().is_some_and(PendingWork::delays_the_end)
            || max_wait > LONG_WAIT && shards.any(|run| run.first().is_some_and(Delivery::is_awaited))
    }
}

/// What the source of the records does, which decides whether an unfinished batch goes out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Supply {
    /// It may have more records ready.
    Flowing,
    /// It has no record now.
    Idle,
    /// It has ended, or waits for verdicts.
    Stopped,
}

/// The batches that are being filled, or wait to be taken.
#[derive(Debug)]
pub(super) struct BatchBuilder<T> {
    pub(super) size: usize,
    pub(super) max_wait: Duration,
    pub(super) grouping: Grouping,
    /// The most weight of a batch.
    pub(super) weights: Option<(usize, Measure<T, usize>)>,
    /// The most open batches.
    pub(super) keys: Option<(usize, Measure<T, KeyHash>)>,
    /// In the order of their first records, so also in the order in which they are due.
    waiting: VecDeque<WaitingBatch<T>>,
    /// The index of the batch that got the last record.
    last: usize,
}

impl<T> BatchBuilder<T> {
    pub(super) fn new(size: usize, max_wait: Duration, grouping: Grouping) -> Self {
        Self { size, max_wait, grouping, weights: None, keys: None, waiting: VecDeque::new(), last: 0 }
    }

    /// Adds a record. True if that closes a batch.
    pub(super) fn add(&mut self, mut delivery: Delivery<T>) -> bool {
        let (most, weight) =
            self.weights.as_ref().map_or((usize::MAX, 0), |(most, weigh)| (*most, weigh.of(&delivery)));
        let key = self.keys.as_ref().map(|(_, key)| key.of(&delivery)).inspect(|_| delivery.regroup());
        let fits = |waiting: &WaitingBatch<T>| {
            weight <= most.saturating_sub(waiting.weight)
                && (self.grouping == Grouping::Mixed || waiting.first().shares_generation(&delivery))
        };
        let displaced = match self.place(&delivery, key) {
            Some(at) if fits(&self.waiting[at]) => {
                self.last = at;
                None
            }
            place => {
                let displaced = place.or_else(|| self.oldest_at_the_bound()).inspect(|at| self.waiting[*at].close());
                let (since, work, batch) = (Instant::now(), delivery.begin_work(), Batch::default());
                self.last = self.waiting.len();
                self.waiting.push_back(WaitingBatch {
                    since,
                    batch,
                    key,
                    weight: 0,
                    bytes: Vec::new(),
                    closed: None,
                    work,
                });
                displaced
            }
        };
        let waiting = &mut self.waiting[self.last];
        waiting.push(delivery);
        waiting.weight += weight;
        if waiting.batch.len() >= self.size || waiting.weight >= most {
            waiting.close();
        }
        displaced.is_some() || waiting.closed.is_some()
    }

    /// Whether adding a record runs code of the user, which may take any time.
    pub(super) fn calls_the_user(&self) -> bool {
        self.weights.is_some() || self.keys.is_some()
    }

    /// The oldest open batch, if there is no room for another one.
    fn oldest_at_the_bound(&self) -> Option<usize> {
        let (most, _) = self.keys.as_ref()?;
        let mut open = self.waiting.iter().enumerate().filter(|(_, waiting)| waiting.closed.is_none());
        let (at, oldest) = open.next().filter(|_| 1 + open.count() >= *most)?;
        oldest.first().shard_state().context.warn_of_many_groups(*most);
        Some(at)
    }

    /// Whether a closed batch can be taken. `is_free` gets the first record of a batch.
    pub(super) fn has_closed(&self, is_free: impl Fn(&Delivery<T>) -> bool) -> bool {
        self.waiting.iter().any(|waiting| waiting.closed.is_some() && is_free(waiting.first()))
    }

    /// The first free batch that is to go out now.
    pub(super) fn take(&mut self, supply: Supply, is_free: impl Fn(&Delivery<T>) -> bool) -> Option<Batch<T>> {
        let now = Instant::now();
        let goes = |waiting: &WaitingBatch<T>| match supply {
            Supply::Flowing => waiting.is_due(self.max_wait, now),
            Supply::Idle => waiting.is_due(self.max_wait, now) || waiting.is_awaited(self.max_wait),
            Supply::Stopped => true,
        };
        let at = self.waiting.iter().position(|waiting| is_free(waiting.first()) && goes(waiting))?;
        self.waiting.remove(at).map(|waiting| waiting.batch)
    }

    /// When the first free batch is due. None if there is none, or if it waits without a limit.
    pub(super) fn due(&self, is_free: impl Fn(&Delivery<T>) -> bool) -> Option<Instant> {
        self.waiting.iter().find(|waiting| is_free(waiting.first()))?.since.checked_add(self.max_wait)
    }

    /// How many batches it holds.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Gives back the batches whose first record `which` chooses: no handler has seen them.
    pub(super) fn give_back(&mut self, which: impl Fn(&Delivery<T>) -> bool) {
        self.waiting.retain_mut(|waiting| {
            if which(waiting.first()) {
                waiting.batch.deliveries.drain(..).for_each(Delivery::put_back);
            }
            !waiting.batch.is_empty()
        });
    }

    /// The index of the batch for this record. Records come in runs of one shard, so it tries the last one first.
    fn place(&self, delivery: &Delivery<T>, key: Option<KeyHash>) -> Option<usize> {
        let takes = |waiting: &WaitingBatch<T>| {
            waiting.closed.is_none()
                && waiting.key == key
                && (self.grouping == Grouping::Mixed || waiting.first().shares_shard(delivery))
        };
        let last = Some(self.last).filter(|last| self.waiting.get(*last).is_some_and(takes));
        last.or_else(|| self.waiting.iter().position(takes))
    }
}
