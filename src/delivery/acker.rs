//! Settling one delivery: ack, commit, nack, or drop.

use std::{fmt, ops::Deref, sync::Arc, thread, time::Duration};

use crate::{
    config::{
        redelivery::{Reason, RedeliveryDecision, Wish},
        settings::OnDrop,
    },
    delivery::{lease_handle::LeaseToken, part_stages::PartRank, part_verdicts::FailedPart, split_record::SplitRecord},
    error::KinesisError,
    state::{
        breaker::{FailedAttempt, StreakId},
        events::Returned,
        settlement::Settlement,
        shard::{Assignment, ReturnOutcome, Shard},
        stage::Stage,
        tracker::Ticket,
    },
    types::{commit::Commit, record::Kept},
    util::{backoff::doubled, mutex::lock},
};

/// The duty to settle one delivery, without its payload. [`Delivery::into_parts`](crate::Delivery::into_parts) returns
/// it. Dropping an acker means the same as dropping its delivery.
#[must_use = "dropping an acker gives its record back; commit or ack it"]
pub struct Acker {
    pub(super) delivered: Box<DeliveredRecord>,
}

/// A delivered record, and what settling it takes. Boxed, because a delivery moves at every step of a pipeline.
pub(super) struct DeliveredRecord {
    pub(super) shard: Arc<Shard>,
    pub(super) ticket: Ticket,
    pub(super) epoch: u64,
    pub(super) attempts: u32,
    /// The record was delivered before, whether or not a handler received it.
    pub(super) is_redelivery: bool,
    /// The record as Kinesis returned it, for a redelivery.
    pub(super) record: RecordHolder,
    /// An adapter has taken it out of the order of its shard.
    pub(super) is_regrouped: bool,
    /// How many resequencers it has reached.
    pub(super) stage: Stage,
    /// The streak in which the record first failed.
    pub(super) first_failure: Option<StreakId>,
    settled: bool,
    /// Tells `buffer_by_key` the outcome of the record.
    pub(super) settlement: Option<Settlement>,
}

/// Where a delivery finds its record.
pub(super) enum RecordHolder {
    Whole(Kept),
    Part(Arc<SplitRecord>, PartRank),
}

impl Deref for RecordHolder {
    type Target = Kept;

    #[inline]
    fn deref(&self) -> &Kept {
        match self {
            Self::Whole(record) => record,
            Self::Part(split, _) => &split.record,
        }
    }
}

/// What a resequencer learns of a delivery that reaches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StageArrival {
    /// It is a whole record, and nothing is missing before it.
    Next,
    /// Its record is whole, and may have to wait for earlier ones.
    Whole,
    /// Other parts of its record are missing.
    Partial,
    /// Its attempt has failed, or its generation is over.
    Void,
}

impl Acker {
    /// Splits the duty into `parts` ackers, for example one for each of two sinks: see
    /// [`Delivery::split`](crate::Delivery::split).
    #[must_use]
    pub fn split(mut self, parts: usize) -> Vec<Self> {
        let DeliveredRecord { ticket, epoch, attempts, is_redelivery, first_failure, stage, .. } = *self.delivered;
        let rank = self.rank();
        let split = if let Some(split) = self.split_record().cloned() {
            split.change(|stages| stages.add(stage, parts));
            self.note_settled();
            split
        } else {
            Arc::new(SplitRecord::new(self, parts))
        };
        let part = |rank| {
            let (shard, record) =
                (Arc::clone(&split.whole.delivered.shard), RecordHolder::Part(Arc::clone(&split), rank));
            let mut part = Self::new(shard, ticket, epoch, record, attempts);
            let delivered = &mut *part.delivered;
            (delivered.is_redelivery, delivered.first_failure, delivered.stage) = (is_redelivery, first_failure, stage);
            part
        };
        rank.divide(parts).map(part).collect()
    }

    /// The record of which this is a part.
    pub(super) fn split_record(&self) -> Option<&Arc<SplitRecord>> {
        match &self.delivered.record {
            RecordHolder::Whole(_) => None,
            RecordHolder::Part(split, _) => Some(split),
        }
    }

    pub(super) fn rank(&self) -> PartRank {
        if let RecordHolder::Part(_, rank) = self.delivered.record { rank } else { PartRank::WHOLE }
    }

    /// Moves it to another stage (A12).
    #[inline]
    pub(super) fn arrive(&mut self, stage: Stage) -> StageArrival {
        let before = std::mem::replace(&mut self.delivered.stage, stage);
        let DeliveredRecord { shard, ticket, .. } = &*self.delivered;
        shard.context.has_stage(stage);
        if let Some(split) = self.split_record() {
            return part_arrives(split, before, stage);
        }
        match shard.arrive(*ticket, stage) {
            Ok(true) => StageArrival::Next,
            Ok(false) => StageArrival::Whole,
            Err(_) => StageArrival::Void,
        }
    }

