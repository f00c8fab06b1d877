//! Notices that order by key limits a sink. Pure.
//!
//! It watches one key at a time: the first one that has a backlog, for as long as it has one.

use tokio::time::{Duration, Instant};

/// A key is busy if it had a backlog for this many round trips in a row, and for this long.
const ROUND_TRIPS: u32 = 20;
const TIME: Duration = Duration::from_secs(3);

/// See the module.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum BusyKey {
    #[default]
    None,
    Watched {
        key: u64,
        since: Instant,
        round_trips: u32,
    },
    Reported,
}

impl BusyKey {
    /// An entry of this key is settled. `turn` is the present if the next record had to wait for nothing but its round
    /// trip. Returns true once, when a key is found to be busy.
    pub(super) fn settled(&mut self, of: u64, turn: Option<Instant>) -> bool {
        match (*self, turn) {
            (Self::None, Some(since)) => *self = Self::Watched { key: of, since, round_trips: 1 },
            (Self::Watched { key, .. }, None) if key == of => *self = Self::None,
            (Self::Watched { key, since, round_trips }, Some(now)) if key == of => {
                let is_busy = round_trips >= ROUND_TRIPS && now >= since + TIME;
                let watched = Self::Watched { key, since, round_trips: round_trips + 1 };
                *self = if is_busy { Self::Reported } else { watched };
                return is_busy;
            }
            _ => {}
        }
        false
    }
}
