//! Builds the dead letter for a record.

use std::sync::Arc;

pub use crate::types::dead_letter::DeadLetter;
use crate::{
    engine::state::{context::SubscriptionContext, queues::events::NackedRecord},
    error::KinesisError,
};

/// Builds the dead letter for a record that was rejected or has exhausted its attempts.
pub(super) fn build_dead_letter(context: &SubscriptionContext, nacked: &NackedRecord) -> DeadLetter {
    DeadLetter {
        record: nacked.record.clone().into_record(Arc::clone(&context.stream), nacked.shard.clone()),
        consumer: Arc::clone(&context.consumer),
        attempts: nacked.attempts,
        rejected: nacked.is_rejected,
        reason: nacked.reason.to_string().into(),
        has_payload: true,
    }
}

/// Returns the error for data that is not a valid dead letter.
pub(super) fn invalid_dead_letter(problem: impl Into<String>) -> KinesisError {
    KinesisError::invalid("dead letter", problem)
}
