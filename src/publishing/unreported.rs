//! The failures that a sink has yet to report, and which handle gets each (P3). Pure.
//!
//! A handle that waits in a flush gets the failures of its own records. Any other failure goes to the handle that asks
//! next, since its own handle may never be used again.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
};

use tokio::time::Instant;

use super::error::PublishError;

/// Identifies a clone of a sink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HandleId(pub(super) u64);

/// Whether a claim shows that its handle still waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimKind {
    EndsWithFlush,
    /// The trait `Sink` does not tell of a flush that was cancelled.
    MayBeStale,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct UnreportedFailures {
    /// The failures of each handle's records, with numbers that grow and their times. No queue is empty.
    queues: BTreeMap<HandleId, VecDeque<(u64, Instant, PublishError)>>,
    /// The handles that have failures and no claim, by the number of their first failure.
    unclaimed: BTreeMap<u64, HandleId>,
    claims: BTreeMap<HandleId, ClaimKind>,
    /// A failure for each claim that was broken, in case its handle was only not polled.
    broken_claim_copies: BTreeMap<HandleId, PublishError>,
    next_number: u64,
    /// A failure was reported, and the program has submitted no record since.
    pub(super) has_just_reported: bool,
}

impl UnreportedFailures {
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(super) fn has_copy(&self, handle: HandleId) -> bool {
        self.broken_claim_copies.contains_key(&handle)
    }

    pub(super) fn push(&mut self, owner: HandleId, failure: PublishError, now: Instant) {
        self.queues.entry(owner).or_default().push_back((self.next_number, now, failure));
        self.next_number += 1;
        self.list_if_unclaimed(owner);
    }

    /// The next failure for this handle. Its own come first.
    pub(super) fn take(&mut self, handle: HandleId) -> Option<PublishError> {
        if !self.queues.contains_key(&handle)
            && let Some(copy) = self.broken_claim_copies.remove(&handle)
        {
            return Some(copy);
        }
        let owner = if self.queues.contains_key(&handle) { handle } else { *self.unclaimed.values().next()? };
        let queue = self.queues.get_mut(&owner)?;
        let (number, _, failure) = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&owner);
        }
        self.unclaimed.remove(&number);
        self.list_if_unclaimed(owner);
        self.has_just_reported = true;
        Some(failure)
    }

    pub(super) fn take_all(&mut self) -> Vec<PublishError> {
        self.unclaimed.clear();
        mem::take(&mut self.queues).into_values().flatten().map(|(.., failure)| failure).collect()
    }

    /// Keeps the failures of this handle's records for it.
    pub(super) fn claim(&mut self, handle: HandleId, claim: ClaimKind) {
        self.claims.insert(handle, claim);
        if let Some(first) = self.first_failure_number(handle) {
            self.unclaimed.remove(&first);
        }
    }

    pub(super) fn release(&mut self, handle: HandleId) {
        self.claims.remove(&handle);
        self.list_if_unclaimed(handle);
    }

    /// Notes that this handle was dropped.
    pub(super) fn forget_handle(&mut self, handle: HandleId) {
        self.broken_claim_copies.remove(&handle);
    }

    pub(super) fn break_claim(&mut self, handle: HandleId) {
        self.release(handle);
        if let Some((.., failure)) = self.queues.get(&handle).and_then(VecDeque::front) {
            self.broken_claim_copies.insert(handle, failure.clone());
        }
    }

    /// If all failures are claimed by other handles, each of these handles with the number of its first failure. Only a
    /// close, after which the program may end, counts the claims that cannot be stale.
    pub(super) fn withheld_from(&self, handle: HandleId, is_close: bool) -> BTreeMap<HandleId, u64> {
        if self.queues.contains_key(&handle) || !self.unclaimed.is_empty() {
            return BTreeMap::new();
        }
        let owners =
            self.queues.keys().filter(|owner| is_close || self.claims.get(owner) == Some(&ClaimKind::MayBeStale));
        owners.filter_map(|owner| Some((*owner, self.first_failure_number(*owner)?))).collect()
    }

    /// When the first failure of this handle has happened.
    pub(super) fn failed_at(&self, handle: HandleId) -> Option<Instant> {
        Some(self.queues.get(&handle)?.front()?.1)
    }

    fn first_failure_number(&self, handle: HandleId) -> Option<u64> {
        Some(self.queues.get(&handle)?.front()?.0)
    }

    /// Lets any handle take the first failure of this one, unless that is claimed.
    fn list_if_unclaimed(&mut self, owner: HandleId) {
        if !self.claims.contains_key(&owner)
            && let Some(first) = self.first_failure_number(owner)
        {
            self.unclaimed.insert(first, owner);
        }
    }
}
