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
//! All times are Unix milliseconds of the service.

use crate::{kinesis::Records, position::Origin, types::id::SequenceNumber};

/// The oldest record is nearly a retention old if it lacks no more than this part of it: two hours of a day.
const NEARLY: i64 = 12;

/// Arrival times are approximate, and the service tells its time in seconds.
const TOLERANCE: i64 = 2_000;

/// A reader that was never further than this from the end of the retention has begun at the oldest record. Records
/// expire beside it until it has gained some ground, and they were never promised to it.
const EDGE: i64 = 600_000;

/// What matters of a page that has records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageTimes<'a> {
    pub(crate) records: &'a Records,
    pub(crate) now: i64,
}

/// What a page shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Continuity {
    NoSignOfLoss,
    /// A read at this record has to show whether it is still kept.
    InDoubt(SequenceNumber),
    Lost,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ExpiredPosition {
    /// Until when all records are known to be read. None at a checkpoint, which has no time, and at a new start.
    read_until: Option<i64>,
    /// The least age that `read_until` has had.
    least_age: Option<i64>,
    /// The record for which the shard was opened again.
    doubted: Option<SequenceNumber>,
}

impl ExpiredPosition {
    /// Notes that nothing was left to read at this time.
    pub(crate) fn at_tip(&mut self, time: i64) {
        self.read_until = self.read_until.max(Some(time));
        self.least_age = Some(0);
    }

    /// Notes a page that is delivered.
    pub(crate) fn pass(&mut self, PageTimes { records, now }: PageTimes<'_>) {
        self.read_until = self.read_until.max(records.positions().next_back().and_then(|(_, arrived_at)| arrived_at));
        let age = self.read_until.map(|until| now.saturating_sub(until));
        self.least_age = self.least_age.into_iter().chain(age).min();
    }

    pub(crate) fn doubt(&mut self, record: SequenceNumber) {
        self.doubted = Some(record);
    }

    /// Judges the page that has followed `resume`.
    pub(crate) fn judge(&self, resume: &Origin, page: PageTimes<'_>, retention: i64) -> Continuity {
        let Some((first, Some(arrived_at))) = page.records.positions().next() else { return Continuity::NoSignOfLoss };
        let horizon = page.now.saturating_sub(retention);
        let margin = retention / NEARLY;
        let may_have_expired = match self.read_until {
            Some(until) => {
                let is_at_edge = self.least_age.is_some_and(|age| age > retention - EDGE);
                let usual_jump = if is_at_edge { margin } else { TOLERANCE };
                until.saturating_add(TOLERANCE) < horizon && arrived_at.saturating_sub(until) > usual_jump
            }
            None => resume.record().is_some(),
        };
        let from_horizon = arrived_at.saturating_sub(horizon);
        if !may_have_expired || from_horizon > margin.max(longest_gap(page.records)) {
            return Continuity::NoSignOfLoss;
        }
        match (resume.record(), resume) {
            (Some(record), _) if record.as_str() == first => Continuity::NoSignOfLoss,
            (Some(record), _) if self.doubted.as_ref() != Some(record) => Continuity::InDoubt(record.clone()),
            // The second read has found the record, alone on its page.
            (_, Origin::After(_)) => Continuity::NoSignOfLoss,
            // The server does not expire its records.
            (None, _) if from_horizon < -margin => Continuity::NoSignOfLoss,
            _ => Continuity::Lost,
        }
    }
}

/// The longest time between two records of a page. A shard with such gaps is not quiet for having one more.
fn longest_gap(records: &Records) -> i64 {
    let times = || records.positions().filter_map(|(_, arrived_at)| arrived_at);
    times().zip(times().skip(1)).map(|(earlier, later)| later.saturating_sub(earlier)).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::{
        Continuity::{InDoubt, Lost, NoSignOfLoss},
        *,
    };
    use crate::kinesis::RawRecord;

    const HOUR: i64 = 3_600_000;

    // H7
    #[test]
    fn a_loss_needs_an_expired_position_and_traffic_at_the_end_of_the_retention() {
        let at = |number: &str| Origin::At(SequenceNumber::from(number).into());
        // The position, the age of the last look at the tip, the ages of the records from "7" on, and the verdict. All
        // ages are in hours, of which 24 are kept. The shard was opened again for the record "2".
        let table = [
            (at("1"), None, &[23][..], InDoubt("1".into())),
            (at("2"), None, &[23], Lost),
            (at("7"), None, &[24], NoSignOfLoss),
            (at("2"), None, &[19, 18], NoSignOfLoss),
            (at("2"), None, &[19, 13], Lost),
            (at("2"), Some(24), &[23], NoSignOfLoss),
            (Origin::After("1".into()), Some(30), &[23], InDoubt("1".into())),
            (Origin::After("2".into()), Some(30), &[23], NoSignOfLoss),
            (Origin::Horizon, None, &[24], NoSignOfLoss),
            (Origin::Horizon, Some(60), &[24], Lost),
            (Origin::Horizon, Some(60), &[50], NoSignOfLoss),
        ];
        for (resume, tip, ages, verdict) in table {
            let mut position = ExpiredPosition::default();
            position.doubt("2".into());
            if let Some(age) = tip {
                position.at_tip(-age * HOUR);
            }
            let record = |(number, age): (i32, &i64)| RawRecord {
                data: "x".into(),
                partition_key: None,
                sequence_number: number.to_string(),
                arrived_at: Some(-age * HOUR),
            };
            let records = Records::sharing_data(&(7..).zip(ages).map(record).collect::<Vec<_>>()).unwrap();
            let judged = position.judge(&resume, PageTimes { records: &records, now: 0 }, 24 * HOUR);
            assert_eq!(judged, verdict, "{resume:?} {tip:?} {ages:?}");
        }
    }
}
