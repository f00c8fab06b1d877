//! When a lease expires, and when its next renewal or the retry of a failed store call is due.

use std::{mem, time::Duration};

use tokio::time::Instant;

use crate::{
    config::settings::Settings,
    engine::state::shard::store_op::StoreOp,
    error::service::{StoreError, StoreErrorKind},
    util::{backoff::exponential_backoff, clock::DualInstant},
};

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(100);

const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
struct StoreRetry {
    at: Instant,
    /// The number of consecutive failures.
    failures: u32,
    is_save: bool,
}

#[derive(Debug)]
pub(crate) struct LeaseTimer {
    /// The time from which another instance may hold the shard: the time at which the last successful write was sent,
    /// plus `lease_ttl` (E3).
    deadline: Instant,
    renew_at: Instant,
    retry: Option<StoreRetry>,
    is_call_in_flight: bool,
    /// Whether the host was suspended since the call in flight was sent.
    suspended_in_call: bool,
    /// The clock readings at the last check for a host suspension.
    clocks: DualInstant,
}

impl LeaseTimer {
    /// `sent_at` is when the take was sent.
    pub(super) fn new(sent_at: Instant, settings: &Settings) -> Self {
        Self {
            deadline: sent_at + settings.lease_ttl,
            renew_at: sent_at + settings.renew_interval,
            retry: None,
            is_call_in_flight: false,
            suspended_in_call: false,
            clocks: DualInstant::now(),
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.deadline
    }

    pub(super) fn renew_at(&self) -> Instant {
        self.renew_at
    }

    pub(super) fn is_call_in_flight(&self) -> bool {
        self.is_call_in_flight
    }

    /// Returns the end of the backoff after a failed call, unless it has passed.
    pub(super) fn backoff_end(&self, now: Instant) -> Option<Instant> {
        self.retry.map(|retry| retry.at).filter(|at| now < *at)
    }

    /// Detects whether the host was suspended since the last check, and returns `true` if so.
    ///
    /// The suspended time is subtracted from the lease's remaining time, because it has passed for the other instances
    /// (E3).
    #[inline]
    pub(crate) fn check_host_suspension(&mut self, clocks: DualInstant) -> bool {
        let suspended_for = clocks.suspended_since(mem::replace(&mut self.clocks, clocks));
        if suspended_for.is_zero() {
            return false;
        }
        self.apply_suspension(suspended_for);
        true
    }

    /// Moves the lease deadline and the next renewal earlier by `suspended_for`, which the monotonic clock did not
    /// count.
    #[cold]
    fn apply_suspension(&mut self, suspended_for: Duration) {
        let shift_back = |at: Instant| at.checked_sub(suspended_for).unwrap_or(self.clocks.monotonic());
        self.deadline = shift_back(self.deadline);
        self.renew_at = shift_back(self.renew_at);
        self.suspended_in_call = self.is_call_in_flight;
        tracing::warn!(gap = ?suspended_for, "the host was suspended, or its wall clock was set forward");
    }

    /// Moves the first renewal earlier by `fraction` of the renew interval, to stagger the renewals of leases that were
    /// taken together.
    pub(crate) fn renew_earlier(&mut self, fraction: f64, settings: &Settings) {
        self.renew_at -= settings.renew_interval.mul_f64(fraction);
    }

    /// Returns the time until which a due call may wait for the renewer's concurrency limit: half a renew interval
    /// after the renewal is due. Returns `None` if that time has passed, so that the call must be sent regardless of
    /// the limit.
    pub(crate) fn bounded_call_deadline(&self, now: Instant, settings: &Settings) -> Option<Instant> {
        Some(self.renew_at + settings.renew_interval / 2).filter(|until| now < *until)
    }

    /// Returns whether the lease is unexpired at `now`, even if the shard is being left.
    pub(crate) fn is_valid_at(&self, now: Instant) -> bool {
        now < self.deadline
    }

    pub(crate) fn is_retrying_save(&self) -> bool {
        self.retry.is_some_and(|retry| retry.is_save)
    }

    pub(super) fn on_call_sent(&mut self) {
        self.is_call_in_flight = true;
        self.suspended_in_call = false;
    }

    pub(super) fn on_success(&mut self, store_op: &StoreOp, sent_at: Instant, settings: &Settings) {
        self.is_call_in_flight = false;
        self.retry = None;
        if !self.suspended_in_call {
            self.deadline = sent_at + settings.lease_ttl;
        }
        // A renewal that was sent slightly early does not bring the next renewal forward.
        let due_at = if *store_op == StoreOp::Renew { self.renew_at.max(sent_at) } else { sent_at };
        self.renew_at = if self.suspended_in_call { sent_at } else { due_at + settings.renew_interval };
    }

    /// For a malformed row, the backoff grows up to `lease_ttl`, because only an operator can correct the row.
    pub(super) fn on_failure(&mut self, store_op: &StoreOp, error: &StoreError, now: Instant, lease_ttl: Duration) {
        self.is_call_in_flight = false;
        let failures = self.retry.as_ref().map_or(0, |retry| retry.failures).saturating_add(1);
        let is_save = matches!(store_op, StoreOp::Save(..));
        let max_delay = if error.kind() == StoreErrorKind::UnreadableRow { lease_ttl } else { MAX_RETRY_DELAY };
        self.retry = Some(StoreRetry {
            at: now + exponential_backoff(INITIAL_RETRY_DELAY, max_delay, failures),
            failures,
            is_save,
        });
    }
}
