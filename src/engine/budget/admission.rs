//! Admission control for reads, based on their expected response size (A5). Reads are admitted in FIFO order.
//!
//! A subscription holds pages up to a byte limit. Admitting a read reserves the bytes that it is expected to return.
//! The [`ReadGrant`] then accounts for the resulting page until that page is delivered. The page's owner also owns the
//! grant, so no code path can leak capacity.
//!
//! A read is admitted only while fewer than [`MAX_IN_FLIGHT_READS`] reads are in flight, and only in one of these
//! cases:
//!
//! - The read fits within the limit, together with the held and reserved bytes. [Parked](ReadGrant::park) pages count
//!   like any other page.
//! - Some pages are [stalled](super::parked), and the read fits within a quarter of the limit if those pages are not
//!   counted. This keeps some capacity for the shards that can make progress.
//! - Nothing else can make progress: every held page is stalled and no read is in flight, so the wait might never end.
//! - Every held page is stalled and every read in flight is [late](ReadGrant::mark_late). Late reads may hang, and the
//!   other shards must still be read. Only one such excess read, or its page, exists at a time, so a slow network costs
//!   one page beyond the limit.
//!
//! If a read does not fit within the limit while pages are stalled, it is [capped](ReadGrant::byte_cap) at its page
//! share or [`MAX_CAPPED_READ_BYTES`], whichever is smaller. Otherwise each further shard that stalls would add a full
//! page to memory, and use up the capacity of the other shards. A fan-out event has a fixed size, and is never capped.
//!
//! The held bytes are therefore bounded by the limit plus an excess: the bytes by which in-flight reads exceed their
//! reservations, and the pages that were admitted without capacity. A [`Forecast`] determines how much to reserve at
//! admission. A response that far exceeds its reservation needs an [`ExtraReservation`]. If that is refused, the
//! response is discarded and read again.

use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use tokio::{
    sync::oneshot,
    time::{Duration, Instant},
};

use crate::{
    engine::budget::{
        estimate::{Forecast, ResponseSizeStats},
        parked::{ParkId, ParkedPages},
    },
    util::{count_guard::CountGuard, mutex::lock, on_drop::OnDrop},
};

/// The maximum number of concurrent reads per subscription. Over HTTP/1.1, each read uses a file descriptor. This limit
/// still allows polling a thousand shards about once a second, at a round-trip time of a quarter of a second.
const MAX_IN_FLIGHT_READS: usize = 200;

/// The lower bound on the limit when computing the [page share](ReadBudget::page_share) and extra reservations. With a
/// smaller page share, even a single shard could not reach its read quota.
const MIN_EFFECTIVE_LIMIT: usize = 16 << 20;

/// The maximum reservation of a read that is capped because of stalled pages.
const MAX_CAPPED_READ_BYTES: usize = 1 << 20;

/// A response may exceed its reservation by this many bytes. A larger excess must be reserved.
const MAX_UNRESERVED_BYTES: usize = 64 << 10;

/// The byte budget for in-flight reads and undelivered pages, shared by all shards of a subscription. Clones refer to
/// the same budget.
#[derive(Clone, Debug)]
pub(crate) struct ReadBudget(Arc<Mutex<BudgetState>>);

#[derive(Debug)]
struct BudgetState {
    limit: usize,
    /// The total size of the held pages.
    held_bytes: usize,
    /// The bytes reserved for reads in flight.
    reserved_bytes: usize,
    /// The number of in-flight reads that are not late.
    on_time_reads: usize,
    /// The number of in-flight reads that are late.
    late_reads: usize,
    /// The number of grants that were admitted without capacity because all reads were late. At most one.
    excess_grants: usize,
    /// The number of held pages that can be delivered.
    ready_pages: usize,
    parked: ParkedPages,
    /// The number of live grants, for both reads and pages.
    grants: usize,
    /// The number of queued or in-flight reads that poll a shard at its tip. Most of these reads return no records.
    tip_polls: Arc<AtomicUsize>,
    response_sizes: ResponseSizeStats,
    waiting: BTreeMap<AdmissionPosition, QueuedRead>,
    last_position: u64,
}

