//! Makes the dead letter of a spent record.

use std::sync::Arc;

pub use crate::types::dead_letter::DeadLetter;
use crate::{
    error::KinesisError,
    state::{context::SubscriptionContext, queues::events::NackedRecord},
};

/// The dead letter of a record whose attempts are spent.
pub(super) fn letter_of(context: &SubscriptionContext, spent: &NackedRecord) -> DeadLetter {
    DeadLetter {
        record: spent.record.clone().into_record(Arc::clone(&context.stream), spent.shard.clone()),
        consumer: Arc::clone(&context.consumer),
        attempts: spent.attempts,
        rejected: spent.is_rejected,
        reason: spent.reason.to_string().into(),
        has_payload: true,
    }
}

/// The error for a record that is no dead letter.
pub(super) fn no_dead_letter(problem: impl Into<String>) -> KinesisError {
    KinesisError::invalid("dead letter", problem)
}
