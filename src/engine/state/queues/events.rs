//! The events that a subscription's tasks send to its stream: errors, redeliveries, and the end of the stream.
//!
//! Any thread may send an event, even without a runtime, because dropping a delivery sends one.
//!
//! **At most one transient error is queued per shard.** A newer error replaces it, so that a user who does not poll for
//! an hour does not then receive an hour of errors. A loss or a lasting failure is never replaced: the first error of
//! each kind is kept. The first loss names the position from which records may be missing, and `stats()` counts all
//! losses.
//!
//! See `state/progress/settlement.rs` for how nacked records are dropped when a generation ends.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    mem,
    sync::{Mutex, atomic::Ordering},
    task::Waker,
};

use futures::task::AtomicWaker;
use tokio::time::Instant;

use crate::{
    config::redelivery::NackReason,
    engine::{
        budget::WaitingBytesGuard,
        state::{
            failures::{check::UncheckedAttempts, successes::FailureHistory},
            progress::{settlement::SettlementNotifier, tracker::RecordId},
            queues::shard_queue::{ShardQueue, ShardScoped},
        },
    },
    error::{ErrorClass, KinesisError, service::ServiceFailure, work::SubscriptionWork},
    types::{id::ShardId, record::RetainedRecord},
    util::{atomics::AtomicBool, mutex::lock},
};

/// A nacked record, with the state needed to redeliver it or give it up.
#[derive(Debug)]
pub(crate) struct NackedRecord {
    pub(crate) record_id: RecordId,
    pub(crate) shard: ShardId,
    pub(crate) record: RetainedRecord,
    /// The number of times that the record has been delivered.
    pub(crate) attempts: u32,
    pub(crate) unchecked: Option<UncheckedAttempts>,
    pub(crate) history: Option<FailureHistory>,
    /// Whether halving has singled the record out, so that its next attempt gets a call of its own (A8).
    pub(crate) has_failed_alone: bool,
    pub(crate) is_rejected: bool,
    /// Whether the sink has accepted most parts of the record, which is then no sign of a run of rejections (A13).
    pub(crate) is_mostly_written: bool,
    /// The reason for the most recent nack.
    pub(crate) reason: NackReason,
    /// The error with which the destination permanently refused the record's dead letter, if it did.
    pub(crate) dead_letter_error: Option<Box<ServiceFailure>>,
    /// Notifies `buffer_by_key` of the record's outcome.
    pub(crate) settlement: Option<SettlementNotifier>,
    /// Counts the record's size towards the waiting bytes until this is dropped.
    pub(crate) _counted: WaitingBytesGuard,
}

/// A nacked record that is scheduled to return to the stream.
#[derive(Debug)]
pub(crate) enum Redelivery {
    /// The record is delivered again.
    Retry(NackedRecord),
    /// The record has exhausted its attempts, so the stream yields it inside an error.
    Exhausted(NackedRecord),
}

impl ShardScoped for NackedRecord {
    fn scope(&self) -> (ShardId, u64) {
        (self.shard.clone(), self.record_id.generation())
    }
}

impl ShardScoped for Redelivery {
    fn scope(&self) -> (ShardId, u64) {
        self.record().scope()
    }
}

impl Redelivery {
    pub(crate) fn record(&self) -> &NackedRecord {
        let (Self::Retry(nacked) | Self::Exhausted(nacked)) = self;
        nacked
    }
}

#[derive(Debug, Default)]
pub(crate) struct SubscriptionEvents {
    /// Whether the queue has changed since the stream last checked. The stream reads this flag for every record, so it
    /// is outside the lock.
    ///
    /// A stale `false` loses no wake-up. The stream checks the flag again after `register`, which synchronizes with
    /// `wake`: either the stream sees the flag, or the writer sees the waker.
    changed: AtomicBool,
    waker: AtomicWaker,
    queue: Mutex<EventQueue>,
}

#[derive(Debug, Default)]
struct EventQueue {
    /// At most one error per shard and priority. Errors about the whole stream have `None` as their shard.
    errors: BTreeMap<(Option<ShardId>, ErrorPriority), KinesisError>,
    /// Ordered by due time, then by arrival.
    redeliveries: ShardQueue<(Instant, u64), Redelivery>,
    last_sequence: u64,
    fatal: Option<KinesisError>,
    /// The first error about expired records. It stays here after the stream has taken it, for the outcome of a job.
    first_loss: Option<KinesisError>,
    /// Whether reading has finished, so that the stream ends once it has delivered everything.
    finishing: bool,
    ended: bool,
}

