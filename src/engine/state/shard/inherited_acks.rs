//! The `Shard` methods for `remember_acks`, which skip the records that an earlier owner has settled (A17).

use tokio::time::Instant;

use crate::{
    engine::state::{
        progress::{
            ack_mark::AckMarkMatch,
            tracker::{RecordId, Tracker},
        },
        shard::{
            consumer_side::DeliveryDecision,
            inner::Shard,
            lease_term::{
                LeaseTerm,
                remembered_acks::{AfterDiscard, RememberedAcks},
            },
        },
    },
    monitoring::status::warnings::{WarningCause, log_failure},
    types::extended_sequence_number::ExtendedSequenceNumber,
};

impl Shard {
    /// Checks the next record against the `acks/1` mark inherited from the previous owner, and settles the record
    /// without a delivery if the mark lists it as settled.
    ///
    /// Returns `None` if the record should be delivered as usual.
    #[cold]
    pub(super) fn check_inherited_acks(
        &self,
        term: &mut LeaseTerm,
        tracker: &mut Tracker,
        (number, arrived_at): (&ExtendedSequenceNumber, Option<i64>),
        now: Instant,
    ) -> Option<DeliveryDecision> {
        // The mark counts records, so the record is looked up by its offset. Its sequence number is checked only where
        // the mark has a digest.
        let found = term.acks.as_ref()?.inherited.compare(tracker.delivered_count(), number);
        let AckMarkMatch::Listed { is_settled, is_verified } = found else {
            return Some(DeliveryDecision::AckMarkMismatch);
        };
        if is_settled {
            // A skipped record takes an offset like a delivered record, so that later offsets still match the mark.
            tracker.skip_acked(number.clone(), arrived_at, now);
            term.on_delivered();
        }
        if is_verified {
            // A matching digest proves that all skipped records are the records that the mark refers to.
            tracker.confirm_skipped();
            // If this is the shard's last record, no later ack would wake the renewer.
            self.context.wakeups.wake_renewer(&self.id);
        }
        is_settled.then_some(DeliveryDecision::AlreadyAcked)
    }

    /// Discards the `acks/1` mark inherited from the previous owner if it lists more records than were read, because it
    /// then does not match the shard. Call this when no more records will be read.
    pub(crate) fn discard_unmatched_acks(&self, generation: u64) {
        let next = self.context.settings.remembers_acks().then(|| self.next_record_id(generation));
        if next.flatten().is_some_and(|next| self.is_inherited_unsettled(next)) {
            self.discard_acks(generation, "reading has ended before their last record");
        }
    }

    /// Discards the `acks/1` mark inherited from the previous owner, so that the records which it lists as settled are
    /// not skipped, and logs a warning with `cause`.
    ///
    /// The shard is read again from its checkpoint if it has skipped records that no sequence digest has confirmed.
    #[cold]
    pub(crate) fn discard_acks(&self, generation: u64, cause: &'static str) {
        let must_rewind = self.with_lock_and_wake(|inner| {
            let action = if inner.tracker.has_unconfirmed() { AfterDiscard::Rewind } else { AfterDiscard::Continue };
            inner.delivering_term(generation)?.discard_acks(action);
            Some(action == AfterDiscard::Rewind)
        });
        let Some(must_rewind) = must_rewind else { return };
        if must_rewind {
            self.rewind(generation, None);
        }
        self.warn_of_discarded_acks(cause);
    }

    pub(super) fn warn_of_discarded_acks(&self, cause: &'static str) {
        let message = "the remembered acks are discarded: the records after the checkpoint repeat";
        let severity = self.context.warnings.severity(WarningCause::for_message(message));
        log_failure!(severity, shard = %self.id, cause, "{message}");
    }

    /// Logs a warning if the last stored `acks/1` mark could not list all settled records, so that the next owner
    /// repeats some of them. Called when the lease was released.
    pub(crate) fn warn_if_acks_truncated(&self) {
        let truncated =
            self.with_lock(|inner| inner.term.as_ref()?.acks.as_deref().map(RememberedAcks::truncated_count));
        if let Some(repeats) = truncated.filter(|truncated| *truncated > 0) {
            tracing::warn!(
                shard = %self.id, repeats,
                "not all acks fit into the lease row: the next holder repeats the newest settled records, because too \
                 many unsettled ones lie between them"
            );
        }
    }

    /// Returns the number of records that the previous owner's `acks/1` mark lists as settled, and the number of
    /// settled records that did not fit into it. Returns `None` without `remember_acks` or without a lease.
    pub(crate) fn inherited_ack_counts(&self) -> Option<(u64, u64)> {
        self.with_lock(|inner| {
            inner.term.as_ref()?.acks.as_ref().map(|acks| (acks.inherited.settled, acks.inherited.truncated))
        })
    }

    /// Returns whether the record lies within the `acks/1` mark inherited from the previous owner. For a delivered
    /// record, this means that an earlier owner left it unsettled but settled a later record. The good records around
    /// it are skipped, so the circuit breaker does not count its failure toward an outage.
    pub(crate) fn is_inherited_unsettled(&self, record_id: RecordId) -> bool {
        let lists = |term: &mut LeaseTerm| term.acks.as_ref().is_some_and(|acks| acks.is_in_inherited_mark(record_id));
        self.context.settings.remembers_acks()
            && self.with_lock(|inner| inner.current_term(record_id.generation()).is_some_and(lists))
    }
}
