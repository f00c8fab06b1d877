//! Admits reads by the bytes that they may bring (A5), first come, first served.
//!
//! A subscription holds pages up to a limit. Admission reserves the bytes that a read is expected to bring. The
//! [`ReadGrant`] then stands for the read's page until that page is delivered. The owner of the page owns the grant, so no
//! path can lose room.
//!
//! A read is admitted in one of these cases, and only while fewer than [`MAX_IN_FLIGHT_READS`] are under way:
//!
//! - The bytes held and reserved leave room for it. [Parked](ReadGrant::park) pages count like all others.
//! - Pages are [stalled](super::parked), and all others take less than a quarter of the limit with it. So the shards
//!   that can progress keep some room.
//! - Nothing else can progress: every held page is stalled, and no read is under way. Waiting might never end.
//! - Every held page is stalled and all reads under way are [late](ReadGrant::mark_late). They may hang, and the other shards
//!   must be read. Only one such read, or its page, exists at a time, so a slow line costs one page beyond the limit.
//!
//! A read that only stalled pages keep from the first case is [cut](ReadGrant::byte_cap) to its share. Otherwise each further
//! shard that stalls would add a whole page to the memory, and fill the room of the others.
//!
//! So the held bytes are bounded by the limit plus an excess: the bytes that reads under way bring beyond their
//! reservations, and the pages that were admitted without room. A [`Forecast`] says at admission how much to reserve.
//! A response far beyond its reservation needs [`ExtraReservation`], and is read again without it.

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
    budget::{
        estimate::{Forecast, ResponseSizeStats},
        parked::{ParkId, ParkedPages},
    },
    util::mutex::lock,
};

/// The most reads of a subscription that are under way at once. Over HTTP/1.1 each is an open file. A thousand shards
/// can still be polled each second, with a round trip of a quarter of a second.
const MAX_IN_FLIGHT_READS: usize = 200;

/// A smaller limit does not shrink the [share](ReadBudget::page_share) of a page, or a single shard would miss its quota.
const MIN_EFFECTIVE_LIMIT: usize = 16 << 20;

/// The most bytes of a read that is cut.
const MAX_CAPPED_READ_BYTES: usize = 1 << 20;

/// A response that exceeds its reservation by more than this many bytes needs room for them.
const MAX_UNRESERVED_BYTES: usize = 64 << 10;

/// The bytes that the shards of one subscription share. Clones share the same budget.
#[derive(Clone, Debug)]
pub(crate) struct ReadBudget(Arc<Mutex<BudgetState>>);

#[derive(Debug)]
struct BudgetState {
    limit: usize,
    /// The bytes of the held pages.
    held_bytes: usize,
    /// The bytes that reads under way may bring.
    reserved_bytes: usize,
    /// How many reads are under way and not late.
    on_time_reads: usize,
    /// How many reads are late.
    late_reads: usize,
    /// How many reads and pages there are for which there was no room because all reads were late: at most one.
    excess_grants: usize,
    /// How many held pages can be delivered.
    ready_pages: usize,
    parked: ParkedPages,
    /// How many reads and pages there are.
    grants: usize,
    /// How many of the reads that wait or are under way are polls of a shard at its tip. Most bring no page.
    tip_polls: usize,
    /// The sizes of recent responses.
    response_sizes: ResponseSizeStats,
    waiting: BTreeMap<AdmissionPosition, QueuedRead>,
    last_position: u64,
}

/// A place in the order of admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AdmissionPosition(u64);

#[derive(Debug)]
struct QueuedRead {
    forecast: Forecast,
    since: Instant,
    grant_sender: oneshot::Sender<ReadGrant>,
}

/// The terms on which a read may start.
#[derive(Clone, Copy, Debug)]
struct AdmittedRead {
    reservation: usize,
    is_capped: bool,
    is_excess: bool,
}

/// The state of a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GrantState {
    /// The read has not returned yet.
    InFlight { reservation: usize },
    /// The read has not returned for long.
    Late { reservation: usize },
    /// The page can be delivered.
    Ready { bytes: usize },
    /// The page cannot be delivered now.
    Parked { bytes: usize, park_id: ParkId },
}

