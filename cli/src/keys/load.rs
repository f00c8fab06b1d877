//! Records and bytes, against the limits of a shard. Pure.

use std::ops::AddAssign;

use serde::Serialize;

/// What a shard takes in a second.
pub(super) const SHARD_LIMITS: Load = Load { records: 1_000, bytes: 1 << 20 };

/// From this part of a limit on, a shard counts as full: throttled writes do not show, and a burst can straddle two
/// seconds.
pub(super) const FULL_THRESHOLD: f64 = 0.8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Load {
    pub(super) records: u64,
    /// Of data and partition keys.
    pub(super) bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Measure {
    Records,
    Bytes,
}

impl Load {
    pub(super) fn get(self, measure: Measure) -> u64 {
        match measure {
            Measure::Records => self.records,
            Measure::Bytes => self.bytes,
        }
    }

    /// The limit that this load of one second is nearest to.
    pub(super) fn limiting_measure(self) -> Measure {
        let is_bytes = ratio(self.bytes, SHARD_LIMITS.bytes) > ratio(self.records, SHARD_LIMITS.records);
        if is_bytes { Measure::Bytes } else { Measure::Records }
    }

    /// Its part of that limit.
    pub(super) fn usage(self) -> f64 {
        ratio(self.get(self.limiting_measure()), SHARD_LIMITS.get(self.limiting_measure()))
    }
}

impl AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        self.records += other.records;
        self.bytes += other.bytes;
    }
}

/// 0 of nothing.
#[expect(clippy::cast_precision_loss, reason = "a share needs few digits")]
pub(super) fn ratio(amount: u64, total: u64) -> f64 {
    amount as f64 / total.max(1) as f64
}
