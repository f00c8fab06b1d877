//! Decides when the next read of a shard may be sent (R7, R9, R10). The logic is pure: callers pass the time in.
//!
//! A shard allows five reads per second. The service counts a read on arrival. The client cannot observe that moment,
//! but it always precedes the response. So with a limit of n reads per second, a read is sent no earlier than one
//! second after the *response* to the nth-last read. This respects the limit at any latency, and still allows a burst
//! of n reads.
//!
//! **Bytes are paced together with reads.** At up to five reads per second, a page of n bytes is followed by a delay of
//! n / 2 MiB seconds. The delay starts when the service receives the request, so the page's transfer time wastes no
//! quota. A user who allows more reads than Kinesis does must be reading from another server, so the byte rate grows in
//! proportion. On Kinesis, the [`QuotaShare`] lengthens some delays to leave quota for other consumers.
//!
//! **A burst of five reads is allowed; six reads within a second are not.** The window starts at the response to the
//! fifth-last read, which is as strict as the server's own count at any latency. For a lagging shard, evenly spaced
//! reads would be slower and no safer.
//!
//! **An empty response from a lagging shard counts as progress.** The service scans only part of the shard for each
//! read, so crossing a long stretch without records takes many reads. These reads are sent at the maximum allowed rate.
//! However, an idle shard may report a small lag forever, so if the lag has not changed, the reader waits a full poll
//! interval.
//!
//! **A shard at its tip is polled at a fixed interval.** After a page that reached the tip, the reader waits half a
//! poll interval, or a fifth of a second if that is longer. An immediate read would either find nothing and then wait a
//! full interval, or find a record or two five times within milliseconds and then be blocked for the rest of the
//! second. Half an interval is the shortest delay that never costs more reads: two per interval if records arrive
//! steadily, and one if none arrive. It halves the latency at 20 records per second. At 500 records per second it also
//! halves the latency, with less than half of the reads (`benches/latency.rs`).

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use crate::engine::reading::quota_share::{PageCost, QuotaShare};

const SECOND: Duration = Duration::from_secs(1);

/// A shard's read quota, in calls and in bytes per second.
const READS_PER_SECOND: u64 = 5;
const BYTES_PER_SECOND: u64 = 2 << 20;

/// The assumed one-way latency of a request. If a request takes longer to arrive than the next request, the next
/// request may be throttled.
const ASSUMED_REQUEST_LATENCY: Duration = Duration::from_millis(10);

/// How much the reported lag of an idle shard may fluctuate.
const LAG_JITTER: Duration = Duration::from_secs(2);

/// A lag of at least this much may mean that the reader is at the retention horizon, where the lag stays constant even
/// though reads advance.
const RETENTION_LAG_THRESHOLD: Duration = Duration::from_mins(59);

/// The cap on any delay: longer than any process runs, but short enough to add to any `Instant` without overflow.
const MAX_READ_DELAY: Duration = Duration::from_hours(30 * 365 * 24);

/// The outcome of a read. Every outcome counts against the shard's reads per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadOutcome {
    /// A page with `bytes` of records. `lag` is the shard's remaining lag, or `None` if the read reached the tip.
    Page { bytes: usize, lag: Option<Duration> },
    /// No records, and the shard either does not lag or its lag was not reported.
    Empty,
    /// No records, although the shard lags by this much. There may be records further on.
    EmptyBehind(Duration),
    /// The shard's quota of reads or bytes was exceeded.
    Throttled,
    /// Any other error or a timeout, with the backoff before the next call.
    Failed(Duration),
    /// The iterator had expired or the read was abandoned, which needs no backoff.
    Discarded,
}

/// The rate limiter for one shard's reads. Only one read is in flight at a time.
#[derive(Debug)]
pub(crate) struct ReadPacer {
    reads_per_second: usize,
    poll_interval: Duration,
    /// When the responses of the last second arrived, oldest first. Holds at most `reads_per_second` entries.
    response_times: VecDeque<Instant>,
    /// When the read in flight was sent.
    sent_at: Option<Instant>,
    round_trip: Duration,
    /// The end of the delay after the last outcome.
    not_before: Option<Instant>,
    /// The lag of the last empty response that was at the tip or whose lag had changed.
    empty_lag: Option<Duration>,
    quota_share: QuotaShare,
}

impl ReadPacer {
    /// Creates a `ReadPacer`, which rate limits the GetRecords calls of one shard. A `reads_per_second` of 0 is treated
    /// as 1.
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

    /// Seeds the jitter, so that this reader's delays differ from the delays of other readers.
    pub(crate) fn with_seed(self, seed: u64) -> Self {
        Self { quota_share: QuotaShare::new(seed), ..self }
    }

    /// Returns the earliest time at which the next read may be sent, or `None` if there is no restriction. The time may
    /// be in the past.
    pub(crate) fn next_read_at(&self) -> Option<Instant> {
        let is_at_limit = self.response_times.len() == self.reads_per_second;
        let allowed = self.response_times.front().filter(|_| is_at_limit).map(|oldest| *oldest + SECOND);
        allowed.max(self.not_before)
    }

    /// Returns the duration of the last read that returned records.
    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Records that a read was sent at `at`.
    pub(crate) fn on_read_sent(&mut self, at: Instant) {
        self.sent_at = Some(at);
        self.quota_share.on_read_sent(at);
    }

    /// Records that a call finished at `at` with `outcome`, and schedules the next read accordingly.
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
            // `sent_at` is set only for reads. A call for an iterator uses no byte quota, so its throttle is ignored
            // here.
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

    /// Returns whether an empty response with this lag shows no movement: it is neither closer to the tip than the
    /// earlier empty responses, nor more than [`LAG_JITTER`] further away. The shard is then probably idle, so the
    /// reader waits a poll interval instead of reading again immediately.
    ///
    /// Returns `false` from [`RETENTION_LAG_THRESHOLD`] on, where a constant lag does not rule out progress.
    fn is_lag_unchanged(&self, lag: Duration) -> bool {
        let increase = self.empty_lag.and_then(|before| lag.checked_sub(before));
        lag < RETENTION_LAG_THRESHOLD && increase.is_some_and(|increase| increase <= LAG_JITTER)
    }

    /// Returns the delay between this outcome and the next read. `elapsed` is the time since the service received the
    /// request, which counts towards the delay for a page's bytes. An empty response from a lagging shard needs no
    /// delay, unless its lag is unchanged.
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

    /// Returns how long reading `bytes` takes at the shard's byte quota.
    fn delay_for_bytes(&self, bytes: usize) -> Duration {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        Duration::from_nanos(bytes.saturating_mul(1_000_000_000).div_ceil(self.bytes_per_second()))
    }

    /// Returns the minimum delay after a page that reached the tip: half a poll interval, or the even spacing of the
    /// allowed reads if that is longer.
    ///
    /// An immediate read would find almost nothing and then wait a full interval. Two delays of half an interval cost
    /// the same number of reads.
    fn delay_at_tip(&self) -> Duration {
        let even_spacing = SECOND / u32::try_from(self.reads_per_second).unwrap_or(u32::MAX);
        even_spacing.max(self.poll_interval / 2)
    }

    /// Returns the byte quota per second: 2 MiB as on Kinesis, scaled up in proportion if the user allows more than
    /// five reads per second.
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
