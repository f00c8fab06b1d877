//! Defines which successes count as evidence that a function works (B3). The logic is pure.
//!
//! **A success shows that a function works only if that same function succeeded, in a call that started after the
//! failure in question.** To order calls and failures, a subscription counts its failures on a logical clock, and each
//! call records the [`FailureTick`] at which it starts.
//!
//! **The library can observe only the calls that it makes itself.** All other user code counts as one
//! [`UserFunction::ManuallySettlingCode`] per stage. Its call for a record is taken to start at the delivery, which is
//! the earliest possible time. The call has succeeded once the whole record reaches a later stage or is acknowledged.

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

/// A call of the user's function by a library step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepCall {
    pub(crate) step: StepId,
    pub(crate) start_tick: FailureTick,
}

/// A success reported to the breaker. Each variant holds the earliest tick at which the successful call can have
/// started.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ObservedSuccess {
    /// A call of this function succeeded.
    Call(UserFunction, FailureTick),
    /// A whole record reached this stage.
    ReachedStage(ResequenceStage, FailureTick),
    /// A whole record or an `AckSet` was acknowledged.
    Ack(FailureTick),
}

impl From<StepCall> for ObservedSuccess {
    fn from(call: StepCall) -> Self {
        Self::Call(UserFunction::Step(call.step), call.start_tick)
    }
}

impl ObservedSuccess {
    /// Returns the tick at which the call started if this counts as a success of `function`, and `None` otherwise. Only
    /// a call that started after a failure shows that the function works again.
    ///
    /// `UserFunction::ManuallySettlingCode` is the user's code that settles deliveries manually. An arrival at a
    /// resequencing stage is a success of that code in all earlier stages, and an ack is a success of that code in
    /// every stage.
    pub(super) fn start_tick_for(self, function: UserFunction) -> Option<FailureTick> {
        match (self, function) {
            (Self::Call(own, start_tick), _) if own == function => Some(start_tick),
            (Self::ReachedStage(reached, start_tick), UserFunction::ManuallySettlingCode(stage)) if stage < reached => {
                Some(start_tick)
            }
            (Self::Ack(start_tick), UserFunction::ManuallySettlingCode(_)) => Some(start_tick),
            _ => None,
        }
    }
}

/// The failure history of one record in one function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FailureHistory {
    pub(crate) function: UserFunction,
    pub(super) first_failure: FailureTick,
    /// The tick of the last failure that counted towards an outage.
    pub(crate) last_failure: FailureTick,
    /// Only a call that started after this failure is evidence against the record. It is the previous attempt, except
    /// that attempts which wait for evidence leave it alone, so that a call that outlasts them still counts.
    pub(super) needs_success_after: FailureTick,
    /// Whether the function had been shown to work when the current attempt started. The start is what matters, because
    /// a call that hangs during an outage may fail only after later calls have succeeded.
    pub(super) has_later_success: bool,
    /// Whether a record delivered after `needs_success_after` had been acknowledged when the current attempt started.
    pub(super) has_later_ack: bool,
}

impl FailureHistory {
    pub(super) fn new(function: UserFunction, tick: FailureTick) -> Self {
        Self {
            function,
            first_failure: tick,
            last_failure: FailureTick::default(),
            needs_success_after: tick,
            has_later_success: false,
            has_later_ack: false,
        }
    }

    /// Returns a history for a record that halving has shown to be poison. Its failures are at tick 0, so every call
    /// counts as having started after them, and the record needs no further evidence.
    pub(crate) fn for_poison(step: StepId) -> Self {
        Self { has_later_success: true, ..Self::new(UserFunction::Step(step), FailureTick(0)) }
    }

    /// Records that the evidence so far is used up by the attempt that failed at `tick`.
    pub(super) fn require_success_after(&mut self, tick: FailureTick) {
        if self.first_failure > FailureTick(0) {
            self.needs_success_after = tick;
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
            UserFunction::ManuallySettlingCode(ResequenceStage::DELIVERED),
            UserFunction::ManuallySettlingCode(ResequenceStage::SINK),
        ];
        let table = [
            (ObservedSuccess::Call(lookup, FailureTick(7)), [true, false, false, false]),
            (ObservedSuccess::Call(write, FailureTick(7)), [false, true, false, false]),
            (ObservedSuccess::ReachedStage(ResequenceStage::SINK, FailureTick(7)), [false, false, true, false]),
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
