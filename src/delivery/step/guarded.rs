//! Calls of the user's functions, whose panic is a failure of the call (A15).

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::poll_scope;
use crate::{
    config::redelivery::NackReason,
    delivery::{
        acker::{CATCHER, Catcher, DROPPED},
        delivered_record::RetryPlace,
        record::Delivery,
        shard_handle::ShardHandle,
    },
    state::{
        failures::{
            nack::Nack,
            panics::{PanicPayload, PanickedCall, handle_panic},
        },
        progress::stage::{ResequenceStage, StepId},
    },
    types::extended_sequence_number::ExtendedSequenceNumber,
    util::mutex::lock,
};

/// A panic that counts as a failure of its call.
#[derive(Debug)]
pub(crate) struct Panicked {
    step: StepId,
    pub(crate) reason: NackReason,
}

impl Panicked {
    /// Nacks the delivery of the call.
    pub(crate) fn nack<T>(self, delivery: Delivery<T>) {
        nack_untaken(delivery, |delivery| {
            drop(delivery.nack_in_place(self.step, Nack::Panicked, self.reason, RetryPlace::Stream));
        });
    }
}

/// Nacks a delivery that no sink has taken. Its next attempt is no repeat, even if it has the stage of a sink (Z4).
pub(crate) fn nack_untaken<T>(delivery: Delivery<T>, nack: impl FnOnce(Delivery<T>)) {
    let is_folded = delivery.acker.split_record().is_some_and(|split| lock(&split.verdicts).is_folded);
    let (shard, is_before_sink) = (delivery.handle().clone(), delivery.stage() == ResequenceStage::SINK && !is_folded);
    nack(delivery);
    if is_before_sink {
        shard.state.take_reached_sink(shard.ticket);
    }
}

/// Calls a synchronous function of a step, which borrows this delivery.
#[inline]
pub(crate) fn guarded<T, R>(step: StepId, delivery: &Delivery<T>, call: impl FnOnce() -> R) -> Result<R, Panicked> {
    match poll_scope::cleared(|| catch_unwind(AssertUnwindSafe(call))) {
        Ok(result) => {
            let shard = delivery.handle();
            shard.call_succeeded(shard.begin_call(step));
            Ok(result)
        }
        Err(panic) => Err(Panicked { step, reason: reason_of_panic(delivery, None, panic) }),
    }
}

/// The reason of a call that has panicked, for a delivery or for a batch up to `last`. Resumes a panic that goes on.
#[cold]
pub(crate) fn reason_of_panic<T>(first: &Delivery<T>, last: Option<&Delivery<T>>, panic: PanicPayload) -> NackReason {
    let last = last.filter(|last| last.handle().key() != first.handle().key()).map(Delivery::extended_sequence_number);
    survive_in(first.handle(), first.extended_sequence_number(), last, panic)
}

fn survive_in(
    shard: &ShardHandle,
    first: ExtendedSequenceNumber,
    last: Option<ExtendedSequenceNumber>,
    panic: PanicPayload,
) -> NackReason {
    let context = &shard.state.context;
    handle_panic(
        context,
        PanickedCall {
            shard: shard.id(),
            first,
            last,
            panics_for_every_record: context.breaker.panics_for_every_record(),
        },
        panic,
    )
}

/// Drops calls, or lets unwanted ones run out, while their subscription may still run. The deliveries that they drop
/// are nacked without an attempt, whatever `on_drop` says.
pub(crate) fn cancel_calls<R>(drop_calls: impl FnOnce() -> R) -> R {
    let outer = CATCHER.replace(Catcher::Cancels);
    let dropped = catch_unwind(AssertUnwindSafe(drop_calls));
    CATCHER.set(outer);
    dropped.unwrap_or_else(|panic| resume_unwind(panic))
}

/// The call of a function that owns its delivery. A panic drops the delivery before its message is known, so the nack
/// is put off until the panic is caught.
#[derive(Debug)]
pub(crate) struct OwningCall {
    shard: ShardHandle,
    number: ExtendedSequenceNumber,
}

impl OwningCall {
    /// Begins the call. From now on, a nack by hand is a failure of this step.
    #[inline]
    pub(crate) fn begin<T>(step: StepId, delivery: &mut Delivery<T>) -> Self {
        delivery.acker.delivered.enter(step);
        Self { shard: delivery.handle().clone(), number: delivery.extended_sequence_number() }
    }

    /// Runs a piece of the call. None if it has panicked.
    #[inline]
    pub(crate) fn run<R>(&self, piece: impl FnOnce() -> R) -> Option<R> {
        let outer = CATCHER.get();
        // A call that only runs out after an error of its pipeline must acknowledge nothing by a drop (B15).
        if outer != Catcher::Cancels {
            CATCHER.set(Catcher::Waits);
        }
        let result = catch_unwind(AssertUnwindSafe(piece));
        let holds = CATCHER.replace(outer) == Catcher::Holds;
        match result {
            Ok(result) => {
                if holds {
                    // The function has caught its panic itself.
                    for mut acker in DROPPED.take() {
                        acker.nack_dropped(true);
                    }
                }
                Some(result)
            }
            Err(panic) => {
                self.fail(panic);
                None
            }
        }
    }

    #[cold]
    fn fail(&self, panic: PanicPayload) {
        let dropped = DROPPED.take();
        let reason = survive_in(&self.shard, self.number.clone(), None, panic);
        for mut acker in dropped {
            acker.delivered.nack(Nack::Panicked, reason.clone(), RetryPlace::Stream);
        }
    }
}
