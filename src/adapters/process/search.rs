//! Chooses the size of each call while a batch is searched for the items that make its calls fail (A8). The logic is
//! pure.
//!
//! **Every call takes the first items of the batch,** so the search keeps their order. It halves the items of a failed
//! call until the first bad item is alone, and then starts over with the items after it.
//!
//! **A sink that fails calls at random would make good items look bad.** So while failures turn out to have no item as
//! their cause, an item whose attempts are unlimited has to fail alone several times in a row before it is nacked.

use std::mem;

use super::{batch_failures::BatchItemOutcome, size_limit::SizeLimit};
use crate::delivery::step::Nack;

/// The maximum number of times that a failed call for a single item is repeated. If a sink fails 70 % of all calls, one
/// attempt in 50 at a good item then still fails.
const MAX_REPEATS: u32 = 10;

/// The result of a call, as far as it concerns the search.
#[derive(Clone, Copy, Debug)]
pub(super) enum SearchEvent {
    /// A call of `sent` items has failed, and they are back at the front of the batch.
    Halved { sent: usize, has_timed_out: bool },
    /// A call has settled this many items, and written at least one of them.
    Written(usize),
    /// A call has failed all its `items`, and was not halved. An outage that the sink reports blames no item.
    Failed { items: usize, is_outage: bool },
}

impl SearchEvent {
    /// Returns the event for a call that is settled with these outcomes, or `None` if all its items were refused.
    pub(super) fn from_outcomes(outcomes: &[BatchItemOutcome]) -> Option<Self> {
        let mut settled = outcomes.iter().filter(|outcome| !matches!(outcome, BatchItemOutcome::Overloaded(..)));
        let items = settled.clone().count();
        if outcomes.contains(&BatchItemOutcome::Done) {
            return Some(Self::Written(items));
        }
        let is_outage = matches!(settled.next()?, BatchItemOutcome::Failed(Nack::Unavailable, _));
        Some(Self::Failed { items, is_outage })
    }
}

/// What earlier batches have shown about the sink. `process` keeps this for each shard, because the items of shards can
/// differ in weight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SearchHistory {
    pub(super) limit: SizeLimit,
    /// Whether the last search has ended at a bad item.
    has_bad_items: bool,
    /// The size of the last call for items that had failed alone, or 0 if it failed.
    recovered_items: usize,
    /// How often to repeat a failed call for a single item.
    repeats: u32,
}

impl SearchHistory {
    /// Returns how many items that have failed alone may share a call. That is one, unless such retries succeed, as
    /// they do after an outage.
    pub(super) fn max_retries(&self) -> usize {
        (2 * self.recovered_items).max(1)
    }

    pub(super) fn repeats(&self) -> u32 {
        self.repeats
    }

    pub(super) fn on_retry(&mut self, event: SearchEvent) {
        self.recovered_items = if let SearchEvent::Written(items) = event { items } else { 0 };
        if self.recovered_items > 0 {
            self.on_passing_fault();
        }
    }

    /// Records that the items of a failed call have succeeded after all.
    pub(super) fn on_passing_fault(&mut self) {
        self.repeats = MAX_REPEATS.min(self.repeats + 2);
    }

