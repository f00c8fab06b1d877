//! The congestion control that all batches of a step share (B13). The logic is pure: callers pass the time in.
//!
//! The controller has two limits for refused batches. The *window* is the maximum number of items in a call. The
//! *spacing* is the minimum time from a refusal to the next retry of any batch. Both limits are initially off.
//! Individual refusals do not change them, because a sink at its limit always refuses some calls. Only a *timeout*
//! does, which means that no call was accepted for much longer than usual. The controller then halves the window and
//! lengthens the spacing with each refused retry, until a call is accepted. After that it *probes*: it relaxes one
//! limit, and keeps the change if a call is accepted within the usual wait. After each failed probe, the next probe of
//! that limit waits four times as long.
//!
//! The window helps if the sink limits the number of items or the size of a call. The spacing helps if refused calls
//! count against the limit, so that the retries of different shards make each other fail. Probing removes a limit that
//! does not help.
//!
//! **A batch that was never refused ignores both limits,** so the step returns to full speed as soon as the sink does.
//!
//! **If the retry after a spacing is refused, all waiting batches retry immediately.** If refusals count against the
//! limit, this costs nothing, because the limit has just been used up. It also keeps batches from queuing behind a
//! shard that is always refused. That shard's refusals still count towards timeouts, so they can make a probe fail.

use tokio::time::{Duration, Instant};

use super::progress_timer::ProgressTimer;
use crate::config::timing::{
    INITIAL_BATCH_BACKOFF, INITIAL_RETRY_SPACING, MAX_OVERLOAD_BACKOFF, MAX_PROGRESS_TIMEOUT, MAX_RETRY_AFTER,
};

/// The maximum factor by which a probe enlarges the window. The factor is lower if a window near the current size has
/// failed before.
pub(super) const MAX_GROWTH: usize = 4;

/// The number of accepted calls between the first failed probe and the next probe.
const INITIAL_PROBE_INTERVAL: u32 = 4;
/// The maximum number of accepted calls between two probes.
const MAX_PROBE_INTERVAL: u32 = 64;

/// The size and start time of a call to which the sink has responded.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentCall {
    pub(super) items: usize,
    pub(super) started_at: Instant,
}

/// The limits on the retries of refused batches: the maximum number of items in a call, and the minimum time from a
/// refusal to the next retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RetryLimits {
    window: usize,
    spacing: Duration,
}

impl RetryLimits {
    const NONE: Self = Self { window: usize::MAX, spacing: Duration::ZERO };
}

/// Whether the controller is keeping, tightening or probing its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CongestionPhase {
    /// Keeping the current limits, which may be off.
    Steady,
    /// Tightening the limits, from a timeout until a call is accepted. `before` holds the limits from before the
    /// timeout.
    BackingOff { before: RetryLimits },
    /// Trying a larger window than the `confirmed` window.
    ProbingWindow {
        confirmed: usize,
        /// Set if the probe tries the window from before a timeout. Holds how long no call was accepted. The call that
        /// ended the backoff may have succeeded because of that wait and not because it was smaller, so the old window
        /// is given the same time.
        wait_to_match: Option<Duration>,
    },
    /// Trying a shorter spacing than the `confirmed` spacing.
    ProbingSpacing { confirmed: Duration },
}

/// Counts down the accepted calls until a limit is probed again.
#[derive(Clone, Copy, Debug, Default)]
struct ProbeSchedule {
    interval: u32,
    calls_left: u32,
}

impl ProbeSchedule {
    fn is_due(self) -> bool {
        self.calls_left == 0
    }

    fn count_call(&mut self) {
        self.calls_left = self.calls_left.saturating_sub(1);
    }

    /// Quadruples the interval after a failed probe, within its bounds, and restarts the countdown.
    fn back_off(&mut self) {
        self.interval = (4 * self.interval).clamp(INITIAL_PROBE_INTERVAL, MAX_PROBE_INTERVAL);
        self.calls_left = self.interval;
    }
}

/// The most recent refusal of a whole call.
#[derive(Clone, Copy, Debug)]
struct LastRefusal {
    at: Instant,
    /// The size of the largest call that was refused during this overload, capped at the window.
    items: usize,
    /// The shortest `Retry-After` since the last accepted call. A longer value applies only to the batch that received
    /// it.
    retry_after: Duration,
}

