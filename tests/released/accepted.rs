//! The accepted differences from each release, with their reasons.

use kinesis_stream_support::canned::StrayThrottles;

use crate::{
    case::{Case, Ending, Fault, Setting, Step, Trouble},
    outcome::{
        Difference::{self, GivesUpMore, HandlesFewer, HoldsMore, IsSlower},
        End, Outcome,
    },
};

/// Why today's library may differ in this way from the release with this commit. None if it may not.
pub(crate) fn reason(commit: &str, difference: Difference, case: &Case, release: &Outcome) -> Option<&'static str> {
    match commit {
        "9549157" => since_0_1_5(difference, case, release),
        "c217853" => since_0_1_4(difference, case, release).or_else(|| since_0_1_5(difference, case, release)),
        _ => None,
    }
}

/// What follows from the corrections of 0.1.6.
fn since_0_1_5(difference: Difference, Case { program, .. }: &Case, release: &Outcome) -> Option<&'static str> {
    let ends_in_handle = matches!(program.ending, Ending::Handle(_) | Ending::InKeyOrder(_));
    let is_split = program.has_step(|step| matches!(step, Step::Split(_)));
    let has_clock = program.has_step(|step| matches!(step, Step::TakeUntil(_) | Step::UntilIdle(_)));
    let has_take = program.has_step(|step| matches!(step, Step::Take(_)));
    let has_outage = matches!(program.trouble, Trouble::Outage(..));
    let has_long_calls = matches!(program.fault(), Some(Fault::Slow(_))) && program.outlasts_a_drain();
    Some(match difference {
        IsSlower if ends_in_handle && program.ends_its_input() && program.outlasts_a_drain() => {
            "after the end of its input, handle waits for the timeouts and attempts of its last items"
        }
        HandlesFewer if ends_in_handle && has_take && has_long_calls && release.end == End::Ok => {
            "after take, too, a call without a timeout that outlasts drain_timeout cannot be told from one that hangs"
        }
        HandlesFewer if is_split && (has_clock && program.fault().is_some() || program.can_end_early()) => {
            "split_each holds parts back, so fewer have passed when a clock or a dropped subscription cuts them off"
        }
        HandlesFewer | GivesUpMore if is_split && has_outage => {
            "split_each holds parts back, so other calls than before fall into an outage"
        }
        _ => return None,
    })
}

/// Where 0.1.4 and 0.1.5 conflict, 0.1.5 holds. The comparison with 0.1.5 keeps these differences from growing.
///
/// These are accepted too, and no case shows them:
/// - The process remembers a signal, so that a subscription which starts later does not miss it.
/// - The prelude has `HandlerError`, which programs of 0.1.5 import from there.
/// - With `max_attempts` and dead letters, a panic costs one letter instead of ending each start.
/// - `adopt_checkpoints` refuses a sink that may have lost rows, instead of skipping their records.
/// - A repeated `host=` replaces the earlier one, as in libpq, with a warning.
/// - Hundreds of lagging shards catch up in turns, which keeps their batches full.
fn since_0_1_4(difference: Difference, Case { program, stream, .. }: &Case, release: &Outcome) -> Option<&'static str> {
    let shares_slots = stream.shards.len() > 1;
    let is_troubled = program.fault().is_some();
    Some(match difference {
        HoldsMore if program.steps.iter().any(|step| !step.ends_the_input()) => {
            "a full step takes what earlier steps and channels still yield, so that their calls do not freeze"
        }
        HoldsMore if shares_slots => "a step queues items of each shard, so that one shard cannot hold up the others",
        HandlesFewer if program.can_end_early() => {
            "a full step polls on, so an idle timeout fires, or a task before a channel drops its subscription sooner"
        }
        HandlesFewer if program.ends_its_input() && program.outlasts_a_drain() => {
            "calls that outlast a drain are cancelled, so that one which hangs cannot prevent the end"
        }
        HandlesFewer if is_troubled && (program.ends_its_input() || matches!(release.end, End::Error(_))) => {
            "items come in another order, so an error or the end of the input falls on another one"
        }
        IsSlower if program.outlasts_a_drain() && program.has_setting(|one| matches!(one, Setting::Attempts(_))) => {
            "a record that times out has two minutes of grace, so that a short outage gives up no good record"
        }
        HandlesFewer | IsSlower if shares_slots && (difference == IsSlower || program.is_stopped_by_time()) => {
            "the last slot, or an eighth of many, is kept for other shards; a small step warns of that"
        }
        IsSlower if is_troubled && program.settings.contains(&Setting::PauseOnOutage) => {
            "under pause_on_outage, a last attempt waits for the success of a later call"
        }
        IsSlower if stream.throttles != StrayThrottles::Percent(0) => {
            "a reader that lags leaves headroom in the quota, and more after a throttle, for other consumers"
        }
        _ => return None,
    })
}
