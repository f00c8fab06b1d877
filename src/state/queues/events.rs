//! What the tasks of a subscription pass to its stream: errors, redeliveries, and the end.
//!
//! Any thread may call this, without a runtime: dropping a delivery ends up here.
//!
//! **The stream keeps at most one untaken error per shard** of the kind that the library deals with. A newer one
//! replaces it, so that a user who is away for an hour does not return to an hour of errors. A loss, and a failure that
//! lasts, are never replaced: of each kind the first one stays. The first loss names the place from which records may
//! be missing, and `stats()` counts them all.
//!
//! **Dropping nacked records when a generation ends:** see `state/progress/settlement.rs`.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    mem,
    sync::{Mutex, atomic::Ordering},
    task::Waker,
};

use futures::task::AtomicWaker;
use tokio::time::Instant;

use crate::{
    budget::WaitingBytesGuard,
    config::redelivery::NackReason,
    error::{ErrorClass, KinesisError, service::ServiceFailure, work::SubscriptionWork},
    state::{
        failures::evidence::FailureHistory,
        progress::{settlement::SettlementNotifier, tracker::RecordId},
        queues::shard_queue::{ShardQueue, ShardScoped},
    },
    types::{id::ShardId, record::RetainedRecord},
    util::{atomics::AtomicBool, mutex::lock},
};

/// A record that was nacked.
#[derive(Debug)]
pub(crate) struct NackedRecord {
    pub(crate) record_id: RecordId,
    pub(crate) shard: ShardId,
    pub(crate) record: RetainedRecord,
    /// How often the record was delivered.
    pub(crate) attempts: u32,
    pub(crate) history: Option<FailureHistory>,
    pub(crate) is_rejected: bool,
    /// Why the record was nacked the last time.
    pub(crate) reason: NackReason,
    /// Why the record's dead letter will never be written.
    pub(crate) dead_letter_error: Option<Box<ServiceFailure>>,
    /// Tells `buffer_by_key` the outcome of the record.
    pub(crate) settlement: Option<SettlementNotifier>,
    /// Counts the bytes of the record while it waits.
    pub(crate) _counted: WaitingBytesGuard,
}

/// A record that waits until it is due.
#[derive(Debug)]
pub(crate) enum Redelivery {
    /// The record is redelivered.
    Retry(NackedRecord),
    /// The record has used up its attempts, so the stream yields it as an error.
    Exhausted(NackedRecord),
}

impl ShardScoped for NackedRecord {
    fn shard(&self) -> &ShardId {
        &self.shard
    }

    fn generation(&self) -> u64 {
        self.record_id.generation()
    }
}

impl ShardScoped for Redelivery {
    fn shard(&self) -> &ShardId {
        self.record().shard()
    }

    fn generation(&self) -> u64 {
        self.record().generation()
    }
}

impl Redelivery {
    pub(crate) fn record(&self) -> &NackedRecord {
        let (Self::Retry(nacked) | Self::Exhausted(nacked)) = self;
        nacked
    }
}

/// The errors and redeliveries that wait for the stream to yield them.
#[derive(Debug, Default)]
pub(crate) struct SubscriptionEvents {
    /// Something changed since the stream last looked. The stream checks it for every record, so it is outside the
    /// lock.
    ///
    /// A stale `false` loses no wake-up. The stream checks the flag again after `register`, which synchronizes with
    /// `wake`: either the stream sees the flag, or the writer sees the waker.
    changed: AtomicBool,
    waker: AtomicWaker,
    queue: Mutex<EventQueue>,
}

#[derive(Debug, Default)]
struct EventQueue {
    /// At most one error per shard and rank, and one for the whole stream (no shard).
    errors: BTreeMap<(Option<ShardId>, ErrorPriority), KinesisError>,
    /// Errors, each with the time before which the stream does not yield it.
    deferred_errors: VecDeque<(Instant, KinesisError)>,
    /// Ordered by due time, then by arrival.
    redeliveries: ShardQueue<(Instant, u64), Redelivery>,
    last_sequence: u64,
    fatal: Option<KinesisError>,
    /// Nothing more will be read: the stream ends once it has delivered everything.
    finishing: bool,
    ended: bool,
}

/// Errors of one shard and one rank take each other's place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ErrorPriority {
    CheckpointLost,
    ShardGone,
    OtherLoss,
    Lasting(Option<SubscriptionWork>),
    /// The newest error of this rank stays. In all other ranks, the first error stays.
    Transient,
}

impl ErrorPriority {
    fn for_error(error: &KinesisError) -> Self {
        match error {
            KinesisError::CheckpointLost { .. } => Self::CheckpointLost,
            KinesisError::ShardGone { .. } => Self::ShardGone,
            KinesisError::Lasting { source, .. } => Self::Lasting(source.interrupted_work().map(|(work, _)| work)),
            other if other.class() == ErrorClass::Loss => Self::OtherLoss,
            _ => Self::Transient,
        }
    }
}

