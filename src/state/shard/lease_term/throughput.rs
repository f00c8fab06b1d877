//! The weight of a shard (E8): pure, with the time passed in.

use tokio::time::{Duration, Instant};

/// Records count as at least this many bytes on average: a shard takes as many such records as its byte limit allows.
const MIN_RECORD_BYTES: u64 = 1_024;

/// The records and bytes that were read of a shard so far.
pub(crate) type ReadTotals = (u64, u64);

/// A moving average of the bytes a second that are read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WeightMeter {
    weight: u64,
    /// About this much of the past counts.
    window: Duration,
    last_sample: (Instant, ReadTotals),
    /// What is read before then does not count.
    counts_from: Instant,
}

impl WeightMeter {
    /// Continues from the weight that the last owner stored. That stays for a while, because the backlog of the
    /// hand-over would inflate it.
    pub(crate) fn new(weight: u64, window: Duration, totals: ReadTotals, now: Instant) -> Self {
        Self { weight, window, last_sample: (now, totals), counts_from: if weight == 0 { now } else { now + window } }
    }

    /// Enters what was read since the last call, and returns the weight. That of a shard which lags does not fall: an
    /// instance with a slow sink would look idle, and ask for more shards.
    pub(crate) fn update(&mut self, totals: ReadTotals, is_lagging: bool, now: Instant) -> u64 {
        let (since, (records, bytes)) = self.last_sample;
        if now < self.counts_from {
            self.last_sample = (now, totals);
        } else if now - since >= self.window / 30 {
            // Smaller steps would lose most of each to rounding.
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
