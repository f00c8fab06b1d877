//! The sink that stores a subscription's positions (Z4), and the state that a built-in sink shares with its
//! subscriptions.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum PositionSink {
    /// No sink stores positions. Shards resume at their checkpoints in the lease store.
    #[default]
    None,
    /// A custom sink, behind any adapter that offers positions.
    User,
    /// A built-in sink. The pipeline's other sinks need no positions.
    BuiltIn(BuiltInSink),
}

/// The number of bytes that an archive holds in memory, and its limit, for the statistics.
#[derive(Debug, Default)]
pub(crate) struct SinkMemory {
    pub(crate) bytes: AtomicUsize,
    pub(crate) bound: AtomicUsize,
}

impl SinkMemory {
    /// Returns whether more than half of the limit is in use. The archive commits files early from about that level, so
    /// the sink then counts as behind.
    pub(crate) fn is_half_full(&self) -> bool {
        self.bytes.load(Relaxed) > self.bound.load(Relaxed) / 2
    }
}

/// Identifies a built-in sink in the settings of its subscriptions. Clones compare equal.
#[derive(Clone, Default)]
pub(crate) struct BuiltInSink {
    pub(crate) memory: Arc<SinkMemory>,
}

impl PartialEq for BuiltInSink {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.memory, &other.memory)
    }
}

impl fmt::Debug for BuiltInSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BuiltInSink(..)")
    }
}
