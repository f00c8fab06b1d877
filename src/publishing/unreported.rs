//! The failures that a sink has yet to report, and which handle gets each (P3). Pure.
//!
//! A handle that waits in a flush gets the failures of its own records. Any other failure goes to the handle that asks
//! next, since its own handle may never be used again.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use super::error::PublishError;

/// Identifies a clone of a sink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HandleId(pub(super) u64);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Unreported {
    /// By their numbers, which grow.
    failures: BTreeMap<u64, (HandleId, PublishError)>,
    by_handle: BTreeSet<(HandleId, u64)>,
    next_number: u64,
    pub(super) flushing: BTreeSet<HandleId>,
    /// A failure was reported, and the program has submitted no record since.
    pub(super) has_just_reported: bool,
}

impl Unreported {
    pub(super) fn is_empty(&self) -> bool {
        self.failures.is_empty()
    }

    pub(super) fn push(&mut self, owner: HandleId, failure: PublishError) {
        self.failures.insert(self.next_number, (owner, failure));
        self.by_handle.insert((owner, self.next_number));
        self.next_number += 1;
    }

    /// The next failure for this handle. Its own come first.
    pub(super) fn take(&mut self, handle: HandleId) -> Option<PublishError> {
        let number = match self.by_handle.range((handle, 0)..=(handle, u64::MAX)).next() {
            Some((_, own)) => *own,
            None => *self.failures.iter().find(|(_, (owner, _))| !self.flushing.contains(owner))?.0,
        };
        let (owner, failure) = self.failures.remove(&number)?;
        self.by_handle.remove(&(owner, number));
        self.has_just_reported = true;
        Some(failure)
    }

    pub(super) fn take_all(&mut self) -> Vec<PublishError> {
        self.by_handle.clear();
        mem::take(&mut self.failures).into_values().map(|(_, failure)| failure).collect()
    }
}
