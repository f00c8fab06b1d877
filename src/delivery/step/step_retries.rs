//! A step that retries in place has its own attempts (A14). They must not count against the sink behind it.

use crate::{
    config::redelivery::NackReason,
    delivery::{delivered_record::BackoffKind, record::Delivery, step::overload::OverloadBackoff},
    state::{failures::evidence::FailureHistory, watchdog::failed_records::AttemptFailure},
};

impl<T> Delivery<T> {
    /// Tells the watchdog of a failed call that began with this delivery, and after which it is not nacked.
    pub(crate) fn on_call_failure(&self, reason: &NackReason) {
        let failure = AttemptFailure { part: self.acker.delivered.part_id(), ..AttemptFailure::without_delay(reason) };
        self.handle().state.on_attempt_failed(self.handle().record_id, &failure, false);
    }

    /// Tells the watchdog that a call has succeeded for a part that may have failed in the same step. The failures of a
    /// whole record end when it is settled.
    pub(crate) fn on_part_recovered(&self) {
        if let Some(part) = self.acker.delivered.part_id() {
            self.handle().state.on_part_recovered(self.handle().record_id, part);
            self.acker.delivered.report_recovery();
        }
    }

    /// Gives jitter to the pause that follows a failure of this delivery (A7).
    pub(crate) fn enable_jitter(&mut self) {
        self.acker.delivered.backoff_kind = BackoffKind::Jittered;
    }
}

/// What the earlier calls for a delivery in one step have left for its next call.
#[derive(Debug, Default)]
pub(crate) struct StepRetryState {
    /// Set once a call has failed.
    pub(crate) saved_attempts: Option<SavedAttempts>,
    /// Set if the sink has refused the last call.
    pub(crate) overload: Option<OverloadBackoff>,
}

/// What a delivery was when its first call in a step failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SavedAttempts {
    attempts: u32,
    is_redelivery: bool,
    history: Option<FailureHistory>,
}

impl SavedAttempts {
    /// Saves the delivery's count of attempts and its failures. Call this before the nack. A failure elsewhere
    /// does not make the delivery suspect in this step.
    pub(crate) fn save<T>(delivery: &mut Delivery<T>) -> Self {
        delivery.acker.detach_from_page();
        let delivered = &mut *delivery.acker.delivered;
        let history = delivered.history.take();
        Self { attempts: delivered.attempts, is_redelivery: delivered.is_redelivery, history }
    }

    /// Restores the saved state of the delivery. Call this once a retry has succeeded.
    pub(crate) fn restore<T>(self, delivery: &mut Delivery<T>) {
        if delivery.is_part() {
            delivery.on_part_recovered();
        } else {
            delivery.acker.delivered.report_recovery();
        }
        let delivered = &mut *delivery.acker.delivered;
        if let Some(history) = delivered.history {
            delivered.handle.state.context.breaker.on_record_recovered(history);
        }
        (delivered.attempts, delivered.is_redelivery) = (self.attempts, self.is_redelivery);
        delivered.history = self.history;
    }
}
