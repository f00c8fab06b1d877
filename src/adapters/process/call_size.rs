//! Chooses the size of a batch's next call after an overloaded sink has refused items (B13). The logic is pure.
//!
//! This is the fast path of [`congestion`](super::congestion): it handles the responses that reveal a suitable size
//! without waiting for a timeout.
//!
//! **A sink that refuses whole calls may limit either their size or their rate.** Only small calls get through a size
//! limit, but they waste a rate limit. So the call after a backoff is large, and if it is refused, a smaller *fallback*
//! call follows immediately. If waiting has helped, the large call succeeds. If only the fallback succeeds, the size
//! was the cause. No fallback is sent after a `Retry-After`.
//!
//! **A sink that accepts part of a call has shown how many items fit.** The next call has twice that many items, so
//! that a large batch is not resent in full for every few items that are accepted.

use tokio::time::{Duration, Instant};

use super::congestion::{CongestionControl, MAX_GROWTH, SentCall};

/// The number of consecutive large calls that must be refused entirely before each further fallback is halved.
const REFUSALS_BEFORE_HALVING: u32 = 3;

/// The number of consecutive refusals after which a batch sends a single item, and again at each multiple. This
/// requires that the sink has accepted `ACCEPTED_PER_SINGLE_CALL` calls of other batches meanwhile. The refused batch
/// may have heavier items, and the other batches' successes prevent the congestion timeout that would shrink its calls.
const REFUSALS_PER_SINGLE_CALL: u32 = 16;
/// The number of accepted calls of other batches after which a refused batch counts as starved.
const ACCEPTED_PER_SINGLE_CALL: u64 = 8;

/// The minimum size of a call after a partial acceptance. A sink that sheds a fraction of each call would otherwise
/// make the calls ever smaller.
const MIN_ITEMS_AFTER_PARTIAL_ACCEPT: usize = 16;

/// The estimate of a sink's capacity that all batches of a step share.
#[derive(Debug)]
pub(super) struct SinkCapacity {
    pub(super) congestion: CongestionControl,
    /// The size of the largest call from which the sink has accepted items. It may be outdated, and is only a hint for
    /// fallbacks.
    known_fit: Option<usize>,
    /// Whether a fallback has been accepted, which shows that the sink limits items or their size, and not only the
    /// number of calls.
    has_accepted_fallback: bool,
    accepted_calls: u64,
}

impl SinkCapacity {
    pub(super) fn new() -> Self {
        Self { congestion: CongestionControl::new(), known_fit: None, has_accepted_fallback: false, accepted_calls: 0 }
    }
}

/// The kind of call that a batch makes next, which determines the call's size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextCallSize {
    /// The batch has never been refused.
    NeverRefused,
    /// The regular call of a batch that has been refused, limited by `large_size` and the congestion window.
    RegularRetry,
    /// A fallback of the size that is known to fit.
    KnownFitFallback(usize),
    /// A fallback of a size that this batch has found by halving.
    HalvedFallback(usize),
    /// A single item, because the sink keeps refusing this batch while it accepts other batches.
    Single,
}

/// Chooses the size of one batch's next call from the results of its earlier calls.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallSize {
    next: NextCallSize,
    large_size: usize,
    /// The size of the next halved fallback, before any further halving.
    halved_size: Option<usize>,
    /// The number of consecutive calls that were refused entirely, not counting fallbacks.
    refusals: u32,
    /// The step's `accepted_calls` at the first of these refusals, or at the last single-item call.
    accepted_calls_before: u64,
    /// Whether the sink has accepted only part of an earlier call.
    has_partial_accept: bool,
    /// Whether the last accepted call was a [single](NextCallSize::Single) item.
    has_accepted_single: bool,
}

impl CallSize {
    pub(super) const NEW: Self = Self {
        next: NextCallSize::NeverRefused,
        large_size: usize::MAX,
        halved_size: None,
        refusals: 0,
        accepted_calls_before: 0,
        has_partial_accept: false,
        has_accepted_single: false,
    };

    /// Returns the maximum number of items in the batch's next call. There is no limit until an overloaded sink refuses
    /// items of the batch. After that, a regular retry (`NextCallSize::RegularRetry`) is capped by the congestion
    /// window, a fallback (`NextCallSize::KnownFitFallback` or `NextCallSize::HalvedFallback`) is a smaller call that
    /// directly follows a refusal, and a batch that other batches starve sends a `NextCallSize::Single` item.
    pub(super) fn max_items(self, capacity: &SinkCapacity) -> usize {
        match self.next {
            NextCallSize::NeverRefused => usize::MAX,
            NextCallSize::RegularRetry => self.large_size.min(capacity.congestion.window()),
            NextCallSize::KnownFitFallback(items) | NextCallSize::HalvedFallback(items) => items,
            NextCallSize::Single => 1,
        }
    }

