//! Notices that order by key limits a sink. Pure.
//!
//! It watches one key at a time: the first one that has a backlog, for as long as it has one.

use tokio::time::{Duration, Instant};

/// A key is busy if it had a backlog for this many round trips in a row, and for this long.
const MIN_BUSY_ROUND_TRIPS: u32 = 20;
const MIN_BUSY_DURATION: Duration = Duration::from_secs(3);

/// See the module.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum BusyKeyDetector {
    #[default]
    None,
    Watched {
        key: u64,
        since: Instant,
        round_trips: u32,
    },
    Reported,
}

impl BusyKeyDetector {
    /// An entry of this key is settled. `turn` is the present if the next record had to wait for nothing but its round
    /// trip. Returns true once, when a key is found to be busy.
    pub(super) fn on_settled(&mut self, settled_key: u64, order_limited_at: Option<Instant>) -> bool {
        match (*self, order_limited_at) {
            (Self::None, Some(since)) => *self = Self::Watched { key: settled_key, since, round_trips: 1 },
            (Self::Watched { key, .. }, None) if key == settled_key => *self = Self::None,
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
