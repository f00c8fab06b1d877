//! How `buffer_by_key` learns the outcome of a record after the record went into the user's future.
//!
//! **Why the settlement travels with the duty to settle.** `buffer_by_key` has to learn what became of a record after
//! the record went into the user's future: settled, nacked, or lost when its generation ended. Asking the shard's
//! state would mean a check of every waiting key at every poll. Instead a settlement on the acker travels through the
//! events into the next delivery, or through the dead-letter queue to the end, and notifies only the key queue that it
//! concerns. A delivery without a settlement pays one empty pointer.
//!
//! **When a generation ends, the events and the dead-letter queue drop the nacked records of that shard,** so that no
//! key waits for a redelivery that will not happen.

use std::{
    mem,
    sync::{Arc, Mutex, Weak, atomic::Ordering},
    task::Waker,
};

use futures::task::AtomicWaker;

use crate::{
    state::progress::tracker::RecordId,
    util::{
        atomics::{AtomicBool, AtomicU8},
        mutex::lock,
    },
};

/// Identifies a record among all records that one stream, or several merged streams, hold at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordKey {
    /// The serial number of the shard's state.
    pub(crate) shard: usize,
    pub(crate) record_id: RecordId,
}

impl RecordKey {
    /// Whether this record precedes the other record in the same shard.
    pub(crate) fn precedes(&self, other: &Self) -> bool {
        self.shard == other.shard && self.record_id < other.record_id
    }

    /// Whether both records belong to the same generation of the same shard.
    pub(crate) fn shares_generation(&self, other: &Self) -> bool {
        self.shard == other.shard && self.record_id.generation() == other.record_id.generation()
    }
}

/// What has happened to a record so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RecordOutcome {
    /// Delivered, and not settled.
    Delivered,
    /// Nacked, and waiting for a redelivery.
    Nacked,
    /// Redelivered, and not settled.
    Redelivered,
    Settled,
    /// The record is neither settled nor to be redelivered: its generation is over, or about to be.
    Lost,
}

impl RecordOutcome {
    const ALL: [Self; 5] = [Self::Delivered, Self::Nacked, Self::Redelivered, Self::Settled, Self::Lost];

    /// Whether the record was nacked earlier, so that a key queue may be waiting for it.
    fn is_awaited(self) -> bool {
        matches!(self, Self::Nacked | Self::Redelivered)
    }
}

/// Collects the records that were nacked and then reached their end unseen by the watch's owner.
#[derive(Debug, Default)]
pub(crate) struct OutcomeWatch(Arc<WatchInner>);

#[derive(Debug, Default)]
struct WatchInner {
    /// Whether `ended` has entries. Every poll checks this flag, so it is outside the lock.
    ///
    /// A stale `false` loses no wake-up, provided that the owner registers its waker before it calls `take`: either the
    /// owner then sees the flag, or the writer sees the waker.
    has_ended: AtomicBool,
    ended: Mutex<Vec<Arc<TrackedOutcome>>>,
    waker: AtomicWaker,
}

impl OutcomeWatch {
    /// Sets the waker for the next ended record.
    pub(crate) fn register(&self, waker: &Waker) {
        self.0.waker.register(waker);
    }

    /// Takes the records that were nacked and have reached their end since the last call.
    #[inline]
    pub(crate) fn take(&self) -> Vec<Arc<TrackedOutcome>> {
        // Each poll asks, and a load costs less than a swap.
        if !self.0.has_ended.load(Ordering::Acquire) || !self.0.has_ended.swap(false, Ordering::AcqRel) {
            return Vec::new();
        }
        mem::take(&mut *lock(&self.0.ended))
    }
}

/// The outcome of one record, as one watch tracks it.
#[derive(Debug)]
pub(crate) struct TrackedOutcome {
    /// Weak, because the watch holds the records that have ended until its owner takes them.
    watch: Weak<WatchInner>,
    /// The key queue of the record.
    pub(crate) queue_id: u64,
    pub(crate) record_key: RecordKey,
    /// Orders the parts of a record. 0 for a whole record.
    pub(crate) part: u64,
    outcome: AtomicU8,
    /// The entry of another watch on the same record.
    next_entry: Option<Arc<Self>>,
}

impl TrackedOutcome {
    pub(crate) fn outcome(&self) -> RecordOutcome {
        RecordOutcome::ALL[usize::from(self.outcome.load(Ordering::Acquire))]
    }

    /// A record is in one place at a time, so one thread at a time changes its outcome.
    fn set(self: &Arc<Self>, outcome: RecordOutcome) {
        let before = self.outcome();
        self.outcome.store(outcome as u8, Ordering::Release);
        if before.is_awaited()
            && !outcome.is_awaited()
            && let Some(watch) = self.watch.upgrade()
        {
            lock(&watch.ended).push(Arc::clone(self));
            watch.has_ended.store(true, Ordering::Release);
            watch.waker.wake();
        }
    }
}

/// Tells a keyed step the outcome of one record. Dropping a settlement means that its record is lost.
#[derive(Debug)]
pub(crate) struct SettlementNotifier(Arc<TrackedOutcome>, Option<Box<PartNotifiers>>);

/// The settlements of parts that failed. From then on they follow the whole record.
#[derive(Debug, Default)]
struct PartNotifiers(Vec<SettlementNotifier>);

