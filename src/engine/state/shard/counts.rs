//! The counters of one shard, and the values of [`ShardStats`](crate::stats::ShardStats) that derive from them. The
//! logic is pure: callers pass the time in.

use tokio::time::{Duration, Instant};

use crate::{
    config::timing::SILENCE_LIMIT,
    engine::state::failures::nack::{Disposition, Nack},
    error::{KinesisError, service::ServiceFailure},
    position::Checkpoint,
};

/// If a new reader starts within this time after the previous reader gave up, it inherits the time without a response.
/// Another instance that could read the shard would have kept it for longer than this.
const UNANSWERED_CARRY_OVER: Duration = Duration::from_mins(2);

/// The counters of one shard, with its last read and its last stored checkpoint. They are kept across leases.
#[derive(Debug, Default)]
pub(crate) struct ShardCounts {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    /// The number of records and bytes in the last page.
    pub(super) last_page: (u64, u64),
    /// The number of deliveries that the user has settled.
    pub(crate) acked: u64,
    /// The number of records and `AckSet`s that the sink has accepted. A skipped record and a probe do not count.
    pub(super) successes: u64,
    pub(crate) given_back: u64,
    pub(crate) reads: u64,
    pub(crate) throttles: u64,
    pub(crate) expired_iterators: u64,
    pub(crate) redeliveries: u64,
    pub(crate) spent: u64,
    pub(crate) rejected: u64,
    pub(crate) dead_letters: u64,
    /// Records that were too old to be delivered (A8).
    pub(crate) too_old: u64,
    /// User records that belong to another shard (R12).
    pub(crate) foreign_hash_keys: u64,
    /// The number of batches that were passed to a handler (A8).
    pub(crate) batches: u64,
    /// The number of times that a batch was halved (A8).
    pub(crate) halvings: u64,
    /// The number of times that an overloaded sink has refused an item (B13).
    pub(crate) overloaded: u64,
    /// The last known checkpoint in the lease row, and the time at which this process stored or found it.
    pub(crate) checkpoint: Option<(Checkpoint, Instant)>,
    /// The value of `checkpoint` before this process last stored a checkpoint.
    pub(super) previous_checkpoint: Option<Checkpoint>,
    pub(crate) last_error: Option<(KinesisError, Instant)>,
    reading: ReaderCallState,
}

/// The state of the reader's calls since the shard was last opened.
#[derive(Debug, Default)]
struct ReaderCallState {
    /// When the last response arrived, and how far it was behind the tip.
    last_read: Option<(Instant, Option<Duration>)>,
    unanswered: Option<UnansweredCalls>,
}

/// The calls that were sent since Kinesis last responded to a read or pushed an event.
#[derive(Debug)]
struct UnansweredCalls {
    since: Instant,
    /// Whether any of the calls was a read.
    has_read: bool,
    is_logged: bool,
    gave_up_at: Option<Instant>,
    last_throttle: Option<ServiceFailure>,
}

impl ShardCounts {
    /// `given_back` counts nacks, and `spent` counts given-up records. A nack for a failed dead-letter write is
    /// ignored, because the record was counted when it was given up.
    pub(super) fn record_nack(&mut self, nack: Nack, disposition: Disposition) {
        match nack {
            Nack::DeadLetterFailed | Nack::DeadLetterRefused => return,
            Nack::TooOld(_) => self.too_old += u64::from(disposition.is_local()),
            _ => self.given_back += u64::from(disposition != Disposition::Stale),
        }
        if let Disposition::DeadLetter | Disposition::YieldInError = disposition {
            self.spent += 1;
            self.rejected += u64::from(nack == Nack::Reject);
        }
    }

    /// Resets the call state for a new reader. If the previous reader gave up recently, the time without a response
    /// keeps counting.
    pub(super) fn on_reader_started(&mut self, now: Instant) {
        let carries_over =
            |unanswered: &mut UnansweredCalls| unanswered.gave_up_at.is_some_and(|at| now < at + UNANSWERED_CARRY_OVER);
        self.reading = ReaderCallState { last_read: None, unanswered: self.reading.unanswered.take_if(carries_over) };
    }

    /// Records that the reader gave up. Giving up is logged already, so this suppresses the warning about missing
    /// responses.
    pub(super) fn on_reader_gave_up(&mut self, now: Instant) {
        if let Some(unanswered) = &mut self.reading.unanswered {
            (unanswered.is_logged, unanswered.gave_up_at) = (true, Some(now));
        }
    }

    /// Records that a call was sent. `is_read` is true for a read, and false for a call that opens a position in
    /// Kinesis, claims the shard in the sink, or stores its end there. The first such call starts the timer for missing
    /// responses, which the statistics and a warning use.
    pub(crate) fn on_call_sent(&mut self, now: Instant, is_read: bool) {
        let unanswered =
            UnansweredCalls { since: now, has_read: false, is_logged: false, gave_up_at: None, last_throttle: None };
        self.reading.unanswered.get_or_insert(unanswered).has_read |= is_read;
    }

    pub(crate) fn record_throttle(&mut self, failure: ServiceFailure) {
        self.throttles += 1;
        if let Some(unanswered) = &mut self.reading.unanswered {
            unanswered.last_throttle = Some(failure);
        }
    }

    /// Returns the last throttling error since the last response. Its error code distinguishes the KMS quota from the
    /// shard's quota.
    pub(super) fn last_throttle(&self) -> Option<String> {
        self.reading.unanswered.as_ref()?.last_throttle.as_ref().map(ToString::to_string)
    }

