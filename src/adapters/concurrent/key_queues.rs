//! Tracks which deliveries may run and which must wait, with one queue per key. The logic is pure bookkeeping.
//!
//! A queue is either *busy* with one record, *awaiting the redelivery* of a nacked record, or *ready* for its next
//! record. An idle queue without records is removed, so neither memory nor time depends on the number of distinct keys.
//!
//! **Records that wait behind a redelivery have no separate limit.** A record can be redelivered only if the stream is
//! polled, and the other keys have to make progress meanwhile. `max_in_flight` and `max_buffered_bytes` still bound
//! these records. Records that wait behind running work count towards the [`KeyWaitLimit`], because their number falls
//! without polling the stream.
//!
//! **Queues are always visited oldest first.** The map's order depends on a random hash. It would determine the order
//! of nacks and therefore of redeliveries, which no simulation seed could reproduce.

use std::collections::{HashMap, VecDeque, hash_map::Entry};

use foldhash::fast::RandomState;

use super::key_wait_limit::KeyWaitLimit;
use crate::delivery::step::RecordKey;

/// The key queues of one step. `I` is the type of the queued items.
#[derive(Debug)]
pub(super) struct KeyQueues<I> {
    by_id: HashMap<u64, KeyQueue<I>, RandomState>,
    /// The number of queues created so far, which gives each queue its serial number.
    created: u64,
    /// The IDs of the ready queues, in the order in which they became ready.
    ready: VecDeque<u64>,
    /// The number of queues that wait for a redelivery.
    awaiting_redelivery: usize,
    /// The total number of queued records.
    len: usize,
    /// Counts the queued records that do not wait behind a redelivery.
    pub(super) wait_limit: KeyWaitLimit,
}

/// The state and the waiting records of one key.
#[derive(Debug)]
struct KeyQueue<I> {
    /// Increases in the order in which the queues were created.
    serial: u64,
    state: KeyQueueState,
    records: VecDeque<KeyQueueEntry<I>>,
}

#[derive(Debug)]
struct KeyQueueEntry<I> {
    key: RecordKey,
    item: I,
    /// `false` once the record has waited behind a redelivery.
    counts_toward_limit: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyQueueState {
    /// A record of this key has left the queue, and its work has not ended.
    Busy,
    /// The key is free, so the first queued record may start.
    Ready,
    /// This record was nacked, and the queued records wait behind it.
    AwaitingRedelivery(RecordKey),
}

/// How the work on a record ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyWorkOutcome {
    /// The next record of the queue may start.
    Completed,
    /// The record was nacked and will be redelivered.
    WillRedeliver(RecordKey),
    /// The record was nacked and will not be redelivered in this generation of its shard.
    Lost(RecordKey),
}

impl<I> KeyQueues<I> {
    /// Creates an empty set of key queues. A key's queue is created when its first record arrives.
    pub(super) fn new() -> Self {
        Self {
            by_id: HashMap::default(),
            created: 0,
            ready: VecDeque::new(),
            awaiting_redelivery: 0,
            len: 0,
            wait_limit: KeyWaitLimit::default(),
        }
    }

    /// Adds a record to queue `id`. If the queue is idle or waits for exactly this record, marks the queue as busy and
    /// returns `item`, so that work on it can start. Otherwise queues `item` and returns `None`.
    pub(super) fn acquire_or_enqueue(&mut self, id: u64, record: RecordKey, is_redelivery: bool, item: I) -> Option<I> {
        let queue = self.by_id.entry(id).or_insert_with(|| {
            self.created += 1;
            KeyQueue { serial: self.created, state: KeyQueueState::Ready, records: VecDeque::new() }
        });
        let is_blocked = match queue.state {
            KeyQueueState::Ready if queue.records.is_empty() => {
                queue.state = KeyQueueState::Busy;
                return Some(item);
            }
            KeyQueueState::AwaitingRedelivery(awaited) if awaited == record => {
                queue.state = KeyQueueState::Busy;
                self.awaiting_redelivery -= 1;
                return Some(item);
            }
            KeyQueueState::AwaitingRedelivery(_) => true,
            KeyQueueState::Ready | KeyQueueState::Busy => false,
        };
        queue.insert(KeyQueueEntry { key: record, item, counts_toward_limit: !is_blocked }, is_redelivery);
        self.len += 1;
        if !is_blocked {
            self.wait_limit.add(record.shard);
        }
        None
    }

