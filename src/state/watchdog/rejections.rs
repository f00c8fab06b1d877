//! Runs in which nearly all records of a shard are given up (A13): pure, with the time passed in.
//!
//! **A run is measured in the order of the shard, not in that of the verdicts.** The bad records of a batch are
//! rejected before its good ones are acknowledged, and poison records spend their last attempts long after their
//! neighbours have succeeded. Neither is a run.

use std::{
    collections::BTreeSet,
    ops::Bound::{Excluded, Included},
};

use tokio::time::Instant;

use crate::{
    config::{
        redelivery::{MIN_REJECTION_RUN, NackReason},
        timing::{REJECTION_RUN_RETENTION, UNSETTLED_LIMIT},
    },
    state::progress::tracker::{RecordId, Tracker},
};

/// How many other records may lie among the [`MIN_REJECTION_RUN`] that are given up.
const MAX_SUCCESSES_IN_RUN: u64 = 2;

/// How many records are remembered, so that a run is found although its records are given up out of order.
const MAX_TRACKED_RECORDS: usize = 1_024;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct RejectionRunDetector {
    /// The last records of this generation that were given up.
    recent: BTreeSet<RecordId>,
    run: Option<RejectionRun>,
}

/// Records that were given up with hardly a success between them.
#[derive(Clone, Debug)]
pub(crate) struct RejectionRun {
    pub(crate) records: u64,
    pub(crate) since: Instant,
    /// Why the last record was given up.
    pub(crate) reason: NackReason,
    grew_at: Instant,
    /// The last record that the sink had taken by then.
    last_written: Option<RecordId>,
    /// The first and the last record of the run.
    first: RecordId,
    last: RecordId,
}

impl RejectionRunDetector {
    /// Notes a record that is given up. Returns the run, if the record has made it grow.
    pub(super) fn record_given_up(
        &mut self,
        record_id: RecordId,
        reason: &NackReason,
        tracker: &Tracker,
        now: Instant,
    ) -> Option<RejectionRun> {
        if self.recent.last().is_some_and(|last| !last.shares_generation(record_id)) {
            self.recent.clear();
        }
        self.recent.insert(record_id);
        if self.recent.len() > MAX_TRACKED_RECORDS {
            self.recent.pop_first();
        }
        let mut has_grown = false;
        if let Some(run) = &mut self.run
            && (run.first..=run.last).contains(&record_id)
        {
            run.records += 1;
            has_grown = true;
        }
        // The record may also have closed a gap before later ones.
        for end in [record_id, *self.recent.last()?] {
            has_grown |= self.extend_to(end, tracker, now);
        }
        if !has_grown {
            return None;
        }
        let run = self.run.as_mut()?;
        run.reason = reason.clone();
        run.grew_at = now;
        run.last_written = tracker.last_written();
        Some(run.clone())
    }

    /// Makes this record the end of the run, or of a new one, if hardly a record was spared before it.
    fn extend_to(&mut self, end: RecordId, tracker: &Tracker, now: Instant) -> bool {
        if self.run.as_ref().is_some_and(|run| (run.first..=run.last).contains(&end)) {
            return false;
        }
        let Some(&first) = self.recent.range(..=end).nth_back(MIN_REJECTION_RUN as usize - 1) else { return false };
        if tracker.count_not_given_up(first, end, MIN_REJECTION_RUN.into()) > MAX_SUCCESSES_IN_RUN {
            return false;
        }
        if let Some(run) = self.run.as_mut().filter(|run| run.last.shares_generation(end) && run.last < end) {
            let more = self.recent.range((Excluded(run.last), Included(end))).count() as u64;
            if tracker.count_not_given_up(run.last, end, more + 1)
                <= MAX_SUCCESSES_IN_RUN * more.div_ceil(MIN_REJECTION_RUN.into())
            {
                run.records += more;
                run.last = end;
                return true;
            }
        }
        self.run = Some(RejectionRun {
            records: MIN_REJECTION_RUN.into(),
            since: now,
            reason: NackReason::Nacked,
            grew_at: now,
            last_written: None,
            first,
            last: end,
        });
        true
    }

    /// The run, unless records are written again, or none has come for long.
    pub(super) fn current_run(&self, tracker: &Tracker, now: Instant) -> Option<&RejectionRun> {
        let expiry = |run: &RejectionRun| {
            if run.last_written == tracker.last_written() { UNSETTLED_LIMIT } else { REJECTION_RUN_RETENTION }
        };
        self.run.as_ref().filter(|run| now - run.grew_at < expiry(run))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::extended_sequence_number::ExtendedSequenceNumber;

    /// The longest run among 200 records that are given up (`x`), written (`w`), filtered (`f`) or open (`o`) in this
    /// pattern. The others are settled before any is given up.
    fn longest_run(pattern: &str, order: fn(usize) -> usize) -> u64 {
        let (mut rejections, mut tracker, now) = (RejectionRunDetector::default(), Tracker::new(), Instant::now());
        let fates: Vec<_> = pattern.chars().cycle().take(200).collect();
        let record_ids: Vec<_> =
            fates.iter().map(|_| tracker.deliver(ExtendedSequenceNumber::new("7", 0), None, now)).collect();
        for (record_id, fate) in record_ids.iter().zip(&fates).filter(|(_, fate)| "wf".contains(**fate)) {
            tracker.settle(*record_id);
            if *fate == 'w' {
                tracker.mark_written(*record_id);
            }
        }
        let runs = (0..200).map(order).filter(|at| fates[*at] == 'x').filter_map(|at| {
            tracker.mark_given_up(record_ids[at]);
            rejections.record_given_up(record_ids[at], &NackReason::Nacked, &tracker, now)
        });
        runs.map(|run| run.records).max().unwrap_or(0)
    }

    // A13
    #[test]
    fn a_run_has_hardly_a_record_that_the_sink_takes_or_may_take() {
        let table = [
            ("x", 200),
            ("xxxxxxxxxxxxxxxxxxxw", 190),
            ("xfff", 50),
            ("xw", 0),
            ("xo", 0),
            ("xxxxw", 0),
            ("xwwwwwwww", 0),
        ];
        for (pattern, expected) in table {
            assert_eq!(longest_run(pattern, |at| at), expected, "{pattern}");
        }
        assert_eq!(longest_run(&["x".repeat(20), "xw".repeat(90)].concat(), |at| at), 23);
        assert!(longest_run("x", |at| at / 8 * 8 + 7 - at % 8) >= 180);
    }
}
