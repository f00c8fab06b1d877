//! Tracks which enhanced fan-out consumer a subscription's readers use, if any.

use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use crate::{error::service::ServiceFailure, util::mutex::lock};

/// A registered enhanced fan-out consumer that is active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ActiveConsumer {
    pub(crate) stream_arn: Arc<str>,
    pub(crate) arn: Arc<str>,
}

/// The consumer that the readers use for their next `SubscribeToShard` call. Without a consumer, the readers poll.
#[derive(Debug, Default)]
pub(crate) struct FanOutState {
    current: Mutex<Option<ActiveConsumer>>,
    /// The time and result of the last check that the consumer still exists. A reader holds this lock during the check,
    /// so that the other readers can reuse the result.
    pub(crate) last_check: tokio::sync::Mutex<Option<(Instant, Result<(), ServiceFailure>)>>,
}

impl FanOutState {
    /// Returns the current consumer, or `None` if the readers poll.
    pub(crate) fn get(&self) -> Option<ActiveConsumer> {
        lock(&self.current).clone()
    }

    /// Switches all readers to `consumer`.
    pub(crate) fn set(&self, consumer: ActiveConsumer) {
        *lock(&self.current) = Some(consumer);
    }

    /// Replaces the enhanced fan-out consumer `used`, which a reader has found to be outdated, with `consumer`. Does
    /// nothing if `used` is not the current consumer any more.
    pub(crate) fn replace(&self, used: &ActiveConsumer, consumer: ActiveConsumer) {
        let current = &mut *lock(&self.current);
        if current.as_ref() == Some(used) {
            *current = Some(consumer);
        }
    }

    /// Switches all readers to polling. Returns `false` if they were already polling.
    pub(crate) fn switch_to_polling(&self) -> bool {
        lock(&self.current).take().is_some()
    }
}
