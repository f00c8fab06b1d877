//! Keeps the order of keys in a step with slots: finds the queue of each delivery, and tells [`KeyQueues`] how its work
//! has ended. What becomes of a record after that arrives through its [`TrackedOutcome`].
//!
//! **A split record is redelivered only once all its parts are settled.** So the waiting parts of a record that has
//! failed are nacked at once, and each leaves a placeholder that keeps the order of its key.

use std::{collections::HashMap, hash::BuildHasher, sync::Arc, task::Context};

use foldhash::quality::RandomState;

use super::{
    key_queues::{KeyQueues, KeyWorkOutcome},
    waiting::{KeyWaiter, is_orphan},
};
use crate::{
    adapters::{
        delivery_fn::{DeliveryFn, KeyHash},
        order::{
            reorder_detector::ReorderDetector,
            resequencer::{ResequenceScope, Resequencer},
        },
    },
    delivery::{
        Delivery,
        step::{BufferedDelivery, CaughtPanic, OutcomeWatch, RecordOutcome, ResequenceStage, TrackedOutcome},
    },
};

/// How many deliveries may wait behind others by default: a page of the default `read_limit`, so that the other keys of
/// a page are found while one key is busy.
const DEFAULT_MAX_WAITING: usize = 1_000;

/// What decides which queue a delivery belongs to.
pub(in crate::adapters) enum QueueBy<T> {
    /// No delivery waits for another.
    Nothing,
    /// Only the deliveries that a resequencer has put in order wait for each other, by their shard.
    ResequencedShard,
    PartitionKey,
    Shard,
    Key(DeliveryFn<T, KeyHash>),
}

/// Whether the queues get parts of split records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SplitPartsState {
    NotSeen,
    Seen,
    /// The last delivery was a part that is redelivered, so its siblings may follow.
    InRedelivery,
}

/// The deliveries that wait for their key, and the records that their queues wait for.
pub(in crate::adapters) struct KeyOrder<T> {
    pub(in crate::adapters) queue_by: QueueBy<T>,
    pub(in crate::adapters) max_waiting: usize,
    /// Used with [`QueueBy::Shard`]: only the order of a whole shard lets a sink store positions.
    pub(super) resequencer: Resequencer<T>,
    pub(super) queues: KeyQueues<KeyWaiter<T>>,
    pub(super) reorder_detector: ReorderDetector,
    pub(super) split_parts: SplitPartsState,
    /// None until the input has ended. Then how many deliveries were given back behind a failed record of their key.
    pub(super) blocked_at_end: Option<usize>,
    /// What each queue waits for. A settlement of a part lasts only as long as somebody holds it.
    awaited_outcomes: HashMap<u64, Arc<TrackedOutcome>>,
    /// A queue has begun to wait for a record since the waiting parts were last searched for those of failed records.
    pub(super) needs_failed_parts_scan: bool,
    pub(super) outcome_watch: OutcomeWatch,
    hasher: RandomState,
}

