//! The stage that a delivery has reached in its pipeline (A12).
//!
//! The tracker cannot see the user's combinators. So each resequencer stamps an arriving delivery with the next stage,
//! and a record's stage is the minimum over its open parts. As a result, resequencers in series wait for each other,
//! but resequencers on different branches of a split do not. A nack resets the record's stage.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of resequencers that a delivery has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResequenceStage(pub(in crate::engine::state) u8);

impl ResequenceStage {
    /// The delivery has reached no resequencer.
    pub(crate) const DELIVERED: Self = Self(0);
    /// The delivery has reached a sink that stores positions. No later step can nack it.
    pub(crate) const SINK: Self = Self(u8::MAX);

    /// Returns the following stage. The result stays below [`SINK`](Self::SINK), which is reserved for sinks.
    #[inline]
    pub(crate) fn next(self) -> Self {
        Self(self.0.saturating_add(1).min(u8::MAX - 1))
    }
}

/// Identifies the user function of a step. A success of one function does not end the outage of another (B2).
/// A step that is created later has a greater id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StepId(pub(in crate::engine::state) usize);

impl StepId {
    pub(crate) const MAX: Self = Self(usize::MAX);

    pub(crate) fn unique() -> Self {
        Self(SinkId::unique().0)
    }
}

/// Identifies an adapter that stores positions, so that the adapter can distinguish its own `AckSet`s from other sets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SinkId(usize);

impl SinkId {
    /// Returns an id that is unique in this process. It also differs from the default id, which stands for the
    /// `AckSet`s that the user creates.
    pub(crate) fn unique() -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(1);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}
