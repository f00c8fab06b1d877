//! The refusals of one batch by an overloaded sink, and the pause and the size of the call that follows (B13).

use tokio::time::{Duration, Instant};

use super::{
    batch_failures::BatchItemOutcome,
    call_size::{CallSize, SinkCapacity},
    congestion::SentCall,
};
use crate::{
    adapters::batches::batch::Batch,
    config::{redelivery::NackReason, timing::INITIAL_BATCH_BACKOFF},
    delivery::step::{OverloadBackoff, OverloadDelay, ShardHandle},
};

/// What a call has shown of the limit of its sink. An item that has failed in another way was within that limit.
pub(super) enum SinkAcceptance {
    All {
        sent: usize,
    },
    /// So many of the items were `refused`, of which this one is the `first`.
    Limited {
        sent: usize,
        refused: usize,
        first: ShardHandle,
        reason: NackReason,
        retry_after: Duration,
    },
    /// The call has failed in another way.
    Unknown,
}

impl SinkAcceptance {
    /// What these ends of a call show.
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
                Self::Limited { sent, refused, first: first.clone(), reason: reason.clone(), retry_after }
            }
            None if item_outcomes.contains(&BatchItemOutcome::Done) => Self::All { sent },
            None => Self::Unknown,
        }
    }
}

/// See the module.
pub(super) struct BatchOverload {
    pub(super) size: CallSize,
    call_started_at: Instant,
    /// Set from a refusal until the sink gives another answer.
    overload: Option<OverloadBackoff>,
}

impl BatchOverload {
    pub(super) fn new(now: Instant) -> Self {
        Self { size: CallSize::NEW, call_started_at: now, overload: None }
    }

    pub(super) fn on_call_start(&mut self, now: Instant) {
        self.call_started_at = now;
    }

    /// Notes the answer to a call. Returns the pause before the next one, if the sink has refused items and no fallback
    /// follows at once.
    pub(super) fn on_call_result(
        &mut self,
        acceptance: SinkAcceptance,
        capacity: &mut SinkCapacity,
        now: Instant,
    ) -> Option<OverloadDelay> {
        let started_at = self.call_started_at;
        match acceptance {
            SinkAcceptance::Unknown => self.overload = None,
            SinkAcceptance::All { sent } => {
                self.on_accepted(now);
                self.size.on_accepted(sent, SentCall { items: sent, started_at }, capacity, now);
            }
            SinkAcceptance::Limited { sent, refused, first, reason, retry_after } => {
                let call = SentCall { items: sent, started_at };
                let mut has_new_limits = false;
                if refused < sent {
                    self.on_accepted(now);
                    self.size.on_accepted(sent - refused, call, capacity, now);
                } else {
                    has_new_limits = self.size.on_refused(call, retry_after, capacity, now);
                }
                // A chunk begins with a record of another shard once the shard of its first record has left.
                self.overload.take_if(|overload| !overload.is_for_shard(&first));
                let overload =
                    self.overload.get_or_insert_with(|| OverloadBackoff::start(&first, INITIAL_BATCH_BACKOFF, now));
                // The step's spacing takes over. A pause of seconds would make each change of the limits take as long.
                if has_new_limits {
                    overload.restart_backoff();
                }
                if !self.size.is_fallback() {
                    return Some(overload.on_refusal(&first, reason, retry_after, now));
                }
            }
        }
        None
    }

    fn on_accepted(&mut self, now: Instant) {
        if let Some(overload) = self.overload.take() {
            overload.on_accepted(now);
        }
    }

    /// Notes that a success has ended the pause early.
    pub(super) fn on_early_retry(&mut self, now: Instant) {
        if let Some(overload) = &mut self.overload {
            overload.on_early_retry(now);
        }
    }

    /// Gives up the `refused` items that exceed `max_age`. Returns whether the others have to wait out their pause.
    pub(super) fn recheck_refused<T>(&mut self, refused: &mut Batch<T>, now: Instant) -> bool {
        // The time in which a shard is paused must not count towards a stall.
        self.overload.take_if(|overload| overload.is_interrupted());
        let Some(overload) = &self.overload else { return false };
        overload.extend_delay(now);
        if refused.deliveries.iter().any(|item| item.is_too_old(now)) {
            *refused = refused.deliveries.drain(..).filter_map(|item| overload.expire_if_too_old(item, now)).collect();
        }
        !refused.is_empty()
    }
}