    /// Returns whether the next call is a fallback, which is sent without a backoff.
    pub(super) fn is_fallback(self) -> bool {
        matches!(self.next, NextCallSize::KnownFitFallback(_) | NextCallSize::HalvedFallback(_))
    }

    /// Records that an overloaded sink has accepted `accepted` items of a call, which must be at least 1. Adjusts the
    /// size of this batch's next call, and the `capacity` estimate that all batches share. A fallback is a smaller call
    /// that directly follows a refusal, so its success shows that the size was the problem.
    pub(super) fn on_accepted(&mut self, accepted: usize, call: SentCall, capacity: &mut SinkCapacity, now: Instant) {
        let is_partial = accepted < call.items;
        match self.next {
            NextCallSize::KnownFitFallback(_) | NextCallSize::HalvedFallback(_) => self.large_size = 2 * call.items,
            NextCallSize::Single if self.has_accepted_single => self.large_size = 2 * call.items,
            // Keep the large size: the backoff may have helped, in which case a large call would have succeeded too.
            NextCallSize::Single => {}
            _ if !is_partial => self.large_size = self.large_size.max(MAX_GROWTH * call.items),
            _ if self.has_partial_accept => self.large_size = MIN_ITEMS_AFTER_PARTIAL_ACCEPT.max(2 * accepted),
            // A single partial acceptance may be an outlier, and does not justify splitting the batch into several
            // calls.
            _ => self.has_partial_accept = true,
        }
        capacity.known_fit = capacity.known_fit.max(Some(call.items));
        capacity.accepted_calls += 1;
        capacity.has_accepted_fallback |= self.is_fallback();
        if is_partial || self.is_fallback() {
            capacity.congestion.lift_limits();
        }
        capacity.congestion.on_accepted(call, now);
        self.refusals = 0;
        if self.is_fallback() || self.halved_size.is_some() {
            self.halved_size = Some(call.items);
        }
        self.has_accepted_single = self.next == NextCallSize::Single;
        if is_partial || self.next != NextCallSize::NeverRefused {
            self.next = NextCallSize::RegularRetry;
        }
    }

    /// Records that an overloaded sink has refused a whole call, and chooses the next call: a smaller fallback that
    /// follows immediately, a large call after a backoff, or a single item if other batches starve this batch. Returns
    /// whether the step's congestion limits have changed.
    pub(super) fn on_refused(
        &mut self,
        call: SentCall,
        retry_after: Duration,
        capacity: &mut SinkCapacity,
        now: Instant,
    ) -> bool {
        let was_spaced = capacity.congestion.spaces_retries();
        let mut has_new_limits = false;
        if self.is_fallback() && retry_after.is_zero() {
            capacity.congestion.on_fallback_refused(now);
        } else {
            has_new_limits = capacity.congestion.on_refused(call, retry_after, now);
            if self.refusals == 0 {
                self.accepted_calls_before = capacity.accepted_calls;
            }
            self.refusals = self.refusals.saturating_add(1);
        }
        let is_starved = capacity.accepted_calls - self.accepted_calls_before >= ACCEPTED_PER_SINGLE_CALL;
        self.next = if is_starved && !self.is_fallback() && self.refusals.is_multiple_of(REFUSALS_PER_SINGLE_CALL) {
            self.accepted_calls_before = capacity.accepted_calls;
            NextCallSize::Single
        } else if retry_after.is_zero() {
            self.choose_fallback(call.items, capacity, was_spaced)
        } else {
            NextCallSize::RegularRetry
        };
        has_new_limits
    }

