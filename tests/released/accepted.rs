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
pub(crate) fn reason(
    commit: &str,
    difference: Difference,
    case: &Case,
    release: &Outcome,
    today: &Outcome,
) -> Option<&'static str> {
    match commit {
        "9549157" => since_0_1_5(difference, case, release, today),
        "c217853" => since_0_1_4(difference, case, release).or_else(|| since_0_1_5(difference, case, release, today)),
        _ => None,
    }
}

/// What follows from the corrections of 0.1.6.
fn since_0_1_5(
    difference: Difference,
    Case { program, .. }: &Case,
    release: &Outcome,
    today: &Outcome,
) -> Option<&'static str> {
    let ends_in_handle = matches!(program.ending, Ending::Handle(_) | Ending::InKeyOrder(_));
    let finishes_up = ends_in_handle && program.ends_its_input() && program.fault().is_some();
    let has_take = program.has_step(|step| matches!(step, Step::Take(_)));
    let has_long_calls = matches!(program.fault(), Some(Fault::Slow(20_000..)));
    let has_outage = matches!(program.trouble, Trouble::Outage(..));
    let has_long_hang = matches!(&program.trouble, Trouble::Outage(seconds, Fault::Hangs) if seconds.end > 120);
    let mut after_split = program.steps.iter().skip_while(|step| !matches!(step, Step::Split(_)));
    let is_split = program.parts() > 1;
    let is_cut_amid_parts = is_split && program.can_end_early() || after_split.any(|step| step.ends_the_input());
    let is_closed = program.has_setting(|setting| matches!(setting, Setting::CloseAfter(_)));
    let delay = today.millis.saturating_sub(release.millis) as u64;
    let missing = release.handled.saturating_sub(today.handled);
    let is_near = missing <= release.handled / 5 && today.good_letters <= release.good_letters * 6 / 5;
    // The longest drain that is drawn.
    let waits_one_drain = today.millis <= today.last_handled_millis.max(release.millis) + 60_000;
    Some(match difference {
        IsSlower if finishes_up && waits_one_drain && today.handled >= release.handled * 99 / 100 => {
            "end of the input: handle goes on with its last items until none has finished for drain_timeout"
        }
        HandlesFewer if finishes_up && has_take && has_long_calls => {
            "end of the input: after take, too, a call that outlasts drain_timeout cannot be told from one that hangs"
        }
        GivesUpMore if finishes_up && has_outage && today.good_letters < release.good_letters + 10 => {
            "end of the input: retries go on, and fewer than ten records in an outage cannot be told from bad ones"
        }
        HandlesFewer | GivesUpMore if has_long_hang && !program.settings.contains(&Setting::PauseOnOutage) => {
            "timeouts: without pause_on_outage, an outage that outlasts the grace spends attempts"
        }
        HandlesFewer if is_cut_amid_parts && missing as u64 <= program.parts() => {
            "held parts: those of one record may not have passed yet when the stream is cut off"
        }
        HandlesFewer | GivesUpMore if is_split && has_outage && is_near => {
            "held parts: other calls than before fall into an outage"
        }
        IsSlower if is_split && (1..=program.keyed_time_of_a_record()).contains(&delay) => {
            "held parts: a keyed step sees fewer records ahead, so the parts of the last one may run alone"
        }
        IsSlower if is_split && is_closed && missing == 0 && waits_one_drain => {
            "held parts: the rest of a begun record passes the later steps during the drain of a close"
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
