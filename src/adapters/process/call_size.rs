//! How many items the next call for a batch has, after an overloaded sink has refused some (B13): pure.
//!
//! **A sink that refuses whole calls may limit their size or their number.** Only small calls help against the first
//! limit, and they waste the second one. So the call after a pause is a large one, and a halved *fallback* follows its
//! refusal at once. If waiting has helped, the large call gets through. If only the fallback does, the size was the
//! cause. No series of refusals can therefore make the calls small.
//!
//! **A refused call may use up the limit,** as a transaction does that is rolled back. So now and then a small call
//! goes alone after a pause: often if the sink has never accepted a call as large as the large one, and else seldom.
//!
//! **A sink that accepts part of a call has shown how much fits.** The next call has twice as many items, so that a
//! large batch is not sent whole for every few items that get through.
//!
//! **Under `Retry-After`, each refused call costs a whole pause.** So once a fallback has got through, the pauses go to
//! the size that fits. A larger *probe* gets one ever more seldom, in case the limit is on the number of calls.

/// After so many large calls in a row that are refused whole, each further fallback is halved.
const REFUSALS_BEFORE_HALVING: u32 = 3;

/// A call of a size that has fitted goes alone from this many refusals on, after every second one.
const REFUSALS_BEFORE_ALONE: u32 = 4;

/// A single item goes alone after every so many refusals: the items may have become heavier, or the limit lower.
const REFUSALS_FOR_EACH_SINGLE: u32 = 16;

/// A sink that sheds a share of each call would otherwise make the calls ever smaller.
const SMALLEST_FITTED_CALL: usize = 16;

/// The factor by which calls grow after a large one was accepted.
const GROWTH: usize = 4;

/// The most accepted calls between two probes.
const LONGEST_PROBE_INTERVAL: u32 = 16;

/// What the sink of a step has accepted, so that the next batch need not search for that size.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KnownFit {
    /// The largest call of which the sink has accepted items.
    items: Option<usize>,
    /// The accepted calls between two probes. None until a fallback has got through, and zero while probes do.
    probe_interval: Option<u32>,
    calls_until_probe: u32,
    accepted_calls: u64,
}

/// What the answers to the calls for one batch have shown.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallSize {
    large: usize,
    fallback: Fallback,
    /// How many large calls in a row were refused whole.
    refusals: u32,
    /// The sink has accepted part of an earlier call.
    has_accepted_part: bool,
    /// The last call that the sink has accepted went [alone](Fallback::Alone).
    has_accepted_alone: bool,
    /// The step's `accepted_calls` at the last refusal with `Retry-After`.
    accepted_before_pause: u64,
}

/// The small call, with its size.
#[derive(Clone, Copy, Debug)]
enum Fallback {
    None,
    AfterRefusal(usize),
    /// Directly follows the refusal of a `large` call.
    Now {
        items: usize,
        large: usize,
    },
    /// Follows a pause. The later fallbacks have the `usual` size again.
    Alone {
        items: usize,
        usual: usize,
    },
}

impl CallSize {
    pub(super) const NEW: Self = Self {
        large: usize::MAX,
        fallback: Fallback::None,
        refusals: 0,
        has_accepted_part: false,
        has_accepted_alone: false,
        accepted_before_pause: 0,
    };

    /// The most items of the next call.
    pub(super) fn items(self) -> usize {
        match self.fallback {
            Fallback::Now { items, .. } | Fallback::Alone { items, .. } => items,
            Fallback::None | Fallback::AfterRefusal(_) => self.large,
        }
    }

    /// Whether the next call needs no pause.
    pub(super) fn follows_at_once(self) -> bool {
        matches!(self.fallback, Fallback::Now { .. })
    }

    /// Notes that the sink has `accepted` at least one of the `sent` items of a call.
    pub(super) fn accepted(&mut self, accepted: usize, sent: usize, known: &mut KnownFit) {
        self.refusals = 0;
        known.accepted_calls += 1;
        let is_fallback = matches!(self.fallback, Fallback::Now { .. } | Fallback::Alone { .. });
        known.calls_until_probe = known.calls_until_probe.saturating_sub(1);
        if known.items < Some(sent) {
            let probe_interval = (is_fallback || known.probe_interval.is_some()).then_some(0);
            *known = KnownFit { items: Some(sent), probe_interval, calls_until_probe: 0, ..*known };
        } else if is_fallback && known.calls_until_probe == 0 {
            known.calls_until_probe = (2 * known.probe_interval.unwrap_or(0)).clamp(1, LONGEST_PROBE_INTERVAL);
            known.probe_interval = Some(known.calls_until_probe);
        }
        match self.fallback {
            Fallback::Now { .. } => self.large = 2 * sent,
            Fallback::Alone { items, .. } if self.has_accepted_alone => {
                known.items = Some(items);
                self.large = 2 * sent;
            }
            // The pause may have helped, and a large call would have got through too.
            Fallback::Alone { .. } => {}
            _ if accepted == sent => self.large = self.large.max(GROWTH * sent),
            _ if self.has_accepted_part => self.large = SMALLEST_FITTED_CALL.max(2 * accepted),
            // One such answer may be a stray one, and is not worth several further calls.
            _ => self.has_accepted_part = true,
        }
        self.has_accepted_alone = matches!(self.fallback, Fallback::Alone { .. });
        if !matches!(self.fallback, Fallback::None) {
            self.fallback = Fallback::AfterRefusal(sent);
        }
    }

