//! Tracks the pages that cannot be delivered at present, and decides when they count as stalled (A5). The logic is
//! pure: callers pass the time in.
//!
//! A partly delivered page counts as parked from the end of its first turn in the merged stream.
//!
//! **A parked page counts against the limit.** Most parked pages wait for a slow sink that will eventually take them.
//! But a page behind a poison record or in a paused shard may wait forever, and a few such pages must not stop all
//! shards. Only the elapsed time distinguishes the two cases. So reads may exceed the limit only on account of stalled
//! pages, and the more bytes are already held beyond the limit, the longer a page takes to stall. If the sink hangs,
//! memory therefore grows at an ever slower rate.

use std::collections::BTreeMap;

use tokio::time::{Duration, Instant};

/// How long a page must be parked to count as stalled, while the held bytes are within the limit.
const MIN_STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// The stall threshold doubles for every this many bytes that are held beyond the limit.
const BYTES_PER_DOUBLING: usize = 8 << 20;

/// The upper bound on the stall threshold, so that no shard waits forever.
const MAX_STALL_THRESHOLD: Duration = Duration::from_mins(5);

/// Identifies one period during which a page is parked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ParkId(u64);

/// The parked pages of a budget, divided into recently parked pages and stalled pages.
#[derive(Debug, Default)]
pub(super) struct ParkedPages {
    /// The time of parking and the size of each page that is not stalled yet, oldest first.
    recent: BTreeMap<ParkId, (Instant, usize)>,
    stalled_bytes: usize,
    last_id: u64,
}

impl ParkedPages {
    /// Records that a page of `bytes` was parked at `now`, because its shard cannot deliver it at present. Returns the
    /// ID with which to remove the page.
    pub(super) fn insert(&mut self, bytes: usize, now: Instant) -> ParkId {
        self.last_id += 1;
        self.recent.insert(ParkId(self.last_id), (now, bytes));
        ParkId(self.last_id)
    }

    /// Removes a parked page of `bytes`, which has become deliverable or was dropped. A page that is missing from
    /// `recent` has stalled (was parked for too long), so its size is subtracted from `stalled_bytes`.
    pub(super) fn remove(&mut self, park_id: ParkId, bytes: usize) {
        if self.recent.remove(&park_id).is_none() {
            self.stalled_bytes -= bytes;
        }
    }

    /// Marks the pages that have been parked (unable to be delivered) for too long as stalled, which lets other shards
    /// read beyond the budget's limit. The threshold grows with `excess`, the bytes held beyond the limit, so that
    /// memory grows ever more slowly while a sink hangs.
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
