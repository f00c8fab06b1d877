//! Decides which records that were decoded ahead are still yielded while their shard is leaving (B14).
//!
//! Without `parallel()`, most of these records would not have been delivered, and a slow consumer must not use up its
//! drain time on them. But an upstream step may have just finished its work on a record, so a record that has not
//! waited long is still yielded.

use tokio::time::{Duration, Instant};

use crate::delivery::step::{Assignment, ShardHandle};

/// During a drain, a record is nacked if its job started longer ago than this.
const MAX_JOB_AGE_IN_DRAIN: Duration = Duration::from_secs(1);

/// The shards that have had a record left to their next owner. Their later records must not be yielded, because they
/// would overtake that record.
#[derive(Debug, Default)]
pub(super) struct DrainFilter(Vec<ShardHandle>);

impl DrainFilter {
    /// Returns whether a parallel decoder still yields a record of `shard` whose job started at `started_at`. If not,
    /// the caller must nack the record.
    ///
    /// A revoked shard yields nothing. A draining shard is cut off at the first record that has waited too long, so
    /// that a slow consumer does not use up its drain time on records that were decoded ahead. Its later records would
    /// overtake that record, so they are not yielded either.
    pub(super) fn admit(&mut self, shard: &ShardHandle, started_at: Instant) -> bool {
        match shard.assignment() {
            Assignment::Revoked => false,
            Assignment::Draining if self.0.iter().any(|cut_off| cut_off.shares_generation(shard)) => false,
            Assignment::Draining if started_at.elapsed() > MAX_JOB_AGE_IN_DRAIN => {
                self.0.retain(|cut_off| cut_off.assignment() != Assignment::Revoked);
                self.0.push(shard.clone());
                false
            }
            Assignment::Active | Assignment::AllDelivered | Assignment::BoundedReadEnded | Assignment::Draining => true,
        }
    }
}
