//! What handlers decided about their deliveries, for the feature `testing`. Without the feature this is empty, and with
//! it a [`VerdictLog`] keeps something only if a test enables it.
//!
//! The log has two hooks. [`VerdictLog::delivered`] opens a verdict, which travels with the duty to settle: into the
//! parts of the record, and into sets. [`OpenVerdict::nacked`] notes a failure. An acknowledgement needs no hook: a
//! verdict that nobody holds any more, and of which no holder was nacked, is `Acked`.

use crate::{
    config::redelivery::NackReason,
    state::failures::nack::Nack,
    types::id::{SequenceNumber, ShardId},
};

#[cfg(feature = "testing")]
mod log {
    use std::{
        collections::HashMap,
        sync::{Arc, Mutex, OnceLock},
        time::Duration,
    };

    use super::{Nack, NackReason, SequenceNumber, ShardId};
    use crate::util::{mutex::lock, watched::Watched};

    /// What became of a delivery: what the code under test decided.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Verdict {
        /// Nothing yet: the record was not delivered, or it is not settled. This is also the outcome of a record that
        /// the library took back before a handler received it, for example from an unfinished batch.
        Open,
        /// The delivery was committed or acknowledged, or dropped where
        /// [`ack_on_drop`](crate::KinesisStream::ack_on_drop) is set.
        Acked,
        /// The delivery was nacked for another attempt.
        Nacked {
            /// The text given to [`nack_because`](crate::Delivery::nack_because).
            reason: Option<String>,
            /// The pause given to [`nack_after`](crate::Delivery::nack_after).
            after: Option<Duration>,
        },
        /// The record was given up at once, by [`reject`](crate::Delivery::reject).
        Rejected {
            /// The text given to `reject`.
            reason: String,
        },
        /// The delivery was dropped without being settled: by an early `?`, a cancelled future, a panic, or by mistake.
        Dropped,
    }

    impl Verdict {
        /// None if no handler has decided anything.
        fn from_nack(nack: Nack, reason: &NackReason) -> Option<Self> {
            match (nack, reason) {
                (Nack::Unseen | Nack::TooOld(_), _) => None,
                (_, NackReason::Dropped | NackReason::Panicked) => Some(Self::Dropped),
                (Nack::Reject, _) => Some(Self::Rejected { reason: reason.to_string() }),
                _ => {
                    let reason = matches!(reason, NackReason::Because(_)).then(|| reason.to_string());
                    Some(Self::Nacked { reason, after: nack.requested_delay() })
                }
            }
        }
    }

    /// What the holders of one delivery have said.
    #[derive(Debug, Default)]
    struct AttemptOutcome {
        /// The first reject, or else the first failure.
        failure: Option<Verdict>,
        is_nacked: bool,
    }

    /// What the ackers of a delivery share. Each set has its own.
    #[derive(Debug, Default)]
    struct SharedAttemptOutcome(Arc<Mutex<AttemptOutcome>>);

    /// A share in the verdict on one delivery.
    #[derive(Clone, Debug)]
    pub(crate) struct OpenVerdict(Arc<SharedAttemptOutcome>);

    impl OpenVerdict {
        /// The share of a set. It keeps the verdict open only if nothing has failed.
        #[inline]
        pub(crate) fn for_set(share: Option<&Self>) -> Option<Self> {
            share.map(|Self(holders)| Self(Arc::new(SharedAttemptOutcome(Arc::clone(&holders.0)))))
        }

        /// Notes a failure, and gives the share up. A part that is retried alone keeps its share, since its record may
        /// still succeed.
        pub(crate) fn nacked(share: &mut Option<Self>, nack: Nack, reason: &NackReason, is_retried_alone: bool) {
            if let Some(Self(holders)) = share {
                let mut attempt = lock(&holders.0);
                attempt.failure.take_if(|before| nack == Nack::Reject && !matches!(before, Verdict::Rejected { .. }));
                attempt.failure = attempt.failure.take().or_else(|| Verdict::from_nack(nack, reason));
                attempt.is_nacked |= !is_retried_alone;
            }
            share.take_if(|_| !is_retried_alone);
        }

        /// For the share that the log itself keeps.
        fn read(&self) -> Verdict {
            // Counted first: a holder notes its failure before it gives its share up.
            let (has_ackers, has_sets) = (Arc::strong_count(&self.0) > 1, Arc::strong_count(&self.0.0) > 1);
            let attempt = lock(&self.0.0);
            match (has_ackers, attempt.is_nacked) {
                (false, true) => attempt.failure.clone().unwrap_or(Verdict::Open),
                (false, false) if !has_sets => Verdict::Acked,
                _ => Verdict::Open,
            }
        }
    }

    /// Where a record stands.
    pub(crate) type VerdictKey = (ShardId, SequenceNumber);

    /// See the module. It has one verdict for each delivery of each record.
    #[derive(Debug, Default)]
    pub(crate) struct VerdictLog(OnceLock<Watched<HashMap<VerdictKey, Vec<OpenVerdict>>>>);

    impl VerdictLog {
        /// Keeps verdicts from now on.
        pub(crate) fn enable(&self) {
            self.0.get_or_init(|| Watched::new(HashMap::new()));
        }

        /// A delivery of this record begins. None if nothing is kept.
        #[inline]
        pub(crate) fn delivered(&self, shard: &ShardId, number: &SequenceNumber) -> Option<OpenVerdict> {
            self.0.get().map(|log| open(log, (shard.clone(), number.clone())))
        }

        /// The verdicts on a record, one for each delivery.
        pub(crate) fn verdicts_for(&self, key: &VerdictKey) -> Vec<Verdict> {
            let read = |attempts: &Vec<OpenVerdict>| attempts.iter().map(OpenVerdict::read).collect();
            self.0.get().and_then(|log| log.read(|records| records.get(key).map(read))).unwrap_or_default()
        }

        /// Waits until the record was delivered.
        ///
        /// # Cancel safety
        ///
        /// Cancel safe: it only reads.
        pub(crate) async fn wait_for(&self, key: &VerdictKey) {
            if let Some(log) = self.0.get() {
                log.wait_for(|records| records.contains_key(key).then_some(())).await;
            }
        }
    }

    #[cold]
    fn open(log: &Watched<HashMap<VerdictKey, Vec<OpenVerdict>>>, key: VerdictKey) -> OpenVerdict {
        let verdict = OpenVerdict(Arc::default());
        log.modify(|records| records.entry(key).or_default().push(verdict.clone()));
        verdict
    }
}

#[cfg(not(feature = "testing"))]
mod log {
    use super::{Nack, NackReason, SequenceNumber, ShardId};

    /// See the module.
    #[derive(Debug, Default)]
    pub(crate) struct VerdictLog {}

    impl VerdictLog {
        #[expect(clippy::unused_self, reason = "the same method as with the feature")]
        pub(crate) fn delivered(&self, _: &ShardId, _: &SequenceNumber) -> Option<OpenVerdict> {
            None
        }
    }

    /// See the module.
    #[derive(Clone, Debug)]
    pub(crate) enum OpenVerdict {}

    impl OpenVerdict {
        pub(crate) fn for_set(_: Option<&Self>) -> Option<Self> {
            None
        }

        pub(crate) fn nacked(_: &mut Option<Self>, _: Nack, _: &NackReason, _: bool) {}
    }
}

#[cfg(feature = "testing")]
pub use self::log::Verdict;
#[cfg(feature = "testing")]
pub(crate) use self::log::VerdictKey;
pub(crate) use self::log::{OpenVerdict, VerdictLog};
