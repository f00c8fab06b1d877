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
pub(crate) type Panic = Box<dyn Any + Send>;

/// A call that has panicked.
#[derive(Debug)]
pub(crate) struct PanickedCall<'a> {
    pub(crate) shard: &'a ShardId,
    /// The first record of the call.
    pub(crate) first: ExtendedSequenceNumber,
    /// The last record of a call with several.
    pub(crate) last: Option<ExtendedSequenceNumber>,
    /// The function panics for every record.
    pub(crate) is_broken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterPanic {
    FailedCall,
    /// The panic goes on, because its record could never be given up.
    LacksSettings,
    /// The panic goes on, because only a new process can work again.
    Broken,
}

fn after_panic(retries: &RetrySettings, is_broken: bool) -> AfterPanic {
    if retries.max_attempts.is_none() || !retries.has_dead_letters() {
        AfterPanic::LacksSettings
    } else if is_broken {
        AfterPanic::Broken
    } else {
        AfterPanic::FailedCall
    }
}

fn reason(panic: &Panic) -> NackReason {
    let message = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    NackReason::from_message(format_args!("panicked: {}", message.unwrap_or("its payload is no text")))
}

/// Logs a panic, and returns it as the reason of a failed call.
///
/// # Panics
///
/// Resumes the panic if it is to go on.
#[cold]
pub(crate) fn survive(context: &SubscriptionContext, call: PanickedCall<'_>, panic: Panic) -> NackReason {
    let (after, reason) = (after_panic(&context.settings.retries, call.is_broken), reason(&panic));
    // A batch is halved until its record is found.
    if after == AfterPanic::FailedCall && call.last.is_some() {
        return reason;
    }
    let message = match after {
        AfterPanic::FailedCall => "a function panicked: its call has failed, and is repeated as after an error",
        AfterPanic::LacksSettings => {
            "a function panicked, and the panic goes on: set `max_attempts` and `dead_letter`, so that a panic costs \
             only its record"
        }
        AfterPanic::Broken => {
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
    if after != AfterPanic::FailedCall {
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
            (Some(5), true, false, AfterPanic::FailedCall),
            (Some(5), true, true, AfterPanic::Broken),
            (Some(5), false, false, AfterPanic::LacksSettings),
            (None, true, false, AfterPanic::LacksSettings),
        ];
        for row @ (max_attempts, has_dead_letters, is_broken, expected) in table {
            let retries = RetrySettings {
                max_attempts,
                dead_letter: has_dead_letters.then(|| "dead".into()),
                ..RetrySettings::default()
            };
            assert_eq!(after_panic(&retries, is_broken), expected, "{row:?}");
        }
    }

    // A15
    #[test]
    fn the_reason_has_the_message_of_the_panic() {
        let panics: [Panic; 3] = [Box::new("a bug"), Box::new(String::from("a bug")), Box::new(7)];
        let reasons = panics.map(|panic| reason(&panic).to_string());
        assert_eq!(reasons, ["panicked: a bug", "panicked: a bug", "panicked: its payload is no text"]);
    }
}
