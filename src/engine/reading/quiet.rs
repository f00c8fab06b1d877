//! Decides how far a reader may skip ahead over a stretch without records (R14). The logic is pure.
//!
//! All times are Unix milliseconds as reported by the service. No time is extrapolated, so a host's clock cannot move a
//! quiet mark past a record.

/// How far a quiet mark stays before the time of its read, because Kinesis documents arrival times as approximate.
const MARGIN_MILLIS: i64 = 60_000;

/// How long a quiet mark stays usable. Kinesis retains records for at least a day. Records after an older mark may have
/// expired, which only opening at the checkpoint can detect (H7).
const MARK_TTL_MILLIS: i64 = 23 * 3_600_000;

/// The stretch without records that follows the last record read, or the position at which the shard was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QuietStretch {
    /// When a read first found no records up to the tip.
    first_empty_at: Option<i64>,
    /// The quiet mark: the time until which the stretch is known to have no records.
    until: Option<i64>,
}

impl QuietStretch {
    /// Creates a stretch from the lease row's quiet mark, if the row has a mark.
    pub(crate) fn from_mark(until: Option<i64>) -> Self {
        Self { first_empty_at: None, until }
    }

    /// Records a read that was sent at or after `service_time` and found no records up to the tip.
    ///
    /// Returns the new quiet mark, the time until which the shard is known to have no further records, so that a later
    /// iterator can start there. Returns `None` while the mark would be so close to the last record that opening there
    /// could repeat that record.
    pub(crate) fn record_empty_read(&mut self, service_time: i64) -> Option<i64> {
        let (first_empty_at, until) =
            (*self.first_empty_at.get_or_insert(service_time), service_time.saturating_sub(MARGIN_MILLIS));
        let mark = (until >= first_empty_at.saturating_add(MARGIN_MILLIS)).then_some(until);
        self.until = mark.or(self.until);
        mark
    }

    /// Returns the time at which a new iterator may start, given the service time `now`. Returns `None` if there is no
    /// mark, the service time is unknown, or the mark is too old or in the future.
    pub(crate) fn resume_time(self, now: Option<i64>) -> Option<i64> {
        let (until, now) = self.until.zip(now)?;
        (0..MARK_TTL_MILLIS).contains(&now.saturating_sub(until)).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // R14
    #[test]
    fn a_mark_keeps_a_minute_from_the_last_record_and_from_the_tip() {
        let mut stretch = QuietStretch::default();
        for (told, mark) in [(5_000, None), (124_999, None), (125_000, Some(65_000)), (200_000, Some(140_000))] {
            assert_eq!((stretch.record_empty_read(told), stretch.resume_time(Some(told))), (mark, mark), "{told}");
        }
    }

    // R14, H7
    #[test]
    fn a_mark_is_not_used_once_records_behind_it_may_have_expired() {
        let table =
            [(None, false), (Some(6), false), (Some(7), true), (Some(82_800_006), true), (Some(82_800_007), false)];
        for (now, is_used) in table {
            assert_eq!(QuietStretch::from_mark(Some(7)).resume_time(now), is_used.then_some(7), "{now:?}");
        }
    }
}
