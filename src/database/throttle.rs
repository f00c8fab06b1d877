//! How many shards a sink writes at once, and how many items in one transaction (Z6): pure, with the time passed in.
//!
//! **After a conflict, one shard is written at a time.** The server takes a second to find each deadlock, so narrowing
//! in steps would cost more than it saves. Batches shrink too, which is what helps against other instances.
//!
//! **The sink stays narrow for longer each time that widening has ended in a conflict.**

use tokio::time::{Duration, Instant};

use crate::adapters::process::sub_batches::WriteLimits;

/// The time between two doublings of a limit, and before the first.
const STEP: Duration = Duration::from_secs(5);

/// The longest time with one shard at a time.
const LONGEST_CALM: Duration = Duration::from_mins(1);

/// A conflict within this time of the first widening shows that it came too early.
const RELAPSE_WITHIN: Duration = Duration::from_secs(30);

/// Smaller batches would spend their time on round trips.
const FEWEST_ITEMS: usize = 16;

/// See the module.
#[derive(Debug)]
pub(super) struct Throttle {
    most: WriteLimits,
    limits: WriteLimits,
    /// When the last time with one shard ends, and its length.
    calm: Option<(Instant, Duration)>,
    /// When the limits double next.
    widens_at: Option<Instant>,
    /// How many transactions had begun at the last narrowing. Their conflicts say nothing new.
    begun_before: u64,
}

impl Throttle {
    pub(super) fn new(most: WriteLimits) -> Self {
        Self { most, limits: most, calm: None, widens_at: None, begun_before: 0 }
    }

    pub(super) fn limits(&self) -> WriteLimits {
        self.limits
    }

    /// Notes a conflict of the transaction with this number, at a time when this many have begun.
    pub(super) fn conflicted(&mut self, number: u64, begun: u64, now: Instant) {
        if number <= self.begun_before {
            return;
        }
        if self.limits.max_shards > 1 {
            let last = self.calm.filter(|(until, _)| now < *until + RELAPSE_WITHIN);
            let calm = last.map_or(STEP, |(_, calm)| (calm * 4).min(LONGEST_CALM));
            self.calm = Some((now + calm, calm));
        }
        self.limits = WriteLimits {
            max_shards: 1,
            max_items: (self.limits.max_items / 4).max(FEWEST_ITEMS).min(self.most.max_items),
        };
        (self.widens_at, self.begun_before) = (Some(now + STEP), begun);
    }

    pub(super) fn succeeded(&mut self, now: Instant) {
        if self.widens_at.is_none_or(|at| now < at) {
            return;
        }
        self.limits.max_items = (self.limits.max_items * 2).min(self.most.max_items);
        if self.calm.is_none_or(|(until, _)| now >= until) {
            self.limits.max_shards = (self.limits.max_shards * 2).min(self.most.max_shards);
        }
        self.widens_at = (self.limits != self.most).then_some(now + STEP);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Z6
    #[test]
    fn a_conflict_narrows_at_once_and_successes_widen_slowly() {
        // The second, the number of the transaction if it conflicts, and the shards and items after it.
        let table = [
            (0, None, 8, 1_000),
            (1, Some(1), 1, 250),
            // This transaction began before the first conflict.
            (2, Some(1), 1, 250),
            (5, None, 1, 250),
            (6, None, 2, 500),
            (7, Some(7), 1, 125),
            (12, None, 1, 250),
            // With another instance.
            (13, Some(13), 1, 62),
            (14, Some(14), 1, 16),
            (26, None, 1, 32),
            (31, None, 2, 64),
            (36, None, 4, 128),
            (41, None, 8, 256),
            (46, None, 8, 512),
            (51, None, 8, 1_000),
            (99, Some(99), 1, 250),
            (104, None, 2, 500),
        ];
        let (mut throttle, start) = (Throttle::new(WriteLimits { max_shards: 8, max_items: 1_000 }), Instant::now());
        for (second, conflict, max_shards, max_items) in table {
            let now = start + Duration::from_secs(second);
            match conflict {
                Some(number) => throttle.conflicted(number, second, now),
                None => throttle.succeeded(now),
            }
            assert_eq!(throttle.limits(), WriteLimits { max_shards, max_items }, "{second}");
        }
    }
}
