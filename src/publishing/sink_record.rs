//! The context that a sink stores with each record until the record has a result.

use crate::{
    delivery::{
        Acker,
        relayed::{OpenReadGuard, count_waiting_bytes},
    },
    engine::budget::WaitingBytesGuard,
    publishing::{admission::Reservation, completion::Completion, pending_record::PendingRecord, unreported::HandleId},
};

pub(super) type SinkRecord = PendingRecord<SinkRecordContext>;
pub(super) type BoxedSinkRecord = Box<SinkRecord>;

/// The sink's bookkeeping for one record: who receives its result, and which capacity it holds.
#[derive(Debug, Default)]
pub(super) struct SinkRecordContext {
    pub(super) completion: Completion,
    /// The handle that submitted the record.
    pub(super) handle: HandleId,
    /// The capacity reserved for the record, once it is admitted.
    pub(super) reservation: Reservation,
    /// The order of a relayed record among the records of its source.
    pub(super) arrival_order: u64,
    /// Set once a relayed record has been held back. Dropping the guard can wake a task, so it must not be dropped
    /// under the sink's lock.
    pub(super) waiting_bytes: Option<Box<WaitingBytesGuard>>,
    /// Set for a record that is relayed from a bounded read. Drop it only after the delivery is settled or nacked, and
    /// not under the sink's lock.
    pub(super) open_read: Option<OpenReadGuard>,
}

impl SinkRecordContext {
    #[inline]
    pub(super) fn acker(&self) -> Option<&Acker> {
        if let Completion::Acker(acker) = &self.completion { Some(acker) } else { None }
    }

    /// Counts the bytes of a relayed record against its subscription's bound until the record has a result. Repeated
    /// calls have no effect. A held-back record reserves no capacity in the sink, so this provides its backpressure.
    pub(super) fn count_as_waiting(&mut self, bytes: usize) {
        if self.waiting_bytes.is_none() {
            self.waiting_bytes = self.acker().map(|acker| Box::new(count_waiting_bytes(acker, bytes)));
        }
    }
}
