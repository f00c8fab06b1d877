//! Admits reads by the bytes that they may bring (A5), first come, first served.
//!
//! A subscription holds pages up to a limit. Admission reserves the bytes that a read is expected to bring. The
//! [`Grant`] then stands for the read's page until that page is delivered. The owner of the page owns the grant, so no
//! path can lose room.
//!
//! A read is admitted in one of these cases, and only while fewer than [`MOST_READS`] are under way:
//!
//! - The bytes held and reserved leave room for it. [Parked](Grant::park) pages count like all others.
//! - Pages are [stalled](super::parked), and all others take less than a quarter of the limit with it. So the shards
//!   that can progress keep some room.
//! - Nothing else can progress: every held page is stalled, and no read is under way. Waiting might never end.
//! - Every held page is stalled and all reads under way are [late](Grant::late). They may hang, and the other shards
//!   must be read. Only one such read, or its page, exists at a time, so a slow line costs one page beyond the limit.
//!
//! A read that only stalled pages keep from the first case is [cut](Grant::cut_to) to its share. Otherwise each further
//! shard that stalls would add a whole page to the memory, and fill the room of the others.
//!
//! So the held bytes are bounded by the limit plus an excess: the bytes that reads under way bring beyond their
//! reservations, and the pages that were admitted without room. A [`Forecast`] says at admission how much to reserve.
//! A response far beyond its reservation needs [`Leeway`], and is read again without it.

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
        estimate::{Experience, Forecast},
        parked::{ParkedPages, Stay},
    },
    util::mutex::lock,
};

/// The most reads of a subscription that are under way at once. Over HTTP/1.1 each is an open file. A thousand shards
/// can still be polled each second, with a round trip of a quarter of a second.
const MOST_READS: usize = 200;

/// A smaller limit does not shrink the [share](Budget::share) of a page, or a single shard would miss its quota.
const LEAST_SHARED: usize = 16 << 20;

/// The most bytes of a read that is cut.
const LARGEST_CUT: usize = 1 << 20;

/// A response that exceeds its reservation by more than this many bytes needs room for them.
const LARGEST_SURPRISE: usize = 64 << 10;

/// The bytes that the shards of one subscription share. Clones share the same budget.
#[derive(Clone, Debug)]
pub(crate) struct Budget(Arc<Mutex<BudgetState>>);

#[derive(Debug)]
struct BudgetState {
    limit: usize,
    /// The bytes of the held pages.
    held: usize,
    /// The bytes that reads under way may bring.
    reserved: usize,
    /// How many reads are under way and not late.
    under_way: usize,
    /// How many reads are late.
    late: usize,
    /// How many reads and pages there are for which there was no room because all reads were late: at most one.
    excess: usize,
    /// How many held pages can be delivered.
    ready: usize,
    parked: ParkedPages,
    /// How many reads and pages there are.
    grants: usize,
    /// How many of the reads that wait or are under way are polls of a shard at its tip. Most bring no page.
    polls: usize,
    /// The sizes of recent responses.
    experience: Experience,
    waiting: BTreeMap<Turn, Waiter>,
    next_turn: u64,
}

/// A place in the order of admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Turn(u64);

#[derive(Debug)]
struct Waiter {
    forecast: Forecast,
    since: Instant,
    admitted: oneshot::Sender<Grant>,
}

/// The terms on which a read may start.
#[derive(Clone, Copy, Debug)]
struct AdmittedRead {
    reservation: usize,
    is_cut: bool,
    is_excess: bool,
}

/// The state of a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GrantState {
    /// The read has not returned yet.
    UnderWay { reservation: usize },
    /// The read has not returned for long.
    Late { reservation: usize },
    /// The page can be delivered.
    Ready { bytes: usize },
    /// The page cannot be delivered now.
    Parked { bytes: usize, stay: Stay },
}

impl Budget {
    pub(crate) fn new(limit: usize) -> Self {
        Self(Arc::new(Mutex::new(BudgetState {
            limit,
            held: 0,
            reserved: 0,
            under_way: 0,
            late: 0,
            excess: 0,
            ready: 0,
            parked: ParkedPages::default(),
            grants: 0,
            polls: 0,
            experience: Experience::new(limit),
            waiting: BTreeMap::new(),
            next_turn: 0,
        })))
    }

    /// Waits until the read may start. One grant covers one read. A reader that found no records drops its grant
    /// before it pauses; otherwise idle shards would keep busy ones from reading.
    ///
    /// # Cancel safety
    ///
    /// A dropped future leaves the queue and gives back a grant that it got but did not return.
    pub(crate) async fn admit(&self, forecast: Forecast) -> Grant {
        self.admit_in(self.turn(), forecast, None).await
    }

    /// The last place in the queue.
    pub(crate) fn turn(&self) -> Turn {
        let mut state = self.state();
        state.next_turn += 1;
        Turn(state.next_turn)
    }

