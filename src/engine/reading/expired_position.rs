//! Detects records that expired between a reader's position and the page that it receives (H7). The logic is pure.
//!
//! Kinesis may accept a position that is older than the retention period, and continue at its oldest record. The
//! response does not indicate this, and sequence numbers have gaps anyway. A loss is reported only if both of these
//! conditions hold:
//!
//! - **The position has expired.** A second read at the position's record confirms this, because Kinesis may keep
//!   records for longer than it promises, and a restart at the oldest record would then repeat records.
//! - **The shard had traffic at the retention horizon:** its oldest record is nearly one retention period old. A quiet
//!   shard loses nothing but the checkpoint's own record.
//!
//! An expired position alone does not prove a loss, and a service only warns of it. The time at which the previous
//! bounded read stopped can rule out a loss.
//!
//! **A bounded read must show that it has missed nothing,** so for it, traffic is no condition. See
//! [`ExpiredPositionDetector::check_job`].
//!
//! All times are Unix milliseconds on the service's clock. The *horizon* is the current time minus the retention
//! period.

use crate::{
    client::kinesis::PageRecords,
    config::timing::RETENTION_GRACE,
    position::{Origin, stop::StopPoint},
    types::id::SequenceNumber,
};

/// The oldest record counts as nearly expired if it is within 1 / `RETENTION_MARGIN_DIVISOR` of the retention period
/// from the horizon. With a retention of one day, that is two hours.
const RETENTION_MARGIN_DIVISOR: i64 = 12;

/// The tolerance for comparing times. Arrival times are approximate, and the service reports its time in whole seconds.
const TOLERANCE_MILLIS: i64 = 2_000;

/// A record that expires within this time is at the edge of the retention period.
const RETENTION_EDGE_MILLIS: i64 = 600_000;

const GRACE_MILLIS: i64 = RETENTION_GRACE.as_secs().cast_signed() * 1_000;

/// The parts of a page that the expiry check needs, and the service's current time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageTimes<'a> {
    pub(crate) records: &'a PageRecords,
    pub(crate) is_at_tip: bool,
    pub(crate) now: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Continuity {
    NoSignOfLoss,
    /// The reader must read again at this record, to find out whether Kinesis still retains it.
    NeedsRecheck(SequenceNumber),
    /// The position has expired, and records after it have probably expired unread.
    Lost,
    /// The position has expired, but there is no evidence whether any records after it were lost.
    PossibleLoss,
}

/// Tracks how far in time a reader has read, to detect records that expired before they were read.
#[derive(Debug, Default)]
pub(crate) struct ExpiredPositionDetector {
    /// The time up to which all records are known to have been read. `None` after a new start, and after opening at a
    /// checkpoint, which has no time.
    read_until: Option<i64>,
    /// When the reader started, was last at the tip, or last found its record in a recheck, and the age of the reader's
    /// position at that time. If a reader starts at the edge of the retention period, records expire just ahead of it
    /// until it gains ground, so it gets a grace period.
    start_time_and_age: Option<(i64, i64)>,
    /// The record at which the shard was reopened for a recheck.
    rechecked_record: Option<SequenceNumber>,
    /// Records from before this time are not required, because an earlier bounded read has already read them.
    required_from: Option<i64>,
}

impl ExpiredPositionDetector {
    /// Records that the shard had no unread records at `time`.
    pub(crate) fn record_tip(&mut self, time: i64) {
        self.read_until = self.read_until.max(Some(time));
        self.start_time_and_age = Some((time, 0));
    }

    /// Sets the time at which an earlier bounded read stopped. If that read had already reached `stop`, the stop point
    /// of the current read, no record is required, so no expiry counts as a loss.
    pub(crate) fn set_previous_stop(&mut self, stopped_at: Option<i64>, stop: Option<&StopPoint>) {
        let is_finished = matches!(stop, Some(StopPoint::Time(end)) if Some(*end) <= stopped_at);
        self.required_from = if is_finished { Some(i64::MAX) } else { stopped_at };
    }

