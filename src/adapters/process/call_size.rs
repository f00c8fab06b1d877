//! Chooses the size of a batch's next call after an overloaded sink has refused items (B13). The logic is pure.
//!
//! **A sink that refuses whole calls may limit either their size or their rate.** Only small calls get through a size
//! limit, but they waste a rate limit. So the call after a backoff is large, and if it is refused, a halved *fallback*
//! call follows immediately. If waiting has helped, the large call succeeds. If only the fallback succeeds, the size
//! was the cause. Refusals alone therefore never make the calls small.
//!
//! **A refused call may use up the limit,** as a transaction does that is rolled back. So a small call occasionally
//! follows a backoff in place of the large call: often if the sink has never accepted a call as large as the large one,
//! and otherwise rarely.
//!
//! **A sink that accepts part of a call has shown how many items fit.** The next call has twice that many items, so
//! that a large batch is not resent in full for every few items that are accepted.
//!
//! **With `Retry-After`, each refused call costs a whole backoff.** So once a fallback has been accepted, retries have
//! the size that is known to fit. A larger *probe* is sent at growing intervals, in case the limit is on the rate.
//!
//! **Each batch searches for its own size.** Shards can differ in the weight of their items and in their limits, so the
//! successes of one shard must not end the search of another. What a search finds goes into the
//! [`SizeLimit`](super::size_limit::SizeLimit), for the shard's next batches.

use tokio::time::Duration;

use crate::config::timing::MAX_OVERLOAD_BACKOFF;

/// The number of consecutive large calls that must be refused entirely before each further fallback is halved.
const REFUSALS_BEFORE_HALVING: u32 = 3;

/// From this number of refusals on, every second backoff is followed by a call of a size that is known to fit.
const REFUSALS_BEFORE_KNOWN_FIT: u32 = 4;

/// The number of consecutive refusals after which a batch sends a single item, and again at each multiple. The items
/// may have become heavier, or the limit lower.
const REFUSALS_PER_SINGLE_CALL: u32 = 16;

/// The number of consecutive refusals with `Retry-After` after which a single item tests an unconfirmed fit.
const REFUSALS_BEFORE_FIT_TEST: u32 = 3;

/// The minimum size of a call after a partial acceptance. A sink that sheds a fraction of each call would otherwise
/// make the calls ever smaller.
const MIN_ITEMS_AFTER_PARTIAL_ACCEPT: usize = 16;

/// The factor by which calls grow after a large call was accepted.
const GROWTH: usize = 4;

/// The maximum number of accepted calls between two probes.
const MAX_PROBE_INTERVAL: u32 = 16;

/// The call size that a step's sink has accepted. The batches share it, so that a new batch need not search for it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KnownFit {
    /// The size of the largest call from which the sink has accepted items.
    items: Option<usize>,
    /// Whether a retry has reached the known fit, or a single item has tested it. If not, the fit may date from before
    /// the sink's limit. The flag is never cleared, because each test wastes a call under a limit on calls.
    is_tested: bool,
    /// The number of accepted calls between two probes. `None` until a fallback is accepted, and zero while probes are
    /// accepted.
    probe_interval: Option<u32>,
    calls_until_probe: u32,
    accepted_calls: u64,
}

/// Chooses the size of one batch's next call from the results of its earlier calls.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallSize {
    large_size: usize,
    fallback: Fallback,
    /// The number of consecutive large calls that were refused entirely.
    refusals: u32,
    /// Whether the last call was refused entirely.
    is_refused: bool,
    /// Whether the sink has accepted only part of an earlier call.
    has_partial_accept: bool,
    /// Whether the last accepted call was a [small call after a backoff](Fallback::AfterBackoff).
    has_accepted_small_retry: bool,
    /// The step's `accepted_calls` at the last refusal with `Retry-After`.
    accepted_calls_before: u64,
}

/// When a batch sends its smaller call, and with how many items.
#[derive(Clone, Copy, Debug)]
enum Fallback {
    /// The batch has not needed a smaller call yet.
    None,
    /// The next call is large. A fallback of this size follows if it is refused.
    IfRefused(usize),
    /// The next call is small, and directly follows the refusal of a call with `refused` items.
    Immediate { items: usize, refused: usize },
    /// The next call is small, and follows a backoff. Later fallbacks have the `usual` size again.
    AfterBackoff { items: usize, usual: usize },
}

impl CallSize {
    pub(super) const NEW: Self = Self {
        large_size: usize::MAX,
        fallback: Fallback::None,
        refusals: 0,
        is_refused: false,
        has_partial_accept: false,
        has_accepted_small_retry: false,
        accepted_calls_before: 0,
    };

    pub(super) fn max_items(self) -> usize {
        match self.fallback {
            Fallback::Immediate { items, .. } | Fallback::AfterBackoff { items, .. } => items,
            Fallback::None | Fallback::IfRefused(_) => self.large_size,
        }
    }

    /// Returns whether the next call is a fallback that needs no backoff.
    pub(super) fn is_immediate(self) -> bool {
        matches!(self.fallback, Fallback::Immediate { .. })
    }

