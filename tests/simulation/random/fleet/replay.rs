//! The fleet reads the stream once more: after a forced start, or after a seek (R6, A6).

use super::{Fleet, STUCK_AFTER};
use crate::{position::KinesisPosition, util::mutex::lock};

impl Fleet {
    /// Starts one instance at the oldest record, whatever the checkpoints say.
    pub(super) fn start_over(&mut self) {
        let has_dead_owner = lock(&self.oracle).has_owner();
        self.begin_replay();
        self.start("forced".to_owned(), usize::MAX, Some(KinesisPosition::horizon()));
        self.until("the instance has begun", |fleet| fleet.nodes[0].has_subscribed());
        if has_dead_owner {
            // The start waits for that lease to expire, and leaves the rows that newcomers take meanwhile (R6).
            self.pass(2 * self.consumers.longest_ttl());
        }
        self.finish_replay();
    }

    /// Starts one instance, which seeks to the oldest record once it reads every open shard.
    pub(super) fn seek_back(&mut self) {
        self.start("seeks".to_owned(), usize::MAX, None);
        self.until("the instance has every shard", |fleet| fleet.is_even());
        self.begin_replay();
        let seek = self.nodes[0].seek_back().expect("it has subscribed");
        let begun = self.clock.millis();
        while !seek.is_finished() {
            assert!(self.clock.millis() < begun + STUCK_AFTER, "the seek does not end");
            self.pass(50);
        }
        self.nodes[0].outcome(seek).unwrap();
        self.finish_replay();
    }

    fn begin_replay(&mut self) {
        lock(&self.oracle).begin_replay(self.churn.forgotten());
    }

    /// Lets others join. The shards that move to them continue the replay: every record comes once more, and only once.
    fn finish_replay(&mut self) {
        let repeats = lock(&self.oracle).counts.repeats;
        for _ in 0..self.rng.index(3) {
            let pause = self.rng.below(5_000);
            self.pass(pause);
            self.join_unbounded();
        }
        self.until_all_is_done();
        assert_eq!(lock(&self.oracle).counts.repeats, repeats);
        self.close();
    }
}
