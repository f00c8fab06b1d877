//! Tracks when the renewer must next check each shard. The logic is pure: callers pass the time in.

use std::collections::{BTreeSet, HashMap};

use foldhash::fast::RandomState;
use tokio::time::Instant;

use crate::types::id::ShardId;

/// A priority queue with at most one due time per shard. Removing the due shards does not scan the other shards.
#[derive(Debug, Default)]
pub(super) struct DueQueue {
    by_shard: HashMap<ShardId, Instant, RandomState>,
    by_time: BTreeSet<(Instant, ShardId)>,
}

impl DueQueue {
    /// Sets when the renewer next checks `shard` for a due store call, replacing any previous due time. `None` removes
    /// the shard from the queue.
    pub(super) fn set(&mut self, shard: &ShardId, at: Option<Instant>) {
        let before = match at {
            Some(at) if self.by_shard.get(shard) == Some(&at) => return,
            Some(at) => {
                self.by_time.insert((at, shard.clone()));
                self.by_shard.insert(shard.clone(), at)
            }
            None => self.by_shard.remove(shard),
        };
        if let Some(before) = before {
            self.by_time.remove(&(before, shard.clone()));
        }
    }

    /// Returns the earliest due time.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Removes and returns the shards that are due at or before `deadline`. The renewer then checks each of them for a
    /// store call to make.
    pub(super) fn take_due(&mut self, deadline: Instant) -> Vec<ShardId> {
        let mut taken = Vec::new();
        while let Some(first) = self.by_time.pop_first() {
            if first.0 > deadline {
                self.by_time.insert(first);
                break;
            }
            self.by_shard.remove(&first.1);
            taken.push(first.1);
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Duration;

    use super::*;

    // A4, E1
    #[test]
    fn each_shard_is_due_once_at_the_time_that_was_set_last() {
        let (mut due, start) = (DueQueue::default(), Instant::now());
        let at = |n| start + Duration::from_secs(n);
        for (shard, seconds) in [("a", 3), ("b", 1), ("c", 2), ("a", 1), ("b", 5), ("b", 5)] {
            due.set(&shard.into(), Some(at(seconds)));
        }
        due.set(&"c".into(), None);
        due.set(&"d".into(), None);
        assert_eq!((due.next_due(), due.take_due(at(0))), (Some(at(1)), vec![]));
        assert_eq!((due.take_due(at(4)), due.next_due()), (vec!["a".into()], Some(at(5))));
        assert_eq!((due.take_due(at(5)), due.next_due()), (vec!["b".into()], None));
        assert!(due.by_shard.is_empty());
    }
}