    /// Removes the next item from the queue that has been ready longest, and marks that queue as busy. Returns the
    /// queue's ID and the item.
    #[inline]
    pub(super) fn pop_ready(&mut self) -> Option<(u64, I)> {
        let id = self.ready.pop_front()?;
        let queue = self.by_id.get_mut(&id)?;
        let KeyQueueEntry { key, item, counts_toward_limit } = queue.records.pop_front()?;
        queue.state = KeyQueueState::Busy;
        self.len -= 1;
        if counts_toward_limit {
            self.wait_limit.remove(key.shard);
        }
        Some((id, item))
    }

    /// Updates busy queue `id` after the work on its record has ended. Returns the items that must not run because they
    /// were queued behind a lost record.
    pub(super) fn on_work_finished(&mut self, id: u64, outcome: KeyWorkOutcome) -> Vec<I> {
        match outcome {
            KeyWorkOutcome::Completed => self.release(id),
            KeyWorkOutcome::WillRedeliver(record) => self.await_redelivery(id, record),
            KeyWorkOutcome::Lost(record) => {
                self.await_redelivery(id, record);
                return self.on_lost(id, record);
            }
        }
        Vec::new()
    }

    /// Handles a record that was settled outside of this step. If queue `id` waits for that record, the queue becomes
    /// ready.
    pub(super) fn on_settled(&mut self, id: u64, record: RecordKey) {
        if self.stop_awaiting(id, record) {
            self.release(id);
        }
    }

    /// Handles a record that will not be redelivered. If queue `id` waits for that record, the queue becomes ready and
    /// keeps only the records of other shards or generations.
    ///
    /// Returns the removed items. No checkpoint can pass the lost record, so they will be read again after it.
    pub(super) fn on_lost(&mut self, id: u64, record: RecordKey) -> Vec<I> {
        if !self.stop_awaiting(id, record) {
            return Vec::new();
        }
        let Some(queue) = self.by_id.get_mut(&id) else { return Vec::new() };
        let (lost, rest) =
            queue.records.drain(..).partition::<Vec<_>, _>(|behind| behind.key.shares_generation(&record));
        queue.records = rest.into();
        self.len -= lost.len();
        self.release(id);
        lost.into_iter().map(|record| record.item).collect()
    }

    /// Treats all awaited records as lost, because nothing is redelivered after the end of the input. Returns the items
    /// that were queued behind these records.
    pub(super) fn on_input_end(&mut self) -> Vec<I> {
        let awaited = |(id, queue): (u64, &mut KeyQueue<I>)| match queue.state {
            KeyQueueState::AwaitingRedelivery(record) => Some((id, record)),
            KeyQueueState::Busy | KeyQueueState::Ready => None,
        };
        let waiting: Vec<(u64, RecordKey)> = self.oldest_first(|_| true).filter_map(awaited).collect();
        waiting.into_iter().flat_map(|(id, record)| self.on_lost(id, record)).collect()
    }

