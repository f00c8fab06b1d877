//! Advances a batch of `process`, or a chunk of `process_chunks`, from one call to the next.
//!
//! A step first lets [`BatchCalls::finish`] settle the last call, then applies its own policy, such as a free slot or a
//! turn, and then asks [`BatchCalls::next_step`] what follows.

use tokio::time::Instant;

use super::{
    batch_overload::SinkCapacity,
    halving::HalvingThrottle,
    handler_call::Handler,
    search::SearchHistory,
    sub_batches::{SubBatchStep, SubBatches},
};
use crate::{
    adapters::retries::Retries,
    delivery::step::{OverloadDelay, SinkId, StepId},
};

/// The handler of one step, and the state that all its batches share.
pub(super) struct BatchCalls<T, F, Fut: Future> {
    pub(super) handler: Handler<F, Fut>,
    pub(super) id: StepId,
    pub(super) sink_id: SinkId,
    pub(super) capacity: SinkCapacity,
    pub(super) halving: HalvingThrottle,
    /// The parts that have failed in a batch that keeps no order. Nacking a part would repeat its whole record, and a
    /// record with many parts might then never succeed.
    pub(super) retries: Retries<T, ()>,
}

/// The state of a batch after its last call.
pub(super) enum AfterCall {
    /// The batch may go on. `has_called` is `false` if it had no call to settle.
    Ready { has_called: bool },
    /// Another task still holds the call's items. Ask again at this time.
    Held(Instant),
    /// The sink has refused items as overloaded.
    Refused(OverloadDelay),
}

impl<T, F, Fut: Future> BatchCalls<T, F, Fut> {
    pub(super) fn new(handler: Handler<F, Fut>) -> Self {
        let (capacity, halving) = Default::default();
        Self { handler, id: StepId::unique(), sink_id: SinkId::unique(), capacity, halving, retries: Retries::new() }
    }

    /// Records what the last call of `batch` has shown about the sink.
    pub(super) fn on_call_ended(&mut self, batch: &SubBatches<T>) {
        self.retries.on_call_result(batch.has_succeeded());
        // A sink that rejects a row is not down. Otherwise a run of rejected rows would take ten times as long.
        if batch.has_succeeded() || batch.has_rejected() {
            self.halving = HalvingThrottle::default();
        }
    }

    /// Settles the last call of `batch`, if that is still open.
    pub(super) fn finish(&mut self, batch: &mut SubBatches<T>, history: &mut SearchHistory, now: Instant) -> AfterCall {
        if let Some(delay) = batch.settle_call() {
            return AfterCall::Held(now + delay);
        }
        if let Some((failed, delay)) = batch.take_failed() {
            failed.into_iter().for_each(|part| self.retries.add(part, (), delay));
        }
        let has_called = batch.has_result();
        batch
            .record_result(&mut self.capacity, history, now)
            .map_or(AfterCall::Ready { has_called }, AfterCall::Refused)
    }

    /// Decides the next step of a batch that is [ready](AfterCall::Ready). Returns `Err` with the time until which its
    /// search for a poison record is throttled.
    pub(super) fn next_step(
        &mut self,
        batch: &mut SubBatches<T>,
        max_items: usize,
        history: &SearchHistory,
        now: Instant,
    ) -> Result<SubBatchStep<T>, Instant> {
        // A refused batch has waited for its own backoff.
        if batch.refused_for(now).is_none() && batch.is_searching_for_poison() {
            self.halving.admit(now)?;
        }
        Ok(batch.next_step(max_items, &mut self.capacity, history))
    }
}
