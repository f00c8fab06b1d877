//! Whether records have expired between a reader's position and the page that it gets (H7): pure.
//!
//! Kinesis may accept a position that is older than the retention, and continue at its oldest record. Nothing in the
//! response says so, and sequence numbers have gaps anyway. A loss is reported if both of these hold:
//!
//! - **The position has expired.** A second read at its record confirms that, because Kinesis may keep records for
//!   longer than it promises, and a restart at the oldest record would then repeat some.
//! - **The shard had traffic at the end of the retention:** its oldest record is nearly that old. A quiet shard loses
//!   nothing but the record of its checkpoint.
//!
//! An expired position alone proves no loss, and gets a warning. The time at which the last bounded read has stopped
//! can refute a loss, but never causes an error.
//!
//! All times are Unix milliseconds of the service.

use crate::{
    kinesis::PageRecords,
    position::{Origin, stop::StopPoint},
    types::id::SequenceNumber,
};

/// The oldest record is nearly a retention old if it lacks no more than this part of it: two hours of a day.
const RETENTION_MARGIN_DIVISOR: i64 = 12;

/// Arrival times are approximate, and the service tells its time in seconds.
const TOLERANCE_MILLIS: i64 = 2_000;

/// A record that expires within this time is at the edge of the retention.
const RETENTION_EDGE_MILLIS: i64 = 600_000;

/// What matters of a page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageTimes<'a> {
    pub(crate) records: &'a PageRecords,
    pub(crate) is_at_tip: bool,
    pub(crate) now: i64,
}

/// What a page shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Continuity {
    NoSignOfLoss,
    /// A read at this record has to show whether it is still kept.
    NeedsRecheck(SequenceNumber),
    Lost,
    /// The position has expired, and nothing shows whether records followed it.
    Unknown,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ExpiredPositionDetector {
    /// Until when all records are known to be read. None at a checkpoint, which has no time, and at a new start.
    read_until: Option<i64>,
    /// When the reader began, or last found that a doubt was wrong, and the age of its position then. Records expire
    /// beside a reader that begins at the edge until it has gained some ground, so it has a while for that.
    start_time_and_age: Option<(i64, i64)>,
    /// The record for which the shard was opened again.
    rechecked_record: Option<SequenceNumber>,
    /// The reader is owed no record from before this time, because an earlier bounded read has had those.
    required_from: Option<i64>,
}

impl ExpiredPositionDetector {
    /// Notes that nothing was left to read at this time.
    pub(crate) fn record_tip(&mut self, time: i64) {
        self.read_until = self.read_until.max(Some(time));
        self.start_time_and_age = Some((time, 0));
    }

    /// Notes when an earlier bounded read has stopped. If it has reached the `stop` of this one, nothing is owed.
    pub(crate) fn set_previous_stop(&mut self, stopped_at: Option<i64>, stop: Option<&StopPoint>) {
        let is_finished = matches!(stop, Some(StopPoint::Time(end)) if Some(*end) <= stopped_at);
        self.required_from = if is_finished { Some(i64::MAX) } else { stopped_at };
    }

    pub(crate) fn has_previous_stop(&self) -> bool {
        self.required_from.is_some()
    }

    /// Notes a page that is delivered.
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

    pub(crate) fn start_recheck(&mut self, record: SequenceNumber) {
        self.rechecked_record = Some(record);
    }

    /// Judges the page that has followed `resume`.
    pub(crate) fn check_continuity(&self, resume: &Origin, page: PageTimes<'_>, retention: i64) -> Continuity {
        let continuity = self.classify_page(resume, page, retention);
        let horizon = page.now.saturating_sub(retention);
        let Some(missed) = self.required_from.map(|from| horizon.saturating_sub(from)) else { return continuity };
        // A job that is a little late has probably missed no record if they come further apart than that.
        let is_in_gap = missed < mean_gap(page, horizon).min(RETENTION_EDGE_MILLIS);
        if missed <= 0 || is_in_gap && missed <= TOLERANCE_MILLIS {
            return Continuity::NoSignOfLoss;
        }
        match continuity {
            Continuity::NeedsRecheck(_) | Continuity::Lost if is_in_gap => Continuity::Unknown,
            // The shard had no record by the last job, so no position can expire.
            Continuity::NoSignOfLoss if self.read_until.is_none() && resume.record().is_none() => Continuity::Unknown,
            other => other,
        }
    }

