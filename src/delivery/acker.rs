//! Settling one delivery: ack, commit, nack, or drop.

use std::{fmt, ops::Deref, sync::Arc, thread, time::Duration};

use crate::{
    config::{max_age::TooOld, redelivery::Reason, settings::OnDrop},
    delivery::{
        lease_handle::LeaseToken, part_stages::PartRank, part_verdicts::FailedPart, shard_handle::ShardHandle,
        split_record::SplitRecord,
    },
    error::KinesisError,
    state::{
        assignment::Assignment,
        breaker::{FailedAttempt, StreakId},
        events::Nacked,
        nack::{Disposition, Nack, decide},
        settlement::Settlement,
        shard::Shard,
        stage::Stage,
        tracker::Ticket,
        verdicts::OpenVerdict,
    },
    types::{commit::Commit, record::Kept},
    util::mutex::lock,
};

/// The duty to settle one delivery, without its payload. [`Delivery::into_parts`](crate::Delivery::into_parts) returns
/// it. Dropping an acker means the same as dropping its delivery.
#[must_use = "dropping an acker gives its record back; commit or ack it"]
pub struct Acker {
    pub(super) delivered: Box<DeliveredRecord>,
}

/// A delivered record, and what settling it takes. Boxed, because a delivery moves at every step of a pipeline.
pub(super) struct DeliveredRecord {
    pub(super) handle: ShardHandle,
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
    /// Tells a test of the handler.
    pub(super) verdict: Option<OpenVerdict>,
}

