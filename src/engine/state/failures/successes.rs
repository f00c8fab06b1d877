//! Defines which successes end a function's streak of failures, and so its pause (B2). The logic is pure.
//!
//! **Only a success of the same function does.** It may come from a call that started before the failures. That costs
//! no attempt, because no success decides whether one counts, and the next failures start a new pause.
//!
//! **The library can observe only the calls that it makes itself.** All other user code counts as one
//! [`UserFunction::ManuallySettlingCode`] per stage. Its call for a record has succeeded once the whole record reaches
//! a later stage or is acknowledged.

use crate::engine::state::progress::stage::{ResequenceStage, StepId};

/// A logical clock value: the number of failures that a subscription has counted. The tick of a failure is the value
/// just after that failure incremented the clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FailureTick(pub(super) u64);

/// Identifies a piece of user code in which a record can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UserFunction {
    /// The function that the user passed to this library step.
    Step(StepId),
    /// All user code that settles the deliveries of this stage manually.
    ManuallySettlingCode(ResequenceStage),
}

/// A success reported to the breaker.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ObservedSuccess {
    /// A call of this function succeeded.
    Call(UserFunction),
    /// A whole record reached this stage.
    ReachedStage(ResequenceStage),
    /// A whole record or an `AckSet` was acknowledged.
    Ack,
}

impl ObservedSuccess {
    /// Returns whether this counts as a success of `function`.
    ///
    /// `UserFunction::ManuallySettlingCode` is the user's code that settles deliveries manually. An arrival at a
    /// resequencing stage is a success of that code in all earlier stages, and an ack is a success of that code in
    /// every stage.
    pub(super) fn is_of(self, function: UserFunction) -> bool {
        match (self, function) {
            (Self::Call(own), _) => own == function,
            (Self::ReachedStage(reached), UserFunction::ManuallySettlingCode(stage)) => stage < reached,
            (Self::Ack, UserFunction::ManuallySettlingCode(_)) => true,
            (_, UserFunction::Step(_)) => false,
        }
    }
}

/// The earlier failures of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FailureHistory {
    /// The function in which the record has failed last, and when it has first failed there.
    pub(crate) function: UserFunction,
    pub(super) first_failure: FailureTick,
    /// Whether the user has nacked it as part of a batch, so that another record may be the cause (A7).
    pub(crate) has_failed_in_batch: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    // B2, B3
    #[test]
    fn a_success_is_one_of_its_own_function_or_of_the_program_before_it() {
        let (lookup, write) = (UserFunction::Step(StepId::unique()), UserFunction::Step(StepId::unique()));
        let functions = [
            lookup,
            write,
            UserFunction::ManuallySettlingCode(ResequenceStage::DELIVERED),
            UserFunction::ManuallySettlingCode(ResequenceStage::SINK),
        ];
        let table = [
            (ObservedSuccess::Call(lookup), [true, false, false, false]),
            (ObservedSuccess::Call(write), [false, true, false, false]),
            (ObservedSuccess::ReachedStage(ResequenceStage::SINK), [false, false, true, false]),
            (ObservedSuccess::Ack, [false, false, true, true]),
        ];
        for (success, expected) in table {
            assert_eq!(functions.map(|function| success.is_of(function)), expected, "{success:?}");
        }
    }
}
