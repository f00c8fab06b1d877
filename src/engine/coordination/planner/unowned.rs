//! Warns about shards that no instance has the capacity to read.

use tokio::time::{Duration, Instant};

use crate::config::settings::Settings;

/// Tracks how long ready shards have been unowned because this instance is at its `max_leases`, and whether the warning
/// was logged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum UnownedWarning {
    #[default]
    None,
    Since(Instant),
    Warned,
}

impl UnownedWarning {
    /// Records the current number of `unowned` shards, and logs a warning once shards have been unowned for one TTL.
    pub(super) fn update(&mut self, unowned: usize, settings: &Settings, now: Instant) {
        if self.should_warn(unowned, settings.lease_ttl, now) {
            tracing::warn!(
                unowned,
                max_leases = settings.max_leases,
                "no instance reads these shards: this one is at its max_leases, and no other one takes them"
            );
        }
    }

    /// Records the current number of `unowned` shards. Returns `true` once, when the number has been nonzero for `ttl`,
    /// which is long enough for other instances to take the shards.
    fn should_warn(&mut self, unowned: usize, ttl: Duration, now: Instant) -> bool {
        match *self {
            _ if unowned == 0 => *self = Self::None,
            Self::None => *self = Self::Since(now),
            Self::Since(since) if now >= since + ttl => {
                *self = Self::Warned;
                return true;
            }
            Self::Since(_) | Self::Warned => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // E5
    #[test]
    fn a_warning_of_unowned_shards_comes_once_after_a_time_to_live() {
        let (start, ttl) = (Instant::now(), Duration::from_secs(10));
        let mut unowned = UnownedWarning::default();
        // Seconds, how many shards are unowned, and whether to warn.
        let table = [
            (0, 2, false),
            (9, 1, false),
            (10, 1, true),
            (30, 1, false),
            (31, 0, false),
            (32, 1, false),
            (42, 3, true),
        ];
        for (seconds, count, warns) in table {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(unowned.should_warn(count, ttl, now), warns, "{seconds} s");
        }
    }
}
