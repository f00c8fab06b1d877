//! Handles a panic in a user function that the library called with records (A15).

use std::{any::Any, panic::resume_unwind};

use crate::{
    config::redelivery::{NackReason, RetrySettings},
    engine::state::context::SubscriptionContext,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId},
};

pub(crate) type PanicPayload = Box<dyn Any + Send>;

#[derive(Debug)]
pub(crate) struct PanickedCall<'a> {
    pub(crate) shard: &'a ShardId,
    pub(crate) first: ExtendedSequenceNumber,
    /// The last record passed to the call, or `None` if the call had a single record.
    pub(crate) last: Option<ExtendedSequenceNumber>,
    /// Whether the function panics for every record, as determined by the circuit breaker or, for a dead-letter
    /// function, by the dead-letter writer.
    pub(crate) panics_for_every_record: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PanicAction {
    /// Treat the panic as a failed attempt.
    FailCall,
    /// Rethrow the panic, because without dead letters the record could never be given up.
    RethrowUnconfigured,
    /// Rethrow the panic, because the process is broken and only a restart can help.
    RethrowBroken,
}

fn panic_action(retries: &RetrySettings, panics_for_every_record: bool) -> PanicAction {
    if !retries.has_dead_letters() {
        PanicAction::RethrowUnconfigured
    } else if panics_for_every_record {
        PanicAction::RethrowBroken
    } else {
        PanicAction::FailCall
    }
}

pub(crate) fn panic_reason(panic: &PanicPayload) -> NackReason {
    let message = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    NackReason::from_message(format_args!("panicked: {}", message.unwrap_or("its payload is no text")))
}

/// Logs a panic, and returns it as the nack reason for the failed call.
///
/// A panic that fails a batch is not logged, because halving will find the record that caused it.
///
/// # Panics
///
/// Rethrows the panic if dead letters are not configured, or if the function panics for every record.
#[cold]
pub(crate) fn handle_panic(context: &SubscriptionContext, call: PanickedCall<'_>, panic: PanicPayload) -> NackReason {
    let (action, reason) =
        (panic_action(&context.settings.retries, call.panics_for_every_record), panic_reason(&panic));
    // The batch will be halved, and the panic logged once a single record causes it.
    if action == PanicAction::FailCall && call.last.is_some() {
        return reason;
    }
    let message = match action {
        PanicAction::FailCall => "a function panicked: its call has failed, and is repeated as after an error",
        PanicAction::RethrowUnconfigured => {
            "a function panicked, and the panic goes on: set `dead_letter`, so that a panic costs only its record"
        }
        PanicAction::RethrowBroken => {
            "a function panicked, and the process is broken: ten records have panicked and no later call has \
             succeeded, as after a poisoned lock. The panic goes on"
        }
    };
    // Log nothing once the subscription is over. A parallel call may still be running when `main` returns, and tokio
    // then panics at the call's next timer. The record is not at fault, and no setting would help.
    if !context.lifecycle.is_over() {
        tracing::error!(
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
            (true, false, PanicAction::FailCall),
            (true, true, PanicAction::RethrowBroken),
            (false, false, PanicAction::RethrowUnconfigured),
        ];
        for row @ (has_dead_letters, is_broken, expected) in table {
            let retries =
                RetrySettings { dead_letter: has_dead_letters.then(|| "dead".into()), ..RetrySettings::default() };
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
