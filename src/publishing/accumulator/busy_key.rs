//! Detects when ordering by key limits the throughput of a sink. The logic is pure.
//!
//! The detector watches one key at a time: the first key that has a backlog, for as long as that backlog lasts.

use tokio::time::{Duration, Instant};

/// A key is busy once it has had a backlog for this many consecutive round trips, and for `MIN_BUSY_DURATION`.
const MIN_BUSY_ROUND_TRIPS: u32 = 20;
const MIN_BUSY_DURATION: Duration = Duration::from_secs(3);

/// Finds a key whose backlog persists because only one of its records may be in flight. It reports at most one key.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum BusyKeyDetector {
    /// No key is being watched.
    #[default]
    NotWatching,
    /// `key` has had a backlog for `round_trips` consecutive round trips, starting at `since`.
    Watched { key: u64, since: Instant, round_trips: u32 },
    /// A busy key was found, so detection has ended for this sink.
    Reported,
}

impl BusyKeyDetector {
    /// Records that an entry of `settled_key` was settled. Returns `true` the first time that a key is found to be
    /// busy, which means that sending one record per round trip has kept it backlogged. The sink then logs a warning.
    ///
    /// `order_limited_at` is the current time if the key's next record was waiting only for that entry's round trip,
    /// and `None` otherwise.
    pub(super) fn on_settled(&mut self, settled_key: u64, order_limited_at: Option<Instant>) -> bool {
        match (*self, order_limited_at) {
            (Self::NotWatching, Some(since)) => *self = Self::Watched { key: settled_key, since, round_trips: 1 },
            (Self::Watched { key, .. }, None) if key == settled_key => *self = Self::NotWatching,
            (Self::Watched { key, since, round_trips }, Some(now)) if key == settled_key => {
                let is_busy = round_trips >= MIN_BUSY_ROUND_TRIPS && now >= since + MIN_BUSY_DURATION;
                let watched = Self::Watched { key, since, round_trips: round_trips + 1 };
                *self = if is_busy { Self::Reported } else { watched };
                return is_busy;
            }
            _ => {}
        }
        false
    }
}