    /// Like [`admit`](Self::admit), before all later turns. A turn may be used again once its wait is over. The grant
    /// that it had goes back, and no later turn gets that room first.
    pub(crate) async fn admit_in(&self, turn: Turn, forecast: Forecast, before: Option<Grant>) -> Grant {
        let (admitted, grant) = oneshot::channel();
        let poll = matches!(forecast, Forecast::AtTip { .. }).then(|| CountedPoll::new(self));
        self.update(|state| state.waiting.insert(turn, Waiter { forecast, since: Instant::now(), admitted }));
        let _place = QueuePlace { budget: self, turn };
        drop(before);
        let mut grant = grant.await.expect("a waiter leaves the queue without a grant only when its place is dropped");
        grant.poll = poll;
        grant
    }

    /// Records how many bytes a read with this forecast brought.
    pub(crate) fn learn(&self, forecast: Forecast, bytes: usize) {
        self.state().experience.learn(forecast, bytes, Instant::now());
    }

    pub(crate) fn limit(&self) -> usize {
        self.state().limit
    }

    /// The bytes of all held pages.
    pub(crate) fn held(&self) -> usize {
        self.state().held
    }

    /// How large a page may be, so that the pages of all shards that hold or await one take half of the limit.
    pub(crate) fn share(&self) -> usize {
        self.state().share()
    }

    /// Finds the pages that have stalled, and admits the reads that may start because of that. Returns how long the
    /// first read has waited, if only parked pages are in its way.
    pub(crate) fn recheck(&self, now: Instant) -> Option<Duration> {
        self.update(|state| state.parked.find_stalled(state.held.saturating_sub(state.limit), now));
        let state = self.state();
        let (_, first) = state.waiting.first_key_value()?;
        (state.ready + state.under_way + state.late == 0).then(|| now - first.since)
    }

    /// Changes the state, then admits the waiters that now have room.
    fn update<T>(&self, change: impl FnOnce(&mut BudgetState) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        let admitted = state.admit_waiting();
        // Waking a task may drop it, and dropping its grants takes the lock.
        drop(state);
        for (waiter, AdmittedRead { reservation, is_cut, is_excess }) in admitted {
            let (read, cut_to) = (GrantState::UnderWay { reservation }, is_cut.then_some(reservation));
            // If the waiter has left meanwhile, the send fails and the drop gives the grant back.
            drop(waiter.admitted.send(Grant { budget: self.clone(), stage: read, is_excess, cut_to, poll: None }));
        }
        result
    }

    fn state(&self) -> MutexGuard<'_, BudgetState> {
        lock(&self.0)
    }
}

impl BudgetState {
    fn admit_waiting(&mut self) -> Vec<(Waiter, AdmittedRead)> {
        let mut admitted = Vec::new();
        while let Some(admission) = self.waiting.first_key_value().and_then(|(_, first)| self.judge(first.forecast)) {
            admitted.extend(self.waiting.pop_first().map(|(_, first)| (first, admission)));
            self.excess += usize::from(admission.is_excess);
            self.enter(GrantState::UnderWay { reservation: admission.reservation });
        }
        admitted
    }

    /// None if a read with this forecast has to wait.
    fn judge(&self, forecast: Forecast) -> Option<AdmittedRead> {
        if self.under_way + self.late >= MOST_READS {
            return None;
        }
        let (whole, taken) = (forecast.bytes(self.experience, Instant::now()), self.held + self.reserved);
        if taken.saturating_add(whole) <= self.limit {
            return Some(AdmittedRead { reservation: whole, is_cut: false, is_excess: false });
        }
        let stalled = self.parked.stalled_bytes();
        let can_be_cut = stalled > 0 && !matches!(forecast, Forecast::Exactly(_));
        let reservation = if can_be_cut { whole.min(self.share()).min(LARGEST_CUT) } else { whole };
        let has_room = (taken - stalled).saturating_add(reservation) <= self.limit / 4;
        let admission =
            AdmittedRead { reservation, is_cut: reservation < whole, is_excess: !has_room && self.late > 0 };
        (has_room || !self.can_progress()).then_some(admission)
    }

    fn share(&self) -> usize {
        self.limit.max(LEAST_SHARED) / 2 / ((self.grants + self.waiting.len()).saturating_sub(self.polls) + 1)
    }

    /// Whether waiting is likely to free room.
    fn can_progress(&self) -> bool {
        self.ready > 0 || self.under_way > 0 || !self.parked.are_all_stalled() || self.late > 0 && self.excess > 0
    }

    fn enter(&mut self, stage: GrantState) {
        self.grants += 1;
        match stage {
            GrantState::UnderWay { reservation } => {
                self.reserved += reservation;
                self.under_way += 1;
            }
            GrantState::Late { reservation } => {
                self.reserved += reservation;
                self.late += 1;
            }
            GrantState::Ready { bytes } => {
                self.held += bytes;
                self.ready += 1;
            }
            GrantState::Parked { bytes, .. } => self.held += bytes,
        }
    }

