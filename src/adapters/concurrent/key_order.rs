//! Preserves per-key order in a step with slots. Assigns each delivery to a key queue, and reports to [`KeyQueues`] how
//! the work on the delivery ended. Later changes to the record's outcome arrive through its [`TrackedOutcome`].
//!
//! **A split record is redelivered only once all its parts have an outcome.** So the waiting parts of a failed record
//! are nacked immediately, and each part leaves a placeholder that preserves the order of its key.

use std::{collections::HashMap, hash::BuildHasher, num::NonZeroUsize, sync::Arc, task::Context};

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
        step::{BufferedDelivery, CaughtPanic, OutcomeWatch, RecordOutcome, TrackedOutcome, poll_scope},
    },
    error::KinesisError,
};

/// The default for `max_waiting`: one page at the default `read_limit`, so that the step finds the other keys of a page
/// while one key is busy.
const DEFAULT_MAX_WAITING: usize = 1_000;

/// How deliveries are assigned to key queues.
pub(in crate::adapters) enum QueueBy<T> {
    /// No delivery waits for another.
    Nothing,
    /// Resequenced deliveries queue by shard. All other deliveries do not queue.
    ResequencedShard,
    PartitionKey,
    Shard,
    /// Deliveries queue by the result of the user's key function.
    Key(DeliveryFn<T, KeyHash>),
}

/// Whether the key queues have received parts of split records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SplitPartsState {
    NotSeen,
    Seen,
    /// The last delivery was a redelivered part, so its siblings may follow.
    InRedelivery,
}

/// The deliveries that wait for their key, and the nacked records that block their key queues.
pub(in crate::adapters) struct KeyOrder<T> {
    pub(in crate::adapters) queue_by: QueueBy<T>,
    pub(in crate::adapters) max_waiting: usize,
    /// Only used with [`QueueBy::Shard`], which promises the order of the whole shard.
    pub(super) resequencer: Resequencer<T>,
    pub(super) queues: KeyQueues<KeyWaiter<T>>,
    pub(super) reorder_detector: ReorderDetector,
    pub(super) split_parts: SplitPartsState,
    /// The number of deliveries that were nacked at or after the end of the input because they waited behind a failed
    /// record of their key. `None` until the input has ended.
    pub(super) blocked_at_end: Option<usize>,
    /// The outcome that each key queue waits for, once the step has seen parts. Stored here because a part's outcome is
    /// tracked only as long as a reference to it exists.
    awaited_outcomes: HashMap<u64, Arc<TrackedOutcome>>,
    /// Whether a key queue has started to wait for a redelivery since the last
    /// [`nack_failed_parts`](Self::nack_failed_parts).
    pub(super) needs_failed_parts_scan: bool,
    pub(super) outcome_watch: OutcomeWatch,
    hasher: RandomState,
}

