//! What becomes of a panic in a function that the library has called with records (A15).

use std::{any::Any, panic::resume_unwind};

use crate::{
    config::redelivery::{NackReason, RetrySettings},
    state::context::SubscriptionContext,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId},
};

/// The log target that users' filters name. A target stays when its module moves.
const LOG_TARGET: &str = "kinesis_stream::state::panics";

/// The payload of a panic.
pub(crate) type PanicPayload = Box<dyn Any + Send>;

/// A call that has panicked.
#[derive(Debug)]
pub(crate) struct PanickedCall<'a> {
    pub(crate) shard: &'a ShardId,
    /// The first record of the call.
    pub(crate) first: ExtendedSequenceNumber,
    /// The last record of a call with several.
    pub(crate) last: Option<ExtendedSequenceNumber>,
    /// The function panics for every record.
    pub(crate) panics_for_every_record: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PanicAction {
    FailCall,
    /// The panic goes on, because its record could never be given up.
    RethrowUnconfigured,
    /// The panic goes on, because only a new process can work again.
    RethrowBroken,
}

fn panic_action(retries: &RetrySettings, panics_for_every_record: bool) -> PanicAction {
    if retries.max_attempts.is_none() || !retries.has_dead_letters() {
        PanicAction::RethrowUnconfigured
    } else if panics_for_every_record {
        PanicAction::RethrowBroken
    } else {
        PanicAction::FailCall
    }
}

fn panic_reason(panic: &PanicPayload) -> NackReason {
    let message = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    NackReason::from_message(format_args!("panicked: {}", message.unwrap_or("its payload is no text")))
}

/// Logs a panic, and returns it as the reason of a failed call.
///
/// # Panics
///
/// Resumes the panic if it is to go on.
#[cold]
pub(crate) fn handle_panic(context: &SubscriptionContext, call: PanickedCall<'_>, panic: PanicPayload) -> NackReason {
    let (action, reason) =
        (panic_action(&context.settings.retries, call.panics_for_every_record), panic_reason(&panic));
    // A batch is halved until its record is found.
    if action == PanicAction::FailCall && call.last.is_some() {
        return reason;
    }
    let message = match action {
        PanicAction::FailCall => "a function panicked: its call has failed, and is repeated as after an error",
        PanicAction::RethrowUnconfigured => {
            "a function panicked, and the panic goes on: set `max_attempts` and `dead_letter`, so that a panic costs \
             only its record"
        }
        PanicAction::RethrowBroken => {
            "a function panicked, and the process is broken: ten records have panicked and no later call has \
             succeeded, as after a poisoned lock. The panic goes on"
        }
    };
    // A parallel call may still compute when `main` returns, and tokio panics at its next timer. Its record is not to
    // blame, and no setting would help.
    if !context.lifecycle.is_over() {
        tracing::error!(
            target: LOG_TARGET,
            stream = %context.stream, consumer = %context.consumer, shard = %call.shard, sequence_number = %call.first,
            last_of_batch = call.last.map(tracing::field::display), error = ?reason.redacted(), "{message}"
        );
    }
    if action != PanicAction::FailCall {
        resume_unwind(panic);
    }
    reason
}

#[cfg(test)]
mod tests {
    use super::*;

    // A15
    #[test]
    fn a_panic_is_a_failed_call_only_if_its_record_can_be_given_up_and_the_process_works() {
        let table = [
            (Some(5), true, false, PanicAction::FailCall),
            (Some(5), true, true, PanicAction::RethrowBroken),
            (Some(5), false, false, PanicAction::RethrowUnconfigured),
            (None, true, false, PanicAction::RethrowUnconfigured),
        ];
        for row @ (max_attempts, has_dead_letters, is_broken, expected) in table {
            let retries = RetrySettings {
                max_attempts,
                dead_letter: has_dead_letters.then(|| "dead".into()),
                ..RetrySettings::default()
            };
            assert_eq!(panic_action(&retries, is_broken), expected, "{row:?}");
        }
    }

    // A15
    #[test]
    fn the_reason_has_the_message_of_the_panic() {
        let panics: [PanicPayload; 3] = [Box::new("a bug"), Box::new(String::from("a bug")), Box::new(7)];
        let reasons = panics.map(|panic| panic_reason(&panic).to_string());
        assert_eq!(reasons, ["panicked: a bug", "panicked: a bug", "panicked: its payload is no text"]);
    }
}
