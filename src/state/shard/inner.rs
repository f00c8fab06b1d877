//! The state of one shard, and its lock.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering},
};

use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{
    budget::ShardWaitingBytes,
    kinesis::ListedShard,
    position::marks::RepositionMark,
    state::{
        context::SubscriptionContext,
        page::Page,
        progress::{
            assignment::{Assignment, AssignmentStatus},
            stage::SinkId,
            tracker::{RecordId, Tracker},
        },
        shard::{
            ack_set_retries::AckSetRetries, claim_conflict::ClaimConflict, counts::ShardCounts, lease_term::LeaseTerm,
            unresolved::UnresolvedRecords, write_failure::LeaseWriteFailure,
        },
        watchdog::{calls::CallCounts, watch::ShardWatchdogState},
    },
    types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId, sink_position::PositionOrder},
    util::{clock::DualInstant, mutex::lock},
    wire::hash_keys::ShardHashRange,
};

/// The serial number of the next shard state in this process.
static NEXT_SERIAL: AtomicUsize = AtomicUsize::new(0);

/// The lease and the progress of one shard. [The module](crate::state::shard) lists the files with its methods.
#[derive(Debug)]
pub(crate) struct Shard {
    pub(crate) context: Arc<SubscriptionContext>,
    pub(crate) id: ShardId,
    /// No other shard state of this process has this number, whatever subscription it belongs to.
    pub(crate) serial: usize,
    /// The bytes of the shard's pages.
    pub(crate) bytes_held: Arc<AtomicUsize>,
    /// The bytes of the shard's records that wait, in an adapter or after they were nacked.
    pub(crate) returned_bytes: ShardWaitingBytes,
    /// How often the number of records that a read asks for is halved: large pages take too long on a slow line. The
    /// next reader continues with it.
    pub(crate) read_limit_halvings: AtomicU32,
    /// Its reader waits for a turn to catch up (B10).
    pub(crate) awaits_turn: AtomicBool,
    /// The first record that a step has left to the next start without a call, because the subscription closes.
    pub(crate) first_unstarted: Mutex<Option<RecordId>>,
    /// The last record whose parts an error has overtaken in `split_each`.
    pub(crate) last_before_error: Mutex<Option<RecordId>>,
    /// How many adapters hold the shard's new records back.
    pub(crate) backpressure: AtomicUsize,
    pub(crate) calls: CallCounts,
    /// How many of the parts of the shard's records were nacked.
    ///
    /// The count is raised with `Release` after the verdict is recorded, so a step that sees it finds the verdict.
    pub(super) failed_parts: AtomicUsize,
    inner: Mutex<ShardInner>,
    /// Notified whenever a record may become deliverable, and when the lease was renewed or is over.
    pub(super) capacity_notify: Arc<Notify>,
}

/// The state under the lock.
#[derive(Debug)]
pub(super) struct ShardInner {
    pub(super) term: Option<LeaseTerm>,
    pub(super) write_failure: Option<LeaseWriteFailure>,
    /// Another instance that holds the shard, and its epoch.
    pub(super) other_owner: Option<(Arc<str>, u64)>,
    pub(super) service: ServiceStatus,
    pub(super) tracker: Tracker,
    /// The rest of a page: the shard reached its bound or the end of its turn while the page was being delivered.
    pub(super) parked_page: Option<Page>,
    pub(super) unresolved: UnresolvedRecords,
    pub(super) watch: ShardWatchdogState,
    /// This subscription has begun to read the shard.
    pub(super) was_opened: bool,
    pub(super) sink_resume: SinkResumeState,
    pub(super) claim_conflict: ClaimConflict,
    /// This subscription has stored the end of the shard.
    pub(super) ended_here: bool,
    /// The generation of which an `AckSet` was nacked. The shard is read again in the next one.
    pub(super) rewound_generation: Option<u64>,
    pub(super) set_retries: AckSetRetries,
    /// The last seek of this instance, for a lease store that keeps no marks.
    pub(super) last_seek: Option<RepositionMark>,
    pub(super) position_usage: SinkPositionUsage,
    pub(super) successors: ShardSuccessors,
    /// The last reader gave up, so the shard is taken again only after a listing.
    pub(super) reader_gave_up: bool,
    /// The last record that a stored checkpoint of this subscription covers.
    pub(super) last_covered: Option<ExtendedSequenceNumber>,
    pub(super) counts: ShardCounts,
}

