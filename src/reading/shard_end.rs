//! Whether a response without a next iterator is the end of its shard (H2): pure.
//!
//! A stored end is final, so a wrong one loses all later records. Kinesis names the children in the last response, and
//! most emulators do not. Without children, the end needs other proof. Until then the reader opens the shard again.
//!
//! Source: <https://docs.aws.amazon.com/kinesis/latest/APIReference/API_GetRecords.html>.

use std::time::Duration;

use crate::util::backoff::doubled;

/// The pauses after unconfirmed ends in a row. The first leaves time for one listing.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// How many unconfirmed ends in a row are no error. Their pauses add up to 12.7 s, time for several listings.
const UNREPORTED: u32 = 7;

/// What is known about a response without a next iterator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndEvidence {
    pub(crate) names_children: bool,
    /// A listing shows the shard as closed.
    pub(crate) is_closed: bool,
    /// The response has records, and does not say that they are the newest.
    pub(crate) may_have_more: bool,
}

impl EndEvidence {
    /// Whether the shard is at its end.
    pub(crate) fn confirms_end(self) -> bool {
        self.names_children || self.is_closed && !self.may_have_more
    }
}

/// Unconfirmed ends in a row, without a good read between them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UnconfirmedEnds(u32);

impl UnconfirmedEnds {
    /// Counts one. Returns the pause before the next read.
    pub(crate) fn count(&mut self) -> Duration {
        self.0 = self.0.saturating_add(1);
        doubled(FIRST_PAUSE, LONGEST_PAUSE, self.0)
    }

    /// How many there were, if that is an error.
    pub(crate) fn failures(self) -> Option<u32> {
        (self.0 > UNREPORTED).then_some(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // H2
    #[test]
    fn children_or_the_last_page_of_a_closed_shard_confirm_the_end() {
        for (names_children, is_closed, may_have_more, ends) in [
            (true, false, true, true),
            (false, true, false, true),
            (false, true, true, false),
            (false, false, false, false),
        ] {
            let evidence = EndEvidence { names_children, is_closed, may_have_more };
            assert_eq!(evidence.confirms_end(), ends, "{evidence:?}");
        }
    }
}
