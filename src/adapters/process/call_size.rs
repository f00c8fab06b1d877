//! How many items the next call for a batch has, after an overloaded sink has refused some (B13): pure.
//!
//! **A sink that refuses whole calls may limit their size or their number.** Only smaller calls help against the first
//! limit, and they waste the second one. So a batch is halved down to the size of the largest call that the sink has
//! accepted, and further only once that has long been refused too: the items may be heavier, or the limit lower.
//!
//! **A sink that accepts part of a call has shown how much fits.** The next call has twice as many items, so that a
//! large batch is not sent whole for every few items that get through.

use std::time::Duration;

use crate::config::timing::DOUBT_SIZE_AFTER;

/// How many calls for a batch are refused whole before it is halved.
const REFUSALS_BEFORE_HALVING: u32 = 3;

/// The most items of a call that the sink of a step has accepted whole.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LargestCall(usize);

/// What the answers to the calls for one batch have shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallSize {
    /// The batch is not cut. The sink has refused so many calls whole.
    Whole { refusals: u32 },
    /// A call has this many items, or as many as the [`LargestCall`].
    Halved(usize),
    /// A call has this many items, although the sink has once accepted more.
    InDoubt(usize),
    /// The sink accepts items one by one, and a call has this many.
    Fitted(usize),
}

impl CallSize {
    pub(super) const NEW: Self = Self::Whole { refusals: 0 };

    /// The most items of the next call.
    pub(super) fn items(self, largest: LargestCall) -> usize {
        match self {
            Self::Whole { .. } => usize::MAX,
            Self::Halved(items) => items.max(largest.0),
            Self::InDoubt(items) | Self::Fitted(items) => items,
        }
    }

    /// Notes that the sink has accepted all `sent` items of a call.
    pub(super) fn accepted_all(&mut self, sent: usize, largest: &mut LargestCall) {
        if let Self::InDoubt(_) = self {
            largest.0 /= 2;
        }
        largest.0 = largest.0.max(sent);
        match *self {
            Self::Whole { .. } => {}
            Self::Halved(items) | Self::InDoubt(items) => *self = Self::Halved(items.max(2 * sent)),
            Self::Fitted(items) => *self = Self::Fitted(items.max(2 * sent)),
        }
    }

    /// Notes that the sink has `accepted` some items of a call, and refused the others.
    pub(super) fn accepted_some(&mut self, accepted: usize) {
        // One such answer may be a stray one, and is not worth several further calls.
        let items = if *self == Self::NEW { usize::MAX } else { 2 * accepted };
        *self = Self::Fitted(items);
    }

    /// Notes that the sink has refused all `sent` items, and has accepted nothing of the batch for the time `lasted`.
    /// Returns whether the size explains that refusal, so that the smaller call which follows needs no long pause.
    pub(super) fn refused_all(&mut self, sent: usize, lasted: Duration, largest: LargestCall) -> bool {
        let half = sent.div_ceil(2);
        *self = match *self {
            Self::Whole { refusals } if refusals + 1 < REFUSALS_BEFORE_HALVING => {
                Self::Whole { refusals: refusals + 1 }
            }
            Self::Fitted(_) => Self::Fitted(half),
            _ if lasted >= DOUBT_SIZE_AFTER => Self::InDoubt(half),
            _ => Self::Halved(half),
        };
        matches!(self, Self::Halved(_)) && self.items(largest) < sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B13
    #[test]
    fn calls_shrink_to_what_the_sink_accepts_and_grow_again() {
        // The largest call so far. The answers: all accepted (a), five accepted (s), all refused (r), and that for long
        // (R). Then the size of the call after each, for a batch that always has 100 items left.
        let table: [(usize, &str, &[usize]); 6] = [
            (0, "rrrrar", &[100, 100, 50, 25, 50, 25]),
            (0, "rrrrrrrrrr", &[100, 100, 50, 25, 13, 7, 4, 2, 1, 1]),
            (40, "rrrrr", &[100, 100, 50, 40, 40]),
            (100, "rrrrRRRaa", &[100, 100, 100, 100, 50, 25, 13, 50, 100]),
            (100, "ssaar", &[100, 10, 20, 40, 20]),
            (100, "rs", &[100, 10]),
        ];
        for (largest, answers, expected) in table {
            let mut size = CallSize::NEW;
            let mut largest = LargestCall(largest);
            let mut sent = 100;
            for (answer, expected) in answers.chars().zip(expected) {
                match answer {
                    'a' => size.accepted_all(sent, &mut largest),
                    's' => size.accepted_some(5),
                    'r' => _ = size.refused_all(sent, Duration::ZERO, largest),
                    _ => _ = size.refused_all(sent, DOUBT_SIZE_AFTER, largest),
                }
                sent = size.items(largest).min(100);
                assert_eq!(sent, *expected, "{answers}");
            }
        }
    }
}
