//! What a response means for each record of its request.
//!
//! **A refused request is halved.** The service does not name the culprit in a reliable way. Nine halvings find one
//! record among five hundred, and only the culprit fails. Halving also finds the request size that a smaller server
//! accepts.
//!
//! **An aggregate with a record that belongs to another shard is resent whole.** The KCL drops all of it, also the
//! records that are in the right shard. The keys stay blocked until then, so their order holds.

use std::{collections::BTreeMap, iter, mem, slice, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{AcceptedRecord, Accumulator, Bundle, Flight, QueuedEntry, SettledRecord, backoff};
use crate::{
    error::{
        KinesisError,
        service::{FailureKind, ServiceFailure},
    },
    kinesis::Put,
    publishing::{
        error::PublishError,
        record::Published,
        shard_map::{ListAnswer, ListedMap},
        warning::Warning,
    },
};

/// How many unreadable responses end the retries of a record. Two repeats pass over a proxy that breaks a response.
/// Each repeat may store the record once more, so there are no more of them.
const UNREADABLE_LIMIT: u32 = 3;

/// A request that takes longer may time out because the line is slow.
const SLOW: Duration = Duration::from_secs(5);

/// The response of PutRecords: one result for each entry, in order, or one failure for all.
pub(crate) type Answer = Result<Vec<Result<Put, ServiceFailure>>, ServiceFailure>;

/// A key whose entry is settled.
#[derive(Debug)]
pub(super) struct FreedKey {
    queue_id: u64,
    /// When the delivery timeout of its next record begins, at the earliest.
    since: Instant,
    /// The service answered the first attempt, and the entry was not paced.
    was_unhindered: bool,
}

impl<T> Accumulator<T> {
    /// Takes the response to a request.
    pub(crate) fn answer(&mut self, flight: u64, answer: Answer, now: Instant) {
        let Some(Flight { sent_at, bytes, bundles, .. }) = self.flights.remove(&flight) else { return };
        self.counts.answered += 1;
        let took = now.saturating_duration_since(sent_at);
        self.counts.call_time += took;
        match answer {
            Ok(results) => {
                if took < SLOW {
                    self.window = self.window.saturating_mul(2);
                }
                self.circuit.succeed();
                self.missing_stream.answered();
                self.settled.reserve(bundles.len());
                self.settle_or_retry(bundles, results, now);
            }
            // The service does not say which record caused the refusal.
            Err(failure) if can_halve(&failure, &bundles) => self.halve(bundles),
            Err(failure) if self.is_final(&failure, now) => {
                for entry in bundles.into_iter().flat_map(Bundle::into_entries) {
                    self.refuse(entry, &failure, now);
                }
            }
            Err(failure) => {
                // Calls that were under way together fail together, and count once.
                if self.circuit.open_until(now).is_none() {
                    if failure.kind() == FailureKind::Unreachable && took >= SLOW {
                        self.window = (self.bytes_under_way() + bytes).div_ceil(2);
                    }
                    self.circuit.fail(now, |failures| self.backoff.pause(failures));
                }
                self.count_throttles(&failure, bundles.len());
                for entry in bundles.into_iter().flat_map(Bundle::into_entries) {
                    if let Some(entry) = self.again(entry, &failure, now) {
                        self.retry(entry, now);
                    }
                }
            }
        }
    }

    /// Takes the answer to a listing of the shards.
    pub(in crate::publishing) fn listed(&mut self, answer: ListAnswer, now: Instant) {
        if let Some(map) = &mut self.map {
            map.answer(answer, now);
        }
    }

    /// Judges the aggregates that waited for a listing, once that wait is over.
    pub(super) fn confirm(&mut self, now: Instant) {
        if !self.waits_for_listing() {
            for (bundle, put) in mem::take(&mut self.unconfirmed) {
                self.placed(bundle, put, now);
            }
            self.advance_keys();
        }
    }

    /// One result for each bundle. Entries that failed as often back off together, so that they go out together.
    fn settle_or_retry(&mut self, bundles: Vec<Bundle<T>>, results: Vec<Result<Put, ServiceFailure>>, now: Instant) {
        let mut failed = Vec::new();
        for (bundle, result) in bundles.into_iter().zip(results) {
            match result {
                Ok(put) => self.placed(bundle, put, now),
                Err(failure) if can_halve(&failure, slice::from_ref(&bundle)) => self.halve(vec![bundle]),
                Err(failure) if self.is_final(&failure, now) => {
                    bundle.into_entries().for_each(|entry| self.refuse(entry, &failure, now));
                }
                Err(failure) => {
                    self.count_throttles(&failure, 1);
                    failed.extend(bundle.into_entries().filter_map(|entry| self.again(entry, &failure, now)));
                }
            }
        }
        self.advance_keys();
        let mut pauses = BTreeMap::new();
        for entry in failed {
            if entry.first.since + self.rules.timeout <= now {
                self.expire(entry, now);
                continue;
            }
            let step = entry.backoff_step.min(backoff::STEPS);
            let pause = *pauses.entry(step).or_insert_with_key(|attempts| self.backoff.pause(*attempts));
            let pause = if entry.is_throttled() { pause.max(backoff::refill_time(entry.size())) } else { pause };
            let until = (now + pause).min(entry.first.since + self.rules.timeout);
            self.resting.insert((until, entry.first.ticket), entry);
        }
    }

    /// Whether a retry would fail in the same way (P4). A stream that is being created or changed is retried, and so is
    /// one that may still appear. A KMS key that cannot be used may be enabled again, and credentials that the service
    /// does not know may be new ones.
    fn is_final(&mut self, failure: &ServiceFailure, now: Instant) -> bool {
        match failure.kind() {
            FailureKind::Rejected => true,
            FailureKind::Denied => !failure.has_unknown_credentials(),
            FailureKind::NotFound => {
                self.map.iter_mut().for_each(ListedMap::forget);
                self.missing_stream.stays_missing(now)
            }
            _ => false,
        }
    }

    fn halve(&mut self, mut bundles: Vec<Bundle<T>>) {
        if bundles.len() == 1 {
            bundles = bundles.into_iter().flat_map(Bundle::halves).collect();
        }
        let half = bundles.split_off(bundles.len() / 2);
        self.suspects.extend([bundles, half]);
    }

    fn count_throttles(&mut self, failure: &ServiceFailure, bundles: usize) {
        if failure.kind() == FailureKind::Throttled {
            self.counts.throttles += bundles as u64;
        }
    }

    /// The entry, if it may be retried.
    fn again(&mut self, mut entry: QueuedEntry<T>, failure: &ServiceFailure, now: Instant) -> Option<QueuedEntry<T>> {
        entry.last = Some(Box::new(failure.clone()));
        let is_shard_full = entry.is_throttled() && self.pacer.throttled(&mut entry, now);
        // Longer pauses would leave a full shard idle. But short ones would use up limited attempts within a second.
        let stays_short = is_shard_full && self.rules.attempts == u32::MAX;
        entry.backoff_step = if stays_short { 1 } else { entry.backoff_step + 1 };
        entry.unreadable += u32::from(failure.kind() == FailureKind::Unreadable);
        if entry.attempts >= self.rules.attempts || entry.unreadable >= UNREADABLE_LIMIT {
            self.give_up(entry, now, true);
            return None;
        }
        self.counts.retries += entry.len() as u64;
        Some(entry)
    }

    /// The service has stored a bundle. Its records are published if every reader will deliver them. Call
    /// `advance_keys` afterwards.
    fn placed(&mut self, bundle: Bundle<T>, put: Put, now: Instant) {
        let Some(map) = &mut self.map else { return self.stored(bundle, &put, now) };
        map.learn(bundle.first.hash_key(), &put.shard, now);
        let is_in_place = match map.range_of(&put.shard) {
            _ if !bundle.is_aggregate() => true,
            Some(range) => bundle.entries().all(|entry| range.contains(entry.hash_key())),
            None if map.waits_until().is_some() => return self.unconfirmed.push((bundle, put)),
            None => !bundle.has_several_keys() && map.is_blank(),
        };
        if is_in_place {
            self.stored(bundle, &put, now);
        } else {
            bundle.into_entries().for_each(|entry| self.resend(entry));
        }
    }

    /// Makes the first record of a misplaced entry ready, and queues the others behind it. The attempt does not count.
    fn resend(&mut self, mut entry: QueuedEntry<T>) {
        self.pacer.vacate(&mut entry);
        self.counts.retries += entry.len() as u64;
        entry.attempts -= 1;
        entry.misplaced += 1;
        if let Some(queue) = entry.queue_id.and_then(|queue_id| self.queues.get_mut(&queue_id)) {
            entry.take_rest().into_iter().rev().for_each(|item| queue.push_front(item));
        }
        self.ready.push(entry);
    }

    fn stored(&mut self, bundle: Bundle<T>, put: &Put, now: Instant) {
        let (is_aggregate, mut places) = (bundle.is_aggregate(), 0..);
        for entry in bundle.into_entries() {
            self.pacer.stored(&entry, put.shard.as_str(), now);
            for item in entry.items() {
                self.counts.published += 1;
                self.counts.bytes += item.record.size() as u64;
            }
            self.settle_records(entry, Some(now), |_| {
                Ok(Published {
                    shard: put.shard.clone(),
                    sequence_number: put.sequence_number.clone(),
                    sub_sequence_number: places.next().filter(|_| is_aggregate),
                })
            });
        }
    }

    fn refuse(&mut self, entry: QueuedEntry<T>, failure: &ServiceFailure, now: Instant) {
        let error = match failure.kind() {
            FailureKind::Rejected => {
                KinesisError::Refused { stream: Arc::clone(&self.stream), source: failure.clone() }
            }
            _ => KinesisError::refused(&self.stream, failure.clone()),
        };
        self.settle(entry, Some(now), |_| Err(error.clone()));
    }

    /// Settles records that are not retried any more. Their key queue is free afterwards, unless the rest of the entry
    /// is still in it.
    pub(super) fn give_up(&mut self, mut entry: QueuedEntry<T>, now: Instant, frees_queue: bool) {
        let (stream, attempts, source) = (Arc::clone(&self.stream), entry.attempts, entry.last.as_deref().cloned());
        entry.queue_id = entry.queue_id.filter(|_| frees_queue);
        self.settle(entry, None, |item| {
            Err(KinesisError::GaveUp {
                stream: Arc::clone(&stream),
                attempts,
                waited: now.saturating_duration_since(item.accepted),
                source: source.clone(),
            })
        });
    }

    /// Settles every record of an entry. The next record of its key queue is ready. `turn` is the present if the
    /// service answered: the delivery timeout of that next record begins then, since it could not be sent before.
    pub(super) fn settle(
        &mut self,
        entry: QueuedEntry<T>,
        turn: Option<Instant>,
        outcome: impl FnMut(&AcceptedRecord<T>) -> Result<Published, KinesisError>,
    ) {
        self.settle_records(entry, turn, outcome);
        self.advance_keys();
    }

    /// The first half of [`settle`](Self::settle): the key queue stays blocked until `advance_keys`.
    fn settle_records(
        &mut self,
        mut entry: QueuedEntry<T>,
        turn: Option<Instant>,
        mut outcome: impl FnMut(&AcceptedRecord<T>) -> Result<Published, KinesisError>,
    ) {
        let was_unhindered = turn.is_some() && entry.attempts == 1 && entry.slot.is_none();
        self.pacer.vacate(&mut entry);
        let (queue_id, attempts, since) = (entry.queue_id, entry.attempts, entry.first.since);
        for item in entry.into_items() {
            let outcome = outcome(&item);
            if let Err(cause) = &outcome {
                self.counts.failures.count(cause);
            }
            let AcceptedRecord { record, completion, .. } = *item;
            let outcome = outcome.map_err(|cause| PublishError::new(record.into_outgoing(), attempts, cause));
            self.settled.push(SettledRecord { completion, outcome });
        }
        let since = turn.unwrap_or(since);
        self.freed.extend(queue_id.map(|queue_id| FreedKey { queue_id, since, was_unhindered }));
    }

    /// Makes the next record of each freed key ready. Nearly every step misses the cache. In short loops of their own
    /// the misses overlap, which saves a tenth of a sink's CPU.
    fn advance_keys(&mut self) {
        let freed = mem::take(&mut self.freed);
        let mut next: Vec<_> = freed.iter().map(|key| self.queues.get_mut(&key.queue_id)?.pop_front()).collect();
        for (key, next) in iter::zip(&freed, &mut next) {
            if let Some(next) = next {
                next.since = next.since.max(key.since);
            }
        }
        for (FreedKey { queue_id, since, was_unhindered }, next) in iter::zip(freed, next) {
            let is_limited_by_order = next.is_some() && was_unhindered && self.has_too_few_keys();
            if self.busy_key.settled(queue_id, is_limited_by_order.then_some(since)) {
                self.warning = Some(Warning::BusyKeys);
            }
            match next {
                Some(next) => self.ready.push(QueuedEntry::new(Some(queue_id), next)),
                None => drop(self.queues.remove(&queue_id)),
            }
        }
    }

    /// Whether one record of each key leaves room in the requests that may be under way.
    fn has_too_few_keys(&self) -> bool {
        self.rules.aggregate.is_none() && self.queues.len() < self.rules.requests * self.rules.request_records
    }
}

/// Whether one of several entries may have caused this failure.
fn can_halve<T>(failure: &ServiceFailure, bundles: &[Bundle<T>]) -> bool {
    failure.kind() == FailureKind::Rejected && bundles.iter().flat_map(Bundle::entries).nth(1).is_some()
}
