//! Detects commits that cause many checkpoint writes per second for a long time (A4). The logic is pure: callers pass
//! the time in.

use tokio::time::{Duration, Instant};

/// The period over which writes are counted.
const WINDOW: Duration = Duration::from_secs(30);
/// The number of writes in one [`WINDOW`] from which a warning is logged.
const WARN_WRITES_PER_WINDOW: u32 = 150;

/// The start of the current window, and the number of writes that one shard has made since.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteRate(Option<(Instant, u32)>);

impl WriteRate {
    /// Counts an urgent checkpoint write, such as a write for a commit. If it completes a window whose rate deserves a
    /// warning, returns the writes per second.
    pub(super) fn record_write(&mut self, now: Instant) -> Option<u64> {
        let (since, writes) = self.0.get_or_insert((now, 0));
        *writes += 1;
        let elapsed = now - *since;
        let (_, writes) = self.0.take_if(|_| elapsed >= WINDOW)?;
        let rate = u64::from(writes) / elapsed.as_secs();
        (rate * WINDOW.as_secs() >= u64::from(WARN_WRITES_PER_WINDOW)).then_some(rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // A4
    #[test]
    fn five_writes_a_second_for_half_a_minute_are_many() {
        // The milliseconds between two writes, how many there are, and the first rate that is reported.
        for (gap, writes, rate) in [(200, 151, Some(5)), (200, 150, None), (250, 1_000, None), (20, 2_000, Some(50))] {
            let (mut counted, start) = (WriteRate::default(), Instant::now());
            assert_eq!(
                (0..writes).find_map(|n| counted.record_write(start + Duration::from_millis(gap * n))),
                rate,
                "{gap}"
            );
        }
    }
}
