//! Measures the weight of a shard, for balancing by throughput (E8). The logic is pure: callers pass the time in.

use tokio::time::{Duration, Instant};

/// The minimum average size with which records are counted. At this size, a shard reaches its record limit and its byte
/// limit together.
const MIN_RECORD_BYTES: u64 = 1_024;

/// The total number of records and of bytes that were read from a shard.
pub(crate) type ReadTotals = (u64, u64);

/// A moving average of the bytes read per second.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WeightMeter {
    weight: u64,
    /// The approximate period over which the average is taken.
    window: Duration,
    last_sample: (Instant, ReadTotals),
    /// Reads before this time are not counted.
    counts_from: Instant,
}

impl WeightMeter {
    /// Creates a meter that starts from the `weight` that the previous owner stored.
    ///
    /// A non-zero weight stays unchanged for one `window`, because the backlog from the hand-over would inflate it.
    pub(crate) fn new(weight: u64, window: Duration, totals: ReadTotals, now: Instant) -> Self {
        Self { weight, window, last_sample: (now, totals), counts_from: if weight == 0 { now } else { now + window } }
    }

    /// Adds the reads since the last sample to the moving average, and returns the shard's weight in bytes per second.
    /// The lease row stores the weight, so that the fleet can be balanced by throughput.
    ///
    /// The weight never decreases while the shard `is_lagging`. Otherwise an instance with a slow sink would appear
    /// idle, and would request more shards.
    pub(crate) fn update(&mut self, totals: ReadTotals, is_lagging: bool, now: Instant) -> u64 {
        let (since, (records, bytes)) = self.last_sample;
        if now < self.counts_from {
            self.last_sample = (now, totals);
        } else if now - since >= self.window / 30 {
            // With shorter sampling intervals, rounding would lose most of each change.
            let read = u128::from((totals.1 - bytes).max((totals.0 - records) * MIN_RECORD_BYTES));
            let (window, time) = (self.window.as_millis(), (now - since).as_millis());
            let weight = (u128::from(self.weight) * window + read * 1_000) / (window + time).max(1);
            let min_weight = if is_lagging { self.weight } else { 0 };
            (self.weight, self.last_sample) =
                (u64::try_from(weight).unwrap_or(u64::MAX).max(min_weight), (now, totals));
        }
        self.weight
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // E8
    #[test]
    fn the_weight_approaches_the_throughput_however_often_it_is_asked_for() {
        // The stored weight, records a second, bytes a record, milliseconds between writes, and the weight in the end.
        let table = [
            (0, 100, 5_000, 3_000, 500_000),
            (0, 100, 5_000, 20, 500_000),
            (0, 100, 10, 1_000, 102_400),
            (9_000_000, 50, 2_000, 1_000, 100_000),
            (u64::MAX, 0, 0, 3_000, 0),
        ];
        for (stored, records, bytes, gap, expected) in table {
            let start = Instant::now();
            let mut throughput = WeightMeter::new(stored, Duration::from_secs(30), (0, 0), start);
            let mut weight = stored;
            for millis in (1..=1_800_000 / gap).map(|write| write * gap) {
                let read = records * millis / 1_000;
                weight = throughput.update((read, read * bytes), false, start + Duration::from_millis(millis));
            }
            assert!(weight.abs_diff(expected) <= expected / 100, "{weight} for {expected}");
        }
    }
}