/// The kind of a queued error. Only one error per shard and kind is kept, and a shard's errors are yielded in the order
/// of these variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ErrorPriority {
    CheckpointLost,
    ShardGone,
    OtherLoss,
    /// A lasting failure, with the work that it interrupts, if any.
    Lasting(Option<SubscriptionWork>),
    /// A newer error of this kind replaces the queued error. For all other kinds, the first error is kept.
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

#[derive(Debug)]
pub(crate) enum SubscriptionEvent {
    Error(KinesisError),
    Redelivery(Redelivery),
    End,
}

impl SubscriptionEvents {
    /// Queues an error about `shard`, or about the whole stream for `None`.
    ///
    /// If an error of the same kind is already queued for that shard, a transient error replaces it, and any other
    /// error is discarded.
    pub(crate) fn push_error(&self, shard: Option<ShardId>, error: KinesisError) {
        self.update(|queue| {
            let priority = ErrorPriority::for_error(&error);
            if matches!(priority, ErrorPriority::CheckpointLost | ErrorPriority::ShardGone) {
                queue.first_loss.get_or_insert_with(|| error.clone());
            }
            match queue.errors.entry((shard, priority)) {
                Entry::Occupied(_) if priority != ErrorPriority::Transient => {}
                entry => drop(entry.insert_entry(error)),
            }
        });
    }

    pub(crate) fn first_loss(&self) -> Option<KinesisError> {
        lock(&self.queue).first_loss.clone()
    }

    /// Ends the stream with `error` as its final item. If a fatal error is already queued, that error is kept instead.
    pub(crate) fn set_fatal_error(&self, error: KinesisError) {
        self.update(|queue| {
            queue.fatal.get_or_insert(error);
            queue.ended = true;
        });
    }

    /// Ends the subscription's stream. Records that are waiting for redelivery are dropped, and stay unsettled.
    pub(crate) fn end(&self) {
        let dropped = self.update(|queue| {
            queue.ended = true;
            mem::take(&mut queue.redeliveries)
        });
        drop(dropped);
    }

    /// Sets whether reading has finished. If so, the stream ends once it has delivered everything.
    pub(crate) fn set_finishing(&self, finishing: bool) {
        if lock(&self.queue).finishing != finishing {
            self.update(|queue| queue.finishing = finishing);
        }
    }

    /// Returns whether reading has finished, and no redelivery or error is queued.
    pub(crate) fn is_finished(&self) -> bool {
        let queue = lock(&self.queue);
        queue.finishing && queue.redeliveries.is_empty() && queue.errors.is_empty()
    }

    /// Schedules a redelivery for the time `at`. If the stream has ended, the record is dropped instead, outside the
    /// lock.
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

    /// Drops the scheduled redeliveries of `shard` from `generation` and all earlier generations, which have ended.
    pub(crate) fn remove_stale(&self, shard: &ShardId, generation: u64) {
        let dropped = self.update(|queue| queue.redeliveries.remove(shard, generation));
        drop(dropped);
    }

    pub(crate) fn wake(&self) {
        self.update(|_| ());
    }

    #[inline]
    pub(crate) fn take_changed(&self) -> bool {
        self.changed.load(Ordering::Relaxed) && self.changed.swap(false, Ordering::Acquire)
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.changed.load(Ordering::Acquire)
    }

    pub(crate) fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    /// Takes the most urgent event for the subscription's stream to yield: the fatal error or the end of the stream
    /// first, then errors. Redeliveries that are due come last, and only if `allows_redeliveries` is `true`.
    pub(crate) fn take(&self, now: Instant, allows_redeliveries: bool) -> Option<SubscriptionEvent> {
        let mut queue = lock(&self.queue);
        if queue.ended {
            return Some(queue.fatal.take().map_or(SubscriptionEvent::End, SubscriptionEvent::Error));
        }
        if let Some((_, error)) = queue.errors.pop_first() {
            return Some(SubscriptionEvent::Error(error));
        }
        let _due = queue.redeliveries.first_key().filter(|(at, _)| allows_redeliveries && *at <= now)?;
        queue.redeliveries.pop_first().map(SubscriptionEvent::Redelivery)
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        lock(&self.queue).redeliveries.first_key().map(|(at, _)| at)
    }

    /// Records that `change` removes must be returned, and dropped by the caller. Dropping a record may wake a task,
    /// which must not happen under the lock.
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
                "stream s, shard a is gone before it was read to its end; its children start without it. Restore its \
                 records from their source, and raise the retention",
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
