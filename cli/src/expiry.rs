//! Decides whether records may have expired before a consumer read them. Does no I/O.
//!
//! Kinesis does not say which records have expired, so a consumer must show that it has missed none: the record of its
//! checkpoint is still there, or its lease row has a time within the retention until which everything was read.

use kinesis_stream::{Checkpoint, Lease};

use crate::lag_search::ShardLag;

/// What a stream retains, as far as it concerns the checkpoints of one consumer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retention {
    /// Records from before this time have expired, in Unix milliseconds. `None` if the retention is unknown.
    pub(crate) horizon: Option<i64>,
    /// When the stream was created, in Unix milliseconds.
    pub(crate) created: Option<i64>,
    /// Whether the consumer is an application of the KCL, which does not store how long a shard has been idle.
    pub(crate) is_for_kcl: bool,
}

impl Retention {
    /// Returns whether the checkpoint of `lease` has expired, with nothing to show that no later record has.
    /// `has_listed_parent` says whether the stream still lists a parent of the shard.
    pub(crate) fn has_expired(self, lease: &Lease, lag: &ShardLag, has_listed_parent: bool) -> bool {
        self.decide(lease.checkpoint.as_ref(), lease.caught_up_at(), lag, has_listed_parent)
    }

    fn decide(
        self,
        checkpoint: Option<&Checkpoint>,
        read_until: Option<i64>,
        lag: &ShardLag,
        has_listed_parent: bool,
    ) -> bool {
        let is_gone = match checkpoint {
            // A consumer that starts at the oldest record claims no records before the time at which it was caught up.
            Some(Checkpoint::Since(..=0)) => read_until.is_some() && self.created < self.horizon,
            // All records of a shard are newer than those of its parents.
            Some(Checkpoint::Since(time)) => !has_listed_parent && self.created.max(Some(*time)) < self.horizon,
            _ => lag.is_record_gone,
        };
        let has_missed_nothing = read_until.is_some() && read_until >= self.horizon;
        // Otherwise a healthy KCL application would count as expired for as long as its shard is idle.
        let is_idle_kcl = self.is_for_kcl && (lag.lag.is_zero() || lag.is_upper_bound);
        is_gone && !has_missed_nothing && !is_idle_kcl
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_checkpoint_that_is_gone_has_expired_unless_nothing_was_missed() {
        let record = Checkpoint::At("7".into());
        // The checkpoint, whether its record is gone, the time until which all was read, the lag, and the verdicts for
        // this library and for the KCL.
        let table = [
            (&record, false, None, 5, [false, false]),
            (&record, true, None, 5, [true, true]),
            (&record, true, None, 0, [true, false]),
            (&record, true, Some(99), 5, [true, true]),
            (&record, true, Some(100), 5, [false, false]),
            (&Checkpoint::Since(0), false, None, 5, [false, false]),
            (&Checkpoint::Since(0), false, Some(99), 5, [true, true]),
            (&Checkpoint::Since(0), false, Some(100), 5, [false, false]),
            (&Checkpoint::Since(99), false, None, 0, [true, false]),
            (&Checkpoint::Since(99), false, Some(100), 0, [false, false]),
            (&Checkpoint::Since(100), false, None, 5, [false, false]),
        ];
        for (checkpoint, is_record_gone, read_until, lag, expected) in table {
            let lag = ShardLag { lag: Duration::from_secs(lag), is_record_gone, ..ShardLag::default() };
            let verdicts = [false, true].map(|is_for_kcl| {
                Retention { horizon: Some(100), created: Some(1), is_for_kcl }.decide(
                    Some(checkpoint),
                    read_until,
                    &lag,
                    false,
                )
            });
            assert_eq!(verdicts, expected, "{checkpoint} {read_until:?} {lag:?}");
        }
    }
}
