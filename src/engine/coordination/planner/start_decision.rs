//! Decides whether `subscribe` returns, waits or fails when the lease store fails during startup.
//!
//! **No shard can be read without a lease, so `subscribe` waits until the leases have been read.** A store that cannot
//! work as configured, for example because the table is missing or access is denied, fails the start immediately. Other
//! failures are retried for a minute, and then fail the start. A slow read delays the start for only a few seconds
//! (L5), because the table may just be large. The shards then open later, at the positions where they would have opened
//! on time.

use std::time::Duration;

use super::io::StartDecision;
use crate::error::work::{Recovery, SubscriptionWork};

/// How long the startup retries a failing read of the lease table.
const FAILING_READ_TIMEOUT: Duration = Duration::from_mins(1);

/// How long the startup retries a read of the lease table that times out. A read that is in flight at that point may
/// extend the wait.
const SLOW_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Decides whether `subscribe` returns (`StartDecision::Started`), waits for another attempt or fails, given the
/// `failures` that are ongoing after the planner has tried to read the lease table and take leases.
///
/// A store failure that needs an operator fails the start immediately. A failing table read is retried for
/// `FAILING_READ_TIMEOUT` and then fails the start, while a slow read lets `subscribe` return after
/// `SLOW_READ_TIMEOUT`.
///
/// `is_slow` is whether the read of the lease table took too long. `waited` is the time since the first attempt
/// started.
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
            // The next pass retries a failed take, and the other shards are read in the meantime.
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
