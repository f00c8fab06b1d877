//! The accepted differences from the last release.
//!
//! Each one is a bound: the outcome that stands in for that of the release. Today's outcome is not known here, so it
//! cannot move its own bound.

use crate::{
    case::{Case, Ending, Fault, Program, Step, Trouble},
    outcome::Outcome,
};

/// Takes a case and its outcome on the release. Returns why today's library may do worse, and the worst outcome.
type Exception = fn(&Case, &Outcome) -> Option<(&'static str, Outcome)>;

const EXCEPTIONS: &[Exception] = &[of_unavailable_sink];

/// The first exception that applies. None if today's library may not do worse than the `release` in this case.
pub(crate) fn bound(case: &Case, release: &Outcome) -> Option<(&'static str, Outcome)> {
    EXCEPTIONS.iter().find_map(|exception| exception(case, release))
}

/// Whether the trouble is in a function of batches, where the release took a `HandlerError` for a plain error.
fn fails_in_batches(program: &Program) -> bool {
    matches!(program.ending, Ending::Process(..) | Ending::InOrder(..) | Ending::Database)
        && !program.has_step(|step| matches!(step, Step::MapRetrying(..)))
}

fn of_unavailable_sink(Case { program, .. }: &Case, release: &Outcome) -> Option<(&'static str, Outcome)> {
    let Trouble::Outage(seconds, Fault::Unavailable) = &program.trouble else { return None };
    if !fails_in_batches(program) || release.good_letters == 0 {
        return None;
    }
    let pause = seconds.clone().count() * 1_000;
    let mut bound = release.clone();
    bound.millis += pause;
    bound.last_handled_millis += pause;
    bound.most_held += release.good_letters * usize::try_from(program.parts()).unwrap();
    Some(("an outage pauses delivery, and holds the good records that the release gave up", bound))
}
