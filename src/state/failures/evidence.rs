//! The one rule of evidence (B3): pure.
//!
//! **A success shows that a function works only if it is a success of that function, in a call that began after the
//! failure in question.** So a subscription counts its failures on a logical clock, and each call notes the [`Tick`] at
//! which it begins.
//!
//! **The library knows only the calls that it makes.** All other code is one [`Function::Program`] for each stage. Its
//! call for a record begins at the delivery at the earliest, and has succeeded once the whole record reaches a later
//! stage or is acknowledged.

use crate::state::progress::stage::{Stage, StepId};

/// How many failures a subscription has counted. A failure has the tick that it has caused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tick(pub(super) u64);

/// What can fail a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Function {
    /// The function that the user has given to this step of the library.
    Step(StepId),
    /// The code that settles deliveries of this stage by hand.
    Program(Stage),
}

/// A call that a step of the library makes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepCall {
    pub(crate) step: StepId,
    pub(crate) began: Tick,
}

/// Something that has succeeded, each with the tick before which its call cannot have begun.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Success {
    Of(Function, Tick),
    /// A whole record has reached this stage.
    Arrival(Stage, Tick),
    /// A whole record or a set is acknowledged.
    Ack(Tick),
}

impl From<StepCall> for Success {
    fn from(call: StepCall) -> Self {
        Self::Of(Function::Step(call.step), call.began)
    }
}

impl Success {
    /// When the call began, if this is a success of that function.
    pub(super) fn of(self, function: Function) -> Option<Tick> {
        match (self, function) {
            (Self::Of(own, began), _) if own == function => Some(began),
            (Self::Arrival(reached, began), Function::Program(stage)) if stage < reached => Some(began),
            (Self::Ack(began), Function::Program(_)) => Some(began),
            _ => None,
        }
    }
}

/// The failures of a record in one function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FailureHistory {
    pub(crate) function: Function,
    pub(super) first: Tick,
    /// The last failure that counted towards an outage.
    pub(crate) last: Tick,
    /// The function was known to work when the current attempt began. A call that hangs in an outage may fail only
    /// after later ones have succeeded.
    pub(super) is_explained: bool,
    /// By then, a record that was delivered after the first failure had been acknowledged.
    pub(super) is_passed: bool,
}

impl FailureHistory {
    /// The history of a record that other evidence shows to be poison: every call has begun after its first failure.
    pub(crate) fn of_poison(step: StepId) -> Self {
        Self { function: Function::Step(step), first: Tick(0), last: Tick(0), is_explained: true, is_passed: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B2, B3
    #[test]
    fn a_success_is_one_of_its_own_function_or_of_the_program_before_it() {
        let (lookup, write) = (Function::Step(StepId::unique()), Function::Step(StepId::unique()));
        let functions = [lookup, write, Function::Program(Stage::DELIVERED), Function::Program(Stage::SINK)];
        let table = [
            (Success::Of(lookup, Tick(7)), [true, false, false, false]),
            (Success::Of(write, Tick(7)), [false, true, false, false]),
            (Success::Arrival(Stage::SINK, Tick(7)), [false, false, true, false]),
            (Success::Ack(Tick(7)), [false, false, true, true]),
        ];
        for (success, expected) in table {
            assert_eq!(functions.map(|function| success.of(function) == Some(Tick(7))), expected, "{success:?}");
        }
    }
}
