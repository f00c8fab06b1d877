//! The congestion control that all batches of a step share (B13): pure, with the time passed in.
//!
//! The controller has two limits for refused batches: a *window*, which is the most items of a call, and a *spacing*,
//! which is the least time from a refusal to the next retry of any batch. Both are off at first. Single refusals do not
//! change them, because a sink at its limit always refuses some calls. Only a *timeout* does: no call was accepted for
//! much longer than usual. The controller then halves the window and lengthens the spacing with each refused retry,
//! until a call is accepted. From there it *probes*: it relaxes one limit, and keeps the change if a call is accepted
//! within the usual wait. After each failed probe, the next probe of that limit waits four times as long.
//!
//! The window helps if the sink limits items or the size of a call. The spacing helps if refused calls count against
//! the limit, so that the shards spoil each other's retries. The probes remove a limit that does not help.
//!
//! **A batch that was never refused ignores both limits,** so the step is at full speed as soon as the sink is.
//!
//! **If the retry after a spacing is refused, all waiting batches follow it at once.** That costs nothing if refusals
//! count, because the limit has just been used up. And no batch queues behind a shard that is always refused.
//! The refusals of such a shard still count towards timeouts, so they can make a probe fail.

use tokio::time::{Duration, Instant};

use super::progress_timer::ProgressTimer;
use crate::config::timing::{
    INITIAL_BATCH_BACKOFF, INITIAL_RETRY_SPACING, MAX_OVERLOAD_BACKOFF, MAX_PROGRESS_TIMEOUT, MAX_RETRY_AFTER,
};

/// The factor by which a probe enlarges the window, unless a smaller window has failed before.
pub(super) const MAX_GROWTH: usize = 4;

/// The accepted calls between the first failed probe and the next probe, and the most calls between two probes.
const INITIAL_PROBE_INTERVAL: u32 = 4;
const MAX_PROBE_INTERVAL: u32 = 64;

/// A call that the sink has answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentCall {
    pub(super) items: usize,
    pub(super) started_at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RetryLimits {
    window: usize,
    spacing: Duration,
}

impl RetryLimits {
    const NONE: Self = Self { window: usize::MAX, spacing: Duration::ZERO };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CongestionPhase {
    Steady,
    /// From a timeout until a call is accepted.
    BackingOff {
        before: RetryLimits,
    },
    /// Tries a window above the `confirmed` window.
    ProbingWindow {
        confirmed: usize,
        /// Set if the probe tries the window from before a timeout: how long no call was accepted. The accepted call
        /// may have been due to the time and not to its size, so the old window gets the same time.
        wait_to_match: Option<Duration>,
    },
    /// Tries a spacing below the `confirmed` spacing.
    ProbingSpacing {
        confirmed: Duration,
    },
}

/// When a limit is probed next, in accepted calls.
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

    fn back_off(&mut self) {
        self.interval = (4 * self.interval).clamp(INITIAL_PROBE_INTERVAL, MAX_PROBE_INTERVAL);
        self.calls_left = self.interval;
    }
}

#[derive(Clone, Copy, Debug)]
struct LastRefusal {
    at: Instant,
    /// The largest refused call of this overload, up to the window.
    items: usize,
    /// The shortest `Retry-After` since the last accepted call. A longer one concerns only the batch that got it.
    retry_after: Duration,
}

/// Limits the size and the spacing of the retries of one step.
#[derive(Debug)]
pub(super) struct CongestionControl {
    limits: RetryLimits,
    phase: CongestionPhase,
    timer: ProgressTimer,
    window_probes: ProbeSchedule,
    spacing_probes: ProbeSchedule,
    /// The smallest call that has timed out, until a call of that size is accepted.
    failed_window: usize,
    /// The spacing that has ended the last backoff.
    backoff_spacing: Duration,
    last_refusal: Option<LastRefusal>,
    /// The end of the current spacing.
    retry_at: Option<Instant>,
    /// When the last retry that kept the spacing was refused. The batches that were waiting then follow it at once.
    released_at: Option<Instant>,
}

impl CongestionControl {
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

    /// The most items of a call for a batch that has been refused.
    pub(super) fn window(&self) -> usize {
        self.limits.window
    }

