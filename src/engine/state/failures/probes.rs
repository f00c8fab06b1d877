//! Selects the records to deliver while the circuit breaker is open (B2). The logic is pure: callers pass the time in.
//!
//! **Probes are scheduled by time, and do not wait for the previous probe's outcome.** A probe may never get an
//! outcome: it can wait behind its key, or in a chunk that fills by count. So the probe size grows until an outcome
//! arrives.
//!
//! **Probes alternate between failed records and new records.** In the same batch, the failed records would make the
//! new records fail too. Even a declared outage occasionally tries a new record, because the sink may be unavailable
//! for just one record.

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use tokio::time::{Duration, Instant};

use crate::config::timing::{INITIAL_OUTAGE_BACKOFF, MAX_OUTAGE_BACKOFF};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeliveryFilter {
    pub(crate) allows_new: bool,
    pub(crate) allows_redeliveries: bool,
    /// When the next probe is due. `None` if the breaker is closed.
    pub(crate) next_probe_at: Option<Instant>,
}

impl DeliveryFilter {
    pub(crate) const ALL: Self = Self { allows_new: true, allows_redeliveries: true, next_probe_at: None };

    pub(crate) fn none_until(time: Instant) -> Self {
        Self { allows_new: false, allows_redeliveries: false, next_probe_at: Some(time) }
    }

    /// Returns this filter without redeliveries, which has to be checked again by `time`.
    pub(crate) fn only_new_until(self, time: Instant) -> Self {
        let next_probe_at = Some(self.next_probe_at.map_or(time, |at| at.min(time)));
        Self { allows_redeliveries: false, next_probe_at, ..self }
    }
}

/// The schedule and size of the probes during one outage.
#[derive(Debug)]
pub(super) struct OutageProbes {
    backoff: ExponentialBackoff,
    next_at: Instant,
    /// The number of records in the current probe. `remaining` of them have not been delivered yet.
    size: usize,
    remaining: usize,
    has_failed: bool,
    turn: u64,
    /// The time of the last failure, if the program said then that its sink was down.
    declared_at: Option<Instant>,
}

impl OutageProbes {
    pub(super) fn new(seed: u64, now: Instant) -> Self {
        // Jitter can double a delay, so the base delay is capped at half of the maximum.
        let backoff =
            ExponentialBuilder::new().with_min_delay(INITIAL_OUTAGE_BACKOFF).with_max_delay(MAX_OUTAGE_BACKOFF / 2);
        let mut backoff = backoff.without_max_times().with_jitter().with_jitter_seed(seed).build();
        let next_at = now + backoff.next().unwrap_or(MAX_OUTAGE_BACKOFF);
        Self { backoff, next_at, size: 1, remaining: 0, has_failed: true, turn: 0, declared_at: None }
    }

    /// Records a failure while the circuit breaker is open, and returns the time until the next probe. `is_declared` is
    /// whether the program says that its sink is down.
    pub(super) fn on_failure(&mut self, is_declared: bool, now: Instant) -> Duration {
        self.has_failed = true;
        self.declared_at = is_declared.then_some(now);
        self.next_at - now
    }

    /// Returns which records the stream may deliver now, while the circuit breaker is open, and starts the next probe
    /// if it is due.
    ///
    /// In an outage that the program has declared, every fourth probe uses new records, and the others use
    /// redeliveries. In an outage that was inferred from failures, the two kinds alternate, and a probe grows to
    /// `max_size` records.
    pub(super) fn delivery_filter(&mut self, max_size: usize, now: Instant) -> DeliveryFilter {
        let is_declared = self.declared_at.is_some();
        if now >= self.next_at {
            self.start_next(if is_declared { 1 } else { max_size }, now);
        }
        let takes_new = if is_declared { self.turn.is_multiple_of(4) } else { !self.turn.is_multiple_of(2) };
        // No failure within the maximum backoff means that no failed record is left to probe with.
        let has_no_redeliveries = self.declared_at.is_some_and(|at| now - at > MAX_OUTAGE_BACKOFF);
        DeliveryFilter {
            allows_new: self.remaining > 0 && (takes_new || has_no_redeliveries),
            allows_redeliveries: self.remaining > 0 && !takes_new,
            next_probe_at: Some(self.next_at),
        }
    }

    pub(super) fn on_delivered(&mut self) {
        self.remaining = self.remaining.saturating_sub(1);
    }

    /// Starts the next probe, and schedules the probe after it.
    ///
    /// The size doubles if the previous probe was delivered in full. It is capped at `max_size` if there was a failure
    /// since the previous probe started.
    fn start_next(&mut self, max_size: usize, now: Instant) {
        let grown = if self.remaining == 0 { self.size.saturating_mul(2) } else { self.size };
        self.size = if self.has_failed { grown.min(max_size) } else { grown };
        self.remaining = self.size;
        self.has_failed = false;
        self.turn += 1;
        self.next_at = now + self.backoff.next().unwrap_or(MAX_OUTAGE_BACKOFF);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::timing::MAX_PROBE_RECORDS;

    /// The sizes of the first probes, and the pauses before them. If each fails, `verdict` says whether as declared.
    fn probes(seed: u64, verdict: Option<bool>) -> (Vec<usize>, Vec<Duration>) {
        let mut now = Instant::now();
        let mut probes = OutageProbes::new(seed, now);
        probes.on_failure(true, now);
        let probe = |_| {
            let pause = probes.delivery_filter(MAX_PROBE_RECORDS, now).next_probe_at.unwrap() - now;
            now += pause;
            let mut size = 0;
            while probes.delivery_filter(MAX_PROBE_RECORDS, now).allows_new
                || probes.delivery_filter(MAX_PROBE_RECORDS, now).allows_redeliveries
            {
                probes.on_delivered();
                size += 1;
            }
            if let Some(is_declared) = verdict {
                probes.on_failure(is_declared, now);
            }
            (size, pause)
        };
        (0..9).map(probe).unzip()
    }

    // B2, B3
    #[test]
    fn probes_back_off_with_jitter_and_grow_unless_the_sink_is_declared_unavailable() {
        assert_eq!(probes(1, Some(true)).0, [1; 9]);
        assert_eq!(probes(1, Some(false)).0, [1, 2, 4, 8, 16, 32, 64, 64, 64]);
        assert_eq!(probes(1, None).0, [1, 2, 4, 8, 16, 32, 64, 128, 256]);
        let pauses = probes(1, None).1;
        assert!(
            pauses[0] <= 2 * INITIAL_OUTAGE_BACKOFF
                && (MAX_OUTAGE_BACKOFF / 2..=MAX_OUTAGE_BACKOFF).contains(&pauses[8]),
            "{pauses:?}"
        );
        assert_ne!(pauses, probes(2, None).1);
    }
}