/// A read's position in the admission queue. Lower positions are admitted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AdmissionPosition(u64);

/// A read that is waiting for admission.
#[derive(Debug)]
struct QueuedRead {
    forecast: Forecast,
    since: Instant,
    grant_sender: oneshot::Sender<ReadGrant>,
}

/// The terms on which a read is admitted.
#[derive(Clone, Copy, Debug)]
struct AdmittedRead {
    reservation: usize,
    is_capped: bool,
    /// Whether the read was admitted without capacity because all reads were late.
    is_excess: bool,
}

/// The lifecycle of a grant, from the in-flight read to the held page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GrantState {
    /// The read is in flight.
    InFlight { reservation: usize },
    /// The read has been in flight for so long that it may be hanging.
    Late { reservation: usize },
    /// The page can be delivered.
    Ready { bytes: usize },
    /// The page cannot be delivered at present.
    Parked { bytes: usize, park_id: ParkId },
}

impl ReadBudget {
    /// Creates a `ReadBudget` that allows `limit` bytes for a subscription's reads in flight and undelivered pages.
    pub(crate) fn new(limit: usize) -> Self {
        Self(Arc::new(Mutex::new(BudgetState {
            limit,
            held_bytes: 0,
            reserved_bytes: 0,
            on_time_reads: 0,
            late_reads: 0,
            excess_grants: 0,
            ready_pages: 0,
            parked: ParkedPages::default(),
            grants: 0,
            tip_polls: Arc::default(),
            response_sizes: ResponseSizeStats::new(limit),
            waiting: BTreeMap::new(),
            last_position: 0,
        })))
    }

    /// Waits until the budget admits a read with this forecast, and returns the grant for that one read.
    ///
    /// A reader that found no records must drop its grant before it sleeps, or idle shards would keep busy shards from
    /// reading.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future removes the read from the queue, and releases any grant that was issued but not yet
    /// returned.
    pub(crate) async fn admit(&self, forecast: Forecast) -> ReadGrant {
        self.admit_at(self.next_queue_position(), forecast, None).await
    }

    /// Allocates a new position at the back of the admission queue. A fan-out reader keeps its position across
    /// resubscriptions, so that it does not have to queue from the back again.
    pub(crate) fn next_queue_position(&self) -> AdmissionPosition {
        let mut state = self.state();
        state.last_position += 1;
        AdmissionPosition(state.last_position)
    }

    /// Like [`admit`](Self::admit), but queues the read at `position`, ahead of all later positions.
    ///
    /// A position can be reused once its previous wait has ended. `previous_grant` is released only after the read is
    /// queued, so no later position can take the freed capacity first.
    pub(crate) async fn admit_at(
        &self,
        position: AdmissionPosition,
        forecast: Forecast,
        previous_grant: Option<ReadGrant>,
    ) -> ReadGrant {
        let (grant_sender, grant) = oneshot::channel();
        let poll = matches!(forecast, Forecast::AtTip { .. }).then(|| CountGuard::new(&self.state().tip_polls, 1));
        self.update(|state| {
            state.waiting.insert(position, QueuedRead { forecast, since: Instant::now(), grant_sender })
        });
        let _queue_guard = OnDrop(|| _ = self.update(|state| state.waiting.remove(&position)));
        drop(previous_grant);
        let mut grant = grant.await.expect("a waiter leaves the queue without a grant only when its place is dropped");
        grant.tip_poll = poll;
        grant
    }

    /// Records the size of the response to a read with this forecast, to size later reservations.
    pub(crate) fn record_response(&self, forecast: Forecast, bytes: usize) {
        self.state().response_sizes.record_response(forecast, bytes, Instant::now());
    }

    pub(crate) fn limit(&self) -> usize {
        self.state().limit
    }

    /// Returns the total size of all held pages.
    pub(crate) fn held_bytes(&self) -> usize {
        self.state().held_bytes
    }

