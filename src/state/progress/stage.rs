//! How far a delivery has come in its pipeline (A12).
//!
//! The tracker cannot see the user's combinators. So each resequencer stamps what reaches it with the next stage, and a
//! record has the least stage of its open parts. Resequencers in a row then wait for each other, and those on the
//! branches of a split do not. A record that is nacked begins again.

use std::sync::atomic::{AtomicUsize, Ordering};

/// How many resequencers a delivery has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResequenceStage(pub(in crate::state) u8);

impl ResequenceStage {
    /// The delivery has reached no resequencer.
    pub(crate) const DELIVERED: Self = Self(0);
    /// The delivery has reached a sink that stores positions. No step follows that could nack it.
    pub(crate) const SINK: Self = Self(u8::MAX);

    #[inline]
    pub(crate) fn next(self) -> Self {
        Self(self.0.saturating_add(1).min(u8::MAX - 1))
    }

    pub(crate) fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// Names the function of a step, whose successes say nothing of any other function (B3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StepId(usize);

impl StepId {
    pub(crate) fn unique() -> Self {
        Self(SinkId::unique().0)
    }
}

/// Names an adapter that stores positions, so that it can tell its own `AckSet`s from those of others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SinkId(usize);

impl SinkId {
    /// An id that differs from all others, and from the default, which stands for the user's own `AckSet`s.
    pub(crate) fn unique() -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(1);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}