    /// Whether retries keep a spacing.
    pub(super) fn spaces_retries(&self) -> bool {
        !self.limits.spacing.is_zero()
    }

    /// When a refused batch may retry, if its own pause ends at `pause_end`.
    pub(super) fn retry_time(&self, backoff_end: Instant) -> Instant {
        if self.released_at.is_some_and(|at| backoff_end <= at) {
            return backoff_end;
        }
        self.retry_at.map_or(backoff_end, |at| at.max(backoff_end))
    }

    /// Records that a refused batch has ended its pause, so that the next batch keeps the spacing.
    pub(super) fn on_retry(&mut self, now: Instant) {
        let running_spacing = self.retry_at;
        self.delay_retries(Duration::ZERO, now);
        self.retry_at = self.retry_at.max(running_spacing);
    }

    /// Lifts both limits, because the sink has accepted items together with a refusal or directly after it. Such a sink
    /// does not count refused calls, and each batch finds its size without a pause.
    pub(super) fn lift_limits(&mut self) {
        self.limits = RetryLimits::NONE;
        self.phase = CongestionPhase::Steady;
    }

    /// Records that the sink has accepted items of a call.
    pub(super) fn on_accepted(&mut self, call: SentCall, now: Instant) {
        self.retry_at = None;
        let outstanding_refusal = self.outstanding_refusal();
        // The sink has accepted as much directly after a refusal, so the spacing is of no use.
        if self.follows_refusal(call) && outstanding_refusal.is_some_and(|refusal| call.items >= refusal.items) {
            self.limits.spacing = Duration::ZERO;
            if let CongestionPhase::ProbingSpacing { .. } = self.phase {
                self.phase = CongestionPhase::Steady;
            }
        }
        // A smaller call than the refused calls needs less time, so it does not show that the spacing is enough.
        if let (CongestionPhase::ProbingSpacing { .. }, Some(refusal)) = (self.phase, outstanding_refusal)
            && call.items < refusal.items
        {
            return;
        }
        self.timer.on_accepted(call.started_at, now);
        self.window_probes.count_call();
        self.spacing_probes.count_call();
        if call.items > self.limits.window {
            // A call that ignored the new limits, or was already running, shows that the backoff was needless.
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
            // The batches may never be large enough for this probe, so it gives way to a probe of the spacing.
            CongestionPhase::ProbingWindow { confirmed, wait_to_match: None } if self.is_spacing_probe_due() => {
                self.limits.window = confirmed;
                self.next_probe()
            }
            unconfirmed @ CongestionPhase::ProbingWindow { .. } => {
                // No batch may ever be large enough to end this probe, and the spacing must not outlast the overload.
                if outstanding_refusal.is_none() {
                    self.limits.spacing = reduced_spacing(self.limits.spacing);
                }
                unconfirmed
            }
            CongestionPhase::ProbingSpacing { confirmed } => {
                // The batch's own backoff may have made the pause as long as the confirmed spacing.
                if outstanding_refusal.is_some_and(|refusal| call.started_at >= refusal.at + confirmed) {
                    self.fail_spacing_probe(confirmed);
                } else {
                    self.spacing_probes = ProbeSchedule::default();
                }
                self.next_probe()
            }
        };
    }