    /// Records that an item has failed in all its repeated calls, which were therefore wasted.
    pub(super) fn on_repeats_failed(&mut self) {
        self.repeats = self.repeats.saturating_sub(1);
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SearchPhase {
    #[default]
    Inactive,
    /// A call of `failed` items has failed, and the first `suspects` items of the batch are what is left of it.
    Halving { failed: usize, suspects: usize, largest_written: usize },
    /// A bad item was found, and calls are growing again from this size.
    Resuming { size: usize },
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Search {
    phase: SearchPhase,
    /// The number of items written since the last bad item, or since the start of the batch.
    good_run: usize,
    /// Whether the last call that was halved has timed out.
    has_timed_out: bool,
}

impl Search {
    /// Returns whether the calls are smaller than they could be because of a failure.
    pub(super) fn is_active(&self) -> bool {
        self.phase != SearchPhase::Inactive
    }

    /// Returns whether the cause of the last failure is still unknown.
    pub(super) fn is_halving(&self) -> bool {
        matches!(self.phase, SearchPhase::Halving { .. })
    }

    /// Returns the number of leading items among which the cause of the last failure must be, and at least 1.
    pub(super) fn suspects(&self) -> usize {
        if let SearchPhase::Halving { suspects, .. } = self.phase { suspects } else { 1 }
    }

    pub(super) fn max_items(&self, history: &SearchHistory) -> usize {
        let size = match self.phase {
            SearchPhase::Inactive => return history.limit.max_items(),
            // The size may be the only cause, so go on with full calls.
            SearchPhase::Halving { failed, .. } if history.limit.fits().is_some_and(|fits| fits < failed) => failed - 1,
            // Once the first half is written, a bad item must be in the second, so a call for all of that is wasted.
            // But after a passing fault, that call is the only one needed.
            SearchPhase::Halving { failed, suspects, .. } if suspects == failed || history.has_bad_items => {
                suspects.div_ceil(2)
            }
            SearchPhase::Halving { suspects, .. } => suspects,
            SearchPhase::Resuming { size } => size,
        };
        size.min(history.limit.max_items_in_search())
    }

    pub(super) fn record(&mut self, event: SearchEvent, history: &mut SearchHistory) {
        match event {
            SearchEvent::Halved { sent, has_timed_out } => {
                self.has_timed_out = has_timed_out;
                history.limit.on_failed(sent);
                self.phase = SearchPhase::Halving { failed: sent, suspects: sent, largest_written: 0 };
            }
            SearchEvent::Written(items) => self.on_written(items, history),
            SearchEvent::Failed { items, is_outage } if self.is_active() => {
                history.has_bad_items = !is_outage;
                // Expect the next bad item at a similar distance. In a run of bad items, each then costs a single call.
                self.phase = SearchPhase::Resuming { size: items.max(2 * mem::take(&mut self.good_run)) };
            }
            SearchEvent::Failed { .. } => {}
        }
    }

    fn on_written(&mut self, items: usize, history: &mut SearchHistory) {
        self.good_run += items;
        self.phase = match self.phase {
            SearchPhase::Inactive => SearchPhase::Inactive,
            SearchPhase::Halving { failed, suspects, largest_written } if items < suspects => {
                SearchPhase::Halving { failed, suspects: suspects - items, largest_written: largest_written.max(items) }
            }
            SearchPhase::Halving { failed, largest_written, .. } => {
                history.has_bad_items = false;
                history.on_passing_fault();
                let written = largest_written.max(items).min(failed - 1);
                if self.has_timed_out {
                    history.limit.on_too_slow(failed, written);
                } else {
                    history.limit.on_too_large(failed, written);
                }
                SearchPhase::Inactive
            }
            SearchPhase::Resuming { size } => SearchPhase::Resuming { size: size.max(2 * items) },
        };
    }

    /// Ends the search, because items were removed from the batch and may include the cause.
    pub(super) fn reset(&mut self) {
        self.phase = SearchPhase::Inactive;
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, ops::Range};

    use proptest::prelude::*;

    use super::*;

    /// Plays a batch of `len` items. Returns the items of each call, and the items that have failed alone.
    fn play(
        len: usize,
        history: &mut SearchHistory,
        mut fails: impl FnMut(&Range<usize>) -> bool,
    ) -> (Vec<Range<usize>>, BTreeSet<usize>) {
        let (mut search, mut next, mut calls, mut alone) = (Search::default(), 0, Vec::new(), BTreeSet::new());
        while next < len {
            let call = next..next + search.max_items(history).min(len - next);
            calls.push(call.clone());
            if !fails(&call) {
                history.limit.on_written(call.len());
                search.record(SearchEvent::Written(call.len()), history);
            } else if call.len() == 1 {
                search.record(SearchEvent::Failed { items: 1, is_outage: false }, history);
                alone.insert(next);
            } else {
                search.record(SearchEvent::Halved { sent: call.len(), has_timed_out: false }, history);
                continue;
            }
            next = call.end;
        }
        (calls, alone)
    }

    // A8
    #[test]
    fn the_second_half_gets_no_call_of_its_own_while_bad_items_are_known_to_exist() {
        let mut history = SearchHistory::default();
        let mut calls = |fails: fn(&Range<usize>) -> bool| play(8, &mut history, fails).0;
        assert_eq!(calls(|call| call.contains(&5)), [0..8, 0..4, 4..8, 4..6, 4..5, 5..6, 6..8]);
        assert_eq!(calls(|call| call.contains(&5)), [0..8, 0..4, 4..6, 4..5, 5..6, 6..8]);
        assert_eq!(calls(|call| call.len() == 8), [0..8, 0..4, 4..6, 6..7, 7..8]);
        assert_eq!(calls(|call| call.contains(&7)), [0..8, 0..4, 4..8, 4..6, 6..8, 6..7, 7..8]);
    }

    // A8
    #[test]
    fn a_run_of_bad_items_costs_one_call_for_each() {
        let (calls, alone) = play(500, &mut SearchHistory::default(), |call| call.start < 400);
        assert_eq!((alone.len(), calls.len()), (400, 400 + 9 + 7));
    }

    // A8
    #[test]
    fn retries_share_a_call_only_while_they_succeed() {
        let mut history = SearchHistory::default();
        let sizes = [true, true, true, false, false].map(|has_succeeded| {
            let size = history.max_retries();
            history.on_retry(if has_succeeded {
                SearchEvent::Written(size)
            } else {
                SearchEvent::Failed { items: size, is_outage: false }
            });
            size
        });
        assert_eq!(sizes, [1, 2, 4, 8, 1]);
    }

    // A8
    #[test]
    fn lone_calls_are_repeated_only_while_failures_pass() {
        let mut history = SearchHistory::default();
        play(8, &mut history, |call| call.contains(&5));
        assert_eq!(history.repeats(), 0);
        play(8, &mut history, |call| call.len() == 8);
        assert_eq!(history.repeats(), 2);
        (0..20).for_each(|_| history.on_retry(SearchEvent::Written(1)));
        assert_eq!(history.repeats(), MAX_REPEATS);
        (0..20).for_each(|_| history.on_repeats_failed());
        assert_eq!(history.repeats(), 0);
    }

    proptest! {
        // A8
        #[test]
        fn exactly_the_bad_items_fail_alone_whatever_earlier_batches_have_shown(
            batches in prop::collection::vec(
                (1..200_usize, 1..300_usize, prop::collection::btree_set(0..200_usize, 0..8)),
                1..6,
            ),
        ) {
            let mut history = SearchHistory::default();
            for (len, limit, mut bad) in batches {
                bad.retain(|index| *index < len);
                let fails = |call: &Range<usize>| call.len() > limit || bad.range(call.clone()).next().is_some();
                let (calls, alone) = play(len, &mut history, fails);
                prop_assert_eq!(&alone, &bad);
                let settled = calls.into_iter().filter(|call| call.len() == 1 || !fails(call));
                prop_assert_eq!(settled.flatten().collect::<Vec<_>>(), (0..len).collect::<Vec<_>>());
            }
        }

        // A8
        #[test]
        fn one_bad_item_costs_at_most_two_calls_for_each_halving(len in 1..600_usize, bad in 0..600_usize) {
            let (calls, _) = play(len, &mut SearchHistory::default(), |call| call.contains(&bad));
            prop_assert!(calls.len() <= 1 + 2 * len.next_power_of_two().ilog2() as usize);
        }
    }
}
