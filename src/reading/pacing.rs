//! When the next read of a shard may be sent (R7, R9, R10): pure, with the time passed in.
//!
//! A shard allows five reads per second. The service counts a read when it arrives, which the client does not see, but
//! always before it responds. So a read is sent one second after the *response* to the read that is a whole allowance
//! before it. This is strict whatever the latency, and still allows a burst of one allowance.
//!
//! **Bytes are paced together with reads.** At up to five reads a second, a page of n bytes is followed by a pause of
//! n / 2 MiB seconds. That pause begins when the service gets the request, so the transfer of the page costs no quota.
//! A user who allows more reads than Kinesis does reads from another server, so the byte rate grows in proportion.
//! On Kinesis, the [`QuotaShare`] lengthens some pauses for the sake of other consumers.
//!
//! **A burst of five reads is allowed; six reads within a second are not.** The limit counts from the response to the
//! fifth-last read. This is as strict as the server's own count, whatever the latency. For a shard that lags, even
//! spacing would be slower and no safer.
//!
//! **An empty response from a shard that lags is progress.** The service looks only at a part of the shard for each
//! read, so a long stretch without records takes many reads. They follow each other at the allowed rate. But an idle
//! shard may report a small lag for ever, so a lag that stays where it was is followed by a whole poll interval.
//!
//! **A shard at its tip is polled at a fixed interval.** After a page that reached the tip, the reader pauses for half
//! a poll interval, or a fifth of a second if that is longer. Reading at once would find nothing and then wait a whole
//! interval, or would find a record or two five times within milliseconds and then nothing for the rest of the second.
//! Half an interval is the shortest pause that never costs more reads: two per interval where records arrive steadily,
//! one where none arrive. It halves the latency at 20 records a second. At 500 records a second it also halves it, with
//! less than half of the reads (`benches/latency.rs`).

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use crate::reading::quota_share::{PageCost, QuotaShare};

const SECOND: Duration = Duration::from_secs(1);

/// The limits of a shard per second: reads, and bytes.
const READS_PER_SECOND: u64 = 5;
const BYTES_PER_SECOND: u64 = 2 << 20;

/// How long a request is taken to be on its way. One that takes longer than the next can cost a throttle.
const ASSUMED_REQUEST_LATENCY: Duration = Duration::from_millis(10);

/// By how much the lag of an idle shard may vary.
const LAG_JITTER: Duration = Duration::from_secs(2);

/// A lag from here on may be that of the end of the retention, which stays the same while reads advance.
const RETENTION_LAG_THRESHOLD: Duration = Duration::from_mins(59);

/// Longer than any process runs, and short enough to be added to any instant.
const MAX_READ_DELAY: Duration = Duration::from_hours(30 * 365 * 24);

/// The outcome of a read. Each outcome costs one of the shard's reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadOutcome {
    /// A page with records: their bytes, and how far the shard still lags. None if the read reached the tip.
    Page { bytes: usize, lag: Option<Duration> },
    /// No records, and the shard does not lag or the service does not say how far.
    Empty,
    /// No records, although the shard lags by this much: they may be further on.
    EmptyBehind(Duration),
    /// Too many reads, or too many bytes.
    Throttled,
    /// Another error, or a timeout, after which the reader pauses for this long.
    Failed(Duration),
    /// No reason to pause: the iterator had expired, or the read was abandoned.
    Discarded,
}

/// The pace of one shard's reads. One read is under way at a time.
#[derive(Debug)]
pub(crate) struct ReadPacer {
    reads_per_second: usize,
    poll_interval: Duration,
    /// The response times of the last second's reads, at most one allowance of them, oldest first.
    response_times: VecDeque<Instant>,
    /// When the read under way was sent.
    sent_at: Option<Instant>,
    round_trip: Duration,
    /// The end of the pause after the last outcome.
    not_before: Option<Instant>,
    /// The lag of the last empty response that was at the tip or showed a change.
    empty_lag: Option<Duration>,
    quota_share: QuotaShare,
}

impl ReadPacer {
    /// `reads_per_second` of 0 counts as 1.
    pub(crate) fn new(reads_per_second: u32, poll_interval: Duration) -> Self {
        Self {
            reads_per_second: usize::try_from(reads_per_second).unwrap_or(usize::MAX).max(1),
            poll_interval,
            response_times: VecDeque::new(),
            sent_at: None,
            round_trip: Duration::ZERO,
            not_before: None,
            empty_lag: None,
            quota_share: QuotaShare::new(0),
        }
    }

