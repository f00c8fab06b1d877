//! How many items the next call for a batch has, after an overloaded sink has refused some (B13): pure.
//!
//! **A sink that refuses whole calls may limit their size or their number.** Only small calls help against the first
//! limit, and they waste the second one. So the call after a pause is always a large one, and a halved *fallback*
//! follows its refusal at once. If waiting has helped, the large call gets through. If only the fallback does, the
//! size was the cause. No series of refusals can therefore make the calls small.
//!
//! **A sink that accepts part of a call has shown how much fits.** The next call has twice as many items, so that a
//! large batch is not sent whole for every few items that get through.

/// After so many large calls in a row that are refused whole, each further fallback is halved.
const REFUSALS_BEFORE_HALVING: u32 = 3;

/// A sink that sheds a share of each call would otherwise make the calls ever smaller.
const SMALLEST_FITTED_CALL: usize = 16;

/// The factor by which calls grow after a large one was accepted.
const GROWTH: usize = 4;

/// The size at which the fallbacks of a step have last succeeded. The next batch need not search for it again.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KnownFit(Option<usize>);

/// What the answers to the calls for one batch have shown.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallSize {
    large: usize,
    fallback: Fallback,
    /// How many large calls in a row were refused whole.
    refusals: u32,
    /// The sink has accepted part of an earlier call.
    has_accepted_part: bool,
}

/// The small call, with its size.
#[derive(Clone, Copy, Debug)]
enum Fallback {
    None,
    AfterRefusal(usize),
    Now(usize),
}

impl CallSize {
    pub(super) const NEW: Self =
        Self { large: usize::MAX, fallback: Fallback::None, refusals: 0, has_accepted_part: false };

    /// The most items of the next call.
    pub(super) fn items(self) -> usize {
        if let Fallback::Now(items) = self.fallback { items } else { self.large }
    }

    /// Whether the next call is a fallback, which needs no pause.
    pub(super) fn is_fallback(self) -> bool {
        matches!(self.fallback, Fallback::Now(_))
    }

    /// Notes that the sink has `accepted` at least one of the `sent` items of a call.
    pub(super) fn accepted(&mut self, accepted: usize, sent: usize, known: &mut KnownFit) {
        self.refusals = 0;
        if self.is_fallback() {
            known.0 = Some(sent);
            self.large = 2 * sent;
        } else if accepted == sent {
            known.0 = known.0.map(|known| known.max(sent));
            self.large = self.large.max(GROWTH * sent);
        } else if self.has_accepted_part {
            self.large = SMALLEST_FITTED_CALL.max(2 * accepted);
        } else {
            // One such answer may be a stray one, and is not worth several further calls.
            self.has_accepted_part = true;
        }
        if !matches!(self.fallback, Fallback::None) {
            self.fallback = Fallback::AfterRefusal(sent);
        }
    }

    /// Notes that the sink has refused all `sent` items of a call.
    pub(super) fn refused(&mut self, sent: usize, known: KnownFit) {
        if !self.is_fallback() {
            self.refusals = self.refusals.saturating_add(1);
        }
        let halves = self.refusals >= REFUSALS_BEFORE_HALVING;
        self.fallback = match self.fallback {
            Fallback::Now(items) => Fallback::AfterRefusal(items),
            _ if sent == 1 => self.fallback,
            Fallback::None if halves => Fallback::Now(sent.div_ceil(2).min(known.0.unwrap_or(sent))),
            Fallback::AfterRefusal(items) if halves => Fallback::Now(items.min(sent).div_ceil(2)),
            Fallback::AfterRefusal(items) if items < sent => Fallback::Now(items),
            Fallback::None | Fallback::AfterRefusal(_) => self.fallback,
        };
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
        let table: [(Option<usize>, &str, &[usize]); 5] = [
            (None, "rrrrrrrra", &[100, 100, 50, 100, 25, 100, 13, 100, 100]),
            (None, "rrrrrarra", &[100, 100, 50, 100, 25, 50, 25, 50, 100]),
            (Some(5), "rrraa", &[100, 100, 5, 10, 40]),
            (None, "ttoa", &[100, 20, 16, 64]),
            (None, "ttrrrr", &[100, 20, 20, 20, 10, 20]),
        ];
        for (known, answers, expected) in table {
            let mut size = CallSize::NEW;
            let mut known = KnownFit(known);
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