/// What the stream takes from the events.
#[derive(Debug)]
pub(crate) enum SubscriptionEvent {
    /// An error to yield.
    Error(KinesisError),
    /// An error to yield at this time. A tolerant stream hides it at once.
    DeferredError(Instant, KinesisError),
    /// A record that is due.
    Redelivery(Redelivery),
    /// The subscription is over.
    End,
}

impl SubscriptionEvents {
    /// Adds an error about one shard, or about the stream.
    pub(crate) fn push_error(&self, shard: Option<ShardId>, error: KinesisError) {
        self.update(|queue| {
            let priority = ErrorPriority::for_error(&error);
            match queue.errors.entry((shard, priority)) {
                Entry::Occupied(_) if priority != ErrorPriority::Transient => {}
                entry => drop(entry.insert_entry(error)),
            }
        });
    }

    /// Adds an error that the stream does not yield before this time.
    pub(crate) fn push_deferred_error(&self, at: Instant, error: KinesisError) {
        self.update(|queue| queue.deferred_errors.push_back((at, error)));
    }

    /// Sets the last error: the subscription ends after it. The first one counts.
    pub(crate) fn set_fatal_error(&self, error: KinesisError) {
        self.update(|queue| {
            queue.fatal.get_or_insert(error);
            queue.ended = true;
        });
    }

    /// Ends the subscription's stream. Records that wait for a redelivery are dropped: they stay unsettled.
    pub(crate) fn end(&self) {
        let dropped = self.update(|queue| {
            queue.ended = true;
            mem::take(&mut queue.redeliveries)
        });
        drop(dropped);
    }

    /// Sets whether nothing more will be read, so that the stream ends once it has delivered everything.
    pub(crate) fn set_finishing(&self, finishing: bool) {
        if lock(&self.queue).finishing != finishing {
            self.update(|queue| queue.finishing = finishing);
        }
    }

    /// Whether nothing more will be read and no event is left.
    pub(crate) fn is_finished(&self) -> bool {
        let queue = lock(&self.queue);
        queue.finishing && queue.redeliveries.is_empty() && queue.errors.is_empty()
    }

    /// Adds a record that is due at this time.
    pub(crate) fn schedule_redelivery(&self, redelivery: Redelivery, at: Instant) {
        let refused = self.update(|queue| {
            if queue.ended {
                return Some(redelivery);
            }
            queue.last_sequence += 1;
            queue.redeliveries.insert((at, queue.last_sequence), redelivery);
            None
        });
        drop(refused);
    }

    /// Drops waiting records of a shard that will not be redelivered, because this generation and all before it are
    /// over.
    pub(crate) fn remove_stale(&self, shard: &ShardId, generation: u64) {
        let dropped = self.update(|queue| queue.redeliveries.remove(shard, generation));
        drop(dropped);
    }

    /// Wakes the stream to look again.
    pub(crate) fn wake(&self) {
        self.update(|_| ());
    }

    /// Whether anything changed since the last call.
    #[inline]
    pub(crate) fn take_changed(&self) -> bool {
        self.changed.load(Ordering::Relaxed) && self.changed.swap(false, Ordering::Acquire)
    }

    /// Whether anything changed since the last call of [`take_changed`](Self::take_changed).
    pub(crate) fn has_changed(&self) -> bool {
        self.changed.load(Ordering::Acquire)
    }

    /// Sets the waker for the next change.
    pub(crate) fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    /// Takes the most urgent event: the end, then errors, then due records if `redelivers`.
    pub(crate) fn take(&self, now: Instant, allows_redeliveries: bool) -> Option<SubscriptionEvent> {
        let mut queue = lock(&self.queue);
        if queue.ended {
            return Some(queue.fatal.take().map_or(SubscriptionEvent::End, SubscriptionEvent::Error));
        }
        if let Some((_, error)) = queue.errors.pop_first() {
            return Some(SubscriptionEvent::Error(error));
        }
        if let Some((at, error)) = queue.deferred_errors.pop_front() {
            return Some(SubscriptionEvent::DeferredError(at, error));
        }
        let _due = queue.redeliveries.first_key().filter(|(at, _)| allows_redeliveries && *at <= now)?;
        queue.redeliveries.pop_first().map(SubscriptionEvent::Redelivery)
    }

