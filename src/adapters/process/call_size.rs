//! How many items the next call for one batch has, after an overloaded sink has refused some (B13): pure.
//!
//! This is the fast path of [`congestion`](super::congestion), for the answers that show a size without a timeout.
//!
//! **A sink that refuses whole calls may limit their size or their number.** Only small calls help against the first
//! limit, and they waste the second one. So the call after a pause is a large one, and a smaller *fallback* follows its
//! refusal at once. If waiting has helped, the large call gets through. If only the fallback does, the size was the
//! cause. `Retry-After` rules a fallback out.
//!
//! **A sink that accepts part of a call has shown how much fits.** The next call has twice as many items, so that a
//! large batch is not sent whole for every few items that get through.

use tokio::time::{Duration, Instant};

use super::congestion::{CongestionControl, MAX_GROWTH, SentCall};

/// After so many large calls in a row that are refused whole, each further fallback is halved.
const REFUSALS_BEFORE_HALVING: u32 = 3;

/// A single item goes alone after this many refusals, if this many calls of other batches were accepted meanwhile. The
/// items of the refused batch may be heavier, and the success of the other batches prevents a timeout.
const REFUSALS_PER_SINGLE_CALL: u32 = 16;
const ACCEPTED_PER_SINGLE_CALL: u64 = 8;

/// A sink that sheds a share of each call would otherwise make the calls ever smaller.
const MIN_ITEMS_AFTER_PARTIAL_ACCEPT: usize = 16;

/// What the batches of a step have learned about their sink.
#[derive(Debug)]
pub(super) struct SinkCapacity {
    pub(super) congestion: CongestionControl,
    /// The largest call of which the sink has accepted items. It is only a hint for fallbacks, so it may be outdated.
    known_fit: Option<usize>,
    /// A fallback has got through, so the sink limits items or their size, and not only the number of calls.
    has_accepted_fallback: bool,
    accepted_calls: u64,
}

impl SinkCapacity {
    pub(super) fn new() -> Self {
        Self { congestion: CongestionControl::new(), known_fit: None, has_accepted_fallback: false, accepted_calls: 0 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextCallSize {
    /// The batch has never been refused.
    Whole,
    Large,
    /// A fallback of the size that is known to fit.
    KnownFit(usize),
    /// A fallback of a size that this batch has found by halving.
    Halved(usize),
    Single,
}

/// What the answers to the calls for one batch have shown.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallSize {
    next: NextCallSize,
    large_size: usize,
    /// The size of the next halved fallback, before any further halving.
    halved_size: Option<usize>,
    /// How many calls in a row were refused whole, apart from fallbacks.
    refusals: u32,
    /// The step's `accepted_calls` at the first of these refusals, or at the last single item.
    accepted_calls_before: u64,
    /// The sink has accepted part of an earlier call.
    has_partial_accept: bool,
    /// The last call that the sink has accepted was a [single](NextCallSize::Single) item.
    has_accepted_single: bool,
}

impl CallSize {
    pub(super) const NEW: Self = Self {
        next: NextCallSize::Whole,
        large_size: usize::MAX,
        halved_size: None,
        refusals: 0,
        accepted_calls_before: 0,
        has_partial_accept: false,
        has_accepted_single: false,
    };

    /// The most items of the next call.
    pub(super) fn max_items(self, capacity: &SinkCapacity) -> usize {
        match self.next {
            NextCallSize::Whole => usize::MAX,
            NextCallSize::Large => self.large_size.min(capacity.congestion.window()),
            NextCallSize::KnownFit(items) | NextCallSize::Halved(items) => items,
            NextCallSize::Single => 1,
        }
    }

    /// Whether the next call is a fallback, which needs no pause.
    pub(super) fn is_fallback(self) -> bool {
        matches!(self.next, NextCallSize::KnownFit(_) | NextCallSize::Halved(_))
    }

    /// Records that the sink has `accepted` at least one item of a call.
    pub(super) fn on_accepted(&mut self, accepted: usize, call: SentCall, capacity: &mut SinkCapacity, now: Instant) {
        let is_partial = accepted < call.items;
        match self.next {
            NextCallSize::KnownFit(_) | NextCallSize::Halved(_) => self.large_size = 2 * call.items,
            NextCallSize::Single if self.has_accepted_single => self.large_size = 2 * call.items,
            // The pause may have helped, and a large call would have got through too.
            NextCallSize::Single => {}
            _ if !is_partial => self.large_size = self.large_size.max(MAX_GROWTH * call.items),
            _ if self.has_partial_accept => self.large_size = MIN_ITEMS_AFTER_PARTIAL_ACCEPT.max(2 * accepted),
            // One such answer may be a stray one, and is not worth several further calls.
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
        if is_partial || self.next != NextCallSize::Whole {
            self.next = NextCallSize::Large;
        }
    }

    /// Records that the sink has refused a whole call. Returns whether the limits of the step have changed.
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
            NextCallSize::Large
        };
        has_new_limits
    }

    /// What follows the refusal of a call with `refused` items: a fallback, or a large call after a pause.
    fn choose_fallback(&mut self, refused: usize, capacity: &SinkCapacity, was_spaced: bool) -> NextCallSize {
        let is_halving = self.refusals >= REFUSALS_BEFORE_HALVING;
        // Halving after every refusal of the known fit would make the batches compete with ever smaller calls.
        let halves_known_fit = self.refusals > REFUSALS_BEFORE_HALVING && self.refusals.is_multiple_of(2);
        match (self.next, capacity.known_fit) {
            (NextCallSize::Halved(_), _) => return NextCallSize::Large,
            (NextCallSize::KnownFit(_), _) if !halves_known_fit => return NextCallSize::Large,
            (NextCallSize::Whole | NextCallSize::Large, Some(fit))
                if fit < refused && (is_halving || self.halved_size.is_none()) =>
            {
                if capacity.has_accepted_fallback {
                    self.large_size = self.large_size.min(2 * fit);
                }
                return NextCallSize::KnownFit(fit);
            }
            _ => {}
        }
        let mut halved = self.halved_size.unwrap_or(refused);
        if is_halving {
            halved = halved.min(refused).div_ceil(2);
        }
        if halved >= refused {
            return NextCallSize::Large;
        }
        self.halved_size = Some(halved);
        // A sink that counts refused calls has room for a tiny call even directly after a refusal. Its success would
        // lift the spacing that such a sink needs.
        if was_spaced {
            halved = halved.max(refused.div_ceil(2));
        }
        NextCallSize::Halved(halved)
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