    /// Returns the target page size in bytes, chosen so that the pages of all shards that hold or wait for a page
    /// together use half of the limit.
    pub(crate) fn page_share(&self) -> usize {
        self.state().page_share()
    }

    /// Marks the pages that have been parked (unable to be delivered) for too long as stalled, and admits the reads
    /// that this unblocks. The watchdog calls this periodically.
    ///
    /// Returns how long the first queued read has waited, if only parked pages are blocking it, so that the watchdog
    /// can warn of a long wait. Otherwise returns `None`.
    pub(crate) fn recheck(&self, now: Instant) -> Option<Duration> {
        self.update(|state| state.parked.mark_stalled(state.held_bytes.saturating_sub(state.limit), now));
        let state = self.state();
        let (_, first) = state.waiting.first_key_value()?;
        (state.ready_pages + state.on_time_reads + state.late_reads == 0).then(|| now - first.since)
    }

    /// Applies `change` to the state, then sends a grant to each queued read that has become admissible.
    fn update<T>(&self, change: impl FnOnce(&mut BudgetState) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        let admitted = state.admit_waiting();
        // Unlock before sending: waking a task may drop it, and dropping its grants takes the lock.
        drop(state);
        for (waiter, admission) in admitted {
            let state = GrantState::InFlight { reservation: admission.reservation };
            // If the waiter has been cancelled, the send fails, and dropping the grant releases its reservation.
            drop(waiter.grant_sender.send(ReadGrant { budget: self.clone(), state, admission, tip_poll: None }));
        }
        result
    }

    fn state(&self) -> MutexGuard<'_, BudgetState> {
        lock(&self.0)
    }
}

impl BudgetState {
    /// Admits reads from the front of the queue until a read has to wait, and reserves their bytes. Returns the
    /// admitted reads, so that the caller can send their grants after unlocking.
    fn admit_waiting(&mut self) -> Vec<(QueuedRead, AdmittedRead)> {
        let mut admitted = Vec::new();
        while let Some(admission) =
            self.waiting.first_key_value().and_then(|(_, first)| self.check_admission(first.forecast))
        {
            admitted.extend(self.waiting.pop_first().map(|(_, first)| (first, admission)));
            self.excess_grants += usize::from(admission.is_excess);
            self.add_grant(GrantState::InFlight { reservation: admission.reservation });
        }
        admitted
    }

    /// Decides whether a read with this forecast may start, and how many bytes it reserves. Returns `None` if the read
    /// has to wait.
    ///
    /// A read that does not fit within the limit is still admitted if it fits within a quarter of the limit without the
    /// stalled pages, or if waiting would free no capacity. A page is stalled if its shard has been unable to deliver
    /// it for a long time.
    fn check_admission(&self, forecast: Forecast) -> Option<AdmittedRead> {
        if self.on_time_reads + self.late_reads >= MAX_IN_FLIGHT_READS {
            return None;
        }
        let (forecast_bytes, used_bytes) =
            (forecast.bytes_to_reserve(self.response_sizes, Instant::now()), self.held_bytes + self.reserved_bytes);
        if used_bytes.saturating_add(forecast_bytes) <= self.limit {
            return Some(AdmittedRead { reservation: forecast_bytes, is_capped: false, is_excess: false });
        }
        let stalled = self.parked.stalled_bytes();
        let can_be_capped = stalled > 0 && !matches!(forecast, Forecast::Exactly(_));
        let reservation = if can_be_capped {
            forecast_bytes.min(self.page_share()).min(MAX_CAPPED_READ_BYTES)
        } else {
            forecast_bytes
        };
        let has_capacity = (used_bytes - stalled).saturating_add(reservation) <= self.limit / 4;
        let admission = AdmittedRead {
            reservation,
            is_capped: reservation < forecast_bytes,
            is_excess: !has_capacity && self.late_reads > 0,
        };
        (has_capacity || !self.can_progress()).then_some(admission)
    }