    /// Returns the size of the refused call that the next call replaces, if the next call is its fallback.
    pub(super) fn replaced_call(self) -> Option<usize> {
        if let Fallback::Immediate { refused, .. } = self.fallback { Some(refused) } else { None }
    }

    /// Lets a call of `items` items follow the next refusal of a larger call, unless the batch has a fallback already.
    pub(super) fn fall_back_to(&mut self, items: usize) {
        if let Fallback::None = self.fallback {
            self.fallback = Fallback::IfRefused(items);
        }
    }

    /// Records that the sink has accepted `accepted` of the `sent` items of a call, which must be at least 1.
    pub(super) fn on_accepted(&mut self, accepted: usize, sent: usize, known: &mut KnownFit) {
        let is_fallback = matches!(self.fallback, Fallback::Immediate { .. } | Fallback::AfterBackoff { .. });
        known.on_accepted(sent, is_fallback, self.is_refused);
        self.refusals = 0;
        self.is_refused = false;
        match self.fallback {
            Fallback::Immediate { .. } => self.large_size = 2 * sent,
            Fallback::AfterBackoff { items, .. } if self.has_accepted_small_retry => {
                known.items = Some(items);
                self.large_size = 2 * sent;
            }
            // Keep the large size: the backoff may have helped, in which case a large call would have succeeded too.
            Fallback::AfterBackoff { .. } => {}
            _ if accepted == sent => self.large_size = self.large_size.max(GROWTH * sent),
            _ if self.has_partial_accept => self.large_size = MIN_ITEMS_AFTER_PARTIAL_ACCEPT.max(2 * accepted),
            // A single partial acceptance may be an outlier, and does not justify splitting the batch into several
            // calls.
            _ => self.has_partial_accept = true,
        }
        self.has_accepted_small_retry = matches!(self.fallback, Fallback::AfterBackoff { .. });
        if !matches!(self.fallback, Fallback::None) {
            self.fallback = Fallback::IfRefused(sent);
        }
    }

    /// Records that the sink has refused all `sent` items of a call, and chooses the next call. `retry_after` is the
    /// delay that the sink requested, or zero. `is_retry` is true if the call followed another refusal.
    pub(super) fn on_refused(&mut self, sent: usize, retry_after: Duration, is_retry: bool, known: &mut KnownFit) {
        self.is_refused = true;
        if retry_after.is_zero() {
            self.advance_search(sent, *known);
        } else if is_retry {
            self.on_refused_after_delay(sent, retry_after, known);
        } else {
            self.on_refused_before_delay(sent, *known);
        }
    }

    fn advance_search(&mut self, sent: usize, known: KnownFit) {
        self.fallback = match self.fallback {
            Fallback::Immediate { items, refused } => self.after_refused_fallback(items, refused, known),
            Fallback::AfterBackoff { usual, .. } => Fallback::IfRefused(usual),
            Fallback::None | Fallback::IfRefused(_) => {
                self.refusals = self.refusals.saturating_add(1);
                self.after_refused_large_call(sent, known)
            }
        };
    }

    /// Handles the first refusal with `Retry-After`. The call did not follow a delay, so its refusal reveals nothing
    /// about its size. The retry has the size that is known to fit, or is a probe.
    fn on_refused_before_delay(&mut self, sent: usize, known: KnownFit) {
        self.accepted_calls_before = known.accepted_calls;
        let Some(fit) = known.items.filter(|fit| *fit < sent) else { return };
        self.large_size = match known.probe_interval {
            None => return,
            Some(0) => GROWTH * fit,
            Some(_) if known.calls_until_probe == 0 => fit + fit.div_ceil(4),
            Some(_) => fit,
        };
        self.fallback = Fallback::IfRefused(fit);
    }

    /// Handles a later refusal with `Retry-After`, which delays a fallback too. The success of such a fallback would
    /// not show that the size was the cause, so a size that is known to fit is kept.
    fn on_refused_after_delay(&mut self, sent: usize, retry_after: Duration, known: &mut KnownFit) {
        let has_fitted = known.items >= Some(sent);
        // No other batch has used the limit during the delay. So the delay was too short, and small calls do not help.
        if has_fitted && known.accepted_calls == self.accepted_calls_before && known.probe_interval.is_some() {
            known.probe_interval = None;
            self.large_size = usize::MAX;
        }
        self.accepted_calls_before = known.accepted_calls;
        self.advance_search(sent, *known);
        let Fallback::Immediate { items, refused } = self.fallback else { return };
        if !has_fitted {
            return;
        }
        // A long delay indicates a quota, of which a single item could waste a whole call.
        let tests_fit =
            !known.is_tested && retry_after <= MAX_OVERLOAD_BACKOFF && self.refusals == REFUSALS_BEFORE_FIT_TEST;
        known.is_tested |= tests_fit;
        self.fallback = if tests_fit {
            Fallback::AfterBackoff { items: 1, usual: items }
        } else {
            self.after_refused_fallback(items, refused, *known)
        };
    }