    /// Advances `read_until` past a page that will be delivered, so that a later page can be checked for records that
    /// expired in between.
    ///
    /// On the first page, and again when a recheck finds that Kinesis still retains its record, also starts the grace
    /// period for a reader at the edge of the retention period, where records expire just ahead of it.
    pub(crate) fn record_page(&mut self, PageTimes { records, now, .. }: PageTimes<'_>) {
        self.read_until = self.read_until.max(records.positions().next_back().and_then(|(_, arrived_at)| arrived_at));
        let is_record_retained = self
            .rechecked_record
            .as_ref()
            .is_some_and(|rechecked| records.sequence_number(0) == Some(rechecked.as_str()));
        if self.start_time_and_age.is_none() || is_record_retained {
            self.start_time_and_age = self.read_until.map(|until| (now, now.saturating_sub(until)));
        }
    }

    /// Records that the shard is being reopened at `record`, to check whether Kinesis still retains that record.
    pub(crate) fn start_recheck(&mut self, record: SequenceNumber) {
        self.rechecked_record = Some(record);
    }

    /// Checks whether records may have expired between `resume` and `page`, the page that was read from there.
    /// `retention` is in milliseconds. The result is `Continuity::PossibleLoss` if the position has expired but no loss
    /// is proven, and `Continuity::NeedsRecheck` if the reader must first read again at the position's record.
    ///
    /// The stop time of an earlier bounded read can rule out a loss, or reduce it to a warning. It can also cause a
    /// warning, if that time has expired and the reader has no position whose expiry would reveal a loss.
    pub(crate) fn check_continuity(&self, resume: &Origin, page: PageTimes<'_>, retention: i64) -> Continuity {
        let continuity = self.classify_page(resume, page, retention);
        let horizon = page.now.saturating_sub(retention);
        let Some(missed_millis) = self.required_from.map(|from| horizon.saturating_sub(from)) else {
            return continuity;
        };
        // A slightly late job has probably missed no record if the mean gap between records exceeds its delay.
        let is_in_gap = missed_millis < mean_gap(page, horizon).min(RETENTION_EDGE_MILLIS);
        if missed_millis <= 0 || is_in_gap && missed_millis <= TOLERANCE_MILLIS {
            return Continuity::NoSignOfLoss;
        }
        match continuity {
            Continuity::NeedsRecheck(_) | Continuity::Lost if is_in_gap => Continuity::PossibleLoss,
            // The shard had no record when the previous job ran, so there is no position whose expiry would reveal a
            // loss.
            Continuity::NoSignOfLoss if self.read_until.is_none() && resume.record().is_none() => {
                Continuity::PossibleLoss
            }
            other => other,
        }
    }

    /// Like [`check_continuity`](Self::check_continuity), for a bounded read.
    ///
    /// Records count as lost if the time up to which all were read has clearly expired, or if a checkpoint has no such
    /// time, unless Kinesis still retains the position's record. A job that is only slightly late has lost records if
    /// one was due in the time that it has missed.
    pub(crate) fn check_job(
        &self,
        resume: &Origin,
        page: PageTimes<'_>,
        stop: &StopPoint,
        retention: i64,
    ) -> Continuity {
        let (first, horizon) = (page.records.positions().next(), page.now.saturating_sub(retention));
        let read_until = self.required_from.max(self.read_until);
        let is_new_start = read_until.is_none() && resume.record().is_none();
        let is_all_read = matches!(stop, StopPoint::Time(end) if Some(*end) <= read_until);
        if first.is_none() && !page.is_at_tip || is_new_start || is_all_read {
            return Continuity::NoSignOfLoss;
        }
        let continues_at = first.and_then(|(_, arrived_at)| arrived_at).unwrap_or(page.now);
        // A server may keep records for longer than it promises, so the page can begin before the horizon.
        let missed = read_until.map_or(i64::MAX, |until| horizon.min(continues_at).saturating_sub(until));
        let from_horizon = continues_at.saturating_sub(horizon);
        let was_record_due = missed >= mean_gap(page, horizon) && from_horizon <= RETENTION_EDGE_MILLIS;
        // A reader that starts at the oldest record needs a moment to get ahead of the expiry.
        let is_tolerated = !was_record_due || self.read_until > self.required_from;
        match resume.record() {
            _ if missed <= 0 || missed <= TOLERANCE_MILLIS && is_tolerated => Continuity::NoSignOfLoss,
            Some(record) if first.is_some_and(|(first, _)| first == record.as_str()) => Continuity::NoSignOfLoss,
            _ if missed <= GRACE_MILLIS && !was_record_due && from_horizon >= 0 => Continuity::PossibleLoss,
            _ => self.classify_suspected_loss(resume, from_horizon, GRACE_MILLIS),
        }
    }

