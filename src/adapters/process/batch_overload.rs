//! Tracks how an overloaded sink refuses one batch, and chooses the backoff and the size of the batch's next call
//! (B13).

use tokio::time::{Duration, Instant};

use super::{
    batch_failures::BatchItemOutcome,
    call_size::{CallSize, KnownFit},
    item_queue::ItemQueue,
    retry_pacer::{RetryPacer, StartedCall},
    size_limit::SizeLimit,
};
use crate::{
    adapters::batches::batch::Batch,
    config::{redelivery::NackReason, timing::INITIAL_BATCH_BACKOFF},
    delivery::step::{OverloadBackoff, OverloadDelay, ShardHandle},
};

/// The most by which a refused call may exceed its accepted fallback, if that is to show a limit on the size.
const MAX_FALLBACK_RATIO: usize = 4;

/// How many items of a call were within the sink's limit. An item that failed for a reason other than overload counts
/// as within the limit.
pub(super) enum SinkAcceptance {
    /// The sink refused none of the `sent` items, and at least one item succeeded.
    All { sent: usize },
    /// The sink refused `refused` of the `sent` items. `first`, `reason` and `retry_after` belong to the first refused
    /// item.
    ItemsRefused { sent: usize, refused: usize, first: ShardHandle, reason: NackReason, retry_after: Duration },
    /// The call failed for another reason, so it reveals nothing about the limit.
    Unknown,
}

impl SinkAcceptance {
    /// Derives from the outcomes of a call's items how much of the call was within the sink's limit:
    /// `SinkAcceptance::ItemsRefused` if any item was refused as overloaded, otherwise `All` if any item succeeded, and
    /// `Unknown` if all items failed for other reasons. The result determines the backoff and the size of the batch's
    /// next call.
    pub(super) fn from_outcomes<T>(sub_batch: &Batch<T>, item_outcomes: &[BatchItemOutcome]) -> Self {
        let sent = sub_batch.len();
        let mut refused =
            sub_batch.deliveries.iter().zip(item_outcomes).filter_map(|(delivery, outcome)| match outcome {
                BatchItemOutcome::Overloaded(reason, retry_after) => Some((delivery.handle(), reason, *retry_after)),
                BatchItemOutcome::Done | BatchItemOutcome::Failed(..) => None,
            });
        match refused.next() {
            Some((first, reason, retry_after)) => {
                let refused = 1 + refused.count();
                Self::ItemsRefused { sent, refused, first: first.clone(), reason: reason.clone(), retry_after }
            }
            None if item_outcomes.contains(&BatchItemOutcome::Done) => Self::All { sent },
            None => Self::Unknown,
        }
    }
}

/// What the batches of a step have learned about the limit of their sink.
#[derive(Debug, Default)]
pub(super) struct SinkCapacity {
    known_fit: KnownFit,
    pub(super) pacer: RetryPacer,
}

pub(super) struct BatchOverload {
    size: CallSize,
    last_call: Option<StartedCall>,
    /// Whether the sink has requested a delay with its last refusal of a whole call.
    has_waited: bool,
    /// The current backoff. Set from a refusal until the sink returns another result.
    overload: Option<OverloadBackoff>,
}

impl BatchOverload {
    pub(super) fn new() -> Self {
        Self { size: CallSize::NEW, last_call: None, has_waited: false, overload: None }
    }

    pub(super) fn max_items(&self, capacity: &SinkCapacity) -> usize {
        capacity.pacer.items_per_turn().filter(|_| self.overload.is_some()).unwrap_or(self.size.max_items())
    }

    pub(super) fn on_call_start(&mut self, capacity: &mut SinkCapacity, now: Instant) {
        self.last_call = Some(capacity.pacer.on_call_start(self.overload.is_some(), now));
    }

    /// Returns for how long the sink has refused every call, or `None` if it has not refused the last one.
    pub(super) fn refused_for(&self, now: Instant) -> Option<Duration> {
        self.overload.as_ref().map(|overload| now - overload.since())
    }