    /// Returns the target size of one page in bytes: half of the limit, divided evenly among the live grants, the
    /// queued reads and one more read. Polls at the tip are not counted, because most of them return no page.
    fn page_share(&self) -> usize {
        self.limit.max(MIN_EFFECTIVE_LIMIT)
            / 2
            / ((self.grants + self.waiting.len()).saturating_sub(self.tip_polls.load(Relaxed)) + 1)
    }

    /// Returns whether waiting is likely to free capacity: a page can be delivered, a read is on time, or a parked
    /// (undeliverable) page has not waited long enough to count as stalled. If not, the budget admits a read beyond its
    /// limit to avoid a deadlock.
    ///
    /// Also returns `true` if reads are late (possibly hanging) and the one excess grant for that case is already
    /// taken.
    fn can_progress(&self) -> bool {
        self.ready_pages > 0
            || self.on_time_reads > 0
            || !self.parked.are_all_stalled()
            || self.late_reads > 0 && self.excess_grants > 0
    }

    /// Adds a grant in this state to the budget's counters. A read counts with its reservation, even if it is late
    /// (possibly hanging). A page counts with its size, even if it is parked (not deliverable at present).
    fn add_grant(&mut self, grant_state: GrantState) {
        self.grants += 1;
        match grant_state {
            GrantState::InFlight { reservation } => {
                self.reserved_bytes += reservation;
                self.on_time_reads += 1;
            }
            GrantState::Late { reservation } => {
                self.reserved_bytes += reservation;
                self.late_reads += 1;
            }
            GrantState::Ready { bytes } => {
                self.held_bytes += bytes;
                self.ready_pages += 1;
            }
            GrantState::Parked { bytes, .. } => self.held_bytes += bytes,
        }
    }

    /// Removes a grant in this state from the budget's counters, when the grant changes state or is dropped. This
    /// reverses `add_grant`.
    fn remove_grant(&mut self, grant_state: GrantState) {
        self.grants -= 1;
        match grant_state {
            GrantState::InFlight { reservation } => {
                self.reserved_bytes -= reservation;
                self.on_time_reads -= 1;
            }
            GrantState::Late { reservation } => {
                self.reserved_bytes -= reservation;
                self.late_reads -= 1;
            }
            GrantState::Ready { bytes } => {
                self.held_bytes -= bytes;
                self.ready_pages -= 1;
            }
            GrantState::Parked { bytes, park_id } => {
                self.held_bytes -= bytes;
                self.parked.remove(park_id, bytes);
            }
        }
    }
}

/// Reserves the bytes by which a response exceeds its grant's reservation. Dropping it releases the extra bytes.
#[derive(Debug)]
pub(crate) struct ExtraReservation {
    budget: ReadBudget,
    base_bytes: usize,
    /// Modified only while the budget's lock is held.
    extra_bytes: AtomicUsize,
}

impl ExtraReservation {
    /// Tries to reserve enough for a response of `bytes`, which may be larger than its read reserved. Returns whether
    /// the response may be received. If not, the reader discards it and reads it again later, unless it is already such
    /// a retry.
    ///
    /// An excess of up to [`MAX_UNRESERVED_BYTES`] is always accepted. A larger excess is refused if the held and
    /// reserved bytes would exceed seven quarters of the limit (or of [`MIN_EFFECTIVE_LIMIT`], if that is larger).
    pub(crate) fn try_reserve(&self, bytes: usize) -> bool {
        let excess = bytes.saturating_sub(self.base_bytes + self.extra_bytes.load(Relaxed));
        if excess <= MAX_UNRESERVED_BYTES {
            return true;
        }
        let mut state = self.budget.state();
        if (state.held_bytes + state.reserved_bytes).saturating_add(excess)
            > (state.limit.max(MIN_EFFECTIVE_LIMIT) / 4).saturating_mul(7)
        {
            return false;
        }
        state.reserved_bytes += excess;
        self.extra_bytes.fetch_add(excess, Relaxed);
        true
    }
}