    /// Returns the fallback after the refusal of a large call with `refused` items.
    fn after_refused_large_call(self, refused: usize, known: KnownFit) -> Fallback {
        let is_halving = self.refusals >= REFUSALS_BEFORE_HALVING;
        let items = match self.fallback {
            Fallback::IfRefused(items) if is_halving => items.min(refused).div_ceil(2),
            Fallback::IfRefused(items) => items,
            _ if is_halving => refused.div_ceil(2).min(known.items.unwrap_or(refused)),
            _ => refused,
        };
        if items < refused { Fallback::Immediate { items, refused } } else { self.fallback }
    }

    /// Returns what follows the backoff, once both a large call of `refused` items and its fallback of the `usual` size
    /// have been refused.
    fn after_refused_fallback(self, usual: usize, refused: usize, known: KnownFit) -> Fallback {
        let fit = known.items.unwrap_or(usual);
        if self.refusals.is_multiple_of(REFUSALS_PER_SINGLE_CALL) {
            Fallback::AfterBackoff { items: 1, usual }
        } else if fit < refused && self.refusals >= REFUSALS_BEFORE_KNOWN_FIT && self.refusals.is_multiple_of(2) {
            Fallback::AfterBackoff { items: fit, usual }
        } else {
            Fallback::IfRefused(usual)
        }
    }
}

impl KnownFit {
    /// Records that the sink has accepted items of a call with `sent` items, and schedules the next probe.
    fn on_accepted(&mut self, sent: usize, is_fallback: bool, is_retry: bool) {
        self.accepted_calls += 1;
        self.calls_until_probe = self.calls_until_probe.saturating_sub(1);
        self.is_tested |= is_retry && self.items <= Some(sent);
        if self.items < Some(sent) {
            self.items = Some(sent);
            self.probe_interval = (is_fallback || self.probe_interval.is_some()).then_some(0);
            self.calls_until_probe = 0;
        } else if is_fallback && self.calls_until_probe == 0 {
            self.calls_until_probe = (2 * self.probe_interval.unwrap_or(0)).clamp(1, MAX_PROBE_INTERVAL);
            self.probe_interval = Some(self.calls_until_probe);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size of the call after each answer, for a batch that always has 100 items left. The answers are: all
    /// accepted (a), ten (t), one (o), all refused (r), or refused with a `Retry-After` of 1 s (w) or of 60 s (l).
    fn sizes_after(answers: &str, mut known: KnownFit) -> Vec<usize> {
        let mut size = CallSize::NEW;
        let answer = |answer| {
            let (sent, is_retry) = (size.max_items().min(100), size.is_refused);
            match answer {
                'a' => size.on_accepted(sent, sent, &mut known),
                't' => size.on_accepted(10, sent, &mut known),
                'o' => size.on_accepted(1, sent, &mut known),
                'w' => size.on_refused(sent, Duration::from_secs(1), is_retry, &mut known),
                'l' => size.on_refused(sent, Duration::from_mins(1), is_retry, &mut known),
                _ => size.on_refused(sent, Duration::ZERO, is_retry, &mut known),
            }
            size.max_items().min(100)
        };
        answers.chars().map(answer).collect()
    }

    // B13
    #[test]
    fn only_an_acceptance_makes_the_large_call_smaller() {
        // The known fit, the answers, and the size of the call after each.
        let table: [(Option<usize>, &str, &[usize]); 7] = [
            (Some(40), "rrrrrrrr", &[100, 100, 40, 100, 20, 40, 100, 10]),
            (Some(100), "rrrrrrrra", &[100, 100, 50, 100, 25, 100, 13, 100, 100]),
            (None, "rrrrrarra", &[100, 100, 50, 100, 25, 50, 25, 50, 100]),
            (Some(5), "rrraa", &[100, 100, 5, 10, 40]),
            (Some(1), "wwwwaaa", &[100, 100, 100, 1, 2, 8, 32]),
            (None, "ttoa", &[100, 20, 16, 64]),
            (None, "ttrrrr", &[100, 20, 20, 20, 10, 20]),
        ];
        for (items, answers, expected) in table {
            assert_eq!(sizes_after(answers, KnownFit { items, ..KnownFit::default() }), expected, "{answers}");
        }
    }

    // B13
    #[test]
    fn a_single_item_tests_once_a_fit_that_no_retry_has_confirmed() {
        // The answers, and the size of the call after each. The sink has accepted 100 items before.
        let table: [(&str, &[usize]); 4] = [
            ("wwwwawwwwwwa", &[100, 100, 100, 1, 100, 100, 100, 100, 100, 100, 100, 100]),
            ("wwwwwwww", &[100, 100, 100, 1, 100, 100, 100, 100]),
            ("wawwwwww", &[100; 8]),
            ("llllllll", &[100; 8]),
        ];
        for (answers, expected) in table {
            let known = KnownFit { items: Some(100), ..KnownFit::default() };
            assert_eq!(sizes_after(answers, known), expected, "{answers}");
        }
    }
}