impl ReadBudget {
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
            tip_polls: 0,
            response_sizes: ResponseSizeStats::new(limit),
            waiting: BTreeMap::new(),
            last_position: 0,
        })))
    }

    /// Waits until the read may start. One grant covers one read. A reader that found no records drops its grant
    /// before it pauses; otherwise idle shards would keep busy ones from reading.
    ///
    /// # Cancel safety
    ///
    /// A dropped future leaves the queue and gives back a grant that it got but did not return.
    pub(crate) async fn admit(&self, forecast: Forecast) -> ReadGrant {
        self.admit_at(self.next_queue_position(), forecast, None).await
    }

    /// The last place in the queue.
    pub(crate) fn next_queue_position(&self) -> AdmissionPosition {
        let mut state = self.state();
        state.last_position += 1;
        AdmissionPosition(state.last_position)
    }

    /// Like [`admit`](Self::admit), before all later turns. A turn may be used again once its wait is over. The grant
    /// that it had goes back, and no later turn gets that room first.
    pub(crate) async fn admit_at(
        &self,
        position: AdmissionPosition,
        forecast: Forecast,
        previous_grant: Option<ReadGrant>,
    ) -> ReadGrant {
        let (grant_sender, grant) = oneshot::channel();
        let poll = matches!(forecast, Forecast::AtTip { .. }).then(|| TipPollGuard::new(self));
        self.update(|state| {
            state.waiting.insert(position, QueuedRead { forecast, since: Instant::now(), grant_sender })
        });
        let _queue_guard = AdmissionQueueGuard { budget: self, position };
        drop(previous_grant);
        let mut grant = grant.await.expect("a waiter leaves the queue without a grant only when its place is dropped");
        grant.tip_poll = poll;
        grant
    }

    /// Records how many bytes a read with this forecast brought.
    pub(crate) fn record_response(&self, forecast: Forecast, bytes: usize) {
        self.state().response_sizes.record_response(forecast, bytes, Instant::now());
    }

    pub(crate) fn limit(&self) -> usize {
        self.state().limit
    }

    /// The bytes of all held pages.
    pub(crate) fn held_bytes(&self) -> usize {
        self.state().held_bytes
    }

    /// How large a page may be, so that the pages of all shards that hold or await one take half of the limit.
    pub(crate) fn page_share(&self) -> usize {
        self.state().page_share()
    }

    /// Finds the pages that have stalled, and admits the reads that may start because of that. Returns how long the
    /// first read has waited, if only parked pages are in its way.
    pub(crate) fn recheck(&self, now: Instant) -> Option<Duration> {
        self.update(|state| state.parked.mark_stalled(state.held_bytes.saturating_sub(state.limit), now));
        let state = self.state();
        let (_, first) = state.waiting.first_key_value()?;
        (state.ready_pages + state.on_time_reads + state.late_reads == 0).then(|| now - first.since)
    }

    /// Changes the state, then admits the waiters that now have room.
    fn update<T>(&self, change: impl FnOnce(&mut BudgetState) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        let admitted = state.admit_waiting();
        // Waking a task may drop it, and dropping its grants takes the lock.
        drop(state);
        for (waiter, AdmittedRead { reservation, is_capped, is_excess }) in admitted {
            let (read, byte_cap) = (GrantState::InFlight { reservation }, is_capped.then_some(reservation));
            // If the waiter has left meanwhile, the send fails and the drop gives the grant back.
            drop(waiter.grant_sender.send(ReadGrant {
                budget: self.clone(),
                state: read,
                is_excess,
                byte_cap,
                tip_poll: None,
            }));
        }
        result
    }

    fn state(&self) -> MutexGuard<'_, BudgetState> {
        lock(&self.0)
    }
}

impl BudgetState {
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

    /// None if a read with this forecast has to wait.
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

    fn page_share(&self) -> usize {
        self.limit.max(MIN_EFFECTIVE_LIMIT)
            / 2
            / ((self.grants + self.waiting.len()).saturating_sub(self.tip_polls) + 1)
    }

    /// Whether waiting is likely to free room.
    fn can_progress(&self) -> bool {
        self.ready_pages > 0
            || self.on_time_reads > 0
            || !self.parked.are_all_stalled()
            || self.late_reads > 0 && self.excess_grants > 0
    }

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

/// A place in the queue. Dropping it leaves the queue.
struct AdmissionQueueGuard<'a> {
    budget: &'a ReadBudget,
    position: AdmissionPosition,
}

