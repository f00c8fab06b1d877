//! What a shard remembers of the sets that were nacked (A10): pure, with the time passed in.
//!
//! Each such set ends the lease, and with it all that the tracker knows. This outlives the lease, until a set is settled
//! and the checkpoint has moved.

use std::collections::HashSet;

use tokio::time::{Duration, Instant};

use crate::{
    config::settings::Settings,
    state::shard::lasting_sink_failure::LastingSinkFailure,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::SequenceNumber},
    util::backoff::exponential_backoff,
};

/// The most dead letters that are remembered.
const MAX_TRACKED_DEAD_LETTERS: usize = 10_000;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct AckSetRetries {
    streak: Option<AckSetFailureStreak>,
    /// Records that are dead letters already, and that a retry reads again.
    dead_letters: HashSet<ExtendedSequenceNumber>,
    /// Whatever ends the streak ends this, too.
    pub(super) lasting_failure: Option<LastingSinkFailure>,
}

/// A set that was nacked.
#[derive(Debug)]
pub(super) struct FailedAckSet {
    pub(super) epoch: u64,
    /// The oldest unsettled record of its shard.
    pub(super) oldest_unsettled: Option<SequenceNumber>,
}

/// The sets that were nacked in a row.
#[derive(Debug)]
pub(super) struct AckSetFailureStreak {
    pub(super) since: Instant,
    pub(super) failures: u32,
    last: FailedAckSet,
    retry_at: Option<Instant>,
    /// Since when other shards have committed, or when the stream last said that this lasts.
    failing_alone_since: Option<Instant>,
}

impl AckSetFailureStreak {
    /// Whether a lease is the next one, or begins with the same record. If not, another owner has made progress.
    fn is_continued_by(&self, epoch: u64, oldest_unsettled: Option<&SequenceNumber>) -> bool {
        epoch <= self.last.epoch + 1 || oldest_unsettled == self.last.oldest_unsettled.as_ref()
    }
}

impl AckSetRetries {
    /// Notes a failure. `commit` is when another shard last committed. Returns the streak if it is time to say that it
    /// lasts: the sink is not down, so waiting does not help (X2).
    pub(super) fn on_failure(
        &mut self,
        set: FailedAckSet,
        other_commit_at: Option<Instant>,
        settings: &Settings,
        now: Instant,
    ) -> Option<&AckSetFailureStreak> {
        let before =
            self.streak.take().filter(|before| before.is_continued_by(set.epoch, set.oldest_unsettled.as_ref()));
        let (since, retries, alone_since) =
            before.map_or((now, 0, None), |before| (before.since, before.failures, before.failing_alone_since));
        let delay = exponential_backoff(settings.retries.initial_backoff, settings.retries.max_backoff, retries);
        let alone_since = other_commit_at.filter(|at| since <= *at && retries > 0).map(|at| alone_since.unwrap_or(at));
        let is_lasting = alone_since.is_some_and(|alone| now - alone >= settings.patience);
        let streak = self.streak.insert(AckSetFailureStreak {
            since,
            failures: retries.saturating_add(1),
            last: set,
            retry_at: Some(now + if retries == 0 { Duration::ZERO } else { delay }),
            failing_alone_since: if is_lasting { Some(now) } else { alone_since },
        });
        is_lasting.then_some(streak)
    }

    /// Whether a set was nacked, and the shard has not moved on since.
    pub(super) fn has_failed(&self) -> bool {
        self.streak.is_some()
    }

    /// Whether this was the oldest unsettled record at the last failure.
    pub(super) fn last_failed_at_record(&self, record: Option<&SequenceNumber>) -> bool {
        record.is_some() && self.streak.as_ref().is_some_and(|streak| streak.last.oldest_unsettled.as_ref() == record)
    }

    /// When the next reader may begin. Only the first call after a failure says so.
    pub(super) fn take_retry_at(&mut self) -> Option<Instant> {
        self.streak.as_mut()?.retry_at.take()
    }

    /// Notes a dead letter. It matters only if a set of the shard is open or has failed.
    pub(super) fn on_dead_letter_written(&mut self, record: ExtendedSequenceNumber, has_sets: bool) {
        if (has_sets || self.streak.is_some()) && self.dead_letters.len() < MAX_TRACKED_DEAD_LETTERS {
            self.dead_letters.insert(record);
        }
    }

    pub(super) fn has_dead_letter(&self, record: &ExtendedSequenceNumber) -> bool {
        self.dead_letters.contains(record)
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
        let (mut retries, settings, start) = (AckSetRetries::default(), Settings::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        for (second, epoch, from, commit, pause, lasts) in table {
            let set = FailedAckSet { epoch, oldest_unsettled: Some(from.into()) };
            assert_eq!(retries.on_failure(set, commit.map(at), &settings, at(second)).is_some(), lasts, "at {second}");
            assert_eq!([retries.take_retry_at(), retries.take_retry_at()], [Some(at(second + pause)), None]);
        }
    }
}
