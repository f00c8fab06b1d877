//! Decides how many records go into one job of a parallel decoder (B14). The logic is pure: callers pass the time in.
//!
//! A job costs a few microseconds, so records that decode quickly need large jobs. But a record of a quiet shard waits
//! behind everything that is decoded ahead, and so does a close. So all jobs together hold as many records as the
//! downstream steps consume in one [`RATE_WINDOW`]. This also spreads slow records over all threads.

use tokio::time::{Duration, Instant};

const RATE_WINDOW: Duration = Duration::from_millis(50);

const MAX_JOB_RECORDS: usize = 128;

/// A job takes no more records once it has this many bytes, measured as stored in the stream.
pub(super) const TARGET_JOB_BYTES: usize = 256 << 10;

/// Measures the downstream consumption rate, from which the job size is computed.
#[derive(Debug, Default)]
pub(super) struct JobSize {
    /// When the current rate window started.
    window_start: Option<Instant>,
    /// The number of records consumed in the current window.
    current_window_records: usize,
    /// The number of records consumed in the previous window, scaled to [`RATE_WINDOW`].
    previous_window_records: usize,
}

impl JobSize {
    /// Counts records that the downstream steps consume.
    pub(super) fn record_consumed(&mut self, records: usize) {
        self.current_window_records = self.current_window_records.saturating_add(records);
    }

    /// Returns the maximum number of records per decode job, such that `jobs` jobs together hold the records that
    /// downstream steps consume in one [`RATE_WINDOW`]. Larger jobs have less overhead, but a close and the records of
    /// quiet shards wait behind everything that is decoded ahead.
    pub(super) fn records_per_job(&mut self, jobs: usize, now: Instant) -> usize {
        let elapsed = now - *self.window_start.get_or_insert(now);
        if elapsed >= RATE_WINDOW {
            let in_window = self.current_window_records as u128 * RATE_WINDOW.as_millis() / elapsed.as_millis();
            self.previous_window_records = usize::try_from(in_window).unwrap_or(usize::MAX);
            self.current_window_records = 0;
            self.window_start = Some(now);
        }
        (self.current_window_records.max(self.previous_window_records) / jobs).clamp(1, MAX_JOB_RECORDS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B14
    #[test]
    fn the_size_of_four_jobs_follows_what_the_later_steps_take() {
        let mut size = JobSize::default();
        let start = Instant::now();
        // The millisecond, the records that were taken since the row before, and the size.
        let table = [(0, 0, 1), (1, 8, 2), (2, 192, 50), (50, 0, 50), (60, 4_000, 128), (1_050, 0, 50), (1_100, 3, 1)];
        for (millis, taken, expected) in table {
            size.record_consumed(taken);
            assert_eq!(size.records_per_job(4, start + Duration::from_millis(millis)), expected, "at {millis} ms");
        }
    }
}