    /// Returns whether the previous bounded read had already read all records that have expired by `now`. Returns
    /// `false` if there was no such read. For a job, `true` includes a slight delay, which
    /// [`check_job`](Self::check_job) then judges.
    pub(crate) fn has_missed_nothing(&self, now: i64, retention: i64, is_job: bool) -> bool {
        let tolerance = if is_job { GRACE_MILLIS } else { TOLERANCE_MILLIS };
        self.required_from >= Some(now.saturating_sub(retention).saturating_sub(tolerance))
    }

    /// Classifies whether records expired unread between `resume` and the page that was read from there, without regard
    /// to earlier bounded reads. `Continuity::PossibleLoss` means that the position has expired but no loss is proven.
    ///
    /// A loss requires that the position may have expired, and that the page's first record is close to the horizon
    /// (the current time minus `retention`). If `resume` names a record, a recheck, which reads again at that record,
    /// must also fail to find it.
    fn classify_page(&self, resume: &Origin, page: PageTimes<'_>, retention: i64) -> Continuity {
        let (first, arrived_at) = match page.records.positions().next() {
            Some((first, Some(arrived_at))) => (Some(first), arrived_at),
            None if page.is_at_tip => (None, page.now),
            _ => return Continuity::NoSignOfLoss,
        };
        let horizon = page.now.saturating_sub(retention);
        let margin = retention / RETENTION_MARGIN_DIVISOR;
        let may_have_expired = match self.read_until {
            Some(until) => {
                let is_at_edge = self.start_time_and_age.is_some_and(|(at, age)| {
                    age > retention - RETENTION_EDGE_MILLIS && page.now < at.saturating_add(margin)
                });
                let max_expected_jump = if is_at_edge { margin } else { TOLERANCE_MILLIS };
                until.saturating_add(TOLERANCE_MILLIS) < horizon && arrived_at.saturating_sub(until) > max_expected_jump
            }
            None => resume.record().is_some(),
        };
        let from_horizon = arrived_at.saturating_sub(horizon);
        if !may_have_expired || resume.record().is_some_and(|record| Some(record.as_str()) == first) {
            return Continuity::NoSignOfLoss;
        }
        // A checkpoint has no time, so use a tighter bound: the consumer may have been away for less than the retention
        // period, as a daily job is.
        if from_horizon > margin
            || self.read_until.is_none() && from_horizon > max_expected_gap(page).max(RETENTION_EDGE_MILLIS)
        {
            // A read that starts after a record does not show whether that record is still retained.
            let is_expired = self.read_until.is_some() || matches!(resume, Origin::At(_));
            return if is_expired { Continuity::PossibleLoss } else { Continuity::NoSignOfLoss };
        }
        self.classify_suspected_loss(resume, from_horizon, margin)
    }