    #[inline]
    pub(super) fn new(shard: Arc<Shard>, ticket: Ticket, epoch: u64, record: RecordHolder, attempts: u32) -> Self {
        let delivered = DeliveredRecord {
            is_regrouped: false,
            stage: Stage::DELIVERED,
            shard,
            ticket,
            epoch,
            attempts,
            is_redelivery: false,
            record,
            first_failure: None,
            settled: false,
            settlement: None,
        };
        Self { delivered: Box::new(delivered) }
    }

    /// See [`Delivery::lease`](crate::Delivery::lease).
    #[must_use]
    pub fn lease(&self) -> LeaseToken {
        LeaseToken::new(Arc::clone(&self.delivered.shard), self.delivered.epoch, self.delivered.ticket)
    }

    /// See [`Delivery::commit`](crate::Delivery::commit).
    ///
    /// # Errors
    ///
    /// The same as [`Delivery::commit`](crate::Delivery::commit).
    ///
    /// # Cancel safety
    ///
    /// The same as [`Delivery::commit`](crate::Delivery::commit).
    pub async fn commit(mut self) -> Result<Commit, KinesisError> {
        if self.split_record().is_some() {
            let (shard, ticket) = (Arc::clone(&self.delivered.shard), self.delivered.ticket);
            self.ack();
            return shard.commit_settled(&[ticket]).outcome(&shard).await;
        }
        let pending = self.delivered.shard.commit(&[self.delivered.ticket]);
        self.note_settled();
        pending.outcome(&self.delivered.shard).await
    }

    /// See [`Delivery::ack`](crate::Delivery::ack).
    pub fn ack(mut self) {
        self.settle(true);
    }

    /// See [`Delivery::skip`](crate::Delivery::skip).
    pub fn skip(mut self) {
        self.settle(false);
    }

    /// See [`Delivery::nack`](crate::Delivery::nack).
    pub fn nack(mut self) {
        self.give_back(Wish::Retry, Reason::GivenBack);
    }

    /// See [`Delivery::nack_after`](crate::Delivery::nack_after).
    pub fn nack_after(mut self, pause: Duration) {
        self.give_back(Wish::RetryAfter(pause), Reason::GivenBack);
    }

    /// See [`Delivery::nack_because`](crate::Delivery::nack_because).
    pub fn nack_because(mut self, reason: impl fmt::Display) {
        self.give_back(Wish::Retry, Reason::because(reason));
    }

    /// See [`Delivery::unavailable`](crate::Delivery::unavailable).
    pub fn unavailable(mut self, reason: impl fmt::Display) {
        let reason = Reason::because(reason);
        let wish = self.note_failure(Wish::Retry, &reason, true);
        self.return_as(wish, reason);
    }

    /// See [`Delivery::reject`](crate::Delivery::reject).
    pub fn reject(mut self, reason: impl fmt::Display) {
        // The key of the record goes on at once, and does not wait for the dead letter.
        let settlement = self.delivered.settlement.take();
        if let ReturnOutcome::Queued(_) = self.give_back(Wish::Reject, Reason::because(reason))
            && let Some(settlement) = settlement
        {
            settlement.settled();
        }
    }

    /// Gives back a record that no handler received, so that this delivery does not count as an attempt.
    pub(super) fn put_back(&mut self) {
        self.delivered.attempts = self.delivered.attempts.saturating_sub(1);
        self.return_as(Wish::Retry, Reason::GivenBack);
    }

    /// Notes that the shard has settled the record.
    pub(super) fn note_settled(&mut self) {
        self.delivered.settled = true;
        let DeliveredRecord { shard, record, first_failure, stage, .. } = &*self.delivered;
        match record {
            RecordHolder::Whole(record) => {
                shard.context.verdicts.acked(&shard.id, &record.sequence_number);
                first_failure.inspect(|first| shard.context.sink.recovered(*first));
            }
            RecordHolder::Part(split, _) => _ = split.change(|stages| stages.remove(*stage)),
        }
        if let Some(settlement) = self.delivered.settlement.take() {
            settlement.settled();
        }
    }

    #[inline]
    pub(super) fn settle(&mut self, is_written: bool) {
        match self.split_record() {
            Some(split) if is_written => split.written(),
            Some(_) => {}
            None if is_written => self.delivered.shard.ack(&[self.delivered.ticket]),
            None => self.delivered.shard.skip(&[self.delivered.ticket]),
        }
        self.note_settled();
    }

    /// Whether the record becomes a dead letter if it is rejected.
    pub(crate) fn has_dead_letters(&self) -> bool {
        self.delivered.shard.context.settings.retries.has_dead_letters()
    }

    /// Lets go of the page of which the record is a slice.
    pub(crate) fn detach(&mut self) {
        if let RecordHolder::Whole(record) = &mut self.delivered.record {
            *record = record.detached();
        }
    }