impl Drop for ExtraReservation {
    /// Returns the extra bytes that an oversized response reserved to the budget, which may admit waiting reads.
    fn drop(&mut self) {
        let taken = *self.extra_bytes.get_mut();
        if taken > 0 {
            self.budget.update(|state| state.reserved_bytes -= taken);
        }
    }
}

/// A permit to make one read, and then to hold its page. Dropping it returns the capacity to the budget.
#[derive(Debug)]
#[must_use = "dropping a grant gives its room back at once"]
pub(crate) struct ReadGrant {
    budget: ReadBudget,
    state: GrantState,
    admission: AdmittedRead,
    /// Counts the read in `tip_polls` until it returns a page or ends.
    tip_poll: Option<CountGuard>,
}

impl ReadGrant {
    /// Returns an empty [`ExtraReservation`], through which a response that exceeds the admitted reservation reserves
    /// the difference. Keep it until the page is [marked ready](Self::mark_ready).
    pub(crate) fn extra_reservation(&self) -> ExtraReservation {
        let base_bytes = self.admission.reservation;
        ExtraReservation { budget: self.budget.clone(), base_bytes, extra_bytes: AtomicUsize::new(0) }
    }

    /// Returns the maximum bytes that the read may request, if the budget capped it below its forecast.
    pub(crate) fn byte_cap(&self) -> Option<usize> {
        self.admission.is_capped.then_some(self.admission.reservation)
    }

    /// Tries to add `bytes` to the reservation of an in-flight read without waiting, and returns whether that
    /// succeeded. A fan-out reader uses this to append further events to a page.
    ///
    /// The bytes must fit within the limit, or within a quarter of the limit if stalled pages are not counted.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        let (GrantState::InFlight { reservation } | GrantState::Late { reservation }) = &mut self.state else {
            return false;
        };
        let mut state = self.budget.state();
        let used_bytes = (state.held_bytes + state.reserved_bytes).saturating_add(bytes);
        if used_bytes > state.limit && used_bytes - state.parked.stalled_bytes() > state.limit / 4 {
            return false;
        }
        state.reserved_bytes += bytes;
        *reservation += bytes;
        true
    }

    /// Marks the in-flight read as late, which means that it may be hanging. It keeps its reservation, but if all reads
    /// are late, the budget may admit one more read.
    pub(crate) fn mark_late(&mut self) {
        if let GrantState::InFlight { reservation } = self.state {
            self.transition(GrantState::Late { reservation });
        }
    }

    /// Replaces the read's reservation with the actual size of its page, `bytes`, and marks the page as deliverable.
    /// Calling this again updates the size.
    pub(crate) fn mark_ready(&mut self, bytes: usize) {
        self.tip_poll = None;
        self.transition(GrantState::Ready { bytes });
    }

    /// Marks a ready page as parked: it cannot be delivered at present, for example because its shard has reached a
    /// bound. A page that stays parked eventually counts as stalled, which lets other shards read beyond the budget's
    /// limit.
    pub(crate) fn park(&mut self) {
        if let GrantState::Ready { bytes } = self.state {
            let park_id = self.budget.state().parked.insert(bytes, Instant::now());
            self.transition(GrantState::Parked { bytes, park_id });
        }
    }

    /// Marks a parked page as deliverable again.
    pub(crate) fn unpark(&mut self) {
        if let GrantState::Parked { bytes, .. } = self.state {
            self.transition(GrantState::Ready { bytes });
        }
    }

    /// Moves the grant to a new state, updates the budget's counters, and admits any reads that this unblocks.
    fn transition(&mut self, grant_state: GrantState) {
        let previous = mem::replace(&mut self.state, grant_state);
        self.budget.update(|state| {
            state.remove_grant(previous);
            state.add_grant(grant_state);
        });
    }
}

impl Drop for ReadGrant {
    /// Returns the bytes of this grant's read or page to the budget, which may admit waiting reads.
    fn drop(&mut self) {
        self.budget.update(|state| {
            state.remove_grant(self.state);
            state.excess_grants -= usize::from(self.admission.is_excess);
        });
    }
}

#[cfg(test)]
mod tests;
