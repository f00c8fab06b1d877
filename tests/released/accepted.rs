//! The accepted differences from the last release.
//!
//! Each one is a bound: the outcome that stands in for that of the release. Today's outcome is not known here, so it
//! cannot move its own bound.

use crate::{
    case::{Case, Ending, Fault, Setting, Step, Trouble},
    outcome::Outcome,
};

/// How much longer than the default drain a job waits for a call.
const LONGER_WAIT_MILLIS: usize = 280_000;

/// Why today's library may do worse than the `release` in this case, and the worst outcome. None if it may not.
pub(crate) fn bound(Case { program, .. }: &Case, release: &Outcome) -> Option<(&'static str, Outcome)> {
    let ends_in_handle = matches!(program.ending, Ending::Handle(_) | Ending::InKeyOrder(_));
    if !ends_in_handle || !program.states_its_length() || program.has_setting(|one| matches!(one, Setting::Timeout(_)))
    {
        return None;
    }
    let mut bound = release.clone();
    // With `map_retrying`, the trouble is in that step, whose calls have a timeout.
    let is_troubled = !program.has_step(|step| matches!(step, Step::MapRetrying(..)));
    match program.trouble {
        Trouble::Every(_, Fault::Hangs) | Trouble::Outage(_, Fault::Hangs) if is_troubled => {
            bound.millis += LONGER_WAIT_MILLIS;
            Some(("after take, a call that hangs is awaited for five minutes while items wait", bound))
        }
        _ => None,
    }
}