    /// Notes that the sink has refused all `sent` items of a call.
    pub(super) fn refused(&mut self, sent: usize, known: KnownFit) {
        self.fallback = match self.fallback {
            Fallback::Now { items, large } => self.after_fallback(items, large, known),
            Fallback::Alone { usual, .. } => Fallback::AfterRefusal(usual),
            Fallback::None | Fallback::AfterRefusal(_) => {
                self.refusals = self.refusals.saturating_add(1);
                self.after_large_call(sent, known)
            }
        };
    }

    /// Notes the first refusal with `Retry-After`. The call had no pause, so its refusal shows nothing of its size.
    pub(super) fn refused_before_pause(&mut self, sent: usize, known: KnownFit) {
        self.accepted_before_pause = known.accepted_calls;
        let Some(fit) = known.items.filter(|fit| *fit < sent) else { return };
        self.large = match known.probe_interval {
            None => return,
            Some(0) => GROWTH * fit,
            Some(_) if known.calls_until_probe == 0 => fit + fit.div_ceil(4),
            Some(_) => fit,
        };
        self.fallback = Fallback::AfterRefusal(fit);
    }

    /// Notes a later refusal with `Retry-After`, which makes a fallback wait too. The success of such a fallback would
    /// not show that the size was the cause, so a size that has fitted is kept.
    pub(super) fn refused_after_pause(&mut self, sent: usize, known: &mut KnownFit) {
        let has_fitted = known.items >= Some(sent);
        // No other batch has used the limit during the pause. So that was too short, and small calls are no remedy.
        if has_fitted && known.accepted_calls == self.accepted_before_pause && known.probe_interval.is_some() {
            known.probe_interval = None;
            self.large = usize::MAX;
        }
        self.accepted_before_pause = known.accepted_calls;
        self.refused(sent, *known);
        if self.follows_at_once() && has_fitted {
            self.refused(self.items(), *known);
        }
    }

    fn after_large_call(self, large: usize, known: KnownFit) -> Fallback {
        let halves = self.refusals >= REFUSALS_BEFORE_HALVING;
        let items = match self.fallback {
            Fallback::AfterRefusal(items) if halves => items.min(large).div_ceil(2),
            Fallback::AfterRefusal(items) => items,
            _ if halves => large.div_ceil(2).min(known.items.unwrap_or(large)),
            _ => large,
        };
        if items < large { Fallback::Now { items, large } } else { self.fallback }
    }

    fn after_fallback(self, usual: usize, large: usize, known: KnownFit) -> Fallback {
        let fitting = known.items.unwrap_or(usual);
        if self.refusals.is_multiple_of(REFUSALS_FOR_EACH_SINGLE) {
            Fallback::Alone { items: 1, usual }
        } else if fitting < large && self.refusals >= REFUSALS_BEFORE_ALONE && self.refusals.is_multiple_of(2) {
            Fallback::Alone { items: fitting, usual }
        } else {
            Fallback::AfterRefusal(usual)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B13
    #[test]
    fn only_an_acceptance_makes_the_large_call_smaller() {
        // The known fit. The answers: all accepted (a), ten (t), one (o), or all refused (r). Then the size of the call
        // after each, for a batch that always has 100 items left.
        let table: [(Option<usize>, &str, &[usize]); 6] = [
            (Some(40), "rrrrrrrr", &[100, 100, 40, 100, 20, 40, 100, 10]),
            (Some(100), "rrrrrrrra", &[100, 100, 50, 100, 25, 100, 13, 100, 100]),
            (None, "rrrrrarra", &[100, 100, 50, 100, 25, 50, 25, 50, 100]),
            (Some(5), "rrraa", &[100, 100, 5, 10, 40]),
            (None, "ttoa", &[100, 20, 16, 64]),
            (None, "ttrrrr", &[100, 20, 20, 20, 10, 20]),
        ];
        for (known, answers, expected) in table {
            let mut size = CallSize::NEW;
            let mut known = KnownFit { items: known, ..KnownFit::default() };
            let mut sent = 100;
            for (answer, expected) in answers.chars().zip(expected) {
                match answer {
                    'a' => size.accepted(sent, sent, &mut known),
                    't' => size.accepted(10, sent, &mut known),
                    'o' => size.accepted(1, sent, &mut known),
                    _ => size.refused(sent, known),
                }
                sent = size.items().min(100);
                assert_eq!(sent, *expected, "{answers}");
            }
        }
    }
}
