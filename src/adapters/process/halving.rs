//! Throttles the halving of failed batches, and infers from its results whether a record is poison (A8, B3). The logic
//! is pure: callers pass the time in.

use tokio::time::Instant;

use crate::config::timing::{HALVING_BURST, HALVING_INTERVAL};

/// Rate-limits the calls for halved batches once many such calls have run without a success.
///
/// If the sink is down, every half fails, and the search for a poison record would call the sink twice for each record.
/// Ending the search would make good records use attempts because of a run of poison records, so the search is only
/// slowed down.
#[derive(Debug, Default)]
pub(super) struct HalvingThrottle {
    calls: u32,
    next_at: Option<Instant>,
}

impl HalvingThrottle {
    /// Returns when the next call will be admitted, or `None` if calls are not spaced out.
    pub(super) fn next_at(&self) -> Option<Instant> {
        self.next_at
    }

    /// Admits one handler call for a half of a failed batch, or returns `Err` with the time at which to try again.
    /// After `HALVING_BURST` such calls they are spaced out, because the sink may be down. The step resets the throttle
    /// when a call succeeds.
    pub(super) fn admit(&mut self, now: Instant) -> Result<(), Instant> {
        if let Some(at) = self.next_at.filter(|at| now < *at) {
            return Err(at);
        }
        self.calls = self.calls.saturating_add(1);
        self.next_at = (self.calls >= HALVING_BURST).then_some(now + HALVING_INTERVAL);
        Ok(())
    }
}

/// Tracks whether the halving of one batch has shown that an ordered sink works while a record fails.
///
/// The breaker treats the success of another record as proof that the sink works, but with `in_order`, no later
/// record may be written. Apart from a [trial](super::trials), only one kind of evidence remains: a batch failed, an
/// earlier half of it then succeeded, and a record then fails alone. This evidence accounts for only one record, so the
/// next failing record needs new evidence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PoisonSearch {
    #[default]
    Inactive,
    /// A call has failed, and none has succeeded since.
    Started,
    /// A call has failed and one of its halves has since succeeded, so the sink works.
    HalfSucceeded,
}

impl PoisonSearch {
    /// Records that a call failed and its batch was halved, which starts the search for a poison record unless a search
    /// is already running.
    pub(super) fn on_halved(&mut self) {
        if *self == Self::Inactive {
            *self = Self::Started;
        }
    }

    /// Records the result of a call that was not halved. Returns `true` if the call failed after an earlier half had
    /// succeeded, which identifies the poison record. That success shows that the sink works, so the failure is not an
    /// outage.
    pub(super) fn on_call_result(&mut self, has_succeeded: bool) -> bool {
        let before = *self;
        *self = if has_succeeded && before != Self::Inactive { Self::HalfSucceeded } else { Self::Inactive };
        !has_succeeded && before == Self::HalfSucceeded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B3
    #[test]
    fn a_record_is_poison_if_a_part_has_succeeded_since_its_batch_failed() {
        // A call is halved (h), succeeds (s), or fails alone (f). A capital marks a record that counts as poison.
        for calls in ["f", "hhf", "hhfsf", "sf", "hsF", "hshhF", "hsFff", "hsFsf", "hsFhsF"] {
            let mut evidence = PoisonSearch::default();
            for call in calls.chars() {
                match call {
                    'h' => evidence.on_halved(),
                    _ => assert_eq!(evidence.on_call_result(call == 's'), call == 'F', "{calls}"),
                }
            }
        }
    }
}
