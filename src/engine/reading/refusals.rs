//! Classifies refusals of a fan-out subscription to a shard. The logic is pure: callers pass the time in.
//!
//! **The "in use" error has three causes,** and the response does not distinguish them. First, for five seconds after a
//! subscription starts, the service accepts no other subscription for the same consumer and shard. A restarted process
//! and an instance that takes over a shard always run into this. Second, the consumer or the stream may not be active.
//! Third, another program may be using the consumer. So these refusals are expected for ten seconds, and count as
//! errors only after that.
//!
//! **A subscription that is taken over by another subscriber** ends with the same error. One takeover is also expected,
//! because the lease is about to move. Repeated takeovers mean that the reader shares its consumer with another
//! program.

use tokio::time::{Duration, Instant};

use crate::error::service::FailureKind;

/// For this long after a subscription starts, the service refuses another subscription for the same consumer and shard.
pub(crate) const MIN_RESUBSCRIBE_INTERVAL: Duration = Duration::from_secs(5);

/// How long "in use" refusals are expected before they count as errors: twice [`MIN_RESUBSCRIBE_INTERVAL`].
const IN_USE_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// After continuous refusals for this long, a reader falls back to polling if the settings allow it.
const POLLING_FALLBACK_DELAY: Duration = Duration::from_secs(30);

/// The minimum number of refusals that count as persistent. Time alone is not enough, because a reader may wait a long
/// time for capacity between two attempts.
const MIN_PERSISTENT_REFUSALS: u32 = 3;

/// Tracks one reader's consecutive refused subscriptions, and its takeovers.
#[derive(Debug, Default)]
pub(crate) struct SubscribeRefusals {
    count: u32,
    in_use_since: Option<Instant>,
    refused_since: Option<Instant>,
    takeovers: u32,
}

/// The classification of a refused subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscribeRefusalKind {
    /// The refusal is transient. Retry in a second.
    Transient,
    /// The refusal is handled like any other error.
    Error,
    /// The service persistently refuses fan-out, but polling may still work.
    Persistent,
}

impl SubscribeRefusals {
    /// Records and classifies a failed attempt to subscribe with enhanced fan-out. A failure of a kind that is not a
    /// refusal ends the streak, and is an ordinary error.
    ///
    /// An "in use" refusal (`NotReady`) is `SubscribeRefusalKind::Transient` during a grace period, and is retried
    /// without a report. Refusals that last for `POLLING_FALLBACK_DELAY` are `SubscribeRefusalKind::Persistent`, which
    /// lets the reader fall back to polling.
    pub(crate) fn on_refusal(&mut self, kind: FailureKind, now: Instant) -> SubscribeRefusalKind {
        use FailureKind::{ConsumerNotFound, Denied, NotReady, Rejected, Throttled};
        if !matches!(kind, ConsumerNotFound | Denied | NotReady | Rejected | Throttled) {
            *self = Self { takeovers: self.takeovers, ..Self::default() };
            return SubscribeRefusalKind::Error;
        }
        self.count = self.count.saturating_add(1);
        let refused_for = now - *self.refused_since.get_or_insert(now);
        if refused_for >= POLLING_FALLBACK_DELAY && self.count >= MIN_PERSISTENT_REFUSALS {
            return SubscribeRefusalKind::Persistent;
        }
        let is_expected = kind == NotReady && now - *self.in_use_since.get_or_insert(now) < IN_USE_GRACE_PERIOD;
        if is_expected { SubscribeRefusalKind::Transient } else { SubscribeRefusalKind::Error }
    }

    /// Returns whether the service refused the last attempt to subscribe.
    pub(crate) fn is_refused(&self) -> bool {
        self.refused_since.is_some()
    }

    /// Records that another subscriber took over the subscription. Returns `true` for the first takeover, which is
    /// expected when a lease moves.
    pub(crate) fn on_takeover(&mut self) -> bool {
        self.takeovers = self.takeovers.saturating_add(1);
        self.takeovers == 1
    }

    /// Ends the streak of refusals, because an event has arrived.
    pub(crate) fn on_event(&mut self) {
        (self.count, self.in_use_since, self.refused_since) = (0, None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the reader does about these refusals, one a second.
    fn judged(kinds: impl IntoIterator<Item = FailureKind>) -> Vec<SubscribeRefusalKind> {
        let (mut refusals, start) = (SubscribeRefusals::default(), Instant::now());
        let seconds = (0..).map(|second| start + Duration::from_secs(second));
        seconds.zip(kinds).map(|(now, kind)| refusals.on_refusal(kind, now)).collect()
    }

    // R11
    #[test]
    fn a_shard_in_use_is_expected_for_ten_seconds_and_lasts_after_thirty() {
        let judged = judged([FailureKind::NotReady; 31]);
        assert_eq!(
            (judged[0], judged[9], judged[10]),
            (SubscribeRefusalKind::Transient, SubscribeRefusalKind::Transient, SubscribeRefusalKind::Error)
        );
        assert_eq!((judged[29], judged[30]), (SubscribeRefusalKind::Error, SubscribeRefusalKind::Persistent));
    }

    // R11
    #[test]
    fn a_denial_is_an_error_at_once_and_an_outage_is_no_refusal() {
        assert_eq!(judged([FailureKind::Denied; 31])[..2], [SubscribeRefusalKind::Error; 2]);
        let outage = (0..40).map(|second| if second == 20 { FailureKind::Unreachable } else { FailureKind::Denied });
        assert!(!judged(outage).contains(&SubscribeRefusalKind::Persistent));
    }

    // R11
    #[test]
    fn two_refusals_far_apart_do_not_last() {
        let (mut refusals, start) = (SubscribeRefusals::default(), Instant::now());
        let judged =
            [0, 60, 61].map(|second| refusals.on_refusal(FailureKind::Denied, start + Duration::from_secs(second)));
        assert_eq!(
            judged,
            [SubscribeRefusalKind::Error, SubscribeRefusalKind::Error, SubscribeRefusalKind::Persistent]
        );
    }

    // R11
    #[test]
    fn one_takeover_is_expected() {
        let mut refusals = SubscribeRefusals::default();
        assert_eq!([(); 3].map(|()| refusals.on_takeover()), [true, false, false]);
    }
}