    /// Whether the last bounded read has had all records that have expired by this time.
    pub(crate) fn has_missed_nothing(&self, now: i64, retention: i64) -> bool {
        self.required_from >= Some(now.saturating_sub(retention).saturating_sub(TOLERANCE_MILLIS))
    }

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
        // A checkpoint has no time, so the consumer may have been away for less than the retention, as a daily job is.
        if from_horizon > margin
            || self.read_until.is_none() && from_horizon > max_expected_gap(page).max(RETENTION_EDGE_MILLIS)
        {
            // A read after a record does not show whether that record is kept.
            let is_expired = self.read_until.is_some() || matches!(resume, Origin::At(_));
            return if is_expired { Continuity::Unknown } else { Continuity::NoSignOfLoss };
        }
        match (resume.record(), resume) {
            (Some(record), _) if self.rechecked_record.as_ref() != Some(record) => {
                Continuity::NeedsRecheck(record.clone())
            }
            // The second read has found the record, alone on its page.
            (_, Origin::After(_)) => Continuity::NoSignOfLoss,
            // The server does not expire its records.
            (None, _) if from_horizon < -margin => Continuity::NoSignOfLoss,
            _ => Continuity::Lost,
        }
    }
}

/// Whether a job that cannot know of its last run would get this page without any loss: because its range has expired
/// since, or because the last of its rare records has.
pub(crate) fn is_expected_for_bounded_read(page: PageTimes<'_>, stop: &StopPoint, retention: i64) -> bool {
    let horizon = page.now.saturating_sub(retention);
    matches!(stop, StopPoint::Time(end) if *end < horizon) || mean_gap(page, horizon) > RETENTION_EDGE_MILLIS
}

/// The time per record from the end of the retention to the last record of this page.
fn mean_gap(page: PageTimes<'_>, horizon: i64) -> i64 {
    let last = page.records.positions().next_back().and_then(|(_, arrived_at)| arrived_at).unwrap_or(page.now);
    last.saturating_sub(horizon) / i64::try_from(page.records.len().max(1)).unwrap_or(i64::MAX)
}

/// The longest time without a record that would be no pause in the traffic of this page.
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
        Continuity::{Lost, NeedsRecheck, NoSignOfLoss, Unknown},
        *,
    };
    use crate::kinesis::RawRecord;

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
            (120_000, HOUR, StopPoint::Tip, Unknown),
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
    fn a_loss_needs_an_expired_position_and_traffic_at_the_end_of_the_retention() {
        let at = |number: &str| Origin::At(SequenceNumber::from(number).into());
        // The position, the age of the last look at the tip, the ages of the records from "7" on, and the verdict. All
        // ages are in hours, of which 24 are kept. The shard was opened again for the record "2".
        let table = [
            (at("1"), None, &[24][..], NeedsRecheck("1".into())),
            (at("2"), None, &[23, 22], Lost),
            (at("2"), None, &[23], Unknown),
            (at("2"), None, &[], Unknown),
            (at("2"), Some(23), &[], NoSignOfLoss),
            (Origin::After("2".into()), None, &[], NoSignOfLoss),
            (at("2"), None, &[23, 23], Unknown),
            (at("2"), Some(30), &[23, 23], Lost),
            (at("7"), None, &[24], NoSignOfLoss),
            (at("2"), None, &[19, 18], Unknown),
            (at("2"), None, &[13, 1], Unknown),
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
