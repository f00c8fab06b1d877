//! Reports the outcome of a record to `buffer_by_key` after the record was moved into the user's future.
//!
//! **Why the notifier travels with the record.** `buffer_by_key` needs the outcome of each such record: settled,
//! nacked, or lost because its generation ended. Querying the shard's state would require a check of every waiting key
//! at every poll. Instead, a [`SettlementNotifier`] on the acker follows the record through `Events` into its next
//! delivery, or through the dead-letter queue, and notifies only the affected key queue. A delivery without a notifier
//! only carries an empty `Option`.
//!
//! **When a generation ends, `Events` and the dead-letter queue drop that shard's nacked records,** so that no key
//! waits for a redelivery that will never happen.

use std::{
    mem,
    sync::{Arc, Mutex, Weak, atomic::Ordering},
    task::Waker,
};

use futures::task::AtomicWaker;

use crate::{
    engine::state::progress::tracker::RecordId,
    util::{
        atomics::{AtomicBool, AtomicU8},
        mutex::lock,
    },
};

/// Identifies a record among all records that one stream, or several merged streams, hold at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordKey {
    /// The `serial` of the record's `Shard`.
    pub(crate) shard: usize,
    pub(crate) record_id: RecordId,
}

impl RecordKey {
    /// Returns whether this record precedes `other` in the same shard.
    pub(crate) fn precedes(&self, other: &Self) -> bool {
        self.shard == other.shard && self.record_id < other.record_id
    }

    /// Returns whether both records belong to the same generation of the same shard.
    pub(crate) fn shares_generation(&self, other: &Self) -> bool {
        self.shard == other.shard && self.record_id.generation() == other.record_id.generation()
    }
}

/// The state of a record, as reported to a keyed step.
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
    /// The record is not settled and will not be redelivered, because its generation has ended or is about to end.
    Lost,
}

impl RecordOutcome {
    /// All variants, indexed by their discriminant.
    const ALL: [Self; 5] = [Self::Delivered, Self::Nacked, Self::Redelivered, Self::Settled, Self::Lost];

    /// Returns whether the record was nacked and has no final outcome yet, so that a key queue may be waiting for it.
    fn is_awaited(self) -> bool {
        matches!(self, Self::Nacked | Self::Redelivered)
    }
}

/// Collects, for one keyed step, the nacked records that were later settled or lost without returning to that step.
#[derive(Debug, Default)]
pub(crate) struct OutcomeWatch(Arc<WatchInner>);

/// The state that an [`OutcomeWatch`] shares with the records that it tracks.
#[derive(Debug, Default)]
struct WatchInner {
    /// Whether `ended` has entries. Every poll checks this flag, so it is outside the lock.
    ///
    /// Reading a stale `false` loses no wake-up, provided that the owner registers its waker before it calls `take`:
    /// either the owner sees the flag, or the writer sees the waker.
    has_ended: AtomicBool,
    ended: Mutex<Vec<Arc<TrackedOutcome>>>,
    waker: AtomicWaker,
}

impl OutcomeWatch {
    /// Registers the waker to wake when the next nacked record is settled or lost.
    pub(crate) fn register(&self, waker: &Waker) {
        self.0.waker.register(waker);
    }

    /// Takes the nacked records that were settled or lost since the last call.
    #[inline]
    pub(crate) fn take(&self) -> Vec<Arc<TrackedOutcome>> {
        // Load the flag first, because this runs at every poll and a load is cheaper than a swap.
        if !self.0.has_ended.load(Ordering::Acquire) || !self.0.has_ended.swap(false, Ordering::AcqRel) {
            return Vec::new();
        }
        mem::take(&mut *lock(&self.0.ended))
    }
}

/// The outcome of one record, as tracked by one [`OutcomeWatch`].
#[derive(Debug)]
pub(crate) struct TrackedOutcome {
    /// Weak to avoid a reference cycle: the watch holds the ended entries until its owner takes them.
    watch: Weak<WatchInner>,
    /// The id of the record's key queue.
    pub(crate) queue_id: u64,
    pub(crate) record_key: RecordKey,
    /// Orders the parts of a split record. 0 for a whole record.
    pub(crate) part: u64,
    outcome: AtomicU8,
    /// The entry with which another watch tracks the same record.
    next_entry: Option<Arc<Self>>,
}

impl TrackedOutcome {
    pub(crate) fn outcome(&self) -> RecordOutcome {
        RecordOutcome::ALL[usize::from(self.outcome.load(Ordering::Acquire))]
    }

    /// Stores the outcome. If a key queue may have been waiting for the record, and the record is now settled or lost,
    /// also queues this entry in the watch and wakes the watch's owner.
    ///
    /// The separate load and store cannot race: a record has one holder at a time, so only one thread changes its
    /// outcome.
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

/// Reports the outcome of one record to the keyed steps that track it. Dropping the notifier before the record is
/// settled marks the record as lost.
#[derive(Debug)]
pub(crate) struct SettlementNotifier(Arc<TrackedOutcome>, Option<Box<PartNotifiers>>);

/// The notifiers of a record's failed parts. After the failure, they report the outcome of the whole record.
#[derive(Debug, Default)]
struct PartNotifiers(Vec<SettlementNotifier>);

impl SettlementNotifier {
    /// Registers a record with the `watch` of a keyed step, so that the step learns the record's outcome after passing
    /// it to the user's code. Returns the entry with which `watch` tracks the record, in the state `Delivered`.
    ///
    /// If `settlement` has no entry for `watch` yet, a new entry is added in front of the entries of other watches. The
    /// notifier is created if `settlement` is `None`.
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
            // The redelivery has reached the step, so its key queue can stop waiting for it.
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

    /// Attaches the notifiers of failed `parts` to the notifier of the `whole` record, so that they report its outcome.
    ///
    /// Also removes previously adopted notifiers whose entries no step references any more.
    pub(crate) fn adopt_parts(whole: &mut Option<Self>, mut parts: Vec<Self>) {
        *whole = whole.take().or_else(|| parts.pop());
        let Some(whole) = whole.as_mut().filter(|_| !parts.is_empty()) else { return };
        let adopted = &mut whole.1.get_or_insert_default().0;
        for unused in adopted.extract_if(.., |part| part.entries().all(|entry| Arc::strong_count(entry) == 1)) {
            unused.0.outcome.store(RecordOutcome::Settled as u8, Ordering::Release);
        }
        adopted.append(&mut parts);
    }

    /// Reports that the record was nacked.
    pub(crate) fn mark_nacked(&self) {
        self.set(RecordOutcome::Nacked);
    }

    /// Reports that the record was redelivered.
    pub(crate) fn mark_redelivered(&self) {
        self.set(RecordOutcome::Redelivered);
    }

    /// Reports that the record is settled.
    pub(crate) fn mark_settled(self) {
        self.set(RecordOutcome::Settled);
    }

    /// Iterates over the record's entries, one for each watch.
    fn entries(&self) -> impl Iterator<Item = &Arc<TrackedOutcome>> {
        std::iter::successors(Some(&self.0), |entry| entry.next_entry.as_ref())
    }

    /// Stores `outcome` in the record's entries and in the entries of all adopted parts.
    fn set(&self, outcome: RecordOutcome) {
        self.entries().for_each(|entry| entry.set(outcome));
        self.1.iter().flat_map(|parts| &parts.0).for_each(|part| part.set(outcome));
    }
}

impl Drop for SettlementNotifier {
    /// Reports an unsettled record as lost, so that no keyed step keeps waiting for its redelivery.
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
