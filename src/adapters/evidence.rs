//! What shows that an ordered sink works while one of its records fails (B3): pure.
//!
//! `pause_on_outage` takes the success of another record as proof, and order forbids that of a later one. Two other
//! signs remain:
//!
//! - **The search has narrowed.** A batch failed, an earlier part of it then succeeded, and now a record fails alone.
//!   That explains one record, so the next one needs a sign of its own.
//! - **A trial succeeds.** A sink of the library writes a later record and rolls it back.

/// How far the halving of a batch has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Search {
    Idle,
    /// A call has failed, and none has succeeded since.
    Begun,
    Narrowed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trial {
    /// The handler is the user's, and cannot undo a call.
    Impossible,
    Needless,
    Wanted,
}

/// See the module. It belongs to one batch.
#[derive(Debug)]
pub(super) struct Evidence {
    search: Search,
    trial: Trial,
}

impl Evidence {
    pub(super) fn new(takes_trials: bool) -> Self {
        Self { search: Search::Idle, trial: if takes_trials { Trial::Needless } else { Trial::Impossible } }
    }

    /// Notes a call that failed for some of its records, and was halved.
    pub(super) fn halved(&mut self) {
        if self.search == Search::Idle {
            self.search = Search::Begun;
        }
    }

    /// Notes a call that was not halved. Returns whether it has found the record that the search was for.
    pub(super) fn called(&mut self, has_succeeded: bool) -> bool {
        let before = self.search;
        self.search = if has_succeeded && before != Search::Idle { Search::Narrowed } else { Search::Idle };
        self.tried();
        !has_succeeded && before == Search::Narrowed
    }

    /// Notes that a failure has spent no attempt, because the sink may be down.
    pub(super) fn spared(&mut self) {
        if self.trial == Trial::Needless {
            self.trial = Trial::Wanted;
        }
    }

    pub(super) fn wants_trial(&self) -> bool {
        self.trial == Trial::Wanted
    }

    /// Notes that no trial is due until the next failure.
    pub(super) fn tried(&mut self) {
        if self.wants_trial() {
            self.trial = Trial::Needless;
        }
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
            let mut evidence = Evidence::new(false);
            for call in calls.chars() {
                match call {
                    'h' => evidence.halved(),
                    _ => assert_eq!(evidence.called(call == 's'), call == 'F', "{calls}"),
                }
            }
        }
    }

    // B3
    #[test]
    fn each_spared_attempt_asks_a_sink_of_the_library_for_one_trial() {
        for takes_trials in [false, true] {
            let mut evidence = Evidence::new(takes_trials);
            assert!(!evidence.wants_trial());
            evidence.spared();
            assert_eq!(evidence.wants_trial(), takes_trials);
            evidence.tried();
            assert!(!evidence.wants_trial());
        }
    }
}
