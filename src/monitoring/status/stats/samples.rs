//! Sample snapshots for tests.

use std::time::Duration;

use crate::monitoring::status::stats::{
    ErrorCounts, LeaseCounts, ShardState, ShardStats, SubscriptionState, SubscriptionStats,
};

/// Returns the statistics of a healthy shard that is being read, with all counters at zero.
pub(crate) fn shard(name: &str) -> ShardStats {
    ShardStats {
        shard: name.into(),
        state: ShardState::Reading,
        owner: Some("me".into()),
        epoch: Some(1),
        behind: Some(Duration::ZERO),
        work_lag: Some(Duration::ZERO),
        paused: false,
        delivered_until: None,
        last_read: Some(Duration::from_secs(1)),
        unanswered: None,
        bytes_held: 0,
        in_flight: 0,
        oldest: None,
        oldest_queued_for: Duration::ZERO,
        assessment: None,
        crash_search: None,
        rejection_run: 0,
        checkpoint: None,
        records: 0,
        bytes: 0,
        acked: 0,
        given_back: 0,
        reads: 0,
        throttles: 0,
        expired_iterators: 0,
        redeliveries: 0,
        spent: 0,
        rejected: 0,
        dead_letters: 0,
        too_old: 0,
        foreign_hash_keys: 0,
        batches: 0,
        halvings: 0,
        overloaded: 0,
        last_error: None,
    }
}

/// Returns the statistics of a healthy subscription that holds the shards `a` and `b`.
pub(crate) fn stats() -> SubscriptionStats {
    SubscriptionStats {
        stream: "s".into(),
        consumer: "c".into(),
        owner: "me".into(),
        state: SubscriptionState::Running,
        bytes_held: 0,
        bytes_kept: 0,
        archive_bytes: 0,
        max_archive_bytes: 0,
        busy_time: Duration::ZERO,
        saturated_time: Duration::ZERO,
        awaited: 0,
        unowned: 0,
        leases: LeaseCounts::default(),
        failing: Vec::new(),
        sink_failure: None,
        intended_wait: Duration::ZERO,
        is_falling_behind: false,
        delivered_until: None,
        acked_until: None,
        errors: ErrorCounts::default(),
        last_loss: None,
        shards: vec![shard("a"), shard("b")],
    }
}