/// Limits the size and the spacing of a step's retries while its sink is overloaded.
#[derive(Debug)]
pub(super) struct CongestionControl {
    limits: RetryLimits,
    phase: CongestionPhase,
    timer: ProgressTimer,
    window_probes: ProbeSchedule,
    spacing_probes: ProbeSchedule,
    /// The smallest call size that has led to a timeout. Reset to `usize::MAX` once a probe of that size is accepted.
    failed_window: usize,
    /// The spacing that was in effect when the last backoff ended with an accepted call.
    backoff_spacing: Duration,
    last_refusal: Option<LastRefusal>,
    /// When the current spacing ends, and the next refused batch may retry.
    retry_at: Option<Instant>,
    /// When a retry that had kept the spacing was last refused. The batches whose own backoff had ended by then may
    /// retry immediately.
    released_at: Option<Instant>,
}

impl CongestionControl {
    /// Creates the congestion control for a step's retries at an overloaded sink. Initially, neither the size of a
    /// retry nor the time between retries is limited.
    pub(super) fn new() -> Self {
        Self {
            limits: RetryLimits::NONE,
            phase: CongestionPhase::Steady,
            timer: ProgressTimer::default(),
            window_probes: ProbeSchedule::default(),
            spacing_probes: ProbeSchedule::default(),
            failed_window: usize::MAX,
            backoff_spacing: Duration::ZERO,
            last_refusal: None,
            retry_at: None,
            released_at: None,
        }
    }

    /// Returns the maximum number of items in a call for a batch that has been refused.
    pub(super) fn window(&self) -> usize {
        self.limits.window
    }

    /// Returns whether a spacing between retries is in effect.
    pub(super) fn spaces_retries(&self) -> bool {
        !self.limits.spacing.is_zero()
    }

    /// Returns when a batch that an overloaded sink has refused may retry, given that its own backoff ends at
    /// `backoff_end`. The spacing, which is the minimum time from a refusal to the next retry of any batch, can
    /// postpone the retry beyond that time.
    pub(super) fn retry_time(&self, backoff_end: Instant) -> Instant {
        if self.released_at.is_some_and(|at| backoff_end <= at) {
            return backoff_end;
        }
        self.retry_at.map_or(backoff_end, |at| at.max(backoff_end))
    }

    /// Records that a refused batch is retrying after its backoff, so that the next refused batch has to wait for the
    /// spacing, the minimum time between the step's retries.
    pub(super) fn on_retry(&mut self, now: Instant) {
        let running_spacing = self.retry_at;
        self.delay_retries(Duration::ZERO, now);
        self.retry_at = self.retry_at.max(running_spacing);
    }

    /// Lifts both limits on retries: the call size (window) and the time between retries (spacing). Called when the
    /// sink has accepted items in the same call as a refusal, or directly after a refusal. Such a sink does not count
    /// refused calls against its limit, so each batch can find its size without waiting.
    pub(super) fn lift_limits(&mut self) {
        self.limits = RetryLimits::NONE;
        self.phase = CongestionPhase::Steady;
    }

