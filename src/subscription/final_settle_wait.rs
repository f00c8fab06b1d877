//! How long a bounded read that has delivered everything waits for verdicts (B6): pure, with the time passed in.
//!
//! A record that is given back can be redelivered only while the stream has not ended. But `collect` and `chunks` hold
//! their records until it ends, and look no different from a slow handler. So the wait ends once nothing is settled.

use tokio::time::Instant;

use crate::{
    config::timing::{READ_END_FLUSH_DELAY, READ_END_GAP_TIMEOUT, READ_END_TIMEOUT},
    state::shard::UnsettledSummary,
};

/// What is unsettled, and since when.
#[derive(Debug, Default)]
pub(super) struct FinalSettleWait(Option<(UnsettledSummary, Instant)>);

/// What the stream does, and when it looks again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadEndAction {
    Wait(Instant),
    Flush(Instant),
    End,
}

impl FinalSettleWait {
    pub(super) fn next_action(&mut self, unsettled: UnsettledSummary, now: Instant) -> ReadEndAction {
        self.0.take_if(|(before, _)| *before != unsettled);
        let (_, since) = *self.0.get_or_insert((unsettled, now));
        let end = since + if unsettled.has_gap { READ_END_GAP_TIMEOUT } else { READ_END_TIMEOUT };
        if unsettled.records == 0 || now >= end {
            ReadEndAction::End
        } else if now >= since + READ_END_FLUSH_DELAY {
            ReadEndAction::Flush(end)
        } else {
            ReadEndAction::Wait(since + READ_END_FLUSH_DELAY)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    // B6
    #[test]
    fn each_verdict_or_arrival_begins_the_wait_anew() {
        let (mut verdicts, start) = (FinalSettleWait::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        for (records, arrivals, has_gap, now, expected) in [
            (5, 0, false, 0, ReadEndAction::Wait(at(100))),
            (5, 0, false, 100, ReadEndAction::Flush(at(4_000))),
            (4, 0, false, 9_000, ReadEndAction::Wait(at(9_100))),
            (4, 0, false, 13_000, ReadEndAction::End),
            (4, 1, true, 13_000, ReadEndAction::Wait(at(13_100))),
            (4, 1, true, 20_000, ReadEndAction::Flush(at(43_000))),
            (4, 2, true, 42_000, ReadEndAction::Wait(at(42_100))),
            (4, 2, true, 72_000, ReadEndAction::End),
            (0, 2, false, 72_000, ReadEndAction::End),
        ] {
            assert_eq!(
                verdicts.next_action(UnsettledSummary { records, arrivals, has_gap }, at(now)),
                expected,
                "at {now}"
            );
        }
    }
}
