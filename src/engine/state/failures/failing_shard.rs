//! Detects an outage that affects only one shard (B2). The result is used only for a log warning. The logic is pure:
//! callers pass the time in.
//!
//! Failures from a single shard prove nothing by themselves, because the probes of a real outage may all come from one
//! shard. So the function must also have succeeded for another shard, as defined in [`successes`](super::successes).

use tokio::time::{Duration, Instant};

use crate::engine::state::failures::successes::{FailureTick, ObservedSuccess, UserFunction};

/// How long the shard must keep failing before it is reported.
const MIN_DURATION: Duration = Duration::from_secs(10);

/// The function and shard that an `unavailable` result came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FailureSource {
    pub(crate) function: UserFunction,
    /// The serial number of the shard.
    pub(crate) shard: usize,
    /// The shard's ack count. It is part of the source so that any ack starts a new run.
    pub(crate) acked: u64,
}

/// A run of consecutive `unavailable` results from one source.
#[derive(Debug)]
struct UnavailableRun {
    source: FailureSource,
    first_failure: FailureTick,
    since: Instant,
    works_for_others: bool,
}

/// Tracks whether a subscription's `unavailable` results all come from one shard.
#[derive(Debug, Default)]
pub(crate) struct FailingShardDetector(Option<UnavailableRun>);

impl FailingShardDetector {
    /// Records an `unavailable` result. Returns `true` if the function has failed for only this shard for at least
    /// [`MIN_DURATION`], and has meanwhile succeeded for another shard. The caller then logs a warning, because such a
    /// result pauses all shards.
    pub(crate) fn on_unavailable(&mut self, source: FailureSource, tick: FailureTick, now: Instant) -> bool {
        self.0.take_if(|run| run.source != source);
        let run =
            self.0.get_or_insert(UnavailableRun { source, first_failure: tick, since: now, works_for_others: false });
        run.works_for_others && now - run.since >= MIN_DURATION
    }

    /// Records a success for the shard whose `Shard::serial` is `shard`, to detect a sink that is unavailable for only
    /// one shard. A success of the failing function ends the run of `unavailable` results if it is for the failing
    /// shard. For another shard, it can show that the function works there.
    pub(crate) fn on_success(&mut self, shard: usize, success: ObservedSuccess) {
        let Some(run) = &mut self.0 else { return };
        match success.start_tick_for(run.source.function) {
            Some(_) if shard == run.source.shard => self.0 = None,
            Some(start_tick) => run.works_for_others |= start_tick >= run.first_failure,
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::state::progress::stage::StepId;

    #[derive(Clone, Copy)]
    enum Event {
        /// A second, a shard, and its acks.
        Failure(u64, usize, u64),
        Success(usize, ObservedSuccess),
    }

    // B2
    #[test]
    fn a_shard_fails_alone_if_it_keeps_failing_while_a_later_call_for_another_succeeds() {
        let [function, other_step] = [StepId::unique(), StepId::unique()].map(UserFunction::Step);
        let fails = |second| Event::Failure(second, 0, 0);
        let success =
            |shard, function, began| Event::Success(shard, ObservedSuccess::Call(function, FailureTick(began)));
        let other_shard = success(1, function, 1);
        let table: [(&str, &[Event], bool); 8] = [
            ("another shard succeeds", &[other_shard, fails(10)], true),
            ("a short failure", &[other_shard, fails(9)], false),
            ("nothing succeeds", &[fails(60)], false),
            ("a call that was already running succeeds", &[success(1, function, 0), fails(60)], false),
            ("another step succeeds", &[success(1, other_step, 1), fails(60)], false),
            ("the shard itself succeeds", &[other_shard, success(0, function, 1), fails(60)], false),
            ("the shard has had an ack", &[other_shard, Event::Failure(60, 0, 1)], false),
            ("two shards fail", &[other_shard, Event::Failure(5, 1, 0), fails(6), fails(60)], false),
        ];
        for (name, events, expected) in table {
            let (mut failing, start, mut fails_alone) = (FailingShardDetector::default(), Instant::now(), false);
            for event in [fails(0)].iter().chain(events) {
                match *event {
                    Event::Failure(second, shard, acked) => {
                        let now = start + Duration::from_secs(second);
                        fails_alone =
                            failing.on_unavailable(FailureSource { function, shard, acked }, FailureTick(1), now);
                    }
                    Event::Success(shard, success) => failing.on_success(shard, success),
                }
            }
            assert_eq!(fails_alone, expected, "{name}");
        }
    }
}
