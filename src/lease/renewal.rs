//! The data that a lease renewal can store.

use super::{Held, Lease, QuietMark};
use crate::{
    position::{
        Checkpoint,
        marks::{Marks, RepositionMark},
    },
    types::sink_position::PositionOrder,
};

/// The data that [`LeaseStore::renew_with`](crate::LeaseStore::renew_with) stores. A field that is `None` leaves the
/// stored value unchanged.
///
/// ```
/// use kinesis_stream::{Checkpoint, Renewal};
///
/// let renewal = Renewal::default().with_checkpoint(Some(Checkpoint::Since(0))).with_weight(Some(4_096));
/// assert_eq!(renewal.quiet, None);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Renewal {
    /// Stored as [`Lease::checkpoint`].
    pub checkpoint: Option<Checkpoint>,
    /// Stored as [`Lease::quiet`]. Other writes must keep the mark.
    pub quiet: Option<QuietMark>,
    /// Stored as [`Lease::weight`].
    pub weight: Option<u64>,
}

impl Renewal {
    /// Creates a renewal that repositions the consumer to `checkpoint`, for a tool that has taken the lease only for
    /// that purpose.
    ///
    /// Unlike a plain checkpoint, this renewal takes precedence over a sink's older positions under
    /// [`resume_from`](crate::KinesisStream::resume_from).
    ///
    /// ```
    /// use kinesis_stream::{Checkpoint, Held, LeaseStore, Renewal, StoreError, Write};
    ///
    /// async fn replay(store: &dyn LeaseStore, held: &Held) -> Result<Write, StoreError> {
    ///     store.renew_with(held, &Renewal::moving_to(held, Checkpoint::Since(0))).await
    /// }
    /// ```
    #[must_use]
    pub fn moving_to(held: &Held, checkpoint: Checkpoint) -> Self {
        let from = PositionOrder::first_in_epoch(held.epoch.saturating_add(1));
        let moved = (!checkpoint.is_end()).then(|| RepositionMark { effective_from: from, target: checkpoint.clone() });
        let mark = QuietMark::new(held.epoch, None, &Marks { reposition: moved, ..Marks::default() });
        Self { checkpoint: Some(checkpoint), quiet: Some(mark), weight: None }
    }

    /// Sets [`checkpoint`](Self#structfield.checkpoint).
    #[must_use]
    pub fn with_checkpoint(self, checkpoint: Option<Checkpoint>) -> Self {
        Self { checkpoint, ..self }
    }

    /// Sets [`quiet`](Self#structfield.quiet).
    #[must_use]
    pub fn with_quiet(self, quiet: Option<QuietMark>) -> Self {
        Self { quiet, ..self }
    }

    /// Sets [`weight`](Self#structfield.weight).
    #[must_use]
    pub fn with_weight(self, weight: Option<u64>) -> Self {
        Self { weight, ..self }
    }

    pub(super) fn from_checkpoint(checkpoint: &Checkpoint) -> Self {
        Self::default().with_checkpoint(Some(checkpoint.clone()))
    }

    /// Returns whether the renewal stores the end of the shard, which also clears [`Lease::wanted_by`].
    pub(super) fn ends_shard(&self) -> bool {
        self.checkpoint == Some(Checkpoint::ShardEnd)
    }

    /// The caller is responsible for increasing the counter.
    pub(super) fn apply_to(self, row: &mut Lease) {
        if self.ends_shard() {
            row.wanted_by = None;
        }
        row.checkpoint = self.checkpoint.or(row.checkpoint.take());
        row.quiet = self.quiet.or(row.quiet.take());
        row.weight = self.weight.or(row.weight);
    }
}
