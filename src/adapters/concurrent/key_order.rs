//! Keeps the order of keys in a step with slots: finds the queue of each delivery, and tells [`KeyQueues`] how its work
//! has ended. What becomes of a record after that arrives through its [`TrackedOutcome`].
//!
//! **A split record is redelivered only once all its parts are settled.** So the waiting parts of a record that has
//! failed are nacked at once, and each leaves a placeholder that keeps the order of its key.

use std::{collections::HashMap, hash::BuildHasher, sync::Arc, task::Context};

use foldhash::quality::RandomState;

use super::{
    key_queues::{KeyQueues, WorkEnd},
    waiting::{Queued, is_orphan},
};
use crate::{
    adapters::{
        measure::{KeyHash, Measure},
        order::{
            overtaking::Overtaking,
            resequencer::{Resequencer, Scope},
        },
    },
    delivery::{
        Delivery,
        step::{BufferedDelivery, CaughtPanic, OutcomeWatch, RecordOutcome, ResequenceStage, TrackedOutcome},
    },
};

/// How many deliveries may wait behind others by default: a page of the default `read_limit`, so that the other keys of
/// a page are found while one key is busy.
const MAX_WAITING: usize = 1_000;

/// What decides which queue a delivery belongs to.
pub(in crate::adapters) enum QueueBy<T> {
    /// No delivery waits for another.
    Nothing,
    /// Only the deliveries that a resequencer has put in order wait for each other, by their shard.
    ResequencedShard,
    PartitionKey,
    Shard,
    Key(Measure<T, KeyHash>),
}

/// Whether the queues get parts of split records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Parts {
    NoneSoFar,
    Seen,
    /// The last delivery was a part that is redelivered, so its siblings may follow.
    AmidRedelivery,
}

/// The deliveries that wait for their key, and the records that their queues wait for.
pub(in crate::adapters) struct KeyOrder<T> {
    pub(in crate::adapters) queue_by: QueueBy<T>,
    pub(in crate::adapters) max_waiting: usize,
    /// Used with [`QueueBy::Shard`]: only the order of a whole shard lets a sink store positions.
    pub(super) resequencer: Resequencer<T>,
    pub(super) queues: KeyQueues<Queued<T>>,
    pub(super) overtaking: Overtaking,
    pub(super) parts: Parts,
    /// None until the input has ended. Then how many deliveries were given back behind a failed record of their key.
    pub(super) blocked: Option<usize>,
    /// What each queue waits for. A settlement of a part lasts only as long as somebody holds it.
    awaited: HashMap<u64, Arc<TrackedOutcome>>,
    /// A queue has begun to wait for a record since the waiting parts were last searched for those of failed records.
    pub(super) has_new_wait: bool,
    pub(super) watch: OutcomeWatch,
    hasher: RandomState,
}

impl<T> KeyOrder<T> {
    pub(super) fn new(queue_by: QueueBy<T>) -> Self {
        Self {
            queue_by,
            max_waiting: MAX_WAITING,
            resequencer: Resequencer::new(Scope::Resumed),
            queues: KeyQueues::new(),
            overtaking: Overtaking::default(),
            parts: Parts::NoneSoFar,
            blocked: None,
            awaited: HashMap::new(),
            has_new_wait: false,
            watch: OutcomeWatch::default(),
            hasher: RandomState::default(),
        }
    }

    #[inline]
    pub(super) fn has_queues(&self) -> bool {
        !matches!(self.queue_by, QueueBy::Nothing)
    }

    /// Finds the queue of a delivery that has just come. None if it waits for no other.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call costs each delivery more than the work")]
    pub(super) fn assign(&mut self, delivery: &Delivery<T>) -> Result<Option<u64>, CaughtPanic> {
        let of_shard = || self.hasher.hash_one((delivery.stream(), delivery.shard()));
        let queue = match &self.queue_by {
            QueueBy::Nothing => None,
            QueueBy::ResequencedShard => (delivery.stage() > ResequenceStage::DELIVERED).then(of_shard),
            QueueBy::Key(key) => Some(key.of(delivery)?[0]),
            QueueBy::PartitionKey => delivery.partition_key_bytes().map(|key| self.hasher.hash_one(key)),
            QueueBy::Shard => Some(of_shard()),
        };
        let is_queued_part = queue.is_some() && delivery.is_part();
        if is_queued_part && delivery.is_redelivery() {
            self.parts = Parts::AmidRedelivery;
        } else if is_queued_part || self.parts == Parts::AmidRedelivery {
            self.parts = Parts::Seen;
        }
        Ok(queue)
    }