/// What outlasts a lease of the questions to the sink.
#[derive(Debug, Default)]
pub(super) struct SinkResumeState {
    /// The highest epoch that the sink is known to hold. 0 if it was not asked.
    pub(super) epoch: u64,
    /// The stamp of the sink's position at the end of the shard, for a lease store that keeps no marks.
    pub(super) end_stamp: Option<PositionOrder>,
    /// Nobody knows whether the records from before this time are owed to the sink.
    pub(super) in_doubt_until: Option<i64>,
    /// Ancestors that the coordinator has to open again, each with the epoch of its row.
    pub(super) unfinished_ancestors: Vec<(ShardId, u64)>,
}

/// What sinks have done with the positions of a shard (Z4).
#[derive(Debug, Default)]
pub(super) struct SinkPositionUsage {
    /// The last two sinks that waited with a position.
    pub(super) waiting_sinks: [Option<SinkId>; 2],
    /// The latest record whose position the user took outside of a resequencer: of a delivery, and of a batch.
    pub(super) last_position: Option<RecordId>,
    pub(super) last_exact_position: Option<RecordId>,
    /// The last record of a batch that the handler of `in_order` has answered with success and has kept.
    pub(super) kept_by_sink: Option<RecordId>,
    /// The last record that this handler has failed while others of its batch succeeded.
    pub(super) failed_in_sink: Option<RecordId>,
}

/// What follows a shard that has ended.
#[derive(Debug, Default)]
pub(super) struct ShardSuccessors {
    /// The shard is read to its end, and a child is ready or done.
    pub(super) has_ready_child: bool,
    /// The children that the last page named.
    pub(super) children: Vec<ListedShard>,
}

/// What the service said last about the shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ServiceStatus {
    /// The shard accepts no more records, so it has an end.
    pub(super) is_closed: bool,
    /// The shard does not exist.
    pub(super) is_not_found: bool,
    /// None if the service has not said it.
    pub(super) hash_keys: Option<ShardHashRange>,
}

/// One opening of the shard, from the take of its lease or a seek on.
#[derive(Clone, Debug)]
pub(crate) struct ShardOpening {
    pub(crate) generation: u64,
    pub(crate) epoch: u64,
    /// Cancelled when the opening is over.
    pub(crate) stop: CancellationToken,
}

/// The generation is over: work for it has no effect any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GenerationOver;

impl Shard {
    pub(crate) fn new(context: Arc<SubscriptionContext>, id: ShardId) -> Self {
        let inner = ShardInner {
            term: None,
            write_failure: None,
            other_owner: None,
            service: ServiceStatus::default(),
            tracker: Tracker::new(),
            parked_page: None,
            unresolved: UnresolvedRecords::default(),
            watch: ShardWatchdogState::default(),
            was_opened: false,
            sink_resume: SinkResumeState::default(),
            claim_conflict: ClaimConflict::default(),
            ended_here: false,
            rewound_generation: None,
            set_retries: AckSetRetries::default(),
            last_seek: None,
            position_usage: SinkPositionUsage::default(),
            successors: ShardSuccessors::default(),
            reader_gave_up: false,
            last_covered: None,
            counts: ShardCounts::default(),
        };
        let serial = NEXT_SERIAL.fetch_add(1, Ordering::Relaxed);
        let capacity_notify = Arc::new(Notify::new());
        let returned_bytes = context.returned_bytes.for_shard(Arc::clone(&capacity_notify));
        Self {
            context,
            id,
            serial,
            bytes_held: Arc::default(),
            returned_bytes,
            read_limit_halvings: AtomicU32::new(0),
            awaits_turn: AtomicBool::new(false),
            first_unstarted: Mutex::new(None),
            last_before_error: Mutex::new(None),
            backpressure: AtomicUsize::new(0),
            calls: CallCounts::default(),
            failed_parts: AtomicUsize::new(0),
            inner: Mutex::new(inner),
            capacity_notify,
        }
    }

    #[inline]
    pub(super) fn with_lock<T>(&self, action: impl FnOnce(&mut ShardInner) -> T) -> T {
        action(&mut lock(&self.inner))
    }

    /// Checks whether the host was suspended. If so, the lease has less time left than it seems, and is renewed at
    /// once. `now` was read just before.
    pub(super) fn check_host_suspension(&self, inner: &mut ShardInner, now: Instant) {
        let Some(term) = &mut inner.term else { return };
        if term.check_host_suspension(DualInstant::at(now)) {
            self.context.wakeups.wake_renewer(&self.id);
        }
    }