impl SettlementNotifier {
    /// Attaches an entry for this watch, above the entries of other watches, unless this watch has one already.
    pub(crate) fn attach(
        settlement: &mut Option<Self>,
        watch: &OutcomeWatch,
        queue_id: u64,
        record_key: RecordKey,
        part: u64,
    ) -> Arc<TrackedOutcome> {
        let attached =
            settlement.iter().flat_map(Self::entries).find(|entry| entry.watch.as_ptr() == Arc::as_ptr(&watch.0));
        if let Some(entry) = attached {
            // The record's redelivery is here, so nothing waits for it any more.
            entry.outcome.store(RecordOutcome::Delivered as u8, Ordering::Release);
            return Arc::clone(entry);
        }
        let next_entry = settlement.as_ref().map(|settlement| Arc::clone(&settlement.0));
        let outcome = AtomicU8::new(RecordOutcome::Delivered as u8);
        let entry = Arc::new(TrackedOutcome {
            watch: Arc::downgrade(&watch.0),
            queue_id,
            record_key,
            part,
            outcome,
            next_entry,
        });
        match settlement {
            Some(settlement) => settlement.0 = Arc::clone(&entry),
            None => *settlement = Some(Self(Arc::clone(&entry), None)),
        }
        entry
    }

    /// Adds the settlements of failed parts to that of their record, and forgets earlier ones for which nobody waits.
    pub(crate) fn adopt_parts(whole: &mut Option<Self>, mut parts: Vec<Self>) {
        *whole = whole.take().or_else(|| parts.pop());
        let Some(whole) = whole.as_mut().filter(|_| !parts.is_empty()) else { return };
        let adopted = &mut whole.1.get_or_insert_default().0;
        for unused in adopted.extract_if(.., |part| part.entries().all(|entry| Arc::strong_count(entry) == 1)) {
            unused.0.outcome.store(RecordOutcome::Settled as u8, Ordering::Release);
        }
        adopted.append(&mut parts);
    }

    /// The record is nacked.
    pub(crate) fn mark_nacked(&self) {
        self.set(RecordOutcome::Nacked);
    }

    /// The record is redelivered.
    pub(crate) fn mark_redelivered(&self) {
        self.set(RecordOutcome::Redelivered);
    }

    /// The record is settled.
    pub(crate) fn mark_settled(self) {
        self.set(RecordOutcome::Settled);
    }

    fn entries(&self) -> impl Iterator<Item = &Arc<TrackedOutcome>> {
        std::iter::successors(Some(&self.0), |entry| entry.next_entry.as_ref())
    }

    fn set(&self, outcome: RecordOutcome) {
        self.entries().for_each(|entry| entry.set(outcome));
        self.1.iter().flat_map(|parts| &parts.0).for_each(|part| part.set(outcome));
    }
}

impl Drop for SettlementNotifier {
    fn drop(&mut self) {
        if self.0.outcome() != RecordOutcome::Settled {
            self.set(RecordOutcome::Lost);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_key(offset: u64) -> RecordKey {
        RecordKey { shard: 1, record_id: RecordId::new(1, offset) }
    }

    fn ended(watch: &OutcomeWatch) -> Vec<(u64, RecordOutcome)> {
        watch.take().iter().map(|entry| (entry.queue_id, entry.outcome())).collect()
    }

    // A7
    #[test]
    fn a_watch_learns_the_end_of_a_record_that_was_ever_given_back() {
        let watch = OutcomeWatch::default();
        let attached = |queue| {
            let mut settlement = None;
            SettlementNotifier::attach(&mut settlement, &watch, queue, record_key(queue), 0);
            settlement.unwrap()
        };
        attached(0).mark_settled();
        drop(attached(1));
        assert_eq!(ended(&watch), []);
        for (queue, settles) in [(2, true), (3, false)] {
            let settlement = attached(queue);
            settlement.mark_nacked();
            settlement.mark_redelivered();
            settlement.mark_nacked();
            settlement.mark_redelivered();
            assert_eq!(ended(&watch), []);
            if settles {
                settlement.mark_settled();
            } else {
                drop(settlement);
            }
            assert_eq!(ended(&watch), [(queue, if settles { RecordOutcome::Settled } else { RecordOutcome::Lost })]);
        }
        let lost = attached(4);
        lost.mark_nacked();
        drop(lost);
        assert_eq!(ended(&watch), [(4, RecordOutcome::Lost)]);
    }

    // A7
    #[test]
    fn several_watches_track_one_record_with_one_entry_each() {
        let (one, other) = (OutcomeWatch::default(), OutcomeWatch::default());
        let mut settlement = None;
        let first = SettlementNotifier::attach(&mut settlement, &one, 1, record_key(0), 0);
        let second = SettlementNotifier::attach(&mut settlement, &other, 2, record_key(0), 0);
        for (watch, entry) in [(&one, &first), (&other, &second)] {
            assert!(Arc::ptr_eq(
                entry,
                &SettlementNotifier::attach(&mut settlement, watch, entry.queue_id, record_key(0), 0)
            ));
        }
        let settlement = settlement.unwrap();
        settlement.mark_nacked();
        assert_eq!((first.outcome(), second.outcome()), (RecordOutcome::Nacked, RecordOutcome::Nacked));
        settlement.mark_settled();
        assert_eq!(
            (ended(&one), ended(&other)),
            (vec![(1, RecordOutcome::Settled)], vec![(2, RecordOutcome::Settled)])
        );
    }

    #[test]
    fn a_watch_that_is_dropped_frees_the_records_that_it_has_not_taken() {
        let (watch, mut settlement) = (OutcomeWatch::default(), None);
        let entry = Arc::downgrade(&SettlementNotifier::attach(&mut settlement, &watch, 1, record_key(0), 0));
        let settlement = settlement.unwrap();
        settlement.mark_nacked();
        settlement.mark_settled();
        assert!(entry.upgrade().is_some());
        drop(watch);
        assert!(entry.upgrade().is_none());
    }
}
