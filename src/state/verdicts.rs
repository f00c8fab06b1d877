//! What handlers decided about their deliveries, for the feature `testing`. Without the feature a [`VerdictLog`] keeps
//! nothing, and with it only if a test [enables](VerdictLog::enable) it.

use crate::{
    config::redelivery::{Reason, Wish},
    types::id::{SequenceNumber, ShardId},
};

#[cfg(feature = "testing")]
mod log {
    use std::{
        collections::HashMap,
        sync::{Mutex, OnceLock},
        time::Duration,
    };

    use super::{Reason, SequenceNumber, ShardId, Wish};
    use crate::util::{mutex::lock, watched::Watched};

    /// What became of a delivery: what the code under test decided.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Verdict {
        /// Nothing yet: it was not delivered, or it is not settled. This is also the verdict on a record that the
        /// library took back before a handler received it, for example from an unfinished batch.
        Open,
        /// It was committed or acknowledged, or dropped where [`ack_on_drop`](crate::KinesisStream::ack_on_drop) is
        /// set.
        Acked,
        /// It was given back for another attempt.
        Nacked {
            /// The text given to [`nack_because`](crate::Delivery::nack_because).
            reason: Option<String>,
            /// The pause given to [`nack_after`](crate::Delivery::nack_after).
            after: Option<Duration>,
        },
        /// It was given up at once, by [`reject`](crate::Delivery::reject).
        Rejected {
            /// The text given to `reject`.
            reason: String,
        },
        /// It was dropped without being settled: by an early `?`, a cancelled future, a panic, or by mistake.
        Dropped,
    }

    impl Verdict {
        fn of(wish: Wish, reason: &Reason) -> Self {
            match (wish, reason) {
                (_, Reason::Dropped | Reason::Panicked) => Self::Dropped,
                (Wish::Reject, reason) => Self::Rejected { reason: reason.to_string() },
                (Wish::Retry | Wish::RetryAfter(_), reason) => Self::Nacked {
                    reason: matches!(reason, Reason::Because(_)).then(|| reason.to_string()),
                    after: if let Wish::RetryAfter(pause) = wish { Some(pause) } else { None },
                },
            }
        }
    }

    /// Where a record stands.
    pub(crate) type RecordPlace = (ShardId, SequenceNumber);

    /// The verdicts on each delivered record, one for each delivery.
    type Records = HashMap<RecordPlace, Vec<Verdict>>;

    /// See the module. It also counts the unsettled sets that hold each record.
    #[derive(Debug, Default)]
    pub(crate) struct VerdictLog(OnceLock<Watched<Records>>, Mutex<HashMap<RecordPlace, usize>>);

    impl VerdictLog {
        /// Keeps verdicts from now on.
        pub(crate) fn enable(&self) {
            self.0.get_or_init(|| Watched::new(Records::new()));
        }

        #[cfg(feature = "object-store")]
        pub(crate) fn is_enabled(&self) -> bool {
            self.0.get().is_some()
        }

        /// The record is open for as long as it is in this set. False if nothing is kept.
        pub(crate) fn joined_set(&self, shard: &ShardId, number: &SequenceNumber) -> bool {
            self.0.get().inspect(|_| *lock(&self.1).entry((shard.clone(), number.clone())).or_default() += 1).is_some()
        }

        /// A set with the record was acknowledged, or given back like this.
        pub(crate) fn set_settled(&self, shard: &ShardId, number: &SequenceNumber, failure: Option<(Wish, &Reason)>) {
            lock(&self.1).entry((shard.clone(), number.clone())).and_modify(|sets| *sets -= 1);
            if let Some((wish, reason)) = failure {
                self.given_back(shard, number, wish, reason);
            }
        }

        /// A delivery of this record begins.
        pub(crate) fn handed_out(&self, shard: &ShardId, number: &SequenceNumber) {
            self.change(shard, number, |verdicts| verdicts.push(Verdict::Open));
        }

        pub(crate) fn acked(&self, shard: &ShardId, number: &SequenceNumber) {
            self.decided(shard, number, || Verdict::Acked);
        }

        pub(crate) fn given_back(&self, shard: &ShardId, number: &SequenceNumber, wish: Wish, reason: &Reason) {
            self.decided(shard, number, || Verdict::of(wish, reason));
        }

        /// The verdicts on a record, one for each delivery.
        pub(crate) fn of(&self, place: &RecordPlace) -> Vec<Verdict> {
            let mut verdicts =
                self.0.get().and_then(|log| log.read(|records| records.get(place).cloned())).unwrap_or_default();
            if let Some(last @ Verdict::Acked) = verdicts.last_mut()
                && lock(&self.1).get(place) > Some(&0)
            {
                *last = Verdict::Open;
            }
            verdicts
        }

        /// Waits until the record was handed out.
        ///
        /// # Cancel safety
        ///
        /// Cancel safe: it only reads.
        pub(crate) async fn wait_for(&self, place: &RecordPlace) {
            if let Some(log) = self.0.get() {
                log.wait_for(|records| records.contains_key(place).then_some(())).await;
            }
        }

        fn decided(&self, shard: &ShardId, number: &SequenceNumber, verdict: impl FnOnce() -> Verdict) {
            self.change(shard, number, |verdicts| {
                if let Some(last) = verdicts.last_mut() {
                    *last = verdict();
                }
            });
        }

        fn change(&self, shard: &ShardId, number: &SequenceNumber, change: impl FnOnce(&mut Vec<Verdict>)) {
            if let Some(log) = self.0.get() {
                log.change(|records| change(records.entry((shard.clone(), number.clone())).or_default()));
            }
        }
    }
}

#[cfg(not(feature = "testing"))]
mod log {
    use super::{Reason, SequenceNumber, ShardId, Wish};

    /// See the module.
    #[derive(Debug, Default)]
    pub(crate) struct VerdictLog {}

    #[expect(clippy::unused_self, reason = "the same methods as with the feature")]
    impl VerdictLog {
        #[cfg(feature = "object-store")]
        pub(crate) fn is_enabled(&self) -> bool {
            false
        }

        pub(crate) fn joined_set(&self, _: &ShardId, _: &SequenceNumber) -> bool {
            false
        }

        pub(crate) fn set_settled(&self, _: &ShardId, _: &SequenceNumber, _: Option<(Wish, &Reason)>) {}

        pub(crate) fn handed_out(&self, _: &ShardId, _: &SequenceNumber) {}

        pub(crate) fn acked(&self, _: &ShardId, _: &SequenceNumber) {}

        pub(crate) fn given_back(&self, _: &ShardId, _: &SequenceNumber, _: Wish, _: &Reason) {}
    }
}

#[cfg(feature = "testing")]
pub(crate) use self::log::RecordPlace;
#[cfg(feature = "testing")]
pub use self::log::Verdict;
pub(crate) use self::log::VerdictLog;
