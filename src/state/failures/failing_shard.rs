//! Detects an outage that concerns only one shard (B2): pure, with the time passed in. Only the log depends on this.
//!
//! Failures from a single shard prove nothing, because the probes of a real outage may all come from one shard. So the
//! function must also have succeeded for another shard, by the rule of [`evidence`](super::evidence).

use tokio::time::{Duration, Instant};

use crate::state::failures::evidence::{FailureTick, ObservedSuccess, UserFunction};

/// How long the shard has to keep failing.
const MIN_DURATION: Duration = Duration::from_secs(10);

/// Where an `unavailable` answer comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FailureSource {
    pub(crate) function: UserFunction,
    /// The serial number of the shard.
    pub(crate) shard: usize,
    /// The shard's count of acks, so that an ack starts a new run.
    pub(crate) acked: u64,
}

/// Consecutive `unavailable` answers from one source.
#[derive(Debug)]
struct UnavailableRun {
    source: FailureSource,
    first_failure: FailureTick,
    since: Instant,
    works_for_others: bool,
}

/// Tracks whether the `unavailable` answers of a subscription all concern one shard.
#[derive(Debug, Default)]
pub(crate) struct FailingShardDetector(Option<UnavailableRun>);

impl FailingShardDetector {
    /// Records an `unavailable` answer. Returns whether the function keeps failing for only this shard.
    pub(crate) fn on_unavailable(&mut self, source: FailureSource, tick: FailureTick, now: Instant) -> bool {
        self.0.take_if(|run| run.source != source);
        let run =
            self.0.get_or_insert(UnavailableRun { source, first_failure: tick, since: now, works_for_others: false });
        run.works_for_others && now - run.since >= MIN_DURATION
    }

    /// Records a success for the shard with this serial number.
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
    use crate::state::progress::stage::StepId;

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