    fn give_back(&mut self, wish: Wish, reason: Reason) -> ReturnOutcome {
        let wish = self.note_failure(wish, &reason, false);
        self.return_as(wish, reason)
    }

    /// Notes the verdict on a failed attempt, and takes the attempt back if the sink may be to blame (B2, B3). Returns
    /// what is to become of the record.
    pub(super) fn note_failure(&mut self, wish: Wish, reason: &Reason, is_declared: bool) -> Wish {
        let DeliveredRecord { shard, ticket, record, attempts, first_failure, stage, .. } = &mut *self.delivered;
        let (context, retries) = (&shard.context, &shard.context.settings.retries);
        let mut of_parts = if let RecordHolder::Part(split, _) = &*record { Some(lock(&split.verdicts)) } else { None };
        // The parts of a record fail as one.
        let first_failure = if let Some(verdicts) = &mut of_parts {
            verdicts.log(wish, reason);
            &mut verdicts.first_failure
        } else {
            context.verdicts.given_back(&shard.id, &record.sequence_number, wish, reason);
            first_failure
        };
        let is_deferred = matches!(wish, Wish::RetryAfter(_)) && !context.settings.pause_on_outage;
        if wish == Wish::Reject || is_deferred || shard.assignment(ticket.generation()) == Assignment::Revoked {
            return wish;
        }
        let is_last = !matches!(retries.next(wish, *attempts), RedeliveryDecision::Redeliver(_));
        let pause = doubled(retries.first_pause, retries.longest_pause, *attempts);
        let attempt = FailedAttempt { records: 1, is_declared, is_last, pause, stage: *stage };
        let excused = context.sink.failed(attempt, first_failure, reason);
        context.warn_if_sink_fails();
        let Some(pause) = excused else { return wish };
        *attempts = attempts.saturating_sub(1);
        if wish == Wish::Retry { Wish::RetryAfter(pause) } else { wish }
    }

    pub(super) fn return_as(&mut self, wish: Wish, reason: Reason) -> ReturnOutcome {
        self.delivered.settled = true;
        if let Some(settlement) = &self.delivered.settlement {
            settlement.returned();
        }
        let DeliveredRecord { shard, ticket, attempts, record, settlement, stage, .. } = &mut *self.delivered;
        if let RecordHolder::Part(split, _) = record {
            let next = split.failed(*stage, FailedPart { attempts: *attempts, wish, reason }, settlement.take());
            return if shard.assignment(ticket.generation()).redelivers() {
                ReturnOutcome::Queued(next)
            } else {
                ReturnOutcome::Stale
            };
        }
        let record = record.detached();
        self.delivered.shard.give_back(Returned {
            ticket: self.delivered.ticket,
            shard: self.delivered.shard.id.clone(),
            _counted: self.delivered.shard.returned_bytes.count(&record),
            record,
            attempts: self.delivered.attempts,
            first_failure: self.delivered.first_failure,
            wish,
            reason,
            settlement: self.delivered.settlement.take(),
        })
    }
}

fn part_arrives(split: &SplitRecord, from: Stage, to: Stage) -> StageArrival {
    let least = split.change(|stages| {
        stages.remove(from);
        stages.add(to, 1);
    });
    least.map_or(StageArrival::Void, |least| if least < to { StageArrival::Partial } else { StageArrival::Whole })
}

impl Drop for Acker {
    fn drop(&mut self) {
        if self.delivered.settled {
            return;
        }
        let context = Arc::clone(&self.delivered.shard.context);
        let is_panic = thread::panicking();
        let reason = if is_panic { Reason::Panicked } else { Reason::Dropped };
        if context.settings.on_drop == OnDrop::Ack && reason == Reason::Dropped && context.lifecycle.can_settle() {
            self.settle(true);
            return;
        }
        let becomes = match self.give_back(Wish::Retry, reason) {
            ReturnOutcome::Queued(RedeliveryDecision::Redeliver(_)) | ReturnOutcome::Elsewhere => "will be redelivered",
            ReturnOutcome::Queued(RedeliveryDecision::DeadLetter) => {
                "becomes a dead letter, since this was its last attempt"
            }
            ReturnOutcome::Queued(RedeliveryDecision::Error) => {
                "is reported as an error, since this was its last attempt"
            }
            ReturnOutcome::Stale => return,
        };
        if context.lifecycle.is_running() {
            context.warn_of_drop(&self.delivered.shard.id, is_panic, becomes);
        }
    }
}

impl fmt::Debug for Acker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acker")
            .field("stream", &self.delivered.shard.context.stream)
            .field("shard", &self.delivered.shard.id)
            .field("sequence_number", &self.delivered.record.extended_sequence_number())
            .field("epoch", &self.delivered.epoch)
            .field("attempt", &self.delivered.attempts)
            .finish_non_exhaustive()
    }
}
