//! What the first pass does if the lease store cannot be used.
//!
//! **Without leases nothing is read, so `subscribe` waits until the leases were read.** A store that cannot work as it
//! is set up fails the start at once: a missing table, a denied call. Other failures are repeated for a minute, and
//! then fail it. A read that takes too long holds the start for a few seconds only (L5): the table may be large, and
//! the shards open later, at the same moment.

use std::time::Duration;

use super::io::StartDecision;
use crate::error::work::{Recovery, SubscriptionWork};

/// How long the first pass repeats a read of the leases that fails.
const FAILING_READ_TIMEOUT: Duration = Duration::from_mins(1);

/// After this time it no longer repeats a read that takes too long. A read may be under way at that time.
const SLOW_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Judges the failures of a pass of the start: pure. `is_slow`: the read of the leases took too long. `waited`: the
/// time since the first one began.
pub(super) fn decide(
    failures: impl IntoIterator<Item = (SubscriptionWork, Recovery)>,
    is_slow: bool,
    waited: Duration,
) -> StartDecision {
    let mut decision = StartDecision::Started;
    for failure in failures {
        match failure {
            (SubscriptionWork::ReadLeases | SubscriptionWork::WriteLeases, Recovery::NeedsOperator) => {
                return StartDecision::Failed;
            }
            (SubscriptionWork::ReadLeases, Recovery::Automatic | Recovery::Uncertain)
                if is_slow && waited >= SLOW_READ_TIMEOUT => {}
            (SubscriptionWork::ReadLeases, _) if !is_slow && waited >= FAILING_READ_TIMEOUT => {
                decision = StartDecision::Failed;
            }
            (SubscriptionWork::ReadLeases, _) => decision = StartDecision::Retry,
            // A take that failed is repeated by the next pass, and the other shards are read meanwhile.
            _ => {}
        }
    }
    decision
}

#[cfg(test)]
mod tests {
    use super::*;

    // L4
    #[test]
    fn the_start_fails_where_waiting_mends_nothing_and_waits_for_the_leases_elsewhere() {
        let (person, time) = (Recovery::NeedsOperator, Recovery::Automatic);
        // The failures, whether the read was slow, the seconds waited, and the verdict.
        let table = [
            (vec![], false, 0, StartDecision::Started),
            (vec![(SubscriptionWork::ReadLeases, person)], false, 0, StartDecision::Failed),
            (vec![(SubscriptionWork::WriteLeases, person)], false, 0, StartDecision::Failed),
            (vec![(SubscriptionWork::ReadLeases, time)], false, 59, StartDecision::Retry),
            (vec![(SubscriptionWork::ReadLeases, time)], false, 60, StartDecision::Failed),
            (vec![(SubscriptionWork::ReadLeases, Recovery::Uncertain)], false, 59, StartDecision::Retry),
            (vec![(SubscriptionWork::ReadLeases, Recovery::Uncertain)], false, 60, StartDecision::Failed),
            (vec![(SubscriptionWork::WriteLeases, Recovery::Uncertain)], false, 60, StartDecision::Started),
            (vec![(SubscriptionWork::ReadLeases, time)], true, 4, StartDecision::Retry),
            (vec![(SubscriptionWork::ReadLeases, time)], true, 5, StartDecision::Started),
            (
                vec![(SubscriptionWork::ReadLeases, time), (SubscriptionWork::WriteLeases, person)],
                true,
                5,
                StartDecision::Failed,
            ),
            (vec![(SubscriptionWork::WriteLeases, time)], false, 60, StartDecision::Started),
            (
                vec![(SubscriptionWork::ListShards, person), (SubscriptionWork::ReadShards, person)],
                false,
                60,
                StartDecision::Started,
            ),
        ];
        for (failures, is_slow, waited, verdict) in table {
            assert_eq!(decide(failures.clone(), is_slow, Duration::from_secs(waited)), verdict, "{failures:?}");
        }
    }
}
