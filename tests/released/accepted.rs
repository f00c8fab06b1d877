//! The accepted differences from the last release.
//!
//! Each one is a bound: the outcome that stands in for that of the release. Today's outcome is not known here, so it
//! cannot move its own bound.

use crate::{case::Case, outcome::Outcome};

/// Takes a case and its outcome on the release. Returns why today's library may do worse, and the worst outcome.
type Exception = fn(&Case, &Outcome) -> Option<(&'static str, Outcome)>;

const EXCEPTIONS: &[Exception] = &[];

/// The first exception that applies. None if today's library may not do worse than the `release` in this case.
pub(crate) fn bound(case: &Case, release: &Outcome) -> Option<(&'static str, Outcome)> {
    EXCEPTIONS.iter().find_map(|exception| exception(case, release))
}