    /// Gives the pauses a jitter that differs from that of other readers.
    pub(crate) fn with_seed(self, seed: u64) -> Self {
        Self { quota_share: QuotaShare::new(seed), ..self }
    }

    /// The earliest time of the next read. None if nothing holds it back. The time may have passed.
    pub(crate) fn next_read_at(&self) -> Option<Instant> {
        let is_at_limit = self.response_times.len() == self.reads_per_second;
        let allowed = self.response_times.front().filter(|_| is_at_limit).map(|oldest| *oldest + SECOND);
        allowed.max(self.not_before)
    }

    /// How long the last read with records has taken.
    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Notes that a read is sent.
    pub(crate) fn on_read_sent(&mut self, at: Instant) {
        self.sent_at = Some(at);
        self.quota_share.on_read_sent(at);
    }

    /// Notes the outcome of the read under way.
    pub(crate) fn on_read_done(&mut self, at: Instant, outcome: ReadOutcome) {
        self.response_times.push_back(at);
        while self.response_times.len() > self.reads_per_second
            || self.response_times.front().is_some_and(|a| *a + SECOND <= at)
        {
            self.response_times.pop_front();
        }
        let sent_at = self.sent_at.take();
        let elapsed =
            sent_at.map_or(Duration::ZERO, |sent_at| at.saturating_duration_since(sent_at + ASSUMED_REQUEST_LATENCY));
        self.not_before = Some(at + self.delay_after(outcome, elapsed, at).min(MAX_READ_DELAY));
        match outcome {
            // Only a read takes from the byte quota, and a call for an iterator does not.
            ReadOutcome::Throttled => {
                if let Some(sent_at) = sent_at {
                    self.quota_share.on_throttled(sent_at);
                }
            }
            ReadOutcome::Page { .. } => self.round_trip = at - sent_at.unwrap_or(at),
            ReadOutcome::Empty => self.empty_lag = Some(Duration::ZERO),
            ReadOutcome::EmptyBehind(lag) if !self.is_lag_unchanged(lag) => self.empty_lag = Some(lag),
            _ => {}
        }
    }

    /// Whether an empty response with this lag is neither closer to the tip than those before nor clearly further.
    fn is_lag_unchanged(&self, lag: Duration) -> bool {
        let increase = self.empty_lag.and_then(|before| lag.checked_sub(before));
        lag < RETENTION_LAG_THRESHOLD && increase.is_some_and(|increase| increase <= LAG_JITTER)
    }

    /// The pause after a response. `paid` is how much of the pause for its bytes has passed already.
    fn delay_after(&mut self, outcome: ReadOutcome, elapsed: Duration, now: Instant) -> Duration {
        match outcome {
            ReadOutcome::Page { bytes, lag } => {
                let quota_time = self.delay_for_bytes(bytes);
                let delay = if self.bytes_per_second() == BYTES_PER_SECOND {
                    self.quota_share.on_page(PageCost { bytes, quota_time, elapsed, lag }, now)
                } else {
                    quota_time.saturating_sub(elapsed)
                };
                if lag.is_some() { delay } else { delay.max(self.delay_at_tip()) }
            }
            ReadOutcome::Empty | ReadOutcome::Throttled => self.poll_interval,
            ReadOutcome::Failed(delay) => delay,
            ReadOutcome::EmptyBehind(lag) if self.is_lag_unchanged(lag) => self.poll_interval,
            ReadOutcome::EmptyBehind(_) | ReadOutcome::Discarded => Duration::ZERO,
        }
    }

    fn delay_for_bytes(&self, bytes: usize) -> Duration {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        Duration::from_nanos(bytes.saturating_mul(1_000_000_000).div_ceil(self.bytes_per_second()))
    }

    /// Reading at once would find almost nothing and then wait for a whole interval. Two pauses of half an interval
    /// cost the same number of reads.
    fn delay_at_tip(&self) -> Duration {
        let even_spacing = SECOND / u32::try_from(self.reads_per_second).unwrap_or(u32::MAX);
        even_spacing.max(self.poll_interval / 2)
    }

