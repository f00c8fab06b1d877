//! Keeps a separate attempt count for a step that retries in place (A14). These attempts must not count against the
//! downstream sink.

use crate::{
    delivery::{delivered_record::BackoffKind, record::Delivery, step::overload::OverloadBackoff},
    engine::state::failures::check::UncheckedAttempts,
};

impl<T> Delivery<T> {
    /// Reports to the watchdog that a call has succeeded for a part that may have failed in the same step before.
    ///
    /// Does nothing for a whole record, whose failures are cleared when it is settled.
    pub(crate) fn on_part_recovered(&self) {
        if let Some(part) = self.acker.delivered.part_id() {
            self.handle().state.on_part_recovered(self.handle().record_id, part);
        }
    }

    /// Adds jitter to the backoff that follows a failure of this delivery (A7).
    pub(crate) fn enable_jitter(&mut self) {
        self.acker.delivered.backoff_kind = BackoffKind::Jittered;
    }
}

/// The state that a step carries from one call for a delivery to the next.
#[derive(Debug, Default)]
pub(crate) struct StepRetryState {
    /// The delivery's original attempt state. Set once a call has failed.
    pub(crate) saved_attempts: Option<SavedAttempts>,
    /// The overload backoff. Set if the sink refused the last call.
    pub(crate) overload: Option<OverloadBackoff>,
}

/// A delivery's attempt count from before its first failure in a step.
#[derive(Debug)]
pub(crate) struct SavedAttempts {
    attempts: u32,
    unchecked: Option<UncheckedAttempts>,
    is_redelivery: bool,
}

impl SavedAttempts {
    /// Saves the delivery's attempt count, so that a step's retries in place do not count against
    /// the downstream sink. Call this before the first nack in the step.
    ///
    /// The record is also detached from its page, because it is about to wait.
    pub(crate) fn save<T>(delivery: &mut Delivery<T>) -> Self {
        delivery.acker.detach_from_page();
        let delivered = &*delivery.acker.delivered;
        Self {
            attempts: delivered.attempts,
            unchecked: delivered.unchecked.clone(),
            is_redelivery: delivered.is_redelivery,
        }
    }

    /// Reports the recovery, and restores the delivery's saved state. Call this once a
    /// retry has succeeded.
    pub(crate) fn restore<T>(self, delivery: &mut Delivery<T>) {
        delivery.on_part_recovered();
        delivery.acker.delivered.report_recovery();
        let delivered = &mut *delivery.acker.delivered;
        (delivered.attempts, delivered.is_redelivery) = (self.attempts, self.is_redelivery);
        delivered.unchecked = self.unchecked;
    }
}
