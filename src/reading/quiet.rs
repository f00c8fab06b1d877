//! How far a reader may jump over a stretch without records (R14): pure.
//!
//! All times are Unix milliseconds that the service has told. None is extrapolated, so the clock of a host cannot move
//! a mark past a record.

/// A mark stays this far before the time of its read: Kinesis calls arrival times approximate.
const MARGIN_MILLIS: i64 = 60_000;

/// How long a mark is used. Kinesis keeps records for at least a day. Behind an older mark some may have expired, and
/// only the checkpoint shows that (H7).
const MARK_TTL_MILLIS: i64 = 23 * 3_600_000;

/// The stretch behind the last record that was read, or behind the place where the shard was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QuietStretch {
    /// When a read first found it empty up to the tip.
    first_empty_at: Option<i64>,
    until: Option<i64>,
}

impl QuietStretch {
    /// A stretch that the lease row marks.
    pub(crate) fn from_mark(until: Option<i64>) -> Self {
        Self { first_empty_at: None, until }
    }

    /// Notes a read that was sent at this time or later, and found nothing up to the tip. Returns the new mark. There
    /// is none while it would lie so close to the last record that opening there could repeat it.
    pub(crate) fn record_empty_read(&mut self, service_time: i64) -> Option<i64> {
        let (first_empty_at, until) =
            (*self.first_empty_at.get_or_insert(service_time), service_time.saturating_sub(MARGIN_MILLIS));
        let mark = (until >= first_empty_at.saturating_add(MARGIN_MILLIS)).then_some(until);
        self.until = mark.or(self.until);
        mark
    }

    /// The time at which a new iterator may begin, if the service shows `now`.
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
