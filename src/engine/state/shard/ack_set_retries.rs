//! Tracks the nacked `AckSet`s of a shard (A10). The logic is pure: callers pass the time in.
//!
//! Each nacked set ends the lease, which resets the tracker. The state in this module outlives the lease, and is kept
//! until a set is settled and the checkpoint has advanced.

use std::collections::HashSet;

use tokio::time::{Duration, Instant};

use crate::{
    config::settings::Settings,
    engine::state::shard::lasting_sink_failure::LastingSinkFailure,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::SequenceNumber},
    util::backoff::exponential_backoff,
};

/// The maximum number of dead letters that are remembered for one shard.
const MAX_TRACKED_DEAD_LETTERS: usize = 10_000;

/// The retry state of a shard whose `AckSet`s were nacked. It is kept across leases.
#[derive(Debug, Default)]
pub(super) struct AckSetRetries {
    streak: Option<AckSetFailureStreak>,
    /// The records that were already written as dead letters, so that a retry which rereads them does not write them
    /// again.
    dead_letters: HashSet<ExtendedSequenceNumber>,
    /// A sink failure that needs an operator. It is stored here so that it is cleared together with the streak.
    pub(super) lasting_failure: Option<LastingSinkFailure>,
}

/// An `AckSet` that was nacked.
#[derive(Debug)]
pub(super) struct FailedAckSet {
    pub(super) epoch: u64,
    /// The shard's oldest unsettled record at the time of the nack.
    pub(super) oldest_unsettled: Option<SequenceNumber>,
}

/// A series of consecutive nacked `AckSet`s.
#[derive(Debug)]
pub(super) struct AckSetFailureStreak {
    pub(super) since: Instant,
    pub(super) failures: u32,
    last: FailedAckSet,
    retry_at: Option<Instant>,
    /// Set while other shards commit although this shard fails. It is the time of the first such commit that was
    /// observed, or the last time that the failure was reported as lasting.
    failing_alone_since: Option<Instant>,
}

impl AckSetFailureStreak {
    /// Returns whether a failure under the lease `epoch` continues this streak: the lease directly follows the last
    /// failed lease, or has the same oldest unsettled record. Otherwise another owner has made progress in between.
    fn is_continued_by(&self, epoch: u64, oldest_unsettled: Option<&SequenceNumber>) -> bool {
        epoch <= self.last.epoch + 1 || oldest_unsettled == self.last.oldest_unsettled.as_ref()
    }
}

impl AckSetRetries {
    /// Records a nacked set, and schedules the retry: immediately after the first failure, and with backoff after later
    /// failures.
    ///
    /// `other_commit_at` is when another shard last committed. Returns the streak of consecutive failures once per
    /// `patience` while other shards commit although this shard keeps failing, and `None` otherwise. The caller then
    /// reports a lasting failure: the sink is not down, so waiting does not help (X2).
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

    /// Returns whether a set was nacked, and the shard has made no progress since.
    pub(super) fn has_failed(&self) -> bool {
        self.streak.is_some()
    }

    /// Returns whether `record` was the oldest unsettled record at the last failure.
    pub(super) fn last_failed_at_record(&self, record: Option<&SequenceNumber>) -> bool {
        record.is_some() && self.streak.as_ref().is_some_and(|streak| streak.last.oldest_unsettled.as_ref() == record)
    }

    /// Takes the time at which the next reader may start. Only the first call after a failure returns `Some`.
    pub(super) fn take_retry_at(&mut self) -> Option<Instant> {
        self.streak.as_mut()?.retry_at.take()
    }

    /// Remembers that `record` was written as a dead letter, if a retry may read it again. That is possible only if the
    /// shard has an open set (`has_sets`) or a set has failed. The retry then does not write the same dead letter
    /// twice.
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