    /// Chooses the call that follows the refusal of a call with `refused` items: an immediate fallback, or a large call
    /// after a backoff. `was_spaced` is true if the step was spacing its retries at the time. A fallback is a smaller
    /// call, which tests whether the size caused the refusal. It has either a size that the sink has accepted before
    /// (`NextCallSize::KnownFitFallback`), or a size found by halving (`NextCallSize::HalvedFallback`).
    fn choose_fallback(&mut self, refused: usize, capacity: &SinkCapacity, was_spaced: bool) -> NextCallSize {
        let is_halving = self.refusals >= REFUSALS_BEFORE_HALVING;
        // Halve only every second time. Halving after every refusal of the known fit would make the batches compete
        // with ever smaller calls.
        let halves_known_fit = self.refusals > REFUSALS_BEFORE_HALVING && self.refusals.is_multiple_of(2);
        match (self.next, capacity.known_fit) {
            (NextCallSize::HalvedFallback(_), _) => return NextCallSize::RegularRetry,
            (NextCallSize::KnownFitFallback(_), _) if !halves_known_fit => return NextCallSize::RegularRetry,
            (NextCallSize::NeverRefused | NextCallSize::RegularRetry, Some(fit))
                if fit < refused && (is_halving || self.halved_size.is_none()) =>
            {
                if capacity.has_accepted_fallback {
                    self.large_size = self.large_size.min(2 * fit);
                }
                return NextCallSize::KnownFitFallback(fit);
            }
            _ => {}
        }
        let mut halved = self.halved_size.unwrap_or(refused);
        if is_halving {
            halved = halved.min(refused).div_ceil(2);
        }
        if halved >= refused {
            return NextCallSize::RegularRetry;
        }
        self.halved_size = Some(halved);
        // While retries are spaced, do not go below half the refused size. A sink that counts refused calls towards its
        // limit has capacity for a tiny call even directly after a refusal, and that success would lift the spacing
        // that such a sink needs.
        if was_spaced {
            halved = halved.max(refused.div_ceil(2));
        }
        NextCallSize::HalvedFallback(halved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B13
    #[test]
    fn a_fallback_follows_the_large_call_and_only_an_acceptance_makes_that_smaller() {
        // The known fit. The answers: all accepted (a), ten (t), one (o), all refused (r), or refused with
        // `Retry-After` (w). Then the size of the call after each, for a batch that always has 100 items left.
        let table: [(Option<usize>, &str, &[usize]); 8] = [
            (Some(40), "rrrrrrrrrrr", &[40, 100, 40, 100, 40, 100, 40, 20, 100, 40, 100]),
            (Some(100), "rrrrrrrra", &[100, 100, 50, 100, 25, 100, 13, 100, 100]),
            (None, "rrrrrarra", &[100, 100, 50, 100, 25, 50, 25, 50, 100]),
            (Some(5), "raa", &[5, 10, 40]),
            (Some(5), "wwww", &[100, 100, 100, 100]),
            (None, "ttoa", &[100, 20, 16, 64]),
            (None, "ttrrrr", &[100, 20, 20, 20, 10, 20]),
            (None, "a", &[100]),
        ];
        // The time stands still, so the step has no timeout.
        let now = Instant::now();
        for (known_fit, answers, expected) in table {
            let mut size = CallSize::NEW;
            let mut capacity = SinkCapacity { known_fit, ..SinkCapacity::new() };
            let mut call = SentCall { items: 100, started_at: now };
            for (answer, expected) in answers.chars().zip(expected) {
                match answer {
                    'a' => size.on_accepted(call.items, call, &mut capacity, now),
                    't' => size.on_accepted(10, call, &mut capacity, now),
                    'o' => size.on_accepted(1, call, &mut capacity, now),
                    'w' => _ = size.on_refused(call, Duration::from_secs(1), &mut capacity, now),
                    _ => _ = size.on_refused(call, Duration::ZERO, &mut capacity, now),
                }
                call.items = size.max_items(&capacity).min(100);
                assert_eq!(call.items, *expected, "{answers}");
            }
        }
    }

    // B13
    #[test]
    fn the_known_fit_limits_the_large_call_only_once_a_fallback_has_got_through() {
        let now = Instant::now();
        for (has_accepted_fallback, expected) in [(false, 100), (true, 10)] {
            let mut size = CallSize::NEW;
            let mut capacity = SinkCapacity { known_fit: Some(5), has_accepted_fallback, ..SinkCapacity::new() };
            for items in [100, 5] {
                size.on_refused(SentCall { items, started_at: now }, Duration::ZERO, &mut capacity, now);
            }
            assert_eq!(size.max_items(&capacity).min(100), expected);
        }
    }

    // B13
    #[test]
    fn a_batch_that_is_refused_while_others_succeed_tries_single_items() {
        let now = Instant::now();
        let mut size = CallSize::NEW;
        let mut capacity = SinkCapacity::new();
        for expected_after_single in [100, 2] {
            for _ in 0..REFUSALS_PER_SINGLE_CALL {
                assert_eq!(size.max_items(&capacity).min(100), 100);
                size.on_refused(SentCall { items: 100, started_at: now }, Duration::from_secs(1), &mut capacity, now);
                capacity.accepted_calls += 1;
            }
            assert_eq!(size.max_items(&capacity), 1);
            size.on_accepted(1, SentCall { items: 1, started_at: now }, &mut capacity, now);
            assert_eq!(size.max_items(&capacity).min(100), expected_after_single);
        }
        for _ in 0..2 * REFUSALS_PER_SINGLE_CALL {
            size.on_refused(SentCall { items: 2, started_at: now }, Duration::from_secs(1), &mut capacity, now);
            assert_eq!(size.max_items(&capacity), 2, "no other batch succeeds");
        }
    }
}
