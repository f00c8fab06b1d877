//! The accepted differences from the last release.
//!
//! Each one is a bound: the outcome that stands in for that of the release. Today's outcome is not known here, so it
//! cannot move its own bound.

use crate::{
    case::{Case, Ending, Fault, Setting, Step, Trouble},
    outcome::{End, Outcome},
};

/// How long a job waits for a call while items wait.
const LONGEST_WAIT_MILLIS: usize = 300_000;

/// The shortest `drain_timeout` that is drawn.
const SHORTEST_DRAIN_MILLIS: usize = 5_000;

/// How long the redeliveries of records that always fail take to fall into step again.
const OUT_OF_STEP_MILLIS: usize = 240_000;

/// Why today's library may do worse than the `release` in this case, and the worst outcome. None if it may not.
pub(crate) fn bound(case: &Case, release: &Outcome) -> Option<(&'static str, Outcome)> {
    of_long_calls(case, release).or_else(|| of_jitter(case, release))
}

fn of_jitter(Case { program, .. }: &Case, release: &Outcome) -> Option<(&'static str, Outcome)> {
    let has_jitter = matches!(program.ending, Ending::Handle(_) | Ending::InKeyOrder(_))
        && !program.has_setting(|setting| matches!(setting, Setting::Attempts(_)))
        && !program.has_step(|step| matches!(step, Step::MapRetrying(..)));
    let keeps_failing = matches!(program.trouble, Trouble::Every(_, Fault::Fails | Fault::Hangs));
    if !has_jitter || !keeps_failing || !program.has_step(|step| matches!(step, Step::UntilIdle(_))) {
        return None;
    }
    let bound = Outcome { millis: release.millis + OUT_OF_STEP_MILLIS, ..release.clone() };
    Some(("jitter spreads the redeliveries, so the stream is idle later", bound))
}

fn of_long_calls(Case { program, stream, .. }: &Case, release: &Outcome) -> Option<(&'static str, Outcome)> {
    let can_wait = match program.ending {
        Ending::InKeyOrder(_) => true,
        Ending::Handle(n) => release.most_held > n || program.slots() > n,
        _ => false,
    };
    let has_cancelled = release.end == End::Ok && release.millis >= release.last_handled_millis + SHORTEST_DRAIN_MILLIS;
    // With `map_retrying`, the trouble is in that step, whose calls always have a timeout.
    let has_timeout = program.has_setting(|setting| matches!(setting, Setting::Timeout(_)))
        || program.has_step(|step| matches!(step, Step::MapRetrying(..)));
    if !can_wait || !has_cancelled || has_timeout || !program.states_its_length() {
        return None;
    }
    let mut bound = release.clone();
    match program.trouble {
        Trouble::Every(_, Fault::Hangs) | Trouble::Outage(_, Fault::Hangs) => {
            bound.millis = release.last_handled_millis + LONGEST_WAIT_MILLIS;
            Some(("after take, a call that hangs is awaited for five minutes while items wait", bound))
        }
        Trouble::Every(records, Fault::Slow(millis @ 20_000..)) => {
            let slow_calls: u64 = stream.shards.iter().map(|shard| (shard.backlog as u64).div_ceil(records)).sum();
            bound.millis = release.last_handled_millis + usize::try_from(slow_calls * millis).unwrap();
            bound.last_handled_millis = bound.millis;
            Some(("after take, a call that outlasts the drain is finished while items wait", bound))
        }
        _ => None,
    }
}
