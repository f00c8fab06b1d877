//! Where the result of a record goes.

use tokio::sync::oneshot;

use super::error::PublishError;
use crate::{delivery::Acker, error::chain::ErrorChain, publishing::record::Published};

/// See the module.
#[derive(Debug, Default)]
pub(super) enum Completion {
    /// To the sink, failures only.
    #[default]
    Sink,
    /// To the delivery that the record was made from. A failure goes to the sink as well, unless it makes a dead
    /// letter.
    Acker(Acker),
    /// To the caller that waits for this record.
    Caller(oneshot::Sender<Result<Published, PublishError>>),
}

impl Completion {
    /// A delivery that waits for its result lets go of the page that it was read in.
    #[inline]
    pub(super) fn detach(&mut self) {
        if let Self::Acker(acker) = self {
            acker.detach_from_page();
        }
    }

    /// The record is not sent, and that is no attempt of its delivery.
    pub(super) fn give_back(self) {
        if let Self::Acker(acker) = self {
            acker.nack_unseen();
        }
    }

    /// The record failed. Returns the error, unless a dead letter reports it.
    pub(super) fn fail(self, error: PublishError) -> Result<(), PublishError> {
        let Self::Acker(acker) = self else { return Err(error) };
        if error.is_poison() && acker.has_dead_letters() {
            acker.reject(ErrorChain(&error));
            return Ok(());
        }
        acker.nack_because(ErrorChain(&error));
        Err(error)
    }

    /// Delivers the result. Returns the failure that the sink has to report, if any.
    pub(super) fn resolve(self, outcome: Result<Option<Published>, PublishError>) -> Option<PublishError> {
        match (self, outcome) {
            (Self::Sink, outcome) => outcome.err(),
            (Self::Acker(acker), Ok(_)) => {
                acker.ack();
                None
            }
            (acker @ Self::Acker(_), Err(error)) => acker.fail(error).err(),
            // The caller dropped its future.
            (Self::Caller(caller), outcome) => {
                let _ = caller.send(outcome.map(|receipt| receipt.expect("a caller's record wants a receipt")));
                None
            }
        }
    }
}
