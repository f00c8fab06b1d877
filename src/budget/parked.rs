//! The pages that cannot be delivered now, and which of them have waited so long that they are stalled (A5): pure, with
//! the time passed in.
//!
//! The rest of a page counts as parked from the end of its first turn on.
//!
//! **A parked page counts against the bound.** Most wait for a slow sink, which will take them. But a page behind a
//! poison record or a pause may wait for ever, and a few of those must not stop all shards. Nothing tells the two
//! apart but time. So reads go beyond the bound only for pages that are stalled, and a page stalls later the more is
//! held beyond the bound already. Behind a sink that hangs, memory then grows ever more slowly.

use std::collections::BTreeMap;

use tokio::time::{Duration, Instant};

/// After how long a parked page is stalled while the bound holds.
const MIN_STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// The patience doubles with each step of this size that is held beyond the bound.
const BYTES_PER_DOUBLING: usize = 8 << 20;

/// The time stops growing here, so that no shard waits for ever.
const MAX_STALL_THRESHOLD: Duration = Duration::from_mins(5);

/// Names one stay of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ParkId(u64);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct ParkedPages {
    /// The pages that are not stalled, the oldest first: since when each is parked, and its bytes.
    recent: BTreeMap<ParkId, (Instant, usize)>,
    stalled_bytes: usize,
    last_id: u64,
}

impl ParkedPages {
    pub(super) fn insert(&mut self, bytes: usize, now: Instant) -> ParkId {
        self.last_id += 1;
        self.recent.insert(ParkId(self.last_id), (now, bytes));
        ParkId(self.last_id)
    }

    pub(super) fn remove(&mut self, park_id: ParkId, bytes: usize) {
        if self.recent.remove(&park_id).is_none() {
            self.stalled_bytes -= bytes;
        }
    }

    /// Finds the pages that are stalled by now, while so many bytes are held beyond the bound.
    pub(super) fn mark_stalled(&mut self, excess: usize, now: Instant) {
        let doublings = u32::try_from(excess / BYTES_PER_DOUBLING).unwrap_or(u32::MAX);
        let threshold = MIN_STALL_THRESHOLD.saturating_mul(2_u32.saturating_pow(doublings)).min(MAX_STALL_THRESHOLD);
        while let Some(oldest) = self.recent.first_entry().filter(|oldest| now - oldest.get().0 >= threshold) {
            self.stalled_bytes += oldest.remove().1;
        }
    }

    pub(super) fn are_all_stalled(&self) -> bool {
        self.recent.is_empty()
    }

    pub(super) fn stalled_bytes(&self) -> usize {
        self.stalled_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // A5
    #[test]
    fn a_page_stalls_later_the_more_is_held_beyond_the_bound() {
        for (excess, seconds) in [(0, 1), ((8 << 20) - 1, 1), (8 << 20, 2), (64 << 20, 256), (usize::MAX, 300)] {
            let (mut pages, start) = (ParkedPages::default(), Instant::now());
            let stay = pages.insert(7, start);
            let due = start + Duration::from_secs(seconds);
            pages.mark_stalled(excess, due - Duration::from_millis(1));
            assert_eq!((pages.are_all_stalled(), pages.stalled_bytes()), (false, 0), "{excess}");
            pages.mark_stalled(excess, due);
            assert_eq!((pages.are_all_stalled(), pages.stalled_bytes()), (true, 7), "{excess}");
            pages.remove(stay, 7);
            assert_eq!(pages.stalled_bytes(), 0);
        }
    }
}
