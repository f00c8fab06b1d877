//! Detects runs in which nearly all records of a shard are given up (A13). The logic is pure: callers pass the time in.
//!
//! **A run is measured in shard order, not in the order in which outcomes arrive.** The bad records of a batch are
//! rejected before its good records are acknowledged, and poison records exhaust their attempts long after their
//! neighbours have succeeded. Neither case is a run.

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
    engine::state::progress::tracker::{RecordId, Tracker},
};

/// The maximum number of other records that may lie among [`MIN_REJECTION_RUN`] given-up records in a run.
const MAX_SUCCESSES_IN_RUN: u64 = 2;

/// The maximum number of given-up records to remember, so that a run is detected even if its records are given up out
/// of order.
const MAX_TRACKED_RECORDS: usize = 1_024;

/// Detects a run of given-up records in one shard.
#[derive(Debug, Default)]
pub(super) struct RejectionRunDetector {
    /// The latest given-up records of the current generation, in shard order.
    recent: BTreeSet<RecordId>,
    run: Option<RejectionRun>,
}

/// A range of records that were given up with almost no success between them.
#[derive(Clone, Debug)]
pub(crate) struct RejectionRun {
    pub(crate) records: u64,
    pub(crate) since: Instant,
    /// The reason why the last record was given up.
    pub(crate) reason: NackReason,
    grew_at: Instant,
    /// The last record that the sink had accepted at `grew_at`.
    last_written: Option<RecordId>,
    /// The first and the last record of the run.
    first: RecordId,
    last: RecordId,
}

impl RejectionRunDetector {
    /// Records that a record was given up. Returns the run if this record started or extended a run, and `None`
    /// otherwise. A run is a range of the shard in which nearly all records were given up.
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
        // Also try the latest given-up record, because this record may have filled a gap before it.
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

    /// Extends the current run of given-up records to `end`, or starts a new run that ends there. Returns whether it
    /// did either.
    ///
    /// This requires that at most [`MAX_SUCCESSES_IN_RUN`] other records lie among the last [`MIN_REJECTION_RUN`]
    /// given-up records up to `end`.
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

    /// Returns the shard's latest run of records that were nearly all given up, unless it has expired. The statistics
    /// and the health status report it.
    ///
    /// A run expires `REJECTION_RUN_RETENTION` after it last grew if the sink has accepted a record since, and
    /// otherwise after `UNSETTLED_LIMIT`.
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
        let (mut rejections, mut tracker, now) = (RejectionRunDetector::default(), Tracker::default(), Instant::now());
        let fates: Vec<_> = pattern.chars().cycle().take(200).collect();
        let record_ids: Vec<_> =
            fates.iter().map(|_| tracker.deliver(ExtendedSequenceNumber::new("7", 0), None, now)).collect();
        for (record_id, fate) in record_ids.iter().zip(&fates).filter(|(_, fate)| "wf".contains(**fate)) {
            tracker.settle(*record_id);
            if *fate == 'w' {
                tracker.advance_last_written(*record_id);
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
