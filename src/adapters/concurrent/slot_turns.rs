//! Which of the shards that wait for a slot gets the next one (B10): pure.

use std::collections::VecDeque;

/// The shards that have items waiting, in the order of their turns. `S` names a shard.
#[derive(Debug)]
pub(super) struct SlotTurns<S> {
    shards: VecDeque<S>,
    /// Where the last search has found the next shard. While a slot is kept free, the step asks again after each item
    /// that it takes.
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

    /// Gives a shard the last turn.
    #[inline]
    pub(super) fn push(&mut self, shard: S) {
        self.shards.push_back(shard);
        self.cached_next = None;
    }

    /// Notes that a shard has taken or freed a slot.
    #[inline]
    pub(super) fn invalidate_cache(&mut self) {
        self.cached_next = None;
    }

    /// The first of the shards that hold the fewest slots.
    #[inline]
    pub(super) fn find_next(&mut self, held_by: impl Fn(S) -> usize) -> Option<S> {
        if self.cached_next.is_none() {
            self.cached_next = self.find_least_loaded(held_by);
        }
        self.shards.get(self.cached_next?).copied()
    }

    /// Removes the shard that [`find_next`](Self::find_next) has just returned.
    #[inline]
    pub(super) fn remove_next(&mut self) {
        match self.cached_next.take() {
            Some(0) => _ = self.shards.pop_front(),
            Some(turn) => _ = self.shards.remove(turn),
            None => {}
        }
    }

    /// The search passes at most as many shards as the step has slots, since no more can hold any.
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