    /// Puts a delivery into its queue. Returns it if the queue is free for it.
    #[inline]
    pub(super) fn arrive(&mut self, queue: u64, delivery: Delivery<T>) -> Option<Queued<T>> {
        let (record, again) = (delivery.handle().key(), delivery.is_redelivery());
        let mut queued =
            Queued::Delivery { is_orphan: is_orphan(delivery.handle()), buffered: BufferedDelivery::new(delivery) };
        queued.release_if_failed(&self.watch, queue);
        self.queues.arrive(queue, record, again, queued)
    }

    /// The work on a delivery is over, and its future was dropped. The queue goes on, unless the record was nacked.
    pub(super) fn finish(&mut self, settlement: &Arc<TrackedOutcome>) {
        // No redelivery arrives after the end of the input.
        let (record, has_ended) = (settlement.record_key, self.blocked.is_some());
        let mut end = match settlement.outcome() {
            RecordOutcome::Delivered | RecordOutcome::Settled => WorkEnd::Free,
            RecordOutcome::Redelivered if has_ended => WorkEnd::Free,
            RecordOutcome::Nacked | RecordOutcome::Redelivered if !has_ended => WorkEnd::Back(record),
            RecordOutcome::Nacked | RecordOutcome::Redelivered | RecordOutcome::Lost => WorkEnd::Lost(record),
        };
        match end {
            _ if self.parts == Parts::NoneSoFar => {}
            WorkEnd::Free | WorkEnd::Back(_) if !has_ended && self.awaits_later_part(settlement) => {
                self.has_new_wait |= end != WorkEnd::Free;
                end = WorkEnd::Back(record);
            }
            WorkEnd::Back(_) => {
                self.awaited.insert(settlement.queue_id, Arc::clone(settlement));
                self.has_new_wait = true;
            }
            WorkEnd::Free | WorkEnd::Lost(_) => _ = self.awaited.remove(&settlement.queue_id),
        }
        let given_back = self.queues.done(settlement.queue_id, end).len();
        if let Some(blocked) = self.blocked.as_mut().filter(|_| settlement.outcome() == RecordOutcome::Nacked) {
            *blocked += given_back;
        }
    }

    /// Whether a later part of this record was nacked in this queue, and has yet to come again. An earlier step may
    /// pass the parts of a redelivery on one by one.
    fn awaits_later_part(&self, finished: &TrackedOutcome) -> bool {
        self.awaited.get(&finished.queue_id).is_some_and(|awaited| {
            awaited.record_key == finished.record_key
                && awaited.part > finished.part
                && matches!(awaited.outcome(), RecordOutcome::Nacked | RecordOutcome::Redelivered)
        })
    }

    /// Unblocks the queues that wait for a record which was settled or lost elsewhere. False if there is none.
    pub(super) fn apply_settlements(&mut self, cx: &Context<'_>) -> bool {
        if self.queues.is_awaiting() {
            self.watch.register(cx.waker());
        }
        let ended = self.watch.take();
        for settlement in &ended {
            if self.awaited.get(&settlement.queue_id).is_some_and(|awaited| awaited.record_key == settlement.record_key)
            {
                self.awaited.remove(&settlement.queue_id);
            }
            if settlement.outcome() == RecordOutcome::Settled {
                self.queues.settled(settlement.queue_id, settlement.record_key);
            } else {
                drop(self.queues.lost(settlement.queue_id, settlement.record_key));
            }
        }
        !ended.is_empty()
    }

    /// Nacks the waiting parts of records that have failed.
    pub(super) fn release_failed_parts(&mut self) {
        self.has_new_wait = false;
        if self.parts != Parts::NoneSoFar {
            self.queues
                .items_mut(Queued::has_failed)
                .for_each(|(queue, queued)| queued.release_if_failed(&self.watch, queue));
        }
    }

    /// The input has ended: nacks what waits behind a redelivery, which cannot come any more.
    pub(super) fn end(&mut self, cx: &Context<'_>) {
        // The source may just have settled a record that others wait behind.
        self.apply_settlements(cx);
        self.blocked = Some(self.queues.end().len());
    }
}
