//! Whether the calls for a shard still end. Only calls without a timeout count: a timeout says how long a call may take.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::time::Duration;

/// For how long no call has ended, and a shard has been kept from delivering, before the calls are blamed for the wait
/// of a record.
pub(crate) const CALLS_SILENCE: Duration = Duration::from_secs(5);

/// What the steps report of their calls for one shard.
#[derive(Debug, Default)]
pub(crate) struct CallCounts {
    /// How many steps run such calls.
    steps: AtomicUsize,
    ended: AtomicUsize,
}

impl CallCounts {
    pub(crate) fn step_begins(&self) {
        self.steps.fetch_add(1, Relaxed);
    }

    #[inline]
    pub(crate) fn call_ends(&self) {
        self.ended.fetch_add(1, Relaxed);
    }

    /// The last call of a step has ended.
    pub(crate) fn step_ends(&self) {
        self.call_ends();
        self.steps.fetch_sub(1, Relaxed);
    }

    /// A number that changes whenever a call ends. None while no call runs.
    pub(crate) fn progress(&self) -> Option<usize> {
        (self.steps.load(Relaxed) > 0).then(|| self.ended.load(Relaxed))
    }
}
