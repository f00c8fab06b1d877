//! Warns about shards that no instance has the capacity to read.

use tokio::time::Instant;

use super::lasting::LastingProblem;
use crate::config::settings::Settings;

/// Records the number of ready shards that are `unowned` because this instance is at its `max_leases`. Logs a warning
/// once shards have been unowned for one TTL, which is long enough for other instances to take them.
pub(super) fn check(problem: &mut LastingProblem, unowned: usize, settings: &Settings, now: Instant) {
    if problem.should_report(unowned > 0, settings.lease_ttl, now) {
        tracing::warn!(
            unowned,
            max_leases = settings.max_leases,
            "no instance reads these shards: this one is at its max_leases, and no other one takes them"
        );
    }
}
