//! Which consumer of enhanced fan-out the readers of a subscription use, if any.

use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use crate::{error::service::ServiceFailure, util::mutex::lock};

/// A registered consumer that is active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ActiveConsumer {
    pub(crate) stream_arn: Arc<str>,
    pub(crate) arn: Arc<str>,
}

/// The consumer that the readers use from their next subscription on. Without one they poll.
#[derive(Debug, Default)]
pub(crate) struct FanOutState {
    current: Mutex<Option<ActiveConsumer>>,
    /// Held by the reader that asks whether the consumer still exists, with the last answer and its time.
    pub(crate) last_check: tokio::sync::Mutex<Option<(Instant, Result<(), ServiceFailure>)>>,
}

impl FanOutState {
    /// The consumer. None if the readers poll.
    pub(crate) fn get(&self) -> Option<ActiveConsumer> {
        lock(&self.current).clone()
    }

    /// Has the readers use this consumer.
    pub(crate) fn set(&self, consumer: ActiveConsumer) {
        *lock(&self.current) = Some(consumer);
    }

    /// Has the readers use another consumer, unless they no longer use this one.
    pub(crate) fn replace(&self, used: &ActiveConsumer, consumer: ActiveConsumer) {
        let current = &mut *lock(&self.current);
        if current.as_ref() == Some(used) {
            *current = Some(consumer);
        }
    }

    /// Has the readers poll. False if they do already.
    pub(crate) fn switch_to_polling(&self) -> bool {
        lock(&self.current).take().is_some()
    }
}
