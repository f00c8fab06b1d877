//! What a shard remembers of the sets that were nacked (A10): pure, with the time passed in.
//!
//! Each such set ends the lease, and with it all that the tracker knows. This outlives the lease, until a set is settled
//! and the checkpoint has moved.

use std::collections::HashSet;

use tokio::time::{Duration, Instant};

use crate::{
    config::settings::Settings,
    state::shard::denial::Denial,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::SequenceNumber},
    util::backoff::exponential_backoff,
};

/// The most dead letters that are remembered.
const MOST_LETTERS: usize = 10_000;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct SetRetries {
    streak: Option<FailedSets>,
    /// Records that are dead letters already, and that a retry reads again.
    letters: HashSet<ExtendedSequenceNumber>,
    /// Whatever ends the streak ends this, too.
    pub(super) denial: Option<Denial>,
}

/// A set that was nacked.
#[derive(Debug)]
pub(super) struct FailedSet {
    pub(super) epoch: u64,
    /// The oldest unsettled record of its shard.
    pub(super) from: Option<SequenceNumber>,
}

/// The sets that were nacked in a row.
#[derive(Debug)]
pub(super) struct FailedSets {
    pub(super) since: Instant,
    pub(super) failures: u32,
    last: FailedSet,
    retry_at: Option<Instant>,
    /// Since when other shards have committed, or when the stream last said that this lasts.
    alone_since: Option<Instant>,
}

impl FailedSets {
    /// Whether a lease is the next one, or begins with the same record. If not, another owner has made progress.
    fn is_continued_by(&self, epoch: u64, from: Option<&SequenceNumber>) -> bool {
        epoch <= self.last.epoch + 1 || from == self.last.from.as_ref()
    }
}

impl SetRetries {
    /// Notes a failure. `commit` is when another shard last committed. Returns the streak if it is time to say that it
    /// lasts: the sink is not down, so waiting does not help (X2).
    pub(super) fn failed(
        &mut self,
        set: FailedSet,
        commit: Option<Instant>,
        settings: &Settings,
        now: Instant,
    ) -> Option<&FailedSets> {
        let before = self.streak.take().filter(|before| before.is_continued_by(set.epoch, set.from.as_ref()));
        let (since, retries, alone_since) =
            before.map_or((now, 0, None), |before| (before.since, before.failures, before.alone_since));
        let pause = exponential_backoff(settings.retries.initial_backoff, settings.retries.max_backoff, retries);
        let alone_since = commit.filter(|at| since <= *at && retries > 0).map(|at| alone_since.unwrap_or(at));
        let lasts = alone_since.is_some_and(|alone| now - alone >= settings.patience);
        let streak = self.streak.insert(FailedSets {
            since,
            failures: retries.saturating_add(1),
            last: set,
            retry_at: Some(now + if retries == 0 { Duration::ZERO } else { pause }),
            alone_since: if lasts { Some(now) } else { alone_since },
        });
        lasts.then_some(streak)
    }

    /// Whether a set was nacked, and the shard has not moved on since.
    pub(super) fn has_failed(&self) -> bool {
        self.streak.is_some()
    }

    /// Whether this was the oldest unsettled record at the last failure.
    pub(super) fn failed_from(&self, record: Option<&SequenceNumber>) -> bool {
        record.is_some() && self.streak.as_ref().is_some_and(|streak| streak.last.from.as_ref() == record)
    }

    /// When the next reader may begin. Only the first call after a failure says so.
    pub(super) fn take_retry_at(&mut self) -> Option<Instant> {
        self.streak.as_mut()?.retry_at.take()
    }

    /// Notes a dead letter. It matters only if a set of the shard is open or has failed.
    pub(super) fn letter_written(&mut self, record: ExtendedSequenceNumber, has_sets: bool) {
        if (has_sets || self.streak.is_some()) && self.letters.len() < MOST_LETTERS {
            self.letters.insert(record);
        }
    }

    pub(super) fn has_letter(&self, record: &ExtendedSequenceNumber) -> bool {
        self.letters.contains(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // A10, X2
    #[test]
    fn retries_back_off_and_last_only_while_other_shards_commit() {
        // The second of the failure, its epoch and oldest record, another shard's last commit; the pause, and whether
        // the failure lasts.
        let table = [
            (10, 1, "a", Some(5), 0, false),
            (20, 2, "a", Some(5), 1, false),
            (200, 3, "b", Some(5), 2, false),
            (300, 4, "b", Some(290), 4, false),
            (409, 5, "b", Some(400), 8, false),
            (410, 9, "b", Some(400), 16, true),
            (529, 10, "b", Some(500), 32, false),
            (600, 11, "b", None, 60, false),
            (700, 12, "b", Some(690), 60, false),
            (900, 14, "c", Some(890), 0, false),
        ];
        let (mut retries, settings, start) = (SetRetries::default(), Settings::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        for (second, epoch, from, commit, pause, lasts) in table {
            let set = FailedSet { epoch, from: Some(from.into()) };
            assert_eq!(retries.failed(set, commit.map(at), &settings, at(second)).is_some(), lasts, "at {second}");
            assert_eq!([retries.take_retry_at(), retries.take_retry_at()], [Some(at(second + pause)), None]);
        }
    }
}