    /// Decides about a page whose times point to a loss. Its first record arrived `from_horizon` after the horizon.
    fn classify_suspected_loss(&self, resume: &Origin, from_horizon: i64, margin: i64) -> Continuity {
        match (resume.record(), resume) {
            (Some(record), _) if self.rechecked_record.as_ref() != Some(record) => {
                Continuity::NeedsRecheck(record.clone())
            }
            // The recheck found the record, alone on its page, and the reader has continued after it.
            (_, Origin::After(_)) => Continuity::NoSignOfLoss,
            // The first record is much older than the retention period, so this server does not expire records.
            (None, _) if from_horizon < -margin => Continuity::NoSignOfLoss,
            _ => Continuity::Lost,
        }
    }
}

/// Returns the mean time between records, in milliseconds, from the retention horizon to the last record of the page.
fn mean_gap(page: PageTimes<'_>, horizon: i64) -> i64 {
    let last = page.records.positions().next_back().and_then(|(_, arrived_at)| arrived_at).unwrap_or(page.now);
    last.saturating_sub(horizon) / i64::try_from(page.records.len().max(1)).unwrap_or(i64::MAX)
}

/// Returns the longest gap between records, in milliseconds, that is normal for this page's traffic: twice the longest
/// gap within the page. If the reader's position has no time, the expiry check takes a gap between the retention
/// horizon and the page's first record that exceeds both this and `RETENTION_EDGE_MILLIS` as a sign that the shard was
/// idle, and reports no loss.
///
/// A page with fewer than two records has no gap to measure. The result is then 0 at the tip, and `i64::MAX` otherwise.
fn max_expected_gap(page: PageTimes<'_>) -> i64 {
    let times = || page.records.positions().filter_map(|(_, arrived_at)| arrived_at);
    let longest_gap = times().zip(times().skip(1)).map(|(earlier, later)| later.saturating_sub(earlier)).max();
    match longest_gap {
        Some(gap) => gap.saturating_mul(2),
        None if page.is_at_tip => 0,
        None => i64::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Continuity::{Lost, NeedsRecheck, NoSignOfLoss, PossibleLoss},
        *,
    };
    use crate::client::kinesis::RawRecord;

    const HOUR: i64 = 3_600_000;

    /// The records from "7" on, with these times of arrival.
    fn records(times: impl Iterator<Item = i64>) -> PageRecords {
        let record = |(number, time): (i32, i64)| RawRecord {
            data: "x".into(),
            partition_key: None,
            sequence_number: number.to_string(),
            arrived_at: Some(time),
        };
        PageRecords::sharing_data(&(7..).zip(times).map(record).collect::<Vec<_>>()).unwrap()
    }

    // H7
    #[test]
    fn the_stop_of_the_last_job_refutes_a_loss_unless_a_record_was_due_in_the_time_that_has_expired() {
        // How late the job is, the time between two records, the job's own stop, and the verdict.
        let table = [
            (0, 10, StopPoint::Tip, NoSignOfLoss),
            (1_000, 10, StopPoint::Tip, Lost),
            (1_000, HOUR, StopPoint::Tip, NoSignOfLoss),
            (120_000, 60_000, StopPoint::Tip, Lost),
            (120_000, HOUR, StopPoint::Tip, PossibleLoss),
            (600_000, HOUR, StopPoint::Tip, Lost),
            (HOUR, 10, StopPoint::Time(-HOUR), NoSignOfLoss),
            (HOUR, 10, StopPoint::Time(1 - HOUR), Lost),
        ];
        for (late, gap, stop, verdict) in table {
            let mut position = ExpiredPositionDetector::default();
            position.start_recheck("2".into());
            position.set_previous_stop(Some(-late), Some(&stop));
            let records = records((1..=5).map(|number| number * gap));
            let page = PageTimes { records: &records, is_at_tip: true, now: 24 * HOUR };
            let resume = Origin::At(SequenceNumber::from("2").into());
            assert_eq!(position.check_continuity(&resume, page, 24 * HOUR), verdict, "{late} {gap} {stop:?}");
        }
    }

    // H7
    #[test]
    fn a_job_has_lost_records_if_it_is_clearly_late_and_its_record_is_gone() {
        let (gone, kept) = (Origin::At(SequenceNumber::from("2").into()), Origin::At(SequenceNumber::from("7").into()));
        // How late the job is, its position, when the first record arrived, the time between two, and the verdict.
        let table = [
            (Some(0), &gone, 0, 10, NoSignOfLoss),
            (Some(1_000), &gone, 0, 10, Lost),
            (Some(1_000), &gone, 7 * HOUR, 10, NoSignOfLoss),
            (Some(600_000), &gone, 7 * HOUR, 10, PossibleLoss),
            (Some(600_001), &gone, 7 * HOUR, 10, Lost),
            (Some(HOUR), &Origin::After("1".into()), 7 * HOUR, 10, NeedsRecheck("1".into())),
            (Some(HOUR), &kept, 7 * HOUR, 10, NoSignOfLoss),
            (Some(HOUR), &Origin::Horizon, 7 * HOUR, 10, Lost),
            (Some(2 * HOUR), &Origin::Horizon, -HOUR, 10, NoSignOfLoss),
            (None, &gone, 7 * HOUR, HOUR, Lost),
            (None, &kept, 7 * HOUR, HOUR, NoSignOfLoss),
            (None, &Origin::Horizon, 0, 10, NoSignOfLoss),
        ];
        for (late, resume, first, gap, verdict) in table {
            let mut position = ExpiredPositionDetector::default();
            position.start_recheck("2".into());
            position.set_previous_stop(late.map(|late: i64| -late), Some(&StopPoint::Tip));
            let records = records((0..5).map(|number| first + number * gap));
            let page = PageTimes { records: &records, is_at_tip: true, now: 24 * HOUR };
            let judged = position.check_job(resume, page, &StopPoint::Tip, 24 * HOUR);
            assert_eq!(judged, verdict, "{late:?} {resume:?} {first} {gap}");
        }
    }

    // H7
    #[test]
    fn a_loss_needs_an_expired_position_and_traffic_at_the_end_of_the_retention() {
        let at = |number: &str| Origin::At(SequenceNumber::from(number).into());
        // The position, the age of the last look at the tip, the ages of the records from "7" on, and the verdict. All
        // ages are in hours, of which 24 are kept. The shard was opened again for the record "2".
        let table = [
            (at("1"), None, &[24][..], NeedsRecheck("1".into())),
            (at("2"), None, &[23, 22], Lost),
            (at("2"), None, &[23], PossibleLoss),
            (at("2"), None, &[], PossibleLoss),
            (at("2"), Some(23), &[], NoSignOfLoss),
            (Origin::After("2".into()), None, &[], NoSignOfLoss),
            (at("2"), None, &[23, 23], PossibleLoss),
            (at("2"), Some(30), &[23, 23], Lost),
            (at("7"), None, &[24], NoSignOfLoss),
            (at("2"), None, &[19, 18], PossibleLoss),
            (at("2"), None, &[13, 1], PossibleLoss),
            (at("2"), Some(24), &[23], NoSignOfLoss),
            (Origin::After("1".into()), Some(30), &[23], NeedsRecheck("1".into())),
            (Origin::After("2".into()), Some(30), &[23], NoSignOfLoss),
            (Origin::Horizon, None, &[24], NoSignOfLoss),
            (Origin::Horizon, Some(60), &[24], Lost),
            (Origin::Horizon, Some(60), &[50], NoSignOfLoss),
        ];
        for (resume, tip, ages, verdict) in table {
            let mut position = ExpiredPositionDetector::default();
            position.start_recheck("2".into());
            if let Some(age) = tip {
                position.record_tip(-age * HOUR);
            }
            let records = records(ages.iter().map(|age: &i64| -age * HOUR));
            let judged =
                position.check_continuity(&resume, PageTimes { records: &records, is_at_tip: true, now: 0 }, 24 * HOUR);
            assert_eq!(judged, verdict, "{resume:?} {tip:?} {ages:?}");
        }
    }
}
