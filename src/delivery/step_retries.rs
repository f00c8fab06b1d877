//! A step that retries in place has its own attempts (A14). They must not count against the sink behind it.

use crate::{delivery::record::Delivery, state::breaker::StreakId};

/// What a delivery was when its first call in a step failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BeforeRetries {
    attempts: u32,
    is_redelivery: bool,
    first_failure: Option<StreakId>,
}

impl BeforeRetries {
    /// Saves the delivery's count of attempts and its first failure. Call this before the nack. A failure elsewhere
    /// does not make the delivery suspect in this step.
    pub(crate) fn take<T>(delivery: &mut Delivery<T>) -> Self {
        delivery.acker.detach();
        let delivered = &mut *delivery.acker.delivered;
        let first_failure = delivered.first_failure.take();
        Self { attempts: delivered.attempts, is_redelivery: delivered.is_redelivery, first_failure }
    }

    /// Restores the saved state of the delivery. Call this once a retry has succeeded.
    pub(crate) fn restore<T>(self, delivery: &mut Delivery<T>) {
        let delivered = &mut *delivery.acker.delivered;
        if let Some(first) = delivered.first_failure {
            delivered.handle.state.context.sink.recovered(first);
        }
        (delivered.attempts, delivered.is_redelivery) = (self.attempts, self.is_redelivery);
        delivered.first_failure = self.first_failure;
    }
}
