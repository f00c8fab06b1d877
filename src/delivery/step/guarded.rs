//! Calls of the user's functions, whose panic is a failure of the call (A15).

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::poll_scope;
use crate::{
    config::redelivery::NackReason,
    delivery::{
        acker::{DEFERRED_ACKERS, DROP_CONTEXT, DropContext},
        delivered_record::RetryLocation,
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
pub(crate) struct CaughtPanic {
    step: StepId,
    pub(crate) reason: NackReason,
}

impl CaughtPanic {
    /// Nacks the delivery of the call.
    pub(crate) fn nack<T>(self, delivery: Delivery<T>) {
        nack_before_sink(delivery, |delivery| {
            drop(delivery.nack_in_place(self.step, Nack::Panicked, self.reason, RetryLocation::Stream));
        });
    }
}

/// Nacks a delivery that no sink has taken. Its next attempt is no repeat, even if it has the stage of a sink (Z4).
pub(crate) fn nack_before_sink<T>(delivery: Delivery<T>, nack: impl FnOnce(Delivery<T>)) {
    let is_folded = delivery.acker.split_record().is_some_and(|split| lock(&split.outcomes).is_folded);
    let (shard, is_before_sink) = (delivery.handle().clone(), delivery.stage() == ResequenceStage::SINK && !is_folded);
    nack(delivery);
    if is_before_sink {
        shard.state.take_reached_sink(shard.record_id);
    }
}

/// Calls a synchronous function of a step, which borrows this delivery.
#[inline]
pub(crate) fn call_guarded<T, R>(
    step: StepId,
    delivery: &Delivery<T>,
    call: impl FnOnce() -> R,
) -> Result<R, CaughtPanic> {
    match poll_scope::with_cleared_scope(|| catch_unwind(AssertUnwindSafe(call))) {
        Ok(result) => {
            let shard = delivery.handle();
            shard.on_call_success(shard.start_call(step));
            Ok(result)
        }
        Err(panic) => Err(CaughtPanic { step, reason: panic_reason(delivery, None, panic) }),
    }
}

/// The reason of a call that has panicked, for a delivery or for a batch up to `last`. Resumes a panic that goes on.
#[cold]
pub(crate) fn panic_reason<T>(first: &Delivery<T>, last: Option<&Delivery<T>>, panic: PanicPayload) -> NackReason {
    let last = last.filter(|last| last.handle().key() != first.handle().key()).map(Delivery::extended_sequence_number);
    handle_panic_in_shard(first.handle(), first.extended_sequence_number(), last, panic)
}

fn handle_panic_in_shard(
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
    let outer = DROP_CONTEXT.replace(DropContext::Cancelling);
    let dropped = catch_unwind(AssertUnwindSafe(drop_calls));
    DROP_CONTEXT.set(outer);
    dropped.unwrap_or_else(|panic| resume_unwind(panic))
}

/// The call of a function that owns its delivery. A panic drops the delivery before its message is known, so the nack
/// is put off until the panic is caught.
#[derive(Debug)]
pub(crate) struct OwningCall {
    shard: ShardHandle,
    sequence_number: ExtendedSequenceNumber,
}

impl OwningCall {
    /// Begins the call. From now on, a nack by hand is a failure of this step.
    #[inline]
    pub(crate) fn start<T>(step: StepId, delivery: &mut Delivery<T>) -> Self {
        delivery.acker.delivered.enter_call(step);
        Self { shard: delivery.handle().clone(), sequence_number: delivery.extended_sequence_number() }
    }

    /// Runs a piece of the call. None if it has panicked.
    #[inline]
    pub(crate) fn run<R>(&self, call: impl FnOnce() -> R) -> Option<R> {
        let outer = DROP_CONTEXT.get();
        // A call that only runs out after an error of its pipeline must acknowledge nothing by a drop (B15).
        if outer != DropContext::Cancelling {
            DROP_CONTEXT.set(DropContext::CatchingPanic);
        }
        let result = catch_unwind(AssertUnwindSafe(call));
        let has_deferred_nacks = DROP_CONTEXT.replace(outer) == DropContext::NacksDeferred;
        match result {
            Ok(result) => {
                if has_deferred_nacks {
                    // The function has caught its panic itself.
                    for mut acker in DEFERRED_ACKERS.take() {
                        acker.nack_dropped(true);
                    }
                }
                Some(result)
            }
            Err(panic) => {
                self.on_panic(panic);
                None
            }
        }
    }

    #[cold]
    fn on_panic(&self, panic: PanicPayload) {
        let dropped = DEFERRED_ACKERS.take();
        let reason = handle_panic_in_shard(&self.shard, self.sequence_number.clone(), None, panic);
        for mut acker in dropped {
            acker.delivered.nack(Nack::Panicked, reason.clone(), RetryLocation::Stream);
        }
    }
}
