//! A snapshot of a shard's state, taken under one lock. A caller with several questions takes one view, so that the
//! answers fit together.

use tokio::time::Instant;

use crate::{
    state::shard::{
        inner::{ServiceStatus, Shard},
        lease_term::{LeaseTerm, reading_state::LeaseTermView},
    },
    types::sink_position::PositionOrder,
    wire::hash_keys::ShardHashRange,
};

/// A copy of what tasks and deliveries ask about a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ShardView {
    term: Option<LeaseTermView>,
    service: ServiceStatus,
    was_opened: bool,
    reader_gave_up: bool,
    ended_here: bool,
    sink_epoch: u64,
    end_stamp: Option<PositionOrder>,
}

impl Shard {
    /// A snapshot of the state. Costs one short lock.
    pub(crate) fn view(&self) -> ShardView {
        self.with_lock(|inner| {
            self.check_host_suspension(inner, Instant::now());
            ShardView {
                term: inner.term.as_ref().map(LeaseTerm::view),
                service: inner.service,
                was_opened: inner.was_opened,
                reader_gave_up: inner.reader_gave_up,
                ended_here: inner.ended_here,
                sink_epoch: inner.sink_resume.epoch,
                end_stamp: inner.sink_resume.end_stamp,
            }
        })
    }
}

impl ShardView {
    /// Whether this subscription holds the lease, also while it is giving the lease up.
    pub(crate) fn is_held(&self) -> bool {
        self.term.is_some()
    }

    /// When the lease of this epoch expires unless it is renewed. None if it is over.
    pub(crate) fn held_until(&self, epoch: u64) -> Option<Instant> {
        self.term.filter(|term| term.epoch == epoch).map(|term| term.deadline)
    }

    /// When the lease expires unless it is renewed. None if this instance does not hold it.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.term.map(|term| term.deadline)
    }

    /// Whether the shard counts towards this instance's share: the lease is held, and records of it are still to be
    /// read or settled.
    pub(crate) fn counts_toward_share(&self) -> bool {
        self.term.is_some_and(|term| term.reading.is_open())
    }

    /// Whether the lease counts towards this instance's maximum number of leases: at its tip and after its end nothing
    /// more is read of the shard.
    pub(crate) fn counts_toward_max_leases(&self) -> bool {
        self.term.is_some_and(|term| term.reading.counts_toward_max_leases())
    }

    /// Whether the shard is held and its last page was read.
    pub(crate) fn is_at_end(&self) -> bool {
        self.term.is_some_and(|term| term.reading.is_at_end())
    }

    /// Whether the shard is held and reading has stopped at its tip. The next holder of a shard that is handed over has
    /// to read the rest of its page.
    pub(crate) fn is_at_tip(&self) -> bool {
        self.term.is_some_and(|term| term.reading.is_at_tip() && !term.is_leaving)
    }

    /// Whether a seek can move the shard: its end is not stored, and this instance keeps the lease.
    pub(crate) fn can_reposition(&self) -> bool {
        self.term.is_some_and(|term| term.can_reposition())
    }

    /// The highest epoch that the sink of `resume_from` is known to hold.
    pub(crate) fn sink_epoch(&self) -> u64 {
        self.sink_epoch
    }

    /// The stamp of the position that the sink had when this subscription finished the shard.
    pub(crate) fn end_stamp(&self) -> Option<PositionOrder> {
        self.end_stamp
    }

    /// Whether the last reader gave up.
    pub(crate) fn reader_gave_up(&self) -> bool {
        self.reader_gave_up
    }

    /// Whether this subscription read the shard to its end and stored that.
    pub(crate) fn ended_here(&self) -> bool {
        self.ended_here
    }

    /// Whether this subscription has opened the shard before.
    pub(crate) fn was_opened(&self) -> bool {
        self.was_opened
    }

    /// Whether the shard accepts no more records, according to its last listing, so that it has an end.
    pub(crate) fn is_closed(&self) -> bool {
        self.service.is_closed
    }

    /// The hash keys of the shard, according to its last listing.
    pub(crate) fn hash_keys(&self) -> Option<ShardHashRange> {
        self.service.hash_keys
    }

    /// Whether the service says that the shard does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        self.service.is_not_found
    }
}