    fn leave(&mut self, stage: GrantState) {
        self.grants -= 1;
        match stage {
            GrantState::UnderWay { reservation } => {
                self.reserved -= reservation;
                self.under_way -= 1;
            }
            GrantState::Late { reservation } => {
                self.reserved -= reservation;
                self.late -= 1;
            }
            GrantState::Ready { bytes } => {
                self.held -= bytes;
                self.ready -= 1;
            }
            GrantState::Parked { bytes, stay } => {
                self.held -= bytes;
                self.parked.leave(stay, bytes);
            }
        }
    }
}

/// A place in the queue. Dropping it leaves the queue.
struct QueuePlace<'a> {
    budget: &'a Budget,
    turn: Turn,
}

impl Drop for QueuePlace<'_> {
    fn drop(&mut self) {
        self.budget.update(|state| state.waiting.remove(&self.turn));
    }
}

/// A poll of a shard at its tip, until it has brought a page or is over.
#[derive(Debug)]
struct CountedPoll(Budget);

impl CountedPoll {
    fn new(budget: &Budget) -> Self {
        budget.state().polls += 1;
        Self(budget.clone())
    }
}

impl Drop for CountedPoll {
    fn drop(&mut self) {
        self.0.state().polls -= 1;
    }
}

/// The room for what a response brings beyond its reservation. Dropping it gives the room back.
#[derive(Debug)]
pub(crate) struct Leeway {
    budget: Budget,
    reservation: usize,
    /// Changes only under the lock of the budget.
    taken: AtomicUsize,
}

impl Leeway {
    /// Whether a response of this size may be taken in. All responses together may come to seven quarters of the limit.
    pub(crate) fn admits(&self, bytes: usize) -> bool {
        let beyond = bytes.saturating_sub(self.reservation + self.taken.load(Relaxed));
        if beyond <= LARGEST_SURPRISE {
            return true;
        }
        let mut state = self.budget.state();
        if (state.held + state.reserved).saturating_add(beyond) > (state.limit.max(LEAST_SHARED) / 4).saturating_mul(7)
        {
            return false;
        }
        state.reserved += beyond;
        self.taken.fetch_add(beyond, Relaxed);
        true
    }
}

impl Drop for Leeway {
    fn drop(&mut self) {
        let taken = *self.taken.get_mut();
        if taken > 0 {
            self.budget.update(|state| state.reserved -= taken);
        }
    }
}

/// The permission for one read, and then to hold its page. Dropping it gives the room back.
#[derive(Debug)]
#[must_use = "dropping a grant gives its room back at once"]
pub(crate) struct Grant {
    budget: Budget,
    stage: GrantState,
    /// There was no room for it, because all reads were late.
    is_excess: bool,
    cut_to: Option<usize>,
    poll: Option<CountedPoll>,
}

impl Grant {
    /// The leeway of its read. Keep it until the page is [ready](Self::ready).
    pub(crate) fn leeway(&self) -> Leeway {
        let (GrantState::UnderWay { reservation }
        | GrantState::Late { reservation }
        | GrantState::Ready { bytes: reservation }
        | GrantState::Parked { bytes: reservation, .. }) = self.stage;
        Leeway { budget: self.budget.clone(), reservation, taken: AtomicUsize::new(0) }
    }

    /// The bytes that the read may ask for, if these are fewer than its forecast.
    pub(crate) fn cut_to(&self) -> Option<usize> {
        self.cut_to
    }

    /// Reserves so many more bytes for a read, if there is room right now, within the limit or beside stalled pages.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        let (GrantState::UnderWay { reservation } | GrantState::Late { reservation }) = &mut self.stage else {
            return false;
        };
        let mut state = self.budget.state();
        let taken = (state.held + state.reserved).saturating_add(bytes);
        if taken > state.limit && taken - state.parked.stalled_bytes() > state.limit / 4 {
            return false;
        }
        state.reserved += bytes;
        *reservation += bytes;
        true
    }

    /// The read takes long. It keeps its room, but if all reads are late, one more may start.
    pub(crate) fn late(&mut self) {
        if let GrantState::UnderWay { reservation } = self.stage {
            self.shift(GrantState::Late { reservation });
        }
    }

    /// The read brought a page of this size, in bytes, which can be delivered. Called once more, with the bytes that
    /// are left, after a part of the page was delivered.
    pub(crate) fn ready(&mut self, bytes: usize) {
        self.poll = None;
        self.shift(GrantState::Ready { bytes });
    }

    /// The page cannot be delivered now: its shard is at its bound.
    pub(crate) fn park(&mut self) {
        if let GrantState::Ready { bytes } = self.stage {
            let stay = self.budget.state().parked.enter(bytes, Instant::now());
            self.shift(GrantState::Parked { bytes, stay });
        }
    }

    /// The page can be delivered again.
    pub(crate) fn unpark(&mut self) {
        if let GrantState::Parked { bytes, .. } = self.stage {
            self.shift(GrantState::Ready { bytes });
        }
    }

    fn shift(&mut self, stage: GrantState) {
        let before = mem::replace(&mut self.stage, stage);
        self.budget.update(|state| {
            state.leave(before);
            state.enter(stage);
        });
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.budget.update(|state| {
            state.leave(self.stage);
            state.excess -= usize::from(self.is_excess);
        });
    }
}

#[cfg(test)]
mod tests;