    /// Records that a call to resolve a position has succeeded.
    ///
    /// If no read is unanswered, this stops the timer for missing responses, because the reader may next have to wait
    /// for the user.
    pub(crate) fn on_position_resolved(&mut self) {
        self.reading.unanswered.take_if(|unanswered| !unanswered.has_read);
    }

    /// Stops the timer for missing responses, because the reader waits for the user rather than for Kinesis. That is
    /// the case when it holds a pushed event, waits for capacity for a page, or waits for its turn.
    pub(crate) fn clear_unanswered(&mut self) {
        self.reading.unanswered = None;
    }

    /// Records a read response of `bytes` bytes, which was `behind` the tip by the given time.
    pub(crate) fn record_read(&mut self, now: Instant, bytes: usize, behind: Option<Duration>) {
        self.reads += 1;
        self.bytes += bytes as u64;
        self.reading = ReaderCallState { last_read: Some((now, behind)), unanswered: None };
    }

    /// Returns how far reading is behind the tip: the value in the last response, plus the age of that response if it
    /// is older than `slack`.
    pub(super) fn behind(&self, now: Instant, slack: Duration) -> Option<Duration> {
        let (at, behind) = self.reading.last_read?;
        let age = now - at;
        Some(behind? + if age > slack { age } else { Duration::ZERO })
    }

    pub(super) fn last_read_age(&self, now: Instant) -> Option<Duration> {
        self.reading.last_read.map(|(at, _)| now - at)
    }

    /// Returns how long the reader's calls have had no response, or `None` if no call is unanswered.
    pub(super) fn unanswered_for(&self, now: Instant) -> Option<Duration> {
        self.reading.unanswered.as_ref().map(|unanswered| now - unanswered.since)
    }

    /// Returns how long the reader's calls have had no response, if a warning is due. A warning is due after
    /// `SILENCE_LIMIT`, and only once until the next response.
    pub(super) fn take_unanswered_warning(&mut self, now: Instant) -> Option<Duration> {
        let unanswered = self.reading.unanswered.as_mut()?;
        let elapsed = now - unanswered.since;
        if unanswered.is_logged || elapsed < SILENCE_LIMIT {
            return None;
        }
        unanswered.is_logged = true;
        Some(elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    // L8
    #[test]
    fn the_lag_grows_with_the_age_of_the_last_response() {
        let (mut counts, start) = (ShardCounts::default(), Instant::now());
        assert_eq!((counts.behind(start, seconds(2)), counts.last_read_age(start)), (None, None));
        counts.record_read(start, 300, Some(seconds(5)));
        for (second, behind) in [(0, 5), (1, 5), (2, 5), (3, 8), (60, 65)] {
            let now = start + seconds(second);
            assert_eq!(counts.behind(now, seconds(2)), Some(seconds(behind)), "{second} s");
            assert_eq!(counts.last_read_age(now), Some(seconds(second)));
        }
        counts.record_read(start + seconds(60), 100, None);
        assert_eq!(counts.behind(start + seconds(90), seconds(2)), None);
        assert_eq!((counts.reads, counts.bytes), (2, 400));
        counts.on_reader_started(start);
        assert_eq!((counts.last_read_age(start), counts.bytes), (None, 400));
    }

    // R9
    #[test]
    fn reads_without_an_answer_for_thirty_seconds_are_told_once() {
        let (mut counts, start) = (ShardCounts::default(), Instant::now());
        let at = |second| start + seconds(second);
        assert_eq!(counts.take_unanswered_warning(at(100)), None);
        for second in [0, 10, 20] {
            counts.on_call_sent(at(second), true);
        }
        assert_eq!((counts.unanswered_for(at(20)), counts.take_unanswered_warning(at(29))), (Some(seconds(20)), None));
        assert_eq!(counts.take_unanswered_warning(at(31)), Some(seconds(31)));
        assert_eq!(counts.take_unanswered_warning(at(90)), None);
        counts.record_read(at(91), 0, None);
        assert_eq!(counts.unanswered_for(at(91)), None);
        counts.on_call_sent(at(92), true);
        assert_eq!(counts.take_unanswered_warning(at(122)), Some(seconds(30)));
    }

    // R9, L8
    #[test]
    fn a_reader_that_follows_one_that_gave_up_continues_its_silence() {
        let start = Instant::now();
        for (pause, continues) in [(1, true), (119, true), (120, false)] {
            let mut counts = ShardCounts::default();
            counts.on_call_sent(start, true);
            counts.on_reader_gave_up(start + seconds(10));
            let again = start + seconds(10 + pause);
            counts.on_reader_started(again);
            counts.on_call_sent(again, true);
            let expected = if continues { 10 + pause } else { 0 };
            assert_eq!(counts.unanswered_for(again), Some(seconds(expected)), "{pause} s");
        }
    }

    // R9
    #[test]
    fn a_place_that_was_found_ends_the_silence_unless_a_read_has_no_answer() {
        let (mut counts, start) = (ShardCounts::default(), Instant::now());
        counts.on_call_sent(start, false);
        counts.on_call_sent(start + seconds(1), false);
        counts.on_position_resolved();
        assert_eq!(counts.unanswered_for(start), None);
        counts.on_call_sent(start, true);
        counts.on_position_resolved();
        assert_eq!(counts.unanswered_for(start + seconds(1)), Some(seconds(1)));
        counts.clear_unanswered();
        assert_eq!(counts.unanswered_for(start), None);
    }
}