    /// Records how much of a call the sink accepted, for this batch and in the shared `capacity` and `limit`. Returns
    /// the delay before the next call if the sink refused items. The delay is zero before an immediate fallback.
    pub(super) fn on_call_result(
        &mut self,
        acceptance: SinkAcceptance,
        capacity: &mut SinkCapacity,
        limit: &mut SizeLimit,
        now: Instant,
    ) -> Option<OverloadDelay> {
        match acceptance {
            SinkAcceptance::Unknown => self.overload = None,
            SinkAcceptance::All { sent } => {
                limit.on_written(sent);
                // A paced call may have succeeded because of the gap before it.
                if let Some(refused) = self.oversized_call(sent).filter(|_| capacity.pacer.items_per_turn().is_none()) {
                    limit.on_failed(refused);
                    limit.on_too_large(refused, sent);
                }
                self.on_accepted(sent, sent, capacity, now);
            }
            SinkAcceptance::ItemsRefused { sent, refused, first, reason, retry_after } => {
                if refused < sent {
                    limit.on_partly_written(sent - refused);
                    self.on_accepted(sent - refused, sent, capacity, now);
                } else {
                    self.has_waited = !retry_after.is_zero();
                    // After a delay, the success of a size that fits would confirm the limit for ever.
                    if let Some(fits) = limit.fits().filter(|_| !self.has_waited) {
                        self.size.fall_back_to(fits);
                    }
                    self.size.on_refused(sent, retry_after, self.overload.is_some(), &mut capacity.known_fit);
                    if let Some(call) = self.last_call {
                        capacity.pacer.on_refused(call, retry_after, now);
                    }
                }
                // The backoff belongs to a shard. A chunk starts with another shard's record once its first shard has
                // left, and then needs a new backoff.
                self.overload.take_if(|overload| !overload.is_for_shard(&first));
                let overload =
                    self.overload.get_or_insert_with(|| OverloadBackoff::start(&first, INITIAL_BATCH_BACKOFF, now));
                if retry_after.is_zero() && self.size.is_immediate() {
                    return Some(OverloadDelay { until: now, early_retry_at: now });
                }
                return Some(overload.on_refusal(&first, reason, retry_after, now));
            }
        }
        None
    }

    /// Returns the size of the refused call, if the success of its fallback with `sent` items shows that it was too
    /// large. Directly after a refusal, a much smaller call can succeed on what a limit on the rate has left.
    fn oversized_call(&self, sent: usize) -> Option<usize> {
        let refused = self.size.replaced_call().filter(|refused| sent < *refused)?;
        (self.has_waited || refused <= MAX_FALLBACK_RATIO * sent).then_some(refused)
    }

    /// Records that the sink has accepted `accepted` of the `sent` items of the last call, which ends the backoff.
    fn on_accepted(&mut self, accepted: usize, sent: usize, capacity: &mut SinkCapacity, now: Instant) {
        self.size.on_accepted(accepted, sent, &mut capacity.known_fit);
        if let Some(call) = self.last_call {
            capacity.pacer.on_accepted(call, accepted, now);
        }
        if let Some(overload) = self.overload.take() {
            overload.on_accepted(now);
        }
    }

    /// Records that another call's success has ended this batch's backoff early. The batch retries first so that new
    /// batches cannot starve it at an overloaded sink.
    pub(super) fn on_early_retry(&mut self, now: Instant) {
        if let Some(overload) = &mut self.overload {
            overload.on_early_retry(now);
        }
    }

    /// Removes and expires the `queued` items that exceed `max_age`, if one of the first `refused` items does. Returns
    /// whether the batch has to keep waiting for its backoff, which is not the case if no item is left, or if the shard
    /// is suspended or leaving.
    pub(super) fn recheck_refused<T>(&mut self, queued: &mut ItemQueue<T>, refused: usize, now: Instant) -> bool {
        // End the backoff, because the time during which a shard is paused must not count towards a stall.
        self.overload.take_if(|overload| overload.is_interrupted());
        let Some(overload) = &self.overload else { return false };
        overload.extend_delay(now);
        if queued.items().iter().take(refused).any(|item| item.is_too_old(now)) {
            queued.filter(|items| {
                *items = items.drain(..).filter_map(|item| overload.expire_if_too_old(item, now)).collect();
            });
        }
        !queued.is_empty()
    }
}
