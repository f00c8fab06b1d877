//! What it means that the service refuses a subscription to a shard: pure, with the time passed in.
//!
//! **"In use" has three causes,** and the response does not tell them apart. Within five seconds after a subscription
//! began, the service accepts no other one of the same consumer for its shard: a process that starts again, and an
//! instance that takes a shard over, always run into this. It also says so if the consumer or the stream is not active,
//! and if another program uses the consumer. So the first ten seconds of it are expected, and only the rest is an
//! error.
//!
//! **A subscription that another one took over** ends with the same error. Once is expected, too: the lease is about to
//! move. A reader to which it happens again shares its consumer with another program.

use tokio::time::{Duration, Instant};

use crate::error::service::FailureKind;

/// Within this time after a subscription began, the service refuses the next one for the same consumer and shard.
pub(crate) const MIN_RESUBSCRIBE_INTERVAL: Duration = Duration::from_secs(5);

/// How long a shard may be in use before that is an error: twice what the service needs.
const IN_USE_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// After this time of nothing but refusals, a reader that may poll does so.
const POLLING_FALLBACK_DELAY: Duration = Duration::from_secs(30);

/// The fewest refusals that count as lasting. A reader may wait for long between two of them, for room.
const MIN_PERSISTENT_REFUSALS: u32 = 3;

/// The refusals of one reader in a row.
#[derive(Debug, Default)]
pub(crate) struct SubscribeRefusals {
    count: u32,
    in_use_since: Option<Instant>,
    refused_since: Option<Instant>,
    takeovers: u32,
}

/// What to do about a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscribeRefusalKind {
    /// Repeat the call in a second: this passes.
    Expected,
    /// An error like others.
    Error,
    /// The service refuses lastingly what it may still give to a reader that polls.
    Persistent,
}

impl SubscribeRefusals {
    /// Judges a refused subscription.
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
        if is_expected { SubscribeRefusalKind::Expected } else { SubscribeRefusalKind::Error }
    }

    /// Whether the service refused the last subscription.
    pub(crate) fn is_refused(&self) -> bool {
        self.refused_since.is_some()
    }

    /// Notes that another subscription took over. True if that is expected.
    pub(crate) fn on_takeover(&mut self) -> bool {
        self.takeovers = self.takeovers.saturating_add(1);
        self.takeovers == 1
    }

    /// Notes that events arrive.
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
            (SubscribeRefusalKind::Expected, SubscribeRefusalKind::Expected, SubscribeRefusalKind::Error)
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
