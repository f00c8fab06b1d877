//! What a sink keeps with a record until its result.

use crate::{
    budget::WaitingBytesGuard,
    delivery::{Acker, relayed::count_waiting_bytes},
    publishing::{admission::Reservation, completion::Completion, pending_record::PendingRecord, unreported::HandleId},
};

/// A record of a sink.
pub(super) type SinkRecord = PendingRecord<SinkRecordContext>;
pub(super) type BoxedSinkRecord = Box<SinkRecord>;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct SinkRecordContext {
    pub(super) completion: Completion,
    /// The handle that has submitted the record.
    pub(super) handle: HandleId,
    /// The record's room, once it has some.
    pub(super) reservation: Reservation,
    /// Orders a relayed record among those of its source.
    pub(super) arrival_order: u64,
    /// Set once a relayed record was held back. Its drop can wake a task, so it must not happen under the sink's lock.
    pub(super) waiting_bytes: Option<Box<WaitingBytesGuard>>,
}

impl SinkRecordContext {
    #[inline]
    pub(super) fn acker(&self) -> Option<&Acker> {
        if let Completion::Acker(acker) = &self.completion { Some(acker) } else { None }
    }

    /// Counts the bytes of a relayed record against the bound of its subscription, until the record has a result.
    pub(super) fn count_as_waiting(&mut self, bytes: usize) {
        if self.waiting_bytes.is_none() {
            self.waiting_bytes = self.acker().map(|acker| Box::new(count_waiting_bytes(acker, bytes)));
        }
    }
}