impl<T> KeyOrder<T> {
    pub(super) fn new(queue_by: QueueBy<T>) -> Self {
        Self {
            queue_by,
            max_waiting: DEFAULT_MAX_WAITING,
            resequencer: Resequencer::new(ResequenceScope::ResumeFromOnly),
            queues: KeyQueues::new(),
            reorder_detector: ReorderDetector::default(),
            split_parts: SplitPartsState::NotSeen,
            blocked_at_end: None,
            awaited_outcomes: HashMap::new(),
            needs_failed_parts_scan: false,
            outcome_watch: OutcomeWatch::default(),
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
    pub(super) fn assign_queue(&mut self, delivery: &Delivery<T>) -> Result<Option<u64>, CaughtPanic> {
        let shard_hash = || self.hasher.hash_one((delivery.stream(), delivery.shard()));
        let queue = match &self.queue_by {
            QueueBy::Nothing => None,
            QueueBy::ResequencedShard => (delivery.stage() > ResequenceStage::DELIVERED).then(shard_hash),
            QueueBy::Key(key) => Some(key.call(delivery)?[0]),
            QueueBy::PartitionKey => delivery.partition_key_bytes().map(|key| self.hasher.hash_one(key)),
            QueueBy::Shard => Some(shard_hash()),
        };
        let is_queued_part = queue.is_some() && delivery.is_part();
        if is_queued_part && delivery.is_redelivery() {
            self.split_parts = SplitPartsState::InRedelivery;
        } else if is_queued_part || self.split_parts == SplitPartsState::InRedelivery {
            self.split_parts = SplitPartsState::Seen;
        }
        Ok(queue)
    }

    /// Puts a delivery into its queue. Returns it if the queue is free for it.
    #[inline]
    pub(super) fn acquire_or_enqueue(&mut self, queue: u64, delivery: Delivery<T>) -> Option<KeyWaiter<T>> {
        let (record, is_redelivery) = (delivery.handle().key(), delivery.is_redelivery());
        let mut queued =
            KeyWaiter::Delivery { is_orphan: is_orphan(delivery.handle()), buffered: BufferedDelivery::new(delivery) };
        queued.nack_if_sibling_failed(&self.outcome_watch, queue);
        self.queues.acquire_or_enqueue(queue, record, is_redelivery, queued)
    }

    /// The work on a delivery is over, and its future was dropped. The queue goes on, unless the record was nacked.
    pub(super) fn on_work_finished(&mut self, settlement: &Arc<TrackedOutcome>) {
        // No redelivery arrives after the end of the input.
        let (record, has_ended) = (settlement.record_key, self.blocked_at_end.is_some());
        let mut work_outcome = match settlement.outcome() {
            RecordOutcome::Delivered | RecordOutcome::Settled => KeyWorkOutcome::Completed,
            RecordOutcome::Redelivered if has_ended => KeyWorkOutcome::Completed,
            RecordOutcome::Nacked | RecordOutcome::Redelivered if !has_ended => KeyWorkOutcome::WillRedeliver(record),
            RecordOutcome::Nacked | RecordOutcome::Redelivered | RecordOutcome::Lost => KeyWorkOutcome::Lost(record),
        };
        match work_outcome {
            _ if self.split_parts == SplitPartsState::NotSeen => {}
            KeyWorkOutcome::Completed | KeyWorkOutcome::WillRedeliver(_)
                if !has_ended && self.awaits_later_part(settlement) =>
            {
                self.needs_failed_parts_scan |= work_outcome != KeyWorkOutcome::Completed;
                work_outcome = KeyWorkOutcome::WillRedeliver(record);
            }
            KeyWorkOutcome::WillRedeliver(_) => {
                self.awaited_outcomes.insert(settlement.queue_id, Arc::clone(settlement));
                self.needs_failed_parts_scan = true;
            }
            KeyWorkOutcome::Completed | KeyWorkOutcome::Lost(_) => {
                _ = self.awaited_outcomes.remove(&settlement.queue_id);
            }
        }
        let nacked = self.queues.on_work_finished(settlement.queue_id, work_outcome).len();
        if let Some(blocked) = self.blocked_at_end.as_mut().filter(|_| settlement.outcome() == RecordOutcome::Nacked) {
            *blocked += nacked;
        }
    }

    /// Whether a later part of this record was nacked in this queue, and has yet to come again. An earlier step may
    /// pass the parts of a redelivery on one by one.
    fn awaits_later_part(&self, finished: &TrackedOutcome) -> bool {
        self.awaited_outcomes.get(&finished.queue_id).is_some_and(|awaited| {
            awaited.record_key == finished.record_key
                && awaited.part > finished.part
                && matches!(awaited.outcome(), RecordOutcome::Nacked | RecordOutcome::Redelivered)
        })
    }

    /// Unblocks the queues that wait for a record which was settled or lost elsewhere. False if there is none.
    pub(super) fn apply_settlements(&mut self, cx: &Context<'_>) -> bool {
        if self.queues.is_awaiting_redelivery() {
            self.outcome_watch.register(cx.waker());
        }
        let ended = self.outcome_watch.take();
        for settlement in &ended {
            if self
                .awaited_outcomes
                .get(&settlement.queue_id)
                .is_some_and(|awaited| awaited.record_key == settlement.record_key)
            {
                self.awaited_outcomes.remove(&settlement.queue_id);
            }
            if settlement.outcome() == RecordOutcome::Settled {
                self.queues.on_settled(settlement.queue_id, settlement.record_key);
            } else {
                drop(self.queues.on_lost(settlement.queue_id, settlement.record_key));
            }
        }
        !ended.is_empty()
    }

    /// Nacks the waiting parts of records that have failed.
    pub(super) fn nack_failed_parts(&mut self) {
        self.needs_failed_parts_scan = false;
        if self.split_parts != SplitPartsState::NotSeen {
            self.queues
                .items_mut(KeyWaiter::has_failed_sibling)
                .for_each(|(queue, queued)| queued.nack_if_sibling_failed(&self.outcome_watch, queue));
        }
    }

    /// The input has ended: nacks what waits behind a redelivery, which cannot come any more.
    pub(super) fn on_input_end(&mut self, cx: &Context<'_>) {
        // The source may just have settled a record that others wait behind.
        self.apply_settlements(cx);
        self.blocked_at_end = Some(self.queues.on_input_end().len());
    }
}