    /// When the next record is due.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        lock(&self.queue).redeliveries.first_key().map(|(at, _)| at)
    }

    /// The caller drops the result of `change`: dropping a record may wake a task, which must not happen under the
    /// lock.
    fn update<T>(&self, change: impl FnOnce(&mut EventQueue) -> T) -> T {
        let result = change(&mut lock(&self.queue));
        self.changed.store(true, Ordering::Release);
        self.waker.wake();
        result
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use super::*;
    use crate::error::service::{Action, FailureKind, StoreError, StoreErrorKind};

    // R10
    #[test]
    fn one_untaken_error_is_kept_for_each_shard_and_the_newest_wins() {
        let events = SubscriptionEvents::default();
        let error = |what| KinesisError::invalid(what, "");
        events.push_error(Some("a".into()), error("first"));
        events.push_error(Some("b".into()), error("other shard"));
        events.push_error(Some("a".into()), error("second"));
        assert!(events.take_changed());
        assert!(!events.take_changed());
        let mut whats = Vec::new();
        while let Some(SubscriptionEvent::Error(KinesisError::Invalid { what, .. })) = events.take(Instant::now(), true)
        {
            whats.push(what);
        }
        assert_eq!(whats, ["second", "other shard"]);
    }

    // R10, X2
    #[test]
    fn a_passing_failure_does_not_replace_the_news_of_a_loss() {
        let events = SubscriptionEvents::default();
        let (stream, shard) = (Arc::from("s"), ShardId::from("a"));
        events.push_error(Some(shard.clone()), KinesisError::ShardGone { stream, shard: shard.clone() });
        events.push_error(Some(shard), KinesisError::NotConnected);
        let taken =
            [events.take(Instant::now(), true), events.take(Instant::now(), true), events.take(Instant::now(), true)];
        assert!(
            matches!(
                taken,
                [
                    Some(SubscriptionEvent::Error(KinesisError::ShardGone { .. })),
                    Some(SubscriptionEvent::Error(KinesisError::NotConnected)),
                    None
                ]
            ),
            "{taken:?}"
        );
    }

    // X2
    #[test]
    fn an_untaken_loss_or_lasting_failure_is_never_replaced() {
        let events = SubscriptionEvents::default();
        let (stream, shard): (Arc<str>, _) = (Arc::from("s"), ShardId::from("a"));
        let lost = |checkpoint: &str| KinesisError::CheckpointLost {
            stream: Arc::clone(&stream),
            shard: shard.clone(),
            checkpoint: checkpoint.into(),
            source: None,
        };
        let gone = KinesisError::ShardGone { stream: Arc::clone(&stream), shard: shard.clone() };
        let lasting = |shard: Option<ShardId>, seconds| {
            let source = StoreError::new("no").with_kind(StoreErrorKind::Unusable);
            let store = KinesisError::Store { stream: Arc::clone(&stream), shard, action: "reading", source };
            let lasted = Duration::from_secs(seconds);
            KinesisError::Lasting { stream: Arc::clone(&stream), lasted, source: Arc::new(store) }
        };
        let unlisted = |seconds| {
            let source = ServiceFailure::new(Action::ListShards, FailureKind::Denied, "no");
            let denied = KinesisError::List { stream: Arc::clone(&stream), source };
            let lasted = Duration::from_secs(seconds);
            KinesisError::Lasting { stream: Arc::clone(&stream), lasted, source: Arc::new(denied) }
        };
        for error in [lost("1"), lost("2"), gone, lasting(Some(shard.clone()), 120), KinesisError::NotConnected] {
            events.push_error(Some(shard.clone()), error);
        }
        events.push_error(None, KinesisError::StreamRecreated { stream: Arc::clone(&stream) });
        for error in [lasting(None, 120), unlisted(130), lasting(None, 240), unlisted(250), KinesisError::NotConnected]
        {
            events.push_error(None, error);
        }
        let mut taken = Vec::new();
        while let Some(SubscriptionEvent::Error(error)) = events.take(Instant::now(), true) {
            taken.push(match &error {
                KinesisError::CheckpointLost { checkpoint, .. } => format!("lost {checkpoint}"),
                KinesisError::Lasting { lasted, source, .. } => format!("{} s: {source}", lasted.as_secs()),
                other => other.to_string(),
            });
        }
        assert_eq!(
            taken,
            [
                "stream s was deleted and created again; the new one is read from its start",
                "120 s: stream s: the lease store failed while reading",
                "130 s: stream s: the shards could not be listed; the library retries",
                "not connected: the broker has not been connected yet, or was shut down",
                "lost 1",
                "stream s, shard a is gone before it was read to its end; its children start without it",
                "120 s: stream s, shard a: the lease store failed while reading",
                "not connected: the broker has not been connected yet, or was shut down",
            ]
        );
    }

    // X1
    #[test]
    fn the_end_comes_after_the_fatal_error_and_stays() {
        let events = SubscriptionEvents::default();
        events.set_fatal_error(KinesisError::NotConnected);
        assert!(matches!(
            events.take(Instant::now(), true),
            Some(SubscriptionEvent::Error(KinesisError::NotConnected))
        ));
        assert!(matches!(events.take(Instant::now(), true), Some(SubscriptionEvent::End)));
        assert!(matches!(events.take(Instant::now(), true), Some(SubscriptionEvent::End)));
    }
}