impl Drop for AdmissionQueueGuard<'_> {
    fn drop(&mut self) {
        self.budget.update(|state| state.waiting.remove(&self.position));
    }
}

/// A poll of a shard at its tip, until it has brought a page or is over.
#[derive(Debug)]
struct TipPollGuard(ReadBudget);

impl TipPollGuard {
    fn new(budget: &ReadBudget) -> Self {
        budget.state().tip_polls += 1;
        Self(budget.clone())
    }
}

impl Drop for TipPollGuard {
    fn drop(&mut self) {
        self.0.state().tip_polls -= 1;
    }
}

/// The room for what a response brings beyond its reservation. Dropping it gives the room back.
#[derive(Debug)]
pub(crate) struct ExtraReservation {
    budget: ReadBudget,
    base_bytes: usize,
    /// Changes only under the lock of the budget.
    extra_bytes: AtomicUsize,
}

impl ExtraReservation {
    /// Whether a response of this size may be taken in. All responses together may come to seven quarters of the limit.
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
    fn drop(&mut self) {
        let taken = *self.extra_bytes.get_mut();
        if taken > 0 {
            self.budget.update(|state| state.reserved_bytes -= taken);
        }
    }
}

/// The permission for one read, and then to hold its page. Dropping it gives the room back.
#[derive(Debug)]
#[must_use = "dropping a grant gives its room back at once"]
pub(crate) struct ReadGrant {
    budget: ReadBudget,
    state: GrantState,
    /// There was no room for it, because all reads were late.
    is_excess: bool,
    byte_cap: Option<usize>,
    tip_poll: Option<TipPollGuard>,
}

impl ReadGrant {
    /// The leeway of its read. Keep it until the page is [ready](Self::ready).
    pub(crate) fn extra_reservation(&self) -> ExtraReservation {
        let (GrantState::InFlight { reservation }
        | GrantState::Late { reservation }
        | GrantState::Ready { bytes: reservation }
        | GrantState::Parked { bytes: reservation, .. }) = self.state;
        ExtraReservation { budget: self.budget.clone(), base_bytes: reservation, extra_bytes: AtomicUsize::new(0) }
    }

    /// The bytes that the read may ask for, if these are fewer than its forecast.
    pub(crate) fn byte_cap(&self) -> Option<usize> {
        self.byte_cap
    }

    /// Reserves so many more bytes for a read, if there is room right now, within the limit or beside stalled pages.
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

    /// The read takes long. It keeps its room, but if all reads are late, one more may start.
    pub(crate) fn mark_late(&mut self) {
        if let GrantState::InFlight { reservation } = self.state {
            self.transition(GrantState::Late { reservation });
        }
    }

    /// The read brought a page of this size, in bytes, which can be delivered. Called once more, with the bytes that
    /// are left, after a part of the page was delivered.
    pub(crate) fn mark_ready(&mut self, bytes: usize) {
        self.tip_poll = None;
        self.transition(GrantState::Ready { bytes });
    }

    /// The page cannot be delivered now: its shard is at its bound.
    pub(crate) fn park(&mut self) {
        if let GrantState::Ready { bytes } = self.state {
            let park_id = self.budget.state().parked.insert(bytes, Instant::now());
            self.transition(GrantState::Parked { bytes, park_id });
        }
    }

    /// The page can be delivered again.
    pub(crate) fn unpark(&mut self) {
        if let GrantState::Parked { bytes, .. } = self.state {
            self.transition(GrantState::Ready { bytes });
        }
    }

    fn transition(&mut self, grant_state: GrantState) {
        let previous = mem::replace(&mut self.state, grant_state);
        self.budget.update(|state| {
            state.remove_grant(previous);
            state.add_grant(grant_state);
        });
    }
}

impl Drop for ReadGrant {
    fn drop(&mut self) {
        self.budget.update(|state| {
            state.remove_grant(self.state);
            state.excess_grants -= usize::from(self.is_excess);
        });
    }
}

#[cfg(test)]
mod tests;