    /// Removes all key queues and returns their items, in the order of each queue. A step that is cancelled or dropped
    /// drops these items, which nacks them.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = I> {
        let records: Vec<_> = self.oldest_first(|_| true).flat_map(|(_, queue)| queue.records.drain(..)).collect();
        *self = Self::new();
        records.into_iter().map(|record| record.item)
    }

    /// Returns all items of the queues in which at least one item matches `predicate`, each with its queue's ID.
    pub(super) fn items_mut(&mut self, predicate: impl Fn(&I) -> bool) -> impl Iterator<Item = (u64, &mut I)> {
        let queues = self.oldest_first(move |queue| queue.records.iter().any(|record| predicate(&record.item)));
        queues.flat_map(|(id, queue)| queue.records.iter_mut().map(move |record| (id, &mut record.item)))
    }

    /// Returns the key queues that match `predicate` with their IDs, oldest first. The map's own order is random, and
    /// would make the order of nacks irreproducible in a simulation. Filters before sorting, because thousands of
    /// queues may be waiting during an outage.
    fn oldest_first(
        &mut self,
        predicate: impl Fn(&KeyQueue<I>) -> bool,
    ) -> impl Iterator<Item = (u64, &mut KeyQueue<I>)> {
        let mut queues: Vec<_> =
            self.by_id.iter_mut().filter(|(_, queue)| predicate(queue)).map(|(id, queue)| (*id, queue)).collect();
        queues.sort_unstable_by_key(|(_, queue)| queue.serial);
        queues.into_iter()
    }

    /// Returns the number of records that wait for running work to end, in their own queue or another, rather than for
    /// a redelivery.
    pub(super) fn waiting_behind_work(&self) -> usize {
        self.wait_limit.total()
    }

    /// Returns the total number of queued records.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns whether any queue waits for a redelivery.
    pub(super) fn is_awaiting_redelivery(&self) -> bool {
        self.awaiting_redelivery > 0
    }

    /// Marks key queue `id` as ready for its next record, or removes the queue if it is empty. Called once the previous
    /// record no longer blocks the key.
    fn release(&mut self, id: u64) {
        let Entry::Occupied(mut queue) = self.by_id.entry(id) else { return };
        if queue.get().records.is_empty() {
            queue.remove();
        } else {
            queue.get_mut().state = KeyQueueState::Ready;
            self.ready.push_back(id);
        }
    }

    /// Blocks queue `id` until `record` is redelivered. The blocked records stop counting towards the wait limit. If
    /// `record` is already in the queue again, releases the queue instead.
    fn await_redelivery(&mut self, id: u64, record: RecordKey) {
        let Some(queue) = self.by_id.get_mut(&id) else { return };
        if queue.records.iter().any(|queued| queued.key == record) {
            return self.release(id);
        }
        for queued in queue.records.iter_mut().filter(|queued| queued.counts_toward_limit) {
            queued.counts_toward_limit = false;
            self.wait_limit.remove(queued.key.shard);
        }
        self.awaiting_redelivery += 1;
        queue.state = KeyQueueState::AwaitingRedelivery(record);
    }

    /// Returns whether queue `id` is waiting for the redelivery of `record`, and if so stops counting the queue as
    /// waiting. The caller must then change the queue's state.
    fn stop_awaiting(&mut self, id: u64, record: RecordKey) -> bool {
        let was_awaiting =
            self.by_id.get(&id).is_some_and(|queue| queue.state == KeyQueueState::AwaitingRedelivery(record));
        self.awaiting_redelivery -= usize::from(was_awaiting);
        was_awaiting
    }
}