    /// Records that the sink has refused a whole call. Returns whether the limits have changed.
    pub(super) fn on_refused(&mut self, call: SentCall, retry_after: Duration, now: Instant) -> bool {
        if self.last_refusal.is_some_and(|last| now > last.at + last.retry_after + MAX_PROGRESS_TIMEOUT) {
            self.reset_timing();
        }
        let earlier = self.outstanding_refusal();
        let retry_after = retry_after.min(earlier.map_or(MAX_RETRY_AFTER, |last| last.retry_after));
        let has_kept_spacing = earlier.is_some_and(|last| call.started_at >= last.at + self.spacing(last.retry_after));
        if has_kept_spacing {
            self.released_at = Some(now);
            // A probe may have succeeded by luck. Limits at which only some retries succeed never time out.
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

    /// Records the refusal of a fallback. It had no pause, so it shows nothing about the limits.
    pub(super) fn on_fallback_refused(&mut self, now: Instant) {
        if let Some(refusal) = &mut self.last_refusal {
            refusal.at = now;
        }
        self.delay_retries(Duration::ZERO, now);
    }

    /// The last refusal, unless a call was accepted since.
    fn outstanding_refusal(&self) -> Option<LastRefusal> {
        self.last_refusal.filter(|_| self.timer.is_waiting())
    }

    /// Whether a call has directly followed the refusal of a retry that kept the spacing.
    fn follows_refusal(&self, call: SentCall) -> bool {
        self.released_at.is_some_and(|at| (at..at + self.limits.spacing / 4).contains(&call.started_at))
    }

    /// A spacing that one shard's `Retry-After` has made long does not apply after the refusal of another shard.
    fn spacing(&self, retry_after: Duration) -> Duration {
        self.limits.spacing.min(retry_after.max(MAX_OVERLOAD_BACKOFF))
    }

    fn delay_retries(&mut self, retry_after: Duration, now: Instant) {
        self.retry_at = self.spaces_retries().then(|| now + self.spacing(retry_after));
    }

    /// Forgets the timing of an overload that has long been over. The window stays, since a size limit does not end.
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

    fn on_timeout(&mut self, refused_items: usize, retry_after: Duration, now: Instant) {
        match self.phase {
            CongestionPhase::Steady => {
                self.phase = CongestionPhase::BackingOff { before: self.limits };
                self.failed_window = refused_items.min(self.limits.window);
                self.window_probes = ProbeSchedule::default();
                self.tighten_limits(refused_items, retry_after);
            }
            // Not even one item is accepted, so the limits are not the cause. The sink may be down.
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

    fn tighten_limits(&mut self, refused_items: usize, retry_after: Duration) {
        self.limits.window = refused_items.min(self.limits.window).div_ceil(2);
        let longer = self.limits.spacing * 13 / 10;
        self.limits.spacing = longer.clamp(INITIAL_RETRY_SPACING, MAX_OVERLOAD_BACKOFF).max(retry_after);
    }

    /// Ends a backoff. Small calls would waste a limit on the number of calls, so the old window is tried first.
    fn probe_old_window(&mut self, old_window: usize) -> CongestionPhase {
        let confirmed = self.limits.window;
        self.limits.window = old_window;
        self.backoff_spacing = self.limits.spacing;
        self.spacing_probes = ProbeSchedule::default();
        CongestionPhase::ProbingWindow { confirmed, wait_to_match: Some(self.timer.last_wait()) }
    }

    /// Continues after a probe's call of `items` was accepted.
    fn confirm_window(&mut self, items: usize, wait_to_match: Option<Duration>) -> CongestionPhase {
        if items >= self.failed_window {
            // The size was not the cause of the last timeout, or the sink has raised its limit.
            self.failed_window = usize::MAX;
            self.window_probes = ProbeSchedule::default();
            if let Some(wait) = wait_to_match {
                self.timer.on_spurious_timeout(wait);
            }
        } else if wait_to_match.is_some() {
            // The call was the rest of a batch, and says nothing about the old window.
            return CongestionPhase::ProbingWindow { confirmed: items, wait_to_match };
        } else {
            self.limits.window = items;
        }
        self.next_probe()
    }

    fn fail_spacing_probe(&mut self, confirmed: Duration) {
        self.limits.spacing = confirmed;
        self.spacing_probes.back_off();
    }

    fn is_spacing_probe_due(&self) -> bool {
        self.spaces_retries() && self.spacing_probes.is_due()
    }

    /// Relaxes the limit whose probe is due, if any.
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

/// Three quarters of a spacing, or none once a batch's own pause is about as long.
fn reduced_spacing(spacing: Duration) -> Duration {
    let shorter = spacing * 3 / 4;
    if shorter < INITIAL_BATCH_BACKOFF { Duration::ZERO } else { shorter }
}

/// The geometric mean of a `confirmed` and a `failed` window, but at least a quarter more than the confirmed window.
fn probed_window(confirmed: usize, failed: usize) -> usize {
    let mean = confirmed.saturating_mul(failed).isqrt();
    mean.clamp(confirmed.saturating_add(confirmed.div_ceil(4)), confirmed.saturating_mul(MAX_GROWTH))
}

#[cfg(test)]
mod tests;
