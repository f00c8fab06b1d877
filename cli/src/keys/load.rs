//! Write load in records and bytes, compared with a shard's limits. Does no I/O.

use std::ops::AddAssign;

use serde::Serialize;

/// The write limits of a shard, per second.
pub(super) const SHARD_LIMITS: Load = Load { records: 1_000, bytes: 1 << 20 };

/// The fraction of a limit at which a shard counts as full. It is below 1 because throttled writes are not in the
/// stream, and because a burst can straddle two seconds.
pub(super) const FULL_THRESHOLD: f64 = 0.8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Load {
    pub(super) records: u64,
    /// The size of the data and the partition keys.
    pub(super) bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Measure {
    Records,
    Bytes,
}

impl Load {
    /// Returns the record count or the byte count of this write load, as `measure` selects.
    pub(super) fn get(self, measure: Measure) -> u64 {
        match measure {
            Measure::Records => self.records,
            Measure::Bytes => self.bytes,
        }
    }

    /// Returns the measure in which this one-second load is closest to the shard limit.
    pub(super) fn limiting_measure(self) -> Measure {
        let is_bytes = ratio(self.bytes, SHARD_LIMITS.bytes) > ratio(self.records, SHARD_LIMITS.records);
        if is_bytes { Measure::Bytes } else { Measure::Records }
    }

    /// Returns this one-second load as a fraction of the closest shard limit.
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

/// Returns `amount / total`. A `total` of zero is treated as 1, so that 0 out of 0 is 0.
#[expect(clippy::cast_precision_loss, reason = "a share needs few digits")]
pub(super) fn ratio(amount: u64, total: u64) -> f64 {
    amount as f64 / total.max(1) as f64
}
