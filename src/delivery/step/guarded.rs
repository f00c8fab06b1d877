//! Calls user functions and catches their panics, so that a panic counts as a failed call (A15).

use std::panic::{AssertUnwindSafe, catch_unwind};

use tokio::time::Instant;

use super::poll_scope;
use crate::{
    config::redelivery::NackReason,
    delivery::{
        drop_scope::shielded,
        drops::{DEFERRED_ACKERS, DROP_CONTEXT, DropContext},
        record::Delivery,
        shard_handle::ShardHandle,
    },
    engine::state::{
        failures::{
            judge::RetryLocation,
            nack::Nack,
            panics::{PanicPayload, PanickedCall, handle_panic},
        },
        progress::stage::{ResequenceStage, StepId},
    },
    types::extended_sequence_number::ExtendedSequenceNumber,
    util::{mutex::lock, on_drop::OnDrop},
};

/// A panic that was caught and counts as a failure of its call.
#[derive(Debug)]
pub(crate) struct CaughtPanic {
    step: StepId,
    pub(crate) reason: NackReason,
}

impl CaughtPanic {
    /// Nacks the delivery for which the function panicked, with the panic message as the reason.
    pub(crate) fn nack<T>(self, delivery: Delivery<T>) {
        nack_before_sink(delivery, |delivery| {
            drop(delivery.nack_in_place(self.step, Nack::Panicked, self.reason, RetryLocation::Subscription));
        });
    }
}

/// Runs `nack` on a delivery that no sink has taken, and ensures that its next attempt is not treated as a repeat.
///
/// The delivery may already be at `ResequenceStage::SINK`, in which case a plain nack would flag the record as having
/// reached the sink (Z4).
pub(crate) fn nack_before_sink<T>(delivery: Delivery<T>, nack: impl FnOnce(Delivery<T>)) {
    let is_folded = delivery.acker.split_record().is_some_and(|split| lock(&split.outcomes).is_folded);
    let (shard, is_before_sink) = (delivery.handle().clone(), delivery.stage() == ResequenceStage::SINK && !is_folded);
    nack(delivery);
    if is_before_sink {
        shard.state.take_reached_sink(shard.record_id);
    }
}

/// Calls a step's synchronous user function, which borrows `delivery`, in a cleared poll scope. The pipeline's
/// thread-local poll state then does not affect subscriptions that the function reads.
///
/// A success is reported to the breaker. A panic is returned as a `CaughtPanic` unless it is fatal, in which case it is
/// rethrown.
#[inline]
pub(crate) fn call_guarded<T, R>(
    step: StepId,
    delivery: &Delivery<T>,
    call: impl FnOnce() -> R,
) -> Result<R, CaughtPanic> {
    match poll_scope::with_cleared_scope(|| catch_unwind(AssertUnwindSafe(call))) {
        Ok(result) => {
            delivery.handle().on_call_success(step);
            Ok(result)
        }
        Err(panic) => Err(CaughtPanic { step, reason: panic_reason(delivery, None, panic) }),
    }
}

/// Converts a caught panic into a nack reason, or rethrows the panic if it is fatal (A15).
///
/// `first` is the delivery of the call. For a batch, `first` and `last` are its first and last deliveries.
#[cold]
pub(crate) fn panic_reason<T>(first: &Delivery<T>, last: Option<&Delivery<T>>, panic: PanicPayload) -> NackReason {
    let last = last.filter(|last| last.handle().key() != first.handle().key()).map(Delivery::extended_sequence_number);
    handle_panic_in_shard(first.handle(), first.extended_sequence_number(), last, panic)
}

/// Passes a caught panic to `handle_panic`, which returns a nack reason, or rethrows the panic if it is fatal. `first`
/// and `last` identify the call's records, and `last` is `None` for a single record.
fn handle_panic_in_shard(
    shard: &ShardHandle,
    first: ExtendedSequenceNumber,
    last: Option<ExtendedSequenceNumber>,
    panic: PanicPayload,
) -> NackReason {
    let context = &shard.state.context;
    let panics_for_every_record = context.breaker.lock().panics_for_every_record(Instant::now());
    handle_panic(context, PanickedCall { shard: shard.id(), first, last, panics_for_every_record }, panic)
}

/// Runs `drop_calls`, which drops unfinished calls or polls calls whose results will be discarded, while their
/// subscription may still be running.
///
/// Deliveries that are dropped meanwhile are nacked without using an attempt, unless an `ack_on_drop` among those
/// calls settles them.
pub(crate) fn cancel_calls<R>(drop_calls: impl FnOnce() -> R) -> R {
    let outer = DROP_CONTEXT.replace(DropContext::Cancelling);
    let _restore = OnDrop(move || DROP_CONTEXT.set(outer));
    shielded(drop_calls)
}

/// A call to a user function that owns its delivery.
///
/// A panic drops the delivery before the panic message is available, so the nack is deferred until the panic is caught.
#[derive(Debug)]
pub(crate) struct OwningCall {
    shard: ShardHandle,
    sequence_number: ExtendedSequenceNumber,
}

impl OwningCall {
    #[inline]
    pub(crate) fn start<T>(delivery: &Delivery<T>) -> Self {
        Self { shard: delivery.handle().clone(), sequence_number: delivery.extended_sequence_number() }
    }

    /// Runs one synchronous piece of the call, such as a poll of its future. Returns `None` if it panics, after nacking
    /// the deliveries that the panic dropped. A fatal panic is rethrown.
    #[inline]
    pub(crate) fn run<R>(&self, call: impl FnOnce() -> R) -> Option<R> {
        let outer = DROP_CONTEXT.get();
        // Keep `Cancelling`: a call that is only being run to completion after a pipeline error must not use an attempt
        // by dropping its delivery (B15).
        if outer != DropContext::Cancelling {
            DROP_CONTEXT.set(DropContext::CatchingPanic);
        }
        let result = catch_unwind(AssertUnwindSafe(call));
        let has_deferred_nacks = DROP_CONTEXT.replace(outer) == DropContext::NacksDeferred;
        match result {
            Ok(result) => {
                if has_deferred_nacks {
                    // The function caught its own panic, so the message is not available.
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

    /// Nacks the deliveries that were dropped during the panic, with the panic message as the reason. A fatal panic is
    /// rethrown instead.
    #[cold]
    fn on_panic(&self, panic: PanicPayload) {
        let dropped = DEFERRED_ACKERS.take();
        let reason = handle_panic_in_shard(&self.shard, self.sequence_number.clone(), None, panic);
        for mut acker in dropped {
            acker.delivered.nack(Nack::Panicked, reason.clone());
        }
    }
}