    /// The assignment of this generation. It takes one lock and reads no clock.
    pub(crate) fn assignment(&self, generation: u64) -> Assignment {
        self.with_lifecycle(self.with_lock(|inner| inner.assignment(generation)))
    }

    /// The standing of this generation. It takes one lock and reads both clocks.
    pub(crate) fn assignment_status(&self, generation: u64) -> AssignmentStatus {
        let now = Instant::now();
        let (lease_assignment, has_expired) = self.with_lock(|inner| {
            self.check_host_suspension(inner, now);
            (inner.assignment(generation), inner.term.as_ref().is_some_and(|term| !term.is_valid_at(now)))
        });
        let is_suspended = lease_assignment != Assignment::Revoked && (has_expired || self.is_paused());
        AssignmentStatus { assignment: self.with_lifecycle(lease_assignment), is_suspended }
    }

    pub(super) fn with_lifecycle(&self, lease_assignment: Assignment) -> Assignment {
        // In this order: the stop is noted before the subscription closes.
        let is_running = self.context.lifecycle.is_running();
        lease_assignment.with_lifecycle(is_running, self.context.lifecycle.has_reached_stop())
    }

    /// Wakes all that wait for room.
    pub(crate) fn wake(&self) {
        self.capacity_notify.notify_waiters();
    }

    /// Whether the user has paused it (B4).
    pub(crate) fn is_paused(&self) -> bool {
        self.context.pauses.contains(&self.id)
    }

    /// Whether the consumer takes one more new record.
    #[inline]
    pub(super) fn has_capacity(&self, tracker: &Tracker) -> bool {
        (self.accepts_new_records(tracker) || self.is_probing(tracker)) && !self.is_paused()
    }

    #[cold]
    fn is_probing(&self, tracker: &Tracker) -> bool {
        tracker.is_probing(self.context.settings.max_in_flight) && !self.returned_bytes.is_overfull()
    }

    /// Whether neither a bound nor an adapter holds its new records back.
    pub(super) fn accepts_new_records(&self, tracker: &Tracker) -> bool {
        self.is_within_bounds(tracker) && self.backpressure.load(Ordering::SeqCst) == 0
    }

    /// Whether the bounds allow one more new record (A5).
    pub(super) fn is_within_bounds(&self, tracker: &Tracker) -> bool {
        tracker.has_capacity(self.context.settings.max_in_flight) && !self.returned_bytes.is_full()
    }

    /// Like [`write`](Self::write), for steps after which the renewer may have to do something at once.
    pub(super) fn with_lock_and_wake<T>(&self, action: impl FnOnce(&mut ShardInner) -> T) -> T {
        let mut inner = lock(&self.inner);
        let result = action(&mut inner);
        let is_urgent = inner.term.as_ref().is_some_and(|term| term.is_urgent(&inner.tracker));
        drop(inner);
        if is_urgent {
            self.context.wakeups.wake_renewer(&self.id);
        }
        result
    }
}

impl ShardInner {
    /// The assignment as far as the lease decides it. A close shows here once the renewer has noticed it.
    #[inline]
    pub(super) fn assignment(&self, generation: u64) -> Assignment {
        match &self.term {
            Some(term) if generation == self.tracker.generation() && self.rewound_generation != Some(generation) => {
                term.assignment()
            }
            _ => Assignment::Revoked,
        }
    }

    /// Whether the shard is closed, and its last record was delivered.
    pub(super) fn has_delivered_to_the_end(&self) -> bool {
        self.term.as_ref().is_some_and(|term| term.is_exhausted() && term.view().reading.is_at_end())
    }

    /// Whether this instance holds the shard, or is likely to take it again.
    pub(super) fn is_ours(&self) -> bool {
        self.term.is_some() || self.other_owner.is_none() && !self.successors.has_ready_child
    }

    /// The lease term, if this generation is the current one.
    pub(super) fn current_term(&mut self, generation: u64) -> Option<&mut LeaseTerm> {
        if generation == self.tracker.generation() { self.term.as_mut() } else { None }
    }

    /// The lease term, if records of this generation may still be delivered, now or later.
    pub(super) fn delivering_term(&mut self, generation: u64) -> Option<&mut LeaseTerm> {
        if self.assignment(generation).allows_delivery() { self.term.as_mut() } else { None }
    }

    /// Notes that the sink has taken this record, and not merely that it is settled (R14).
    #[inline]
    pub(super) fn mark_written(&mut self, record_id: RecordId) {
        if let Some(term) = self.current_term(record_id.generation()) {
            term.mark_written(record_id);
        }
    }
}
