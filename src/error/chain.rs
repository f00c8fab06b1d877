//! Formats an error together with its causes, for logs.

use std::{error::Error, fmt, iter};

use crate::error::service::{ServiceFailure, StoreError};

/// Displays an error followed by each of its causes, separated by `: `. An error's `Display` prints only its own
/// message, so a log line needs this wrapper to show the cause.
pub(crate) struct ErrorChain<'a>(pub(crate) &'a (dyn Error + 'static));

impl fmt::Display for ErrorChain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if cause(self.0).is_none() {
            return fmt::Display::fmt(self.0, f);
        }
        // Do not forward the caller's `#` flag: with it, some errors print their own causes, which would then appear
        // twice.
        write!(f, "{}", self.0)?;
        causes(self.0).try_for_each(|cause| write!(f, ": {cause}"))
    }
}

/// Returns the message of the innermost cause, or of `error` if it has no cause. A cause lacks the shard and the
/// attempt count that the outer errors add, so its message can be used to group repeated warnings.
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

/// Returns the causes of `error`, outermost first. Stops at a failure whose message already includes its source's
/// message, which is the service's response.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(cause(error), |error| cause(*error))
}

/// Returns the source of `error`, or `None` if the error's own message already includes the source's message.
fn cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    let includes_source = error.downcast_ref().is_some_and(ServiceFailure::includes_source)
        || error.downcast_ref().is_some_and(StoreError::includes_source);
    if includes_source { None } else { error.source() }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::error::{
        KinesisError,
        service::{Action, FailureKind},
    };

    fn service(source: ServiceFailure) -> KinesisError {
        KinesisError::Service { stream: "orders".into(), source }
    }

    // X3
    #[test]
    fn a_chain_shows_each_cause_once() {
        let failure = ServiceFailure::new(Action::ListShards, FailureKind::Unreachable, "no answer");
        let error = service(failure.caused_by(io::Error::other("Connection refused")));
        assert_eq!(error.to_string(), "stream orders: a call on Kinesis failed");
        assert_eq!(
            ErrorChain(&error).to_string(),
            "stream orders: a call on Kinesis failed: kinesis:ListShards failed: no answer: Connection refused"
        );
    }

    #[test]
    fn a_chain_ends_at_a_failure_that_says_what_its_source_says() {
        let failure = ServiceFailure::new(Action::ListShards, FailureKind::Other, "InternalFailure: oh");
        let error = service(failure.with_included_source(io::Error::other("service error")));
        assert_eq!(
            ErrorChain(&error).to_string(),
            "stream orders: a call on Kinesis failed: kinesis:ListShards failed: InternalFailure: oh"
        );
        assert_eq!(error.source().unwrap().source().unwrap().to_string(), "service error");
        let store = StoreError::new("the table refused it").with_included_source(io::Error::other("service error"));
        assert_eq!(ErrorChain(&store).to_string(), "the table refused it");
        let store = StoreError::new("the table refused it").caused_by(io::Error::other("the disk is full"));
        assert_eq!(ErrorChain(&store).to_string(), "the table refused it: the disk is full");
    }
}
