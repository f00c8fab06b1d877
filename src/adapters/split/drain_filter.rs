//! Which of the records that were decoded ahead still go on while their shard leaves (B14).
//!
//! Without `parallel()`, most of them would not have been delivered, and a slow consumer must not spend its drain on
//! them. But an earlier step may have finished its work on a record just now, so one that has not waited goes on.

use tokio::time::{Duration, Instant};

use crate::delivery::step::{Assignment, ShardHandle};

const MAX_JOB_AGE_IN_DRAIN: Duration = Duration::from_secs(1);

/// The shards of which a record was left to the next owner. A later one would overtake that record.
#[derive(Debug, Default)]
pub(super) struct DrainFilter(Vec<ShardHandle>);

impl DrainFilter {
    /// Whether a record goes on whose job has started at this time. After a no, the caller nacks the record.
    pub(super) fn admit(&mut self, shard: &ShardHandle, started_at: Instant) -> bool {
        match shard.assignment() {
            Assignment::Revoked => false,
            Assignment::Draining if self.0.iter().any(|cut_off| cut_off.shares_generation(shard)) => false,
            Assignment::Draining if started_at.elapsed() > MAX_JOB_AGE_IN_DRAIN => {
                self.0.retain(|cut_off| cut_off.assignment() != Assignment::Revoked);
                self.0.push(shard.clone());
                false
            }
            Assignment::Active | Assignment::Exhausted | Assignment::Finishing | Assignment::Draining => true,
        }
    }
}