/// Where a record waits for its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryPlace {
    /// In the subscription, which redelivers it.
    Stream,
    /// With its holder, if this instance gives it another attempt.
    Holder,
    /// The same, and also if it is left to the next owner: the holder then nacks it with all that is behind it.
    HolderInOrder,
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
        let DeliveredRecord {
            handle: ShardHandle { ticket, epoch, .. },
            attempts,
            is_redelivery,
            first_failure,
            stage,
            ..
        } = *self.delivered;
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
                (Arc::clone(&split.whole.delivered.handle.state), RecordHolder::Part(Arc::clone(&split), rank));
            let mut part = Self::new(shard, ticket, epoch, record, attempts);
            let delivered = &mut *part.delivered;
            (delivered.is_redelivery, delivered.first_failure, delivered.stage) = (is_redelivery, first_failure, stage);
            delivered.verdict.clone_from(&split.whole.delivered.verdict);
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
        let DeliveredRecord { handle: ShardHandle { state: shard, ticket, .. }, .. } = &*self.delivered;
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
            handle: ShardHandle { state: shard, ticket, epoch },
            attempts,
            is_redelivery: false,
            record,
            first_failure: None,
            settled: false,
            settlement: None,
            verdict: None,
        };
        Self { delivered: Box::new(delivered) }
    }

    /// Notes that an attempt of a whole record begins.
    #[inline]
    pub(super) fn open_verdict(&mut self) {
        let DeliveredRecord { handle: ShardHandle { state: shard, .. }, record, verdict, .. } = &mut *self.delivered;
        if let RecordHolder::Whole(record) = record {
            *verdict = shard.context.verdicts.delivered(&shard.id, &record.sequence_number);
        }
    }

    /// See [`Delivery::lease`](crate::Delivery::lease).
    #[must_use]
    pub fn lease(&self) -> LeaseToken {
        LeaseToken::new(
            Arc::clone(&self.delivered.handle.state),
            self.delivered.handle.epoch,
            self.delivered.handle.ticket,
        )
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
        let (shard, ticket) = (Arc::clone(&self.delivered.handle.state), self.delivered.handle.ticket);
        let pending = if self.split_record().is_some() {
            self.ack();
            shard.commit_settled(&[ticket])
        } else {
            let pending = shard.commit(&[ticket]);
            self.note_settled();
            drop(self);
            pending
        };
        pending.outcome(&shard).await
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
        self.nack_as(Nack::Retry(None), Reason::Nacked, RetryPlace::Stream);
    }

    /// See [`Delivery::nack_after`](crate::Delivery::nack_after).
    pub fn nack_after(mut self, pause: Duration) {
        self.nack_as(Nack::Retry(Some(pause)), Reason::Nacked, RetryPlace::Stream);
    }

    /// See [`Delivery::nack_because`](crate::Delivery::nack_because).
    pub fn nack_because(mut self, reason: impl fmt::Display) {
        self.nack_as(Nack::Retry(None), Reason::because(reason), RetryPlace::Stream);
    }

    /// See [`Delivery::unavailable`](crate::Delivery::unavailable).
    pub fn unavailable(mut self, reason: impl fmt::Display) {
        self.nack_as(Nack::Unavailable, Reason::because(reason), RetryPlace::Stream);
    }

    /// See [`Delivery::reject`](crate::Delivery::reject).
    pub fn reject(mut self, reason: impl fmt::Display) {
        self.nack_as(Nack::Reject, Reason::because(reason), RetryPlace::Stream);
    }

    /// Notes that the shard has settled the record.
    pub(super) fn note_settled(&mut self) {
        self.delivered.settled = true;
        let DeliveredRecord { handle: ShardHandle { state: shard, .. }, record, first_failure, stage, .. } =
            &*self.delivered;
        match record {
            RecordHolder::Whole(_) => _ = first_failure.inspect(|first| shard.context.sink.recovered(*first)),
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
            None if is_written => self.delivered.handle.state.ack(&[self.delivered.handle.ticket]),
            None => self.delivered.handle.state.skip(&[self.delivered.handle.ticket]),
        }
        self.note_settled();
    }

    /// Whether the record becomes a dead letter if it is rejected.
    pub(crate) fn has_dead_letters(&self) -> bool {
        self.delivered.handle.state.context.settings.retries.has_dead_letters()
    }

    /// Lets go of the page of which the record is a slice.
    pub(crate) fn detach(&mut self) {
        if let RecordHolder::Whole(record) = &mut self.delivered.record {
            *record = record.detached();
        }
    }

    /// Nacks a record that no handler received, so that this delivery does not count as an attempt.
    pub(super) fn nack_unseen(mut self) {
        self.nack_as(Nack::Unseen, Reason::Nacked, RetryPlace::Stream);
    }

    /// Whether it still has the duty to settle.
    pub(super) fn is_open(&self) -> bool {
        !self.delivered.settled
    }

    /// Every nack of a delivery. The acker [stays open](Self::is_open) if the record waits with its holder.
    pub(super) fn nack_as(&mut self, nack: Nack, reason: Reason, place: RetryPlace) -> Disposition {
        if let Some(blocked) = self.kept(nack, place).filter(|kept| !kept.is_local()) {
            return blocked;
        }
        let charged = self.charge(nack, &reason);
        let kept = self.kept(charged, place);
        let is_retried_alone = kept.is_some() && self.split_record().is_some();
        OpenVerdict::nacked(&mut self.delivered.verdict, nack, &reason, is_retried_alone);
        if let Some(kept) = kept {
            return kept;
        }
        // The key of a rejected record goes on at once, and does not wait for the dead letter.
        let settlement = self.delivered.settlement.take_if(|_| nack == Nack::Reject);
        let disposition = self.release(charged, reason);
        if let Some(settlement) = settlement.filter(|_| disposition.is_local()) {
            settlement.settled();
        }
        disposition
    }

    /// What becomes of the record, if it waits with its holder.
    fn kept(&self, nack: Nack, place: RetryPlace) -> Option<Disposition> {
        let DeliveredRecord { handle: ShardHandle { state: shard, ticket, .. }, attempts, .. } = &*self.delivered;
        let disposition = (place != RetryPlace::Stream).then(|| shard.disposition(*ticket, nack, *attempts))?;
        let is_blocked = place == RetryPlace::HolderInOrder && !disposition.is_local();
        (is_blocked || matches!(disposition, Disposition::Redeliver(_))).then_some(disposition)
    }

    /// Tells the breaker of a failure, and takes the attempt back if no handler had it, or if the sink may be to blame
    /// (B2, B3). Returns the nack, with the pause of the breaker.
    fn charge(&mut self, nack: Nack, reason: &Reason) -> Nack {
        let DeliveredRecord {
            handle: ShardHandle { state: shard, ticket, .. },
            record,
            attempts,
            first_failure,
            stage,
            ..
        } = &mut *self.delivered;
        let (context, settings) = (&shard.context, &shard.context.settings);
        match nack {
            Nack::Unseen | Nack::TooOld(_) => *attempts = attempts.saturating_sub(1),
            Nack::Reject | Nack::LetterFailed | Nack::LetterRefused => {}
            Nack::Retry(Some(_)) if !settings.pause_on_outage => {}
            _ if shard.assignment(ticket.generation()) == Assignment::Revoked => {}
            Nack::Retry(_) | Nack::Unavailable | Nack::Dropped => {
                // The parts of a record fail as one.
                let mut of_parts =
                    if let RecordHolder::Part(split, _) = &*record { Some(lock(&split.verdicts)) } else { None };
                let first_failure = of_parts.as_mut().map_or(first_failure, |parts| &mut parts.first_failure);
                let attempt = FailedAttempt {
                    records: 1,
                    is_declared: nack == Nack::Unavailable,
                    is_last: !decide(nack, *attempts, Assignment::Active, settings).is_retry(),
                    pause: settings.retries.backoff(*attempts),
                    stage: *stage,
                };
                let excused = context.sink.failed(attempt, first_failure, reason);
                context.warn_if_sink_fails();
                if excused.is_some() {
                    *attempts = attempts.saturating_sub(1);
                    return Nack::Retry(nack.pause().or(excused));
                }
            }
        }
        nack
    }

    /// Passes the duty on: that of a part to its record, and that of a record to its shard.
    pub(super) fn release(&mut self, nack: Nack, reason: Reason) -> Disposition {
        self.delivered.settled = true;
        let DeliveredRecord {
            handle: ShardHandle { state: shard, ticket, .. },
            attempts,
            record,
            settlement,
            stage,
            first_failure,
            ..
        } = &mut *self.delivered;
        let settlement = settlement.take().inspect(Settlement::nacked);
        if let RecordHolder::Part(split, _) = record {
            let next = split.failed(*stage, FailedPart { attempts: *attempts, nack, reason }, settlement);
            return if shard.assignment(ticket.generation()).redelivers() { next } else { Disposition::Stale };
        }
        // A record that waits must not keep its whole page in memory.
        let record = if nack == Nack::TooOld(TooOld::Skip) { Kept::clone(record) } else { record.detached() };
        let nacked = Nacked {
            ticket: *ticket,
            shard: shard.id.clone(),
            _counted: shard.returned_bytes.count(&record),
            record,
            attempts: *attempts,
            first_failure: *first_failure,
            is_rejected: nack == Nack::Reject,
            reason,
            refusal: None,
            settlement,
        };
        shard.nack(nacked, nack)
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
        let context = Arc::clone(&self.delivered.handle.state.context);
        let is_panic = thread::panicking();
        if context.settings.on_drop == OnDrop::Ack && !is_panic && context.lifecycle.can_settle() {
            self.settle(true);
            return;
        }
        let (nack, reason) =
            if is_panic { (Nack::Retry(None), Reason::Panicked) } else { (Nack::Dropped, Reason::Dropped) };
        let becomes = match self.nack_as(nack, reason, RetryPlace::Stream) {
            Disposition::Redeliver(_) | Disposition::NextOwner { .. } => "will be redelivered",
            Disposition::DeadLetter => "becomes a dead letter, since this was its last attempt",
            Disposition::Error => "is reported as an error, since this was its last attempt",
            Disposition::Skip | Disposition::Stale => return,
        };
        if context.lifecycle.is_running() {
            context.warn_of_drop(&self.delivered.handle.state.id, is_panic, becomes);
        }
    }
}

impl fmt::Debug for Acker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acker")
            .field("stream", &self.delivered.handle.state.context.stream)
            .field("shard", &self.delivered.handle.state.id)
            .field("sequence_number", &self.delivered.record.extended_sequence_number())
            .field("epoch", &self.delivered.handle.epoch)
            .field("attempt", &self.delivered.attempts)
            .finish_non_exhaustive()
    }
}