impl<I> KeyQueue<I> {
    /// Appends a record to the queue of its key. A redelivery is instead inserted before the records that follow it in
    /// its shard, which restores the key's order.
    fn insert(&mut self, record: KeyQueueEntry<I>, is_redelivery: bool) {
        if is_redelivery && let Some(index) = self.records.iter().position(|queued| record.key.precedes(&queued.key)) {
            return self.records.insert(index, record);
        }
        self.records.push_back(record);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;
    use crate::delivery::step::RecordId;

    const NOTHING: [u64; 0] = [];

    /// A record of a shard and a generation of it.
    fn record_of(book: usize, generation: u64, offset: u64) -> RecordKey {
        RecordKey { shard: book, record_id: RecordId::new(generation, offset) }
    }

    /// The record at this offset of the first generation of the first shard.
    fn at(offset: u64) -> RecordKey {
        record_of(1, 1, offset)
    }

    /// Lets records arrive for the first time. Returns those that may start.
    fn arrive(queues: &mut KeyQueues<u64>, id: u64, offsets: impl IntoIterator<Item = u64>) -> Vec<u64> {
        offsets.into_iter().filter_map(|offset| queues.acquire_or_enqueue(id, at(offset), false, offset)).collect()
    }

    #[test]
    fn the_queues_are_visited_oldest_first_whatever_their_hashes() {
        let offsets: Vec<u64> = (100..150).collect();
        let waiting = || {
            let mut queues = KeyQueues::new();
            for first in 0..50 {
                let id = first * 7 % 50;
                arrive(&mut queues, id, [first, first + 100]);
                queues.on_work_finished(id, KeyWorkOutcome::WillRedeliver(at(first)));
            }
            queues
        };
        assert_eq!(waiting().items_mut(|_| true).map(|(_, offset)| *offset).collect::<Vec<_>>(), offsets);
        assert_eq!(waiting().take_all().collect::<Vec<_>>(), offsets);
        assert_eq!(waiting().on_input_end(), offsets);
    }

    fn counts(queues: &KeyQueues<u64>) -> (usize, usize, bool) {
        (queues.len(), queues.waiting_behind_work(), queues.is_awaiting_redelivery())
    }

    /// Works on all records of the only queue, which has this id.
    fn rest(queues: &mut KeyQueues<u64>, id: u64) -> Vec<u64> {
        let mut rest = Vec::new();
        assert_eq!(queues.on_work_finished(id, KeyWorkOutcome::Completed), NOTHING);
        while let Some((of, item)) = queues.pop_ready() {
            assert_eq!((of, queues.on_work_finished(id, KeyWorkOutcome::Completed)), (id, Vec::new()));
            rest.push(item);
        }
        rest
    }

    #[test]
    fn a_queue_works_on_one_record_at_a_time_and_ready_queues_take_turns() {
        let mut queues = KeyQueues::new();
        assert_eq!(arrive(&mut queues, 1, [0, 1, 2]), [0]);
        assert_eq!(arrive(&mut queues, 2, [3, 4]), [3]);
        assert_eq!((queues.pop_ready(), counts(&queues)), (None, (3, 3, false)));
        queues.on_work_finished(2, KeyWorkOutcome::Completed);
        queues.on_work_finished(1, KeyWorkOutcome::Completed);
        assert_eq!((queues.pop_ready(), queues.pop_ready(), queues.pop_ready()), (Some((2, 4)), Some((1, 1)), None));
        queues.on_work_finished(2, KeyWorkOutcome::Completed);
        queues.on_work_finished(1, KeyWorkOutcome::Completed);
        assert_eq!((queues.pop_ready(), queues.pop_ready()), (Some((1, 2)), None));
        queues.on_work_finished(1, KeyWorkOutcome::Completed);
        assert_eq!((counts(&queues), queues.by_id.len()), ((0, 0, false), 0));
    }

    // A7
    #[test]
    fn a_record_that_was_given_back_blocks_its_queue_until_it_is_redelivered() {
        let mut queues = KeyQueues::new();
        arrive(&mut queues, 1, [0, 1]);
        assert_eq!(counts(&queues), (1, 1, false));
        queues.on_work_finished(1, KeyWorkOutcome::WillRedeliver(at(0)));
        assert_eq!(arrive(&mut queues, 1, [2]), NOTHING);
        assert_eq!((queues.pop_ready(), counts(&queues)), (None, (2, 0, true)));
        assert_eq!(queues.acquire_or_enqueue(1, at(0), true, 0), Some(0));
        assert_eq!(arrive(&mut queues, 1, [3]), NOTHING);
        assert_eq!(counts(&queues), (3, 1, false));
        assert_eq!((rest(&mut queues, 1), counts(&queues)), (vec![1, 2, 3], (0, 0, false)));
    }

    // A7
    #[test]
    fn a_redelivery_to_a_busy_queue_goes_before_later_records_of_its_shard() {
        let mut queues = KeyQueues::new();
        arrive(&mut queues, 1, [1]);
        assert_eq!(queues.acquire_or_enqueue(1, record_of(2, 1, 0), false, 90), None);
        arrive(&mut queues, 1, [2, 3]);
        assert_eq!(queues.acquire_or_enqueue(1, at(0), true, 0), None);
        assert_eq!(queues.acquire_or_enqueue(1, at(1), true, 1), None);
        // The queue is busy with a record that was nacked and is already queued again.
        assert_eq!(queues.on_work_finished(1, KeyWorkOutcome::WillRedeliver(at(1))), NOTHING);
        assert_eq!(queues.pop_ready(), Some((1, 90)));
        assert_eq!((rest(&mut queues, 1), counts(&queues)), (vec![0, 1, 2, 3], (0, 0, false)));
    }

    // A7
    #[test]
    fn a_queue_becomes_ready_when_the_record_it_waits_for_is_settled_elsewhere() {
        let mut queues = KeyQueues::new();
        arrive(&mut queues, 1, [0, 1]);
        queues.on_settled(1, at(0));
        assert_eq!(queues.pop_ready(), None);
        queues.on_work_finished(1, KeyWorkOutcome::WillRedeliver(at(0)));
        queues.on_settled(1, at(1));
        assert_eq!(queues.pop_ready(), None);
        queues.on_settled(1, at(0));
        assert_eq!((queues.pop_ready(), counts(&queues)), (Some((1, 1)), (0, 0, false)));
    }

    // A7
    #[test]
    fn records_behind_a_lost_record_are_returned_and_other_shards_and_generations_continue() {
        let mut queues = KeyQueues::new();
        arrive(&mut queues, 1, [0, 1]);
        queues.acquire_or_enqueue(1, record_of(2, 1, 5), false, 25);
        queues.acquire_or_enqueue(1, record_of(1, 2, 0), false, 10);
        arrive(&mut queues, 1, [2]);
        assert_eq!(queues.on_work_finished(1, KeyWorkOutcome::Lost(at(0))), [1, 2]);
        assert_eq!((queues.pop_ready(), counts(&queues)), (Some((1, 25)), (1, 0, false)));
        assert_eq!(queues.on_lost(1, at(0)), NOTHING);
        assert_eq!(rest(&mut queues, 1), [10]);
    }

    // A7
    #[test]
    fn at_the_end_only_waiting_queues_return_their_records() {
        let mut queues = KeyQueues::new();
        arrive(&mut queues, 1, [0, 1]);
        arrive(&mut queues, 2, [2, 3]);
        queues.on_work_finished(1, KeyWorkOutcome::WillRedeliver(at(0)));
        assert_eq!((queues.on_input_end(), counts(&queues)), (vec![1], (1, 1, false)));
        assert_eq!(rest(&mut queues, 2), [3]);
        assert_eq!(queues.by_id.len(), 0);
    }

    /// A step of a user of the queues. Numbers pick one of the records that qualify.
    #[derive(Clone, Debug)]
    enum Step {
        Arrive(u64),
        /// The work on one of the records ends.
        Done(usize, Ending),
        /// One of the records that were nacked is settled, redelivered or lost.
        Then(usize, Ending),
        Start,
    }

    #[derive(Clone, Copy, Debug)]
    enum Ending {
        Free,
        Back,
        Lost,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let ending = || prop_oneof![4 => Just(Ending::Free), 3 => Just(Ending::Back), 1 => Just(Ending::Lost)];
        let step = prop_oneof![
            4 => (0..4_u64).prop_map(Step::Arrive),
            3 => (0..10_usize, ending()).prop_map(|(which, end)| Step::Done(which, end)),
            2 => (0..10_usize, ending()).prop_map(|(which, end)| Step::Then(which, end)),
            3 => Just(Step::Start),
        ];
        proptest::collection::vec(step, 0..200)
    }

    /// All records of one shard, and where they are.
    #[derive(Debug)]
    struct Model {
        queues: KeyQueues<u64>,
        arrived: u64,
        /// Records under work and records nacked, each with its queue.
        working: BTreeMap<u64, u64>,
        back: BTreeMap<u64, u64>,
        settled: BTreeSet<u64>,
        lost: BTreeSet<u64>,
        queue_of: BTreeMap<u64, u64>,
    }

    impl Model {
        fn begins(&mut self, queue: u64, offset: u64) {
            assert!(!self.working.values().any(|busy| *busy == queue), "queue {queue} is busy");
            assert!(!self.back.values().any(|waits| *waits == queue), "queue {queue} waits");
            let earlier = self.queue_of.iter().filter(|(earlier, of)| **of == queue && **earlier < offset);
            let mut open =
                earlier.filter(|(earlier, _)| !self.settled.contains(earlier) && !self.lost.contains(earlier));
            assert_eq!(open.next(), None, "before {offset} of {queue}");
            self.working.insert(offset, queue);
        }

        fn step(&mut self, step: &Step) {
            match step {
                Step::Arrive(queue) => {
                    let offset = self.arrived;
                    self.arrived += 1;
                    self.queue_of.insert(offset, *queue);
                    if let Some(offset) = self.queues.acquire_or_enqueue(*queue, at(offset), false, offset) {
                        self.begins(*queue, offset);
                    }
                }
                Step::Start => {
                    if let Some((queue, offset)) = self.queues.pop_ready() {
                        self.begins(queue, offset);
                    }
                }
                Step::Done(which, ending) => {
                    let Some((offset, queue)) = nth(&self.working, *which) else { return };
                    self.working.remove(&offset);
                    let end = match ending {
                        Ending::Free => KeyWorkOutcome::Completed,
                        Ending::Back => KeyWorkOutcome::WillRedeliver(at(offset)),
                        Ending::Lost => KeyWorkOutcome::Lost(at(offset)),
                    };
                    match ending {
                        Ending::Free => self.settled.insert(offset),
                        Ending::Back => self.back.insert(offset, queue).is_none(),
                        Ending::Lost => self.lost.insert(offset),
                    };
                    self.lost.extend(self.queues.on_work_finished(queue, end));
                }
                Step::Then(which, ending) => {
                    let Some((offset, queue)) = nth(&self.back, *which) else { return };
                    self.back.remove(&offset);
                    match ending {
                        Ending::Free => {
                            self.settled.insert(offset);
                            self.queues.on_settled(queue, at(offset));
                        }
                        Ending::Back => {
                            let begins = self.queues.acquire_or_enqueue(queue, at(offset), true, offset);
                            assert_eq!(begins, Some(offset));
                            self.begins(queue, offset);
                        }
                        Ending::Lost => {
                            self.lost.insert(offset);
                            self.lost.extend(self.queues.on_lost(queue, at(offset)));
                        }
                    }
                }
            }
        }

        /// The counts agree, and no record is missing.
        fn check(&self) {
            let queued: usize = self.queues.by_id.values().map(|queue| queue.records.len()).sum();
            let records = self.queues.by_id.values().flat_map(|queue| &queue.records);
            let behind_redelivery = records.filter(|record| !record.counts_toward_limit).count();
            let there = queued + self.working.len() + self.back.len() + self.settled.len() + self.lost.len();
            assert_eq!(u64::try_from(there).unwrap(), self.arrived);
            assert_eq!(counts(&self.queues), (queued, queued - behind_redelivery, !self.back.is_empty()));
            assert!(queued == 0 || !self.working.is_empty() || !self.back.is_empty() || !self.queues.ready.is_empty());
        }
    }

    fn nth(of: &BTreeMap<u64, u64>, which: usize) -> Option<(u64, u64)> {
        of.iter().cycle().nth(which).map(|(offset, queue)| (*offset, *queue))
    }

    proptest! {
        // A7
        #[test]
        fn a_record_starts_after_all_earlier_ones_of_its_queue_and_none_is_forgotten(steps in steps()) {
            let mut model = Model {
                queues: KeyQueues::new(),
                arrived: 0,
                working: BTreeMap::new(),
                back: BTreeMap::new(),
                settled: BTreeSet::new(),
                lost: BTreeSet::new(),
                queue_of: BTreeMap::new(),
            };
            for step in &steps {
                model.step(step);
                model.check();
            }
        }
    }
}
