//! Decides which waiting shard gets the next free slot (B10). The logic is pure.

use std::collections::VecDeque;

/// The shards that have items waiting, in round-robin order. `S` identifies a shard.
#[derive(Debug)]
pub(super) struct SlotTurns<S> {
    shards: VecDeque<S>,
    /// The index that the last search found. Cached because, while a slot is reserved, the step repeats the search
    /// after each item that it takes.
    cached_next: Option<usize>,
}

impl<S: Copy> SlotTurns<S> {
    pub(super) fn new() -> Self {
        Self { shards: VecDeque::new(), cached_next: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shards.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = S> {
        self.shards.iter().copied()
    }

    /// Adds a shard at the end of the rotation.
    #[inline]
    pub(super) fn push(&mut self, shard: S) {
        self.shards.push_back(shard);
        self.cached_next = None;
    }

    /// Discards the cached search result. Call this whenever a shard takes or frees a slot.
    #[inline]
    pub(super) fn invalidate_cache(&mut self) {
        self.cached_next = None;
    }

    /// Returns the waiting shard that is next in line for a free slot: the shard that holds the fewest slots according
    /// to `held_by`. On a tie, returns the first such shard in the rotation.
    #[inline]
    pub(super) fn find_next(&mut self, held_by: impl Fn(S) -> usize) -> Option<S> {
        if self.cached_next.is_none() {
            self.cached_next = self.find_least_loaded(held_by);
        }
        self.shards.get(self.cached_next?).copied()
    }

    /// Removes the shard that [`find_next`](Self::find_next) has just returned from the rotation of shards that wait
    /// for a slot, because the shard is taking its turn.
    #[inline]
    pub(super) fn remove_next(&mut self) {
        match self.cached_next.take() {
            Some(0) => _ = self.shards.pop_front(),
            Some(turn) => _ = self.shards.remove(turn),
            None => {}
        }
    }

    /// Returns the index, in the rotation of waiting shards, of the first shard that holds the fewest slots. That shard
    /// is next in line for a free slot.
    ///
    /// The search stops at a shard that holds no slot, so it skips at most as many shards as the step has slots.
    fn find_least_loaded(&self, held_by: impl Fn(S) -> usize) -> Option<usize> {
        let mut first = None;
        let mut min_held = usize::MAX;
        for (turn, shard) in self.iter().enumerate() {
            let held = held_by(shard);
            if held == 0 {
                return Some(turn);
            }
            if held < min_held {
                first = Some(turn);
                min_held = held;
            }
        }
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B10
    #[test]
    fn after_each_change_the_next_shard_is_the_first_of_those_that_hold_the_fewest() {
        let mut held = [3, 2, 2, 0];
        let mut turns = SlotTurns::new();
        assert_eq!(turns.find_next(|shard: usize| held[shard]), None);
        (0..3).for_each(|shard| turns.push(shard));
        assert_eq!(turns.find_next(|shard| held[shard]), Some(1));
        turns.push(3);
        assert_eq!(turns.find_next(|shard| held[shard]), Some(3));
        turns.remove_next();
        assert_eq!(turns.find_next(|shard| held[shard]), Some(1));
        held[0] = 2;
        turns.invalidate_cache();
        assert_eq!(turns.find_next(|shard| held[shard]), Some(0));
        turns.remove_next();
        assert_eq!(turns.iter().collect::<Vec<_>>(), [1, 2]);
    }
}
