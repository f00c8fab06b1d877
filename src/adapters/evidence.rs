//! What shows that an ordered sink works while one of its records fails (B3): pure.
//!
//! `pause_on_outage` takes the success of another record as proof, and order forbids that of a later one. Besides a
//! [trial](super::trials), one sign remains: a batch failed, an earlier part of it then succeeded, and now a record
//! fails alone. That explains one record, so the next one needs a sign of its own.

/// How far the halving of one batch has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Evidence {
    #[default]
    None,
    /// A call has failed, and none has succeeded since.
    Begun,
    Narrowed,
}

impl Evidence {
    /// Notes a call that failed for some of its records, and was halved.
    pub(super) fn halved(&mut self) {
        if *self == Self::None {
            *self = Self::Begun;
        }
    }

    /// Notes a call that was not halved. Returns whether it has found the record that the search was for.
    pub(super) fn called(&mut self, has_succeeded: bool) -> bool {
        let before = *self;
        *self = if has_succeeded && before != Self::None { Self::Narrowed } else { Self::None };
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
            let mut evidence = Evidence::default();
            for call in calls.chars() {
                match call {
                    'h' => evidence.halved(),
                    _ => assert_eq!(evidence.called(call == 's'), call == 'F', "{calls}"),
                }
            }
        }
    }
}