    /// Records that the sink has accepted items of a call. This ends a backoff, evaluates a running probe, and starts
    /// the next probe if it is due. A backoff here is the phase that tightens the limits on retries: the window (items
    /// per call) and the spacing (time between retries). A probe relaxes one of these limits to test whether it is
    /// still needed.
    pub(super) fn on_accepted(&mut self, call: SentCall, now: Instant) {
        self.retry_at = None;
        let outstanding_refusal = self.outstanding_refusal();
        // The sink has accepted an equally large call directly after a refusal, so the spacing is useless.
        if self.follows_refusal(call) && outstanding_refusal.is_some_and(|refusal| call.items >= refusal.items) {
            self.limits.spacing = Duration::ZERO;
            if let CongestionPhase::ProbingSpacing { .. } = self.phase {
                self.phase = CongestionPhase::Steady;
            }
        }
        // A call that is smaller than the refused calls needs a shorter wait, so it does not confirm the probed
        // spacing.
        if let (CongestionPhase::ProbingSpacing { .. }, Some(refusal)) = (self.phase, outstanding_refusal)
            && call.items < refusal.items
        {
            return;
        }
        self.timer.on_accepted(call.started_at, now);
        self.window_probes.count_call();
        self.spacing_probes.count_call();
        if call.items > self.limits.window {
            // The accepted call exceeds the window, because it ignored the new limits or was already running. That
            // shows that the backoff was unnecessary.
            if let CongestionPhase::BackingOff { before } = self.phase {
                self.limits = before;
            }
            self.limits.window = self.limits.window.max(call.items);
            self.phase = CongestionPhase::Steady;
        }
        self.phase = match self.phase {
            CongestionPhase::Steady => self.next_probe(),
            CongestionPhase::BackingOff { before } => self.probe_old_window(before.window),
            CongestionPhase::ProbingWindow { confirmed, wait_to_match } if call.items > confirmed => {
                self.confirm_window(call.items, wait_to_match)
            }
            // The batches may never be large enough to confirm this window, so abandon the probe and probe the spacing
            // instead.
            CongestionPhase::ProbingWindow { confirmed, wait_to_match: None } if self.is_spacing_probe_due() => {
                self.limits.window = confirmed;
                self.next_probe()
            }
            unconfirmed @ CongestionPhase::ProbingWindow { .. } => {
                // The batches may never be large enough to end this probe. Reduce the spacing meanwhile, so that it
                // does not outlast the overload.
                if outstanding_refusal.is_none() {
                    self.limits.spacing = reduced_spacing(self.limits.spacing);
                }
                unconfirmed
            }
            CongestionPhase::ProbingSpacing { confirmed } => {
                // If the batch's own backoff made it wait as long as the confirmed spacing, the shorter spacing is
                // unproven, and the probe counts as failed.
                if outstanding_refusal.is_some_and(|refusal| call.started_at >= refusal.at + confirmed) {
                    self.fail_spacing_probe(confirmed);
                } else {
                    self.spacing_probes = ProbeSchedule::default();
                }
                self.next_probe()
            }
        };
    }

    /// Records that an overloaded sink has refused a whole call. Returns `true` if the refusal caused a timeout, which
    /// means that no call was accepted for much longer than usual. A timeout changes the limits on retries. A single
    /// refusal does not start a backoff, because a sink at its limit always refuses some calls.
    pub(super) fn on_refused(&mut self, call: SentCall, retry_after: Duration, now: Instant) -> bool {
        if self.last_refusal.is_some_and(|last| now > last.at + last.retry_after + MAX_PROGRESS_TIMEOUT) {
            self.reset_timing();
        }
        let earlier = self.outstanding_refusal();
        let retry_after = retry_after.min(earlier.map_or(MAX_RETRY_AFTER, |last| last.retry_after));
        let has_kept_spacing = earlier.is_some_and(|last| call.started_at >= last.at + self.spacing(last.retry_after));
        if has_kept_spacing {
            self.released_at = Some(now);
            // A probe may have succeeded by luck, and limits at which only some retries succeed never cause a timeout.
            // So move the spacing gradually back towards the value that ended the last backoff.
            if self.phase == CongestionPhase::Steady && self.limits.spacing < self.backoff_spacing {
                self.limits.spacing = (self.limits.spacing * 9 / 8).min(self.backoff_spacing);
            }
        }
        let timeout = match self.phase {
            CongestionPhase::Steady => self.timer.timeout(retry_after),
            CongestionPhase::BackingOff { .. } => Duration::ZERO,
            CongestionPhase::ProbingWindow { wait_to_match: Some(wait), .. } => {
                wait.min(MAX_PROGRESS_TIMEOUT).max(self.timer.usual_wait())
            }
            CongestionPhase::ProbingWindow { .. } | CongestionPhase::ProbingSpacing { .. } => self.timer.usual_wait(),
        };
        self.timer.on_refused(now);
        let counts_for_timeout = has_kept_spacing || !self.spaces_retries();
        let has_timed_out = counts_for_timeout && self.timer.check_expired(call.started_at, timeout, now);
        if has_timed_out {
            self.on_timeout(call.items, retry_after, now);
        }
        let items = call.items.max(self.last_refusal.map_or(0, |last| last.items)).min(self.limits.window);
        self.last_refusal = Some(LastRefusal { at: now, items, retry_after });
        self.delay_retries(retry_after, now);
        has_timed_out
    }