    fn bytes_per_second(&self) -> u64 {
        let reads = u64::try_from(self.reads_per_second).unwrap_or(u64::MAX).max(READS_PER_SECOND);
        reads.saturating_mul(BYTES_PER_SECOND) / READS_PER_SECOND
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const POLL: Duration = Duration::from_millis(700);

    fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn behind(bytes: usize) -> ReadOutcome {
        ReadOutcome::Page { bytes, lag: Some(SECOND) }
    }

    fn at_tip(bytes: usize) -> ReadOutcome {
        ReadOutcome::Page { bytes, lag: None }
    }

    /// Reads as early as the pace allows. Each read takes `latency`. Returns the time of each read after the start.
    fn sent(pace: &mut ReadPacer, latency: Duration, outcomes: &[ReadOutcome]) -> Vec<Duration> {
        let start = Instant::now();
        let mut now = start;
        let mut read = |outcome: &ReadOutcome| {
            now = pace.next_read_at().map_or(now, |earliest| earliest.max(now));
            let sent = now;
            pace.on_read_sent(sent);
            now += latency;
            pace.on_read_done(now, *outcome);
            sent - start
        };
        outcomes.iter().map(&mut read).collect()
    }

    // R7
    #[test]
    fn a_burst_of_one_allowance_is_sent_at_once_and_the_next_a_second_after_the_responses() {
        let table = [
            (0, [0, 0, 0, 0, 0, 1_000, 1_000, 1_000, 1_000, 1_000, 2_000]),
            (50, [0, 50, 100, 150, 200, 1_050, 1_100, 1_150, 1_200, 1_250, 2_100]),
            (300, [0, 300, 600, 900, 1_200, 1_500, 1_800, 2_100, 2_400, 2_700, 3_000]),
        ];
        for (latency, expected) in table {
            let sent = sent(&mut ReadPacer::new(5, POLL), millis(latency), &[behind(1); 11]);
            let sent = sent.iter().map(Duration::as_millis).collect::<Vec<_>>();
            assert_eq!(sent, expected, "{latency} ms a read");
        }
    }

    // R7, R9, R10
    #[test]
    fn the_outcome_decides_the_pause() {
        let table = [
            ("a page that is paid for when it arrives", behind(20_000), millis(0)),
            ("2 MiB, counted from 10 ms after the request", behind(2 << 20), millis(990)),
            ("the largest page", behind(10 << 20), millis(4_990)),
            ("records without a byte", behind(0), millis(0)),
            ("a small page up to the tip", at_tip(0), millis(350)),
            ("a large page up to the tip", at_tip(1 << 20), millis(490)),
            ("no records", ReadOutcome::Empty, POLL),
            ("no records yet", ReadOutcome::EmptyBehind(SECOND), millis(0)),
            ("throttled", ReadOutcome::Throttled, POLL),
            ("failed", ReadOutcome::Failed(millis(8_000)), millis(8_000)),
            ("an expired iterator", ReadOutcome::Discarded, millis(0)),
        ];
        for (name, outcome, pause) in table {
            let sent = sent(&mut ReadPacer::new(5, POLL), millis(20), &[outcome, ReadOutcome::Empty]);
            assert_eq!(sent[1], millis(20) + pause, "{name}");
        }
    }

    // R7
    #[test]
    fn an_empty_response_whose_lag_stands_still_is_followed_by_a_poll_interval() {
        // The lags in seconds, and after which of them the reader pauses.
        let table = [
            ("constant", [1, 1, 1, 1, 1], "-pppp"),
            ("constant and large", [600, 600, 600, 600, 600], "-pppp"),
            ("around the tip", [0, 1, 0, 2, 1], "ppppp"),
            ("jitter", [2, 1, 2, 1, 3], "--ppp"),
            ("falling", [5, 4, 3, 2, 1], "-----"),
            ("fallen behind", [1, 1, 20, 19, 18], "-p---"),
            ("rising slowly", [5, 6, 7, 8, 7], "-pp--"),
            ("the end of the retention", [86_400; 5], "-----"),
        ];
        for (name, lags, expected) in table {
            let (mut pace, now) = (ReadPacer::new(100, POLL), Instant::now());
            let pauses = lags.map(|lag| {
                pace.on_read_done(
                    now,
                    if lag == 0 { ReadOutcome::Empty } else { ReadOutcome::EmptyBehind(lag * SECOND) },
                );
                if pace.next_read_at() == Some(now + POLL) { 'p' } else { '-' }
            });
            assert_eq!(String::from_iter(pauses), expected, "{name}");
        }
    }

    // R7
    #[test]
    fn a_shard_at_its_tip_is_read_evenly() {
        let table = [
            ("twice in an interval", 5, 1_000, [0, 510, 1_020, 1_530, 2_040, 2_550]),
            ("no more often than allowed", 5, 200, [0, 210, 420, 630, 840, 1_050]),
            ("as often as allowed", 2, 1, [0, 510, 1_020, 1_530, 2_040, 2_550]),
            ("many reads are allowed", 1_000, 10, [0, 15, 30, 45, 60, 75]),
        ];
        for (name, reads, poll, expected) in table {
            let sent = sent(&mut ReadPacer::new(reads, millis(poll)), millis(10), &[at_tip(1); 6]);
            assert_eq!(sent.iter().map(Duration::as_millis).collect::<Vec<_>>(), expected, "{name}");
        }
    }

    // R7
    #[test]
    fn the_pause_at_the_tip_costs_no_reads() {
        let reads = |outcome: fn(u32) -> ReadOutcome| {
            let mut pace = ReadPacer::new(5, millis(1_000));
            let outcomes = (0..200).map(outcome).collect::<Vec<_>>();
            sent(&mut pace, millis(10), &outcomes).pop().unwrap()
        };
        // Without the pause, every other read finds nothing. With the pause, each read finds something, or every other
        // one.
        let at_once = reads(|n| if n % 2 == 0 { behind(1) } else { ReadOutcome::Empty });
        assert!(reads(|_| at_tip(1)) + millis(510) >= at_once);
        assert!(reads(|n| if n % 2 == 0 { at_tip(1) } else { ReadOutcome::Empty }) > at_once);
    }

    // R7
    #[test]
    fn the_byte_rate_grows_with_reads_above_the_limit_and_never_shrinks_below_it() {
        let table = [(1, 1_000), (5, 1_000), (10, 500), (5_000, 1)];
        for (reads, pause) in table {
            let paused = ReadPacer::new(reads, POLL).delay_after(behind(2 << 20), Duration::ZERO, Instant::now());
            assert_eq!(paused.as_millis(), pause, "{reads} reads a second");
        }
    }

    // R7
    #[test]
    fn nothing_holds_the_first_read_back() {
        assert_eq!(ReadPacer::new(5, POLL).next_read_at(), None);
    }

    // R7
    #[test]
    fn reads_without_records_count() {
        for outcome in [ReadOutcome::Discarded, ReadOutcome::EmptyBehind(RETENTION_LAG_THRESHOLD), behind(0)] {
            let sent = sent(&mut ReadPacer::new(2, POLL), millis(0), &[outcome; 4]);
            assert_eq!(sent, [millis(0), millis(0), millis(1_000), millis(1_000)], "{outcome:?}");
        }
    }

    // R7
    #[test]
    fn a_longer_pause_and_the_allowance_do_not_add_up() {
        let sent =
            sent(&mut ReadPacer::new(1, POLL), millis(0), &[ReadOutcome::Empty, behind(3 << 20), ReadOutcome::Empty]);
        assert_eq!(sent, [millis(0), millis(1_000), millis(2_500)]);
    }

    // R7
    #[test]
    fn extreme_settings_do_no_harm() {
        let none = sent(&mut ReadPacer::new(0, Duration::MAX), millis(0), &[behind(usize::MAX), ReadOutcome::Empty]);
        assert!(none[1] > millis(1_000));
        assert_eq!(sent(&mut ReadPacer::new(5, Duration::MAX), millis(0), &[ReadOutcome::Empty; 2])[1], MAX_READ_DELAY);
    }

    // R7
    #[test]
    fn only_the_reads_of_the_last_second_are_remembered() {
        let mut pace = ReadPacer::new(u32::MAX, millis(0));
        sent(&mut pace, millis(1), &vec![ReadOutcome::Empty; 10_000]);
        assert_eq!(pace.response_times.len(), 1_000);
    }

    fn outcome() -> impl Strategy<Value = ReadOutcome> {
        prop_oneof![
            (0..4_000_000_usize).prop_map(behind),
            (0..4_000_000_usize).prop_map(at_tip),
            Just(behind(0)),
            Just(at_tip(0)),
            Just(ReadOutcome::Empty),
            (1..9_000_u64).prop_map(|lag| ReadOutcome::EmptyBehind(millis(lag))),
            Just(ReadOutcome::Discarded),
        ]
    }

    proptest! {
        // R7, E1
        #[test]
        fn the_service_never_sees_more_reads_per_second_than_allowed(
            reads_per_second in 1..8_u32,
            reads in vec((outcome(), 0..1_500_u64, 0..1_500_u64, 0..50_u64), 1..60),
        ) {
            let mut pace = ReadPacer::new(reads_per_second, millis(3));
            let mut now = Instant::now();
            let mut seen = Vec::new();
            for (outcome, way_there, way_back, idle) in reads {
                now = pace.next_read_at().map_or(now, |earliest| earliest.max(now)) + millis(idle);
                seen.push(now + millis(way_there));
                now += millis(way_there + way_back);
                pace.on_read_done(now, outcome);
            }
            for few in seen.windows(reads_per_second as usize + 1) {
                prop_assert!(few[few.len() - 1] - few[0] >= SECOND);
            }
        }
    }
}
