//! A snapshot of a shard's state, taken under a single lock. A caller that needs several values takes one view, so that
//! the values are consistent with each other.

use tokio::time::Instant;

use crate::{
    client::wire::hash_keys::ShardHashRange,
    engine::state::shard::{
        inner::{ServiceStatus, Shard},
        lease_term::{LeaseTerm, reading_state::LeaseTermView},
    },
    types::sink_position::PositionOrder,
};

/// A copy of the parts of a shard's state that tasks and deliveries query.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ShardView {
    term: Option<LeaseTermView>,
    service: ServiceStatus,
    /// Whether this subscription has opened the shard before.
    pub(crate) was_opened: bool,
    /// Whether the last reader gave up.
    pub(crate) reader_gave_up: bool,
    /// Whether this subscription has read the shard to its end, and has stored the end.
    pub(crate) ended_here: bool,
    /// The highest epoch that the `resume_from` sink is known to hold.
    pub(crate) sink_epoch: u64,
    /// The stamp of the position that the sink had when this subscription finished the shard.
    pub(crate) end_stamp: Option<PositionOrder>,
}

impl Shard {
    /// Returns a snapshot of the shard's state. Takes the lock once, briefly.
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
    /// Returns whether this subscription holds the lease, even if it is giving the lease up.
    pub(crate) fn is_held(&self) -> bool {
        self.term.is_some()
    }

    /// Returns when the lease with this `epoch` expires unless it is renewed, or `None` if that lease has ended.
    pub(crate) fn held_until(&self, epoch: u64) -> Option<Instant> {
        self.term.filter(|term| term.epoch == epoch).map(|term| term.deadline)
    }

    /// Returns when the lease expires unless it is renewed, or `None` if this instance does not hold it.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.term.map(|term| term.deadline)
    }

    /// Returns whether the shard counts toward this instance's share: the lease is held, and the shard may still have
    /// records to read or to settle.
    pub(crate) fn counts_toward_share(&self) -> bool {
        self.term.is_some_and(|term| term.reading.is_open())
    }

    /// Returns whether the lease counts toward this instance's maximum number of leases. It does not count if the shard
    /// is not read, has reached the stop of a bounded read, or has its end stored.
    pub(crate) fn counts_toward_max_leases(&self) -> bool {
        self.term.is_some_and(|term| term.reading.counts_toward_max_leases())
    }

    /// Returns whether the shard is held and its last page was read.
    pub(crate) fn is_at_end(&self) -> bool {
        self.term.is_some_and(|term| term.reading.is_at_end())
    }

    /// Returns whether the shard is held and a bounded read has reached its stop. A shard that is being left does not
    /// count, because its next owner has to read the remainder of the page.
    pub(crate) fn is_at_tip(&self) -> bool {
        self.term.is_some_and(|term| term.reading.is_at_tip() && !term.is_leaving)
    }

    /// Returns whether a seek can reposition the shard: it is open for reading, its end is not stored, and this
    /// instance is keeping the lease.
    pub(crate) fn can_reposition(&self) -> bool {
        self.term.is_some_and(|term| term.can_reposition())
    }

    /// Returns whether the last listing shows that the shard accepts no more records, and therefore has an end.
    pub(crate) fn is_closed(&self) -> bool {
        self.service.is_closed
    }

    /// Returns the shard's hash key range, according to the last listing.
    pub(crate) fn hash_keys(&self) -> Option<ShardHashRange> {
        self.service.hash_keys
    }

    /// Returns whether Kinesis reports that the shard does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        self.service.is_not_found
    }
}