    /// Records that a fallback call was refused, which only restarts the spacing, the minimum time until the next
    /// retry. A fallback is a smaller call that is sent directly after a refusal, without waiting, so its refusal
    /// reveals nothing about the limits.
    pub(super) fn on_fallback_refused(&mut self, now: Instant) {
        if let Some(refusal) = &mut self.last_refusal {
            refusal.at = now;
        }
        self.delay_retries(Duration::ZERO, now);
    }

    /// Returns the last refusal, unless a call has been accepted since.
    fn outstanding_refusal(&self) -> Option<LastRefusal> {
        self.last_refusal.filter(|_| self.timer.is_waiting())
    }

    /// Returns whether `call` started directly after the refusal of a retry that had kept the spacing, that is, within
    /// a quarter of the spacing.
    fn follows_refusal(&self, call: SentCall) -> bool {
        self.released_at.is_some_and(|at| (at..at + self.limits.spacing / 4).contains(&call.started_at))
    }

    /// Returns the spacing to apply after a refusal with this `retry_after`. It is capped, so that a spacing that one
    /// shard's long `Retry-After` has raised does not apply after another shard's refusal.
    fn spacing(&self, retry_after: Duration) -> Duration {
        self.limits.spacing.min(retry_after.max(MAX_OVERLOAD_BACKOFF))
    }

    /// Starts a new spacing at `now`, if a spacing is in effect.
    fn delay_retries(&mut self, retry_after: Duration, now: Instant) {
        self.retry_at = self.spaces_retries().then(|| now + self.spacing(retry_after));
    }

    /// Resets the spacing between retries and the timer when a refusal arrives long after the previous overload has
    /// ended. The window, which limits the items per call, is not lifted, because a size limit does not end with the
    /// overload. An unfinished backoff or an ordinary window probe is reverted.
    fn reset_timing(&mut self) {
        match self.phase {
            CongestionPhase::BackingOff { before } => self.limits.window = before.window,
            CongestionPhase::ProbingWindow { confirmed, wait_to_match: None } => self.limits.window = confirmed,
            CongestionPhase::ProbingWindow { .. }
            | CongestionPhase::ProbingSpacing { .. }
            | CongestionPhase::Steady => {}
        }
        self.limits.spacing = Duration::ZERO;
        self.phase = CongestionPhase::Steady;
        self.timer = ProgressTimer::default();
        self.last_refusal = None;
    }

    /// Reacts to a timeout, in which no call was accepted for too long. Depending on the phase, this starts a backoff,
    /// tightens the limits further, abandons a backoff that did not help, or reverts a failed probe. The limits are the
    /// window (items per call) and the spacing (time between retries). A backoff tightens both, and a probe relaxes one
    /// of them as a test.
    fn on_timeout(&mut self, refused_items: usize, retry_after: Duration, now: Instant) {
        match self.phase {
            CongestionPhase::Steady => {
                self.phase = CongestionPhase::BackingOff { before: self.limits };
                self.failed_window = refused_items.min(self.limits.window);
                self.window_probes = ProbeSchedule::default();
                self.tighten_limits(refused_items, retry_after);
            }
            // Not even a single item is accepted, so tighter limits do not help, and the sink may be down. Restore the
            // old limits.
            CongestionPhase::BackingOff { before } if self.limits.window == 1 => {
                self.limits = before;
                self.phase = CongestionPhase::Steady;
                self.timer.raise_timeout_for(self.timer.current_wait(now));
            }
            CongestionPhase::BackingOff { .. } => self.tighten_limits(refused_items, retry_after),
            CongestionPhase::ProbingWindow { confirmed, .. } => {
                let failed = refused_items.clamp(confirmed, confirmed.saturating_mul(2));
                self.failed_window = self.failed_window.min(failed);
                self.limits.window = confirmed;
                self.window_probes.back_off();
                self.phase = CongestionPhase::Steady;
                self.timer.restart_wait(now);
            }
            CongestionPhase::ProbingSpacing { confirmed } => {
                self.fail_spacing_probe(confirmed);
                self.phase = CongestionPhase::Steady;
                self.timer.restart_wait(now);
            }
        }
    }

