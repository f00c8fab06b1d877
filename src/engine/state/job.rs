//! The state of a job, and the decision whether it has succeeded (B6).
//!
//! A *job* is a bounded read, or a subscription from which a pipeline takes a fixed number of records. Its outcome is
//! decided once, when the close is over. Whoever ends the pipeline returns it: the last step if that is one of the
//! library's, and otherwise the stream as its last item. `shutdown` returns it in both cases.

use std::sync::{
    Arc, Mutex, OnceLock,
    atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

use tokio_util::task::AbortOnDropHandle;

use crate::{
    engine::state::lifecycle::CloseCause,
    error::KinesisError,
    types::{
        close_report::{CloseReport, PeerShard, Shortfall},
        id::ShardId,
    },
    util::count_guard::CountGuard,
};

/// What the tasks and steps of a subscription have learned that decides the outcome of a job.
#[derive(Debug, Default)]
pub(crate) struct JobState {
    /// Set before the first reader of a bounded read starts.
    pub(crate) start: OnceLock<JobStart>,
    /// The error for an `initial_position` that has expired, if only the sink can tell whether that position applies.
    pub(crate) expired_start: OnceLock<KinesisError>,
    pub(crate) progress: Mutex<RangeProgress>,
    /// Whether the last step gets a known number of items, as after `take`.
    pub(crate) is_counted: AtomicBool,
    /// Whether a step has cancelled its calls because they made no progress after the end of its input.
    pub(crate) has_cancelled_calls: AtomicBool,
    /// Whether the program handles losses itself, with `tolerant_with`.
    pub(crate) accepts_gaps: AtomicBool,
    /// Whether the last step has ended with an error, which explains an incomplete range better than `Incomplete`.
    pub(crate) has_step_failed: AtomicBool,
    /// Whether the stream has ended although neither it nor a step returns the outcome, which leaves only `shutdown`.
    pub(crate) has_ended_silently: AtomicBool,
    pub(crate) deadline_task: OnceLock<AbortOnDropHandle<()>>,
    /// Set when the deadline has passed. Holds the description of the health at that time, unless that was good.
    pub(crate) missed_deadline: OnceLock<Option<Arc<str>>>,
    reporting_steps: Arc<AtomicUsize>,
}

/// Times on the service's clock, in Unix milliseconds, as of the start of a bounded read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JobStart {
    pub(crate) at: i64,
    pub(crate) stream_created: i64,
}

/// How far the shards of a bounded read had come at the planner's last pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeProgress {
    /// The shards that this instance had read up to the stop.
    pub(crate) at_stop: Vec<ShardId>,
    /// The shards that other instances had not finished.
    pub(crate) held_by_others: Vec<PeerShard>,
    /// Whether no shard had made progress for the subscription's `patience`.
    pub(crate) is_stuck: bool,
}

impl RangeProgress {
    pub(crate) fn awaits_peers(&self) -> bool {
        !self.held_by_others.is_empty() && !self.is_stuck
    }
}

impl JobState {
    /// Returns a guard that exists while a step of the library will return the job's outcome.
    pub(crate) fn add_reporting_step(&self) -> CountGuard {
        CountGuard::new(&self.reporting_steps, 1)
    }

    pub(crate) fn has_reporting_step(&self) -> bool {
        self.reporting_steps.load(Relaxed) > 0
    }
}

/// How a bounded read has ended, apart from what its close report says.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JobEnd<'a> {
    pub(crate) cause: Option<&'a CloseCause>,
    pub(crate) missed_deadline: Option<&'a Option<Arc<str>>>,
    /// Whether records have expired unread, and the program has not accepted that.
    pub(crate) has_gap: bool,
    /// Whether the sink has accepted a record. A skipped record does not count.
    pub(crate) has_success: bool,
}

impl JobEnd<'_> {
    /// Returns why the bounded read has failed, or `None` if it has processed its whole range.
    pub(crate) fn shortfall(self, report: &CloseReport) -> Option<Shortfall> {
        // A loss goes first, because the next run finishes an incomplete range, but does not report the loss again.
        if self.has_gap {
            return Some(Shortfall::Gap);
        }
        if report.reached_stop && report.unfinished.is_empty() {
            return (report.set_aside > 0 && !self.has_success).then_some(Shortfall::NothingSucceeded);
        }
        Some(match (self.missed_deadline, self.cause) {
            (Some(health), _) => Shortfall::Deadline(health.clone()),
            (None, Some(CloseCause::Request | CloseCause::Signal)) => Shortfall::Stopped,
            (None, Some(CloseCause::ReachedStop)) if report.reached_stop => Shortfall::Unsettled,
            (None, Some(CloseCause::ReachedStop)) => Shortfall::StuckPeer,
            (None, _) => Shortfall::CutShort,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B6
    #[test]
    fn only_a_whole_range_without_a_gap_and_with_a_success_or_no_dead_letter_has_no_shortfall() {
        let whole = CloseReport { reached_stop: true, ..CloseReport::default() };
        let unfinished = CloseReport { unfinished: vec!["a".into()], ..whole.clone() };
        let with_letter = CloseReport { set_aside: 1, ..whole.clone() };
        let early = CloseReport::default();
        let end = |cause| JobEnd { cause: Some(cause), missed_deadline: None, has_gap: false, has_success: true };
        let (at_stop, signal) = (end(&CloseCause::ReachedStop), end(&CloseCause::Signal));
        let table = [
            (at_stop, &whole, None),
            (at_stop, &with_letter, None),
            (JobEnd { has_success: false, ..at_stop }, &whole, None),
            (JobEnd { missed_deadline: Some(&None), ..at_stop }, &whole, None),
            (JobEnd { has_success: false, ..at_stop }, &with_letter, Some(Shortfall::NothingSucceeded)),
            (JobEnd { has_gap: true, ..at_stop }, &whole, Some(Shortfall::Gap)),
            (JobEnd { has_gap: true, ..signal }, &early, Some(Shortfall::Gap)),
            (at_stop, &unfinished, Some(Shortfall::Unsettled)),
            (at_stop, &early, Some(Shortfall::StuckPeer)),
            (signal, &early, Some(Shortfall::Stopped)),
            (JobEnd { missed_deadline: Some(&None), ..signal }, &early, Some(Shortfall::Deadline(None))),
            (end(&CloseCause::HandleEnded), &early, Some(Shortfall::CutShort)),
        ];
        for (end, report, shortfall) in table {
            assert_eq!(end.shortfall(report), shortfall, "{end:?}, {report:?}");
        }
    }
}
