//! The one rule of evidence (B3): pure.
//!
//! **A success shows that a function works only if it is a success of that function, in a call that began after the
//! failure in question.** So a subscription counts its failures on a logical clock, and each call notes the [`FailureTick`] at
//! which it begins.
//!
//! **The library knows only the calls that it makes.** All other code is one [`UserFunction::Program`] for each stage. Its
//! call for a record begins at the delivery at the earliest, and has succeeded once the whole record reaches a later
//! stage or is acknowledged.

use crate::state::progress::stage::{ResequenceStage, StepId};

/// How many failures a subscription has counted. A failure has the tick that it has caused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FailureTick(pub(super) u64);

/// What can fail a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UserFunction {
    /// The function that the user has given to this step of the library.
    Step(StepId),
    /// The code that settles deliveries of this stage by hand.
    Program(ResequenceStage),
}

/// A call that a step of the library makes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepCall {
    pub(crate) step: StepId,
    pub(crate) start_tick: FailureTick,
}

/// Something that has succeeded, each with the tick before which its call cannot have begun.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ObservedSuccess {
    Call(UserFunction, FailureTick),
    /// A whole record has reached this stage.
    Arrival(ResequenceStage, FailureTick),
    /// A whole record or a set is acknowledged.
    Ack(FailureTick),
}

impl From<StepCall> for ObservedSuccess {
    fn from(call: StepCall) -> Self {
        Self::Call(UserFunction::Step(call.step), call.start_tick)
    }
}

impl ObservedSuccess {
    /// When the call began, if this is a success of that function.
    pub(super) fn start_tick_for(self, function: UserFunction) -> Option<FailureTick> {
        match (self, function) {
            (Self::Call(own, start_tick), _) if own == function => Some(start_tick),
            (Self::Arrival(reached, start_tick), UserFunction::Program(stage)) if stage < reached => Some(start_tick),
            (Self::Ack(start_tick), UserFunction::Program(_)) => Some(start_tick),
            _ => None,
        }
    }
}

/// The failures of a record in one function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FailureHistory {
    pub(crate) function: UserFunction,
    pub(super) first_failure: FailureTick,
    /// The last failure that counted towards an outage.
    pub(crate) last_failure: FailureTick,
    /// The function was known to work when the current attempt began. A call that hangs in an outage may fail only
    /// after later ones have succeeded.
    pub(super) has_later_success: bool,
    /// By then, a record that was delivered after the first failure had been acknowledged.
    pub(super) has_later_ack: bool,
}

impl FailureHistory {
    /// The history of a record that other evidence shows to be poison: every call has begun after its first failure.
    pub(crate) fn for_poison(step: StepId) -> Self {
        Self {
            function: UserFunction::Step(step),
            first_failure: FailureTick(0),
            last_failure: FailureTick(0),
            has_later_success: true,
            has_later_ack: false,
        }
    }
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
            UserFunction::Program(ResequenceStage::DELIVERED),
            UserFunction::Program(ResequenceStage::SINK),
        ];
        let table = [
            (ObservedSuccess::Call(lookup, FailureTick(7)), [true, false, false, false]),
            (ObservedSuccess::Call(write, FailureTick(7)), [false, true, false, false]),
            (ObservedSuccess::Arrival(ResequenceStage::SINK, FailureTick(7)), [false, false, true, false]),
            (ObservedSuccess::Ack(FailureTick(7)), [false, false, true, true]),
        ];
        for (success, expected) in table {
            assert_eq!(
                functions.map(|function| success.start_tick_for(function) == Some(FailureTick(7))),
                expected,
                "{success:?}"
            );
        }
    }
}