    /// Tightens the limits on retries because an overloaded sink keeps refusing all calls. Halves the window (items per
    /// call), and lengthens the spacing (time between retries) by 30% within its bounds, but to at least `retry_after`.
    fn tighten_limits(&mut self, refused_items: usize, retry_after: Duration) {
        self.limits.window = refused_items.min(self.limits.window).div_ceil(2);
        let longer = self.limits.spacing * 13 / 10;
        self.limits.spacing = longer.clamp(INITIAL_RETRY_SPACING, MAX_OVERLOAD_BACKOFF).max(retry_after);
    }

    /// Ends a backoff, after the sink has accepted a call, by probing the window (items per call) from before the
    /// backoff. Returns the new phase, which remembers the reduced window in case the probe fails. The old window is
    /// tried first because small calls would waste a limit on the number of calls.
    fn probe_old_window(&mut self, old_window: usize) -> CongestionPhase {
        let confirmed = self.limits.window;
        self.limits.window = old_window;
        self.backoff_spacing = self.limits.spacing;
        self.spacing_probes = ProbeSchedule::default();
        CongestionPhase::ProbingWindow { confirmed, wait_to_match: Some(self.timer.last_wait()) }
    }

    /// Updates the window (items per call) after the sink has accepted a call of `items` items during a window probe,
    /// which tests whether larger calls get through. Returns the next phase. `wait_to_match` is set if the probe tries
    /// the window from before a timeout.
    fn confirm_window(&mut self, items: usize, wait_to_match: Option<Duration>) -> CongestionPhase {
        if items >= self.failed_window {
            // The size was not the cause of the last timeout, or the sink has raised its limit.
            self.failed_window = usize::MAX;
            self.window_probes = ProbeSchedule::default();
            if let Some(wait) = wait_to_match {
                self.timer.on_spurious_timeout(wait);
            }
        } else if wait_to_match.is_some() {
            // The call was only the remainder of a batch, and was too small to confirm the old window.
            return CongestionPhase::ProbingWindow { confirmed: items, wait_to_match };
        } else {
            self.limits.window = items;
        }
        self.next_probe()
    }

    /// Restores the `confirmed` spacing after a failed probe, and postpones the next spacing probe.
    fn fail_spacing_probe(&mut self, confirmed: Duration) {
        self.limits.spacing = confirmed;
        self.spacing_probes.back_off();
    }

    fn is_spacing_probe_due(&self) -> bool {
        self.spaces_retries() && self.spacing_probes.is_due()
    }

    /// Starts the next probe, if any is due, and returns the new phase. A probe relaxes one limit on retries to test
    /// whether the overloaded sink still needs it, and the phase remembers the `confirmed` value to restore if the
    /// probe fails. The spacing (time between retries) takes precedence over the window (items per call).
    fn next_probe(&mut self) -> CongestionPhase {
        let RetryLimits { window, spacing } = self.limits;
        if self.is_spacing_probe_due() {
            self.limits.spacing = reduced_spacing(spacing);
            CongestionPhase::ProbingSpacing { confirmed: spacing }
        } else if window < usize::MAX && self.window_probes.is_due() {
            self.limits.window = probed_window(window, self.failed_window);
            CongestionPhase::ProbingWindow { confirmed: window, wait_to_match: None }
        } else {
            CongestionPhase::Steady
        }
    }
}

/// Returns three quarters of `spacing`, or zero if that is shorter than a batch's own initial backoff.
fn reduced_spacing(spacing: Duration) -> Duration {
    let shorter = spacing * 3 / 4;
    if shorter < INITIAL_BATCH_BACKOFF { Duration::ZERO } else { shorter }
}

/// Returns the window (items per call) to probe next at an overloaded sink: the geometric mean of the `confirmed` and
/// the `failed` window, clamped to between 1.25 and `MAX_GROWTH` times the confirmed window.
fn probed_window(confirmed: usize, failed: usize) -> usize {
    let mean = confirmed.saturating_mul(failed).isqrt();
    mean.clamp(confirmed.saturating_add(confirmed.div_ceil(4)), confirmed.saturating_mul(MAX_GROWTH))
}

#[cfg(test)]
mod tests;
