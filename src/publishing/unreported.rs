//! Queues the failures that a sink has not reported yet, and decides which handle returns each (P3). The logic is pure.
//!
//! A handle that is waiting in a flush *claims* the failures of its own records. Any other failure goes to the next
//! handle that checks for failures, because the handle that submitted the record may never be used again.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
};

use tokio::time::Instant;

use super::error::PublishError;

/// Identifies a clone of a sink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HandleId(pub(super) u64);

/// Whether a claim reliably shows that its handle is still waiting in a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimKind {
    /// The claim is released when the flush's future completes or is dropped.
    EndsWithFlush,
    /// The claim may outlive its flush, because the `Sink` trait does not signal that a flush was cancelled.
    MayBeStale,
}

/// The failures that no handle has returned yet, queued by the handle that submitted each record.
#[derive(Debug, Default)]
pub(super) struct UnreportedFailures {
    /// The failures of each handle's records, each with an increasing number and the time of the failure. No queue is
    /// empty.
    queues: BTreeMap<HandleId, VecDeque<(u64, Instant, PublishError)>>,
    /// The handles that have failures but no claim, keyed by the number of their first failure.
    unclaimed: BTreeMap<u64, HandleId>,
    claims: BTreeMap<HandleId, ClaimKind>,
    /// A copy of the first failure of each handle whose claim was broken, in case its flush was not cancelled but only
    /// not polled for a while.
    broken_claim_copies: BTreeMap<HandleId, PublishError>,
    next_number: u64,
    /// Whether a failure was reported and the program has submitted no record since.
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

    /// Removes and returns the next publish failure for the sink clone `handle`. Its own failures come first, then the
    /// copy from a broken claim, and then the oldest unclaimed failure of another handle.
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

    pub(super) fn iter(&self) -> impl Iterator<Item = &PublishError> {
        self.queues.values().flatten().map(|(.., failure)| failure)
    }

    /// Removes and returns the queued failures of all handles, regardless of claims.
    pub(super) fn take_all(&mut self) -> Vec<PublishError> {
        self.unclaimed.clear();
        mem::take(&mut self.queues).into_values().flatten().map(|(.., failure)| failure).collect()
    }

    /// Reserves the failures of this handle's records for it, so that no other handle takes them.
    pub(super) fn claim(&mut self, handle: HandleId, claim: ClaimKind) {
        self.claims.insert(handle, claim);
        if let Some(first) = self.first_failure_number(handle) {
            self.unclaimed.remove(&first);
        }
    }

    /// Ends the handle's claim, so that any handle may take its failures.
    pub(super) fn release(&mut self, handle: HandleId) {
        self.claims.remove(&handle);
        self.list_if_unclaimed(handle);
    }

    /// Discards the copy of a failure that was kept for a handle, because the handle was dropped.
    pub(super) fn forget_handle(&mut self, handle: HandleId) {
        self.broken_claim_copies.remove(&handle);
    }

    /// Ends a handle's claim on the failures of its own records, because its flush appears to have been cancelled, so
    /// that other handles can take these failures. The handle keeps a copy of its first failure, because its flush may
    /// still be pending and must not report success.
    pub(super) fn break_claim(&mut self, handle: HandleId) {
        self.release(handle);
        if let Some((.., failure)) = self.queues.get(&handle).and_then(VecDeque::front) {
            self.broken_claim_copies.insert(handle, failure.clone());
        }
    }

    /// Returns the other handles whose claims withhold failures from `handle`, each with the number of its first
    /// failure. The result is empty if `handle` can take a queued failure. The flush of `handle` waits for these
    /// failures to be taken, and otherwise breaks the claim.
    ///
    /// Only claims that may be stale are included, unless `is_close` is set: the program may exit after a close, so a
    /// close includes all claims.
    pub(super) fn withheld_from(&self, handle: HandleId, is_close: bool) -> BTreeMap<HandleId, u64> {
        if self.queues.contains_key(&handle) || !self.unclaimed.is_empty() {
            return BTreeMap::new();
        }
        let owners =
            self.queues.keys().filter(|owner| is_close || self.claims.get(owner) == Some(&ClaimKind::MayBeStale));
        owners.filter_map(|owner| Some((*owner, self.first_failure_number(*owner)?))).collect()
    }

    /// Returns the time of the oldest queued failure of this handle's records.
    pub(super) fn failed_at(&self, handle: HandleId) -> Option<Instant> {
        Some(self.queues.get(&handle)?.front()?.1)
    }

    fn first_failure_number(&self, handle: HandleId) -> Option<u64> {
        Some(self.queues.get(&handle)?.front()?.0)
    }

    /// Makes the first failure of `owner` available to all handles of the sink, unless `owner` holds a claim, which
    /// reserves its failures for it while it flushes.
    fn list_if_unclaimed(&mut self, owner: HandleId) {
        if !self.claims.contains_key(&owner)
            && let Some(first) = self.first_failure_number(owner)
        {
            self.unclaimed.insert(first, owner);
        }
    }
}
