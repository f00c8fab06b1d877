//! What the halving of a batch shows, and how fast it may go (A8, B3): pure, with the time passed in.

use tokio::time::Instant;

use crate::config::timing::{HALVING_BURST, HALVING_INTERVAL};

/// The calls since the last success. If the sink is down, every half fails, and the search for a poison record would
/// call it twice for each record. Ending the search would charge good records for a run of poison ones, so it only
/// slows down.
#[derive(Debug, Default)]
pub(super) struct HalvingThrottle {
    calls: u32,
    next_at: Option<Instant>,
}

impl HalvingThrottle {
    /// Admits one call, or says when to ask again.
    pub(super) fn admit(&mut self, now: Instant) -> Result<(), Instant> {
        if let Some(at) = self.next_at.filter(|at| now < *at) {
            return Err(at);
        }
        self.calls = self.calls.saturating_add(1);
        self.next_at = (self.calls >= HALVING_BURST).then_some(now + HALVING_INTERVAL);
        Ok(())
    }
}

/// What the halving of one batch has shown of an ordered sink, while one of its records fails.
///
/// `pause_on_outage` takes the success of another record as proof, and order forbids that of a later one. Besides a
/// [trial](super::trials), one sign remains: a batch failed, an earlier part of it then succeeded, and now a record
/// fails alone. That explains one record, so the next one needs a sign of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PoisonSearch {
    #[default]
    Inactive,
    /// A call has failed, and none has succeeded since.
    Started,
    Narrowed,
}

impl PoisonSearch {
    /// Notes a call that failed for some of its records, and was halved.
    pub(super) fn on_halved(&mut self) {
        if *self == Self::Inactive {
            *self = Self::Started;
        }
    }

    /// Notes a call that was not halved. Returns whether it has found the record that the search was for.
    pub(super) fn on_call_result(&mut self, has_succeeded: bool) -> bool {
        let before = *self;
        *self = if has_succeeded && before != Self::Inactive { Self::Narrowed } else { Self::Inactive };
        !has_succeeded && before == Self::Narrowed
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
