//! Delivers the result of a record to the caller, the acker or the sink.

use tokio::sync::oneshot;

use super::error::PublishError;
use crate::{delivery::Acker, error::chain::ErrorChain, publishing::record::Published};

#[derive(Debug, Default)]
pub(super) enum Completion {
    /// The sink reports a failure. A success is not reported.
    #[default]
    Sink,
    /// The result acks, nacks or rejects the delivery that the record was made from. The sink also reports a failure,
    /// unless the delivery becomes a dead letter.
    Acker(Acker),
    /// The result goes to the caller that awaits this record.
    Caller(oneshot::Sender<Result<Published, PublishError>>),
}

impl Completion {
    /// Detaches the acker, if any, from the page that its record was read in, so that a long wait for the result does
    /// not keep the whole page in memory.
    #[inline]
    pub(super) fn detach(&mut self) {
        if let Self::Acker(acker) = self {
            acker.detach_from_page();
        }
    }

    /// Returns whether the result would reach nobody, because the caller has dropped its future.
    pub(super) fn is_abandoned(&self) -> bool {
        matches!(self, Self::Caller(caller) if caller.is_closed())
    }

    /// Gives back an unsent record: nacks its delivery, if any, without counting an attempt.
    pub(super) fn give_back(self) {
        if let Self::Acker(acker) = self {
            acker.nack_unseen();
        }
    }

    /// Reports a failure to the record's acker, if any. Returns `Ok` if the delivery was rejected and becomes a dead
    /// letter. Otherwise nacks the delivery, and returns the error for the caller to report.
    pub(super) fn fail(self, error: PublishError) -> Result<(), PublishError> {
        let Self::Acker(acker) = self else { return Err(error) };
        if error.is_poison() && acker.has_dead_letters() {
            acker.reject(ErrorChain(&error));
            return Ok(());
        }
        // Any other failure is the target's, which the program's check need not know of (B3).
        let give_back = if error.is_poison() { Acker::nack_because } else { Acker::unavailable };
        give_back(acker, ErrorChain(&error));
        Err(error.given_back())
    }

    /// Delivers a record's publish result to the caller that awaits it, or settles its delivery through the acker.
    /// Returns the failure that the sink has to report, if any.
    pub(super) fn resolve(self, outcome: Result<Option<Published>, PublishError>) -> Option<PublishError> {
        match (self, outcome) {
            (Self::Sink, outcome) => outcome.err(),
            (Self::Acker(acker), Ok(_)) => {
                acker.ack();
                None
            }
            (acker @ Self::Acker(_), Err(error)) => acker.fail(error).err(),
            // The send fails only if the caller has dropped its future, so its error is ignored.
            (Self::Caller(caller), outcome) => {
                let _ = caller.send(outcome.map(|receipt| receipt.expect("a caller's record wants a receipt")));
                None
            }
        }
    }
}