impl<T> KeyOrder<T> {
    pub(super) fn new(queue_by: QueueBy<T>) -> Self {
        Self {
            queue_by,
            max_waiting: DEFAULT_MAX_WAITING,
            resequencer: Resequencer::new(ResequenceScope::ResumeFromOrShuffled),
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

    /// Tells an upstream `map_retrying` whether to keep the order of each partition key, until the returned guard is
    /// dropped. A step without keys passes the request of a later step on.
    #[inline]
    pub(super) fn request_upstream_order(&self) -> Option<impl Drop + use<T>> {
        let max_waiting = match self.queue_by {
            QueueBy::Nothing | QueueBy::ResequencedShard | QueueBy::Shard => return None,
            QueueBy::PartitionKey => NonZeroUsize::new(self.max_waiting),
            QueueBy::Key(_) => None,
        };
        Some(poll_scope::request_key_order(max_waiting))
    }

    /// Returns whether a delivery that was in no key queue may have lost an order that a later step needs. A record
    /// without a partition key has no such order if that step goes by partition key.
    #[inline]
    pub(in crate::adapters) fn may_reorder(&self, delivery: &Delivery<T>) -> bool {
        !matches!(self.queue_by, QueueBy::PartitionKey) || delivery.partition_key_bytes().is_some()
    }

    /// Ends the subscription, and returns `true`, if `map_retrying` has lost the order of this delivery's key (A16).
    #[inline]
    pub(super) fn refuses_shuffled(&self, delivery: &Delivery<T>) -> bool {
        let is_refused = delivery.is_shuffled() && matches!(self.queue_by, QueueBy::PartitionKey | QueueBy::Key(_));
        if is_refused {
            delivery.handle().fail(KinesisError::invalid(
                "pipeline",
                "`map_retrying` cannot keep the order that a later step needs, because that step is `buffer_by`, or \
                 has not polled it from the start, as behind a channel. Call the function of `map_retrying` in that \
                 step instead, or put `resequence()` after `map_retrying`",
            ));
        }
        is_refused
    }

    /// Returns the ID of the key queue for a new delivery, or `None` if the delivery need not wait for any other. Also
    /// updates `split_parts`. Fails if the user's key function panics.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call costs each delivery more than the work")]
    pub(super) fn assign_queue(&mut self, delivery: &Delivery<T>) -> Result<Option<u64>, CaughtPanic> {
        let shard_hash = || self.hasher.hash_one((delivery.stream(), delivery.shard()));
        let queue = match &self.queue_by {
            QueueBy::Nothing => None,
            QueueBy::ResequencedShard => delivery.is_resequenced().then(shard_hash),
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

    /// Returns the delivery if its key queue is free, and marks that queue as busy. Otherwise enqueues the delivery and
    /// returns `None`. A part of a failed record is nacked and replaced by a placeholder first.
    #[inline]
    pub(super) fn acquire_or_enqueue(&mut self, queue: u64, delivery: Delivery<T>) -> Option<KeyWaiter<T>> {
        let (record, is_redelivery) = (delivery.handle().key(), delivery.is_redelivery());
        let mut queued =
            KeyWaiter::Delivery { is_orphan: is_orphan(delivery.handle()), buffered: BufferedDelivery::new(delivery) };
        queued.nack_if_sibling_failed(&self.outcome_watch, queue);
        self.queues.acquire_or_enqueue(queue, record, is_redelivery, queued)
    }

    /// Updates a key queue after the work on a delivery has ended and its future was dropped.
    ///
    /// The queue advances unless the record was nacked. In that case the queue waits for the redelivery or, if there
    /// will be none, nacks the deliveries behind the record. After a part has succeeded, the queue also keeps waiting
    /// if a later part of the same record has yet to be redelivered to it.
    pub(super) fn on_work_finished(&mut self, tracked: &Arc<TrackedOutcome>) {
        // No redelivery can arrive after the end of the input.
        let (record, has_ended) = (tracked.record_key, self.blocked_at_end.is_some());
        let mut work_outcome = match tracked.outcome() {
            RecordOutcome::Delivered | RecordOutcome::Settled => KeyWorkOutcome::Completed,
            RecordOutcome::Redelivered if has_ended => KeyWorkOutcome::Completed,
            RecordOutcome::Nacked | RecordOutcome::Redelivered if !has_ended => KeyWorkOutcome::WillRedeliver(record),
            RecordOutcome::Nacked | RecordOutcome::Redelivered | RecordOutcome::Lost => KeyWorkOutcome::Lost(record),
        };
        match work_outcome {
            _ if self.split_parts == SplitPartsState::NotSeen => {}
            KeyWorkOutcome::Completed | KeyWorkOutcome::WillRedeliver(_)
                if !has_ended && self.awaits_later_part(tracked) =>
            {
                self.needs_failed_parts_scan |= work_outcome != KeyWorkOutcome::Completed;
                work_outcome = KeyWorkOutcome::WillRedeliver(record);
            }
            KeyWorkOutcome::WillRedeliver(_) => {
                self.awaited_outcomes.insert(tracked.queue_id, Arc::clone(tracked));
                self.needs_failed_parts_scan = true;
            }
            KeyWorkOutcome::Completed | KeyWorkOutcome::Lost(_) => {
                _ = self.awaited_outcomes.remove(&tracked.queue_id);
            }
        }
        let nacked = self.queues.on_work_finished(tracked.queue_id, work_outcome).len();
        if let Some(blocked) = self.blocked_at_end.as_mut().filter(|_| tracked.outcome() == RecordOutcome::Nacked) {
            *blocked += nacked;
        }
    }

    /// Returns whether a later part of the `finished` part's record was nacked in the same key queue, and has not
    /// arrived again yet. This can happen because an upstream step may pass on the parts of a redelivery one by one. If
    /// so, the queue keeps waiting for that part, so that later records cannot overtake it.
    fn awaits_later_part(&self, finished: &TrackedOutcome) -> bool {
        self.awaited_outcomes.get(&finished.queue_id).is_some_and(|awaited| {
            awaited.record_key == finished.record_key
                && awaited.part > finished.part
                && matches!(awaited.outcome(), RecordOutcome::Nacked | RecordOutcome::Redelivered)
        })
    }

    /// Unblocks the key queues that wait for a record that was settled or lost outside of this step. Returns whether
    /// any such outcome was reported. While a queue waits, registers the task to be woken by the next outcome.
    pub(super) fn apply_outcomes(&mut self, cx: &Context<'_>) -> bool {
        if self.queues.is_awaiting_redelivery() {
            self.outcome_watch.register(cx.waker());
        }
        let ended = self.outcome_watch.take();
        for tracked in &ended {
            if self
                .awaited_outcomes
                .get(&tracked.queue_id)
                .is_some_and(|awaited| awaited.record_key == tracked.record_key)
            {
                self.awaited_outcomes.remove(&tracked.queue_id);
            }
            if tracked.outcome() == RecordOutcome::Settled {
                self.queues.on_settled(tracked.queue_id, tracked.record_key);
            } else {
                drop(self.queues.on_lost(tracked.queue_id, tracked.record_key));
            }
        }
        !ended.is_empty()
    }

    /// Nacks the waiting parts of failed records, because a split record is redelivered only once all its parts have an
    /// outcome. Each part leaves a placeholder in its key queue, so that later records cannot overtake the redelivery.
    pub(super) fn nack_failed_parts(&mut self) {
        self.needs_failed_parts_scan = false;
        if self.split_parts != SplitPartsState::NotSeen {
            self.queues
                .items_mut(KeyWaiter::has_failed_sibling)
                .for_each(|(queue, queued)| queued.nack_if_sibling_failed(&self.outcome_watch, queue));
        }
    }

    /// Handles the end of the input: nacks the deliveries that wait behind a nacked record, because its redelivery can
    /// never arrive.
    pub(super) fn on_input_end(&mut self, cx: &Context<'_>) {
        // The source may have just settled a record that other deliveries wait behind.
        self.apply_outcomes(cx);
        self.blocked_at_end = Some(self.queues.on_input_end().len());
    }
}
