//! What it means to drop an [`Acker`] or an [`AckSet`] without an outcome (A2, A15).

use std::{
    cell::{Cell, RefCell},
    mem, thread,
};

use crate::{
    config::redelivery::NackReason,
    delivery::{ack_set::AckSet, acker::Acker, drop_scope},
    engine::state::failures::nack::Nack,
};

/// The context in which ackers are being dropped on this thread, which determines the effect of a drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DropContext {
    None,
    /// A user function that owns its delivery is running, and the library will catch its panic.
    CatchingPanic,
    /// A user function that owns its delivery has panicked and dropped deliveries. Their ackers wait in
    /// [`DEFERRED_ACKERS`] until the panic is caught.
    NacksDeferred,
    /// The library is dropping unfinished calls, or polling calls whose results it will discard.
    Cancelling,
}

thread_local! {
    pub(super) static DROP_CONTEXT: Cell<DropContext> = const { Cell::new(DropContext::None) };
    pub(super) static DEFERRED_ACKERS: RefCell<Vec<Acker>> = const { RefCell::new(Vec::new()) };
}

impl Drop for Acker {
    /// Handles an acker that is dropped without an outcome. A panic nacks the record as a failed attempt. A drop inside
    /// `ack_on_drop` leaves the outcome to that future. A drop while the library cancels calls nacks the record without
    /// using an attempt, and any other drop nacks it as a failed attempt.
    fn drop(&mut self) {
        if self.delivered.settled {
            return;
        }
        match (thread::panicking(), DROP_CONTEXT.get()) {
            // The panic message is not available yet, so defer the nack to `OwningCall`, which catches the panic.
            (true, DropContext::CatchingPanic | DropContext::NacksDeferred) => {
                DROP_CONTEXT.set(DropContext::NacksDeferred);
                DEFERRED_ACKERS.with_borrow_mut(|dropped| dropped.push(Self { delivered: self.delivered.move_out() }));
            }
            (true, _) if drop_scope::is_collecting() => {
                drop_scope::hold_panicked(Self { delivered: self.delivered.move_out() });
            }
            (true, DropContext::None | DropContext::Cancelling) => self.nack_dropped(true),
            (false, _) if drop_scope::is_collecting() && !*self.delivered.is_unwritten.get_mut() => {
                drop_scope::hold_delivery(Self { delivered: self.delivered.move_out() });
            }
            (false, DropContext::Cancelling) => {
                _ = self.delivered.nack(Nack::NeverReachedHandler, NackReason::Nacked);
            }
            (false, _) => self.nack_dropped(false),
        }
    }
}

impl Drop for AckSet {
    fn drop(&mut self) {
        if !self.is_empty() && !self.is_with_step && drop_scope::is_collecting() && !thread::panicking() {
            return drop_scope::hold_set(mem::take(self));
        }
        self.nack_all(&NackReason::Dropped);
    }
}
