//! What an acker knows of its record, and the way of a nack from there to the shard.

use std::{ops::Deref, sync::Arc, time::Duration};

use crate::{
    config::{
        max_age::TooOld,
        position_sink::PositionSink,
        redelivery::{Reason, pause_in_step},
    },
    delivery::{
        part_stages::PartRank, part_verdicts::FailedPart, shard_handle::ShardHandle, split_record::SplitRecord,
    },
    state::{
        assignment::Assignment,
        breaker::{FailedAttempt, StreakId},
        events::Nacked,
        nack::{Disposition, Nack, decide},
        settlement::Settlement,
        stage::{Stage, StepId},
        verdicts::OpenVerdict,
        watchdog::failed_records::Setback,
    },
    types::record::Kept,
    util::mutex::lock,
};

/// A delivered record, and what settling it takes. Boxed, because a delivery moves at every step of a pipeline.
pub(super) struct DeliveredRecord {
    pub(super) handle: ShardHandle,
    pub(super) attempts: u32,
    /// The record was delivered before, whether or not a handler received it.
    pub(super) is_redelivery: bool,
    /// The record as Kinesis returned it, for a redelivery.
    pub(super) record: RecordHolder,
    /// An adapter has taken the delivery out of the order of its shard.
    pub(super) is_regrouped: bool,
    /// How many resequencers the delivery has reached.
    pub(super) stage: Stage,
    /// The streak in which the record first failed.
    pub(super) first_failure: Option<StreakId>,
    pub(super) settled: bool,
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
    /// With the holder of the delivery, if this instance gives the record another attempt.
    Holder,
    /// With the holder of the delivery, also if the record is left to the next owner: the holder then nacks it with all
    /// that is behind it.
    HolderInOrder,
    /// With this step, if this instance gives the record another attempt. The first pauses are short.
    Step(StepId),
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

impl DeliveredRecord {
    /// Notes that an attempt of a whole record begins.
    #[inline]
    pub(super) fn open_verdict(&mut self) {
        let Self { handle: ShardHandle { state: shard, .. }, record, verdict, .. } = self;
        if let RecordHolder::Whole(record) = record {
            *verdict = shard.context.verdicts.delivered(&shard.id, &record.sequence_number);
        }
    }

    /// Notes that the record is probably poison, so that its failures spend attempts (B3).
    pub(super) fn suspect(&mut self) {
        match &self.record {
            RecordHolder::Whole(_) => self.first_failure = Some(StreakId::EARLIER),
            RecordHolder::Part(split, _) => lock(&split.verdicts).first_failure = Some(StreakId::EARLIER),
        }
    }

    /// Every nack of a delivery. It stays unsettled if the record waits with its holder.
    pub(super) fn nack(&mut self, nack: Nack, reason: Reason, place: RetryPlace) -> Disposition {
        if let Some(blocked) = self.kept(nack, place).filter(|kept| !kept.is_local()) {
            self.tell_watchdog(nack, nack, &reason);
            return blocked;
        }
        let charged = self.charge(nack, &reason, place);
        self.tell_watchdog(nack, charged, &reason);
        let kept = self.kept(charged, place);
        let is_retried_alone = kept.is_some() && matches!(self.record, RecordHolder::Part(..));
        OpenVerdict::nacked(&mut self.verdict, nack, &reason, is_retried_alone);
        if let Some(kept) = kept {
            return kept;
        }
        // The key of a rejected record goes on at once, and does not wait for the dead letter. But the position of the
        // next record must not pass it.
        let is_passable = self.handle.settings().position_sink != PositionSink::User;
        let settlement = self.settlement.take_if(|_| nack == Nack::Reject && is_passable);
        let disposition = self.release(charged, reason);
        if let Some(settlement) = settlement.filter(|_| disposition.is_local()) {
            settlement.settled();
        }
        disposition
    }

    /// Reports a failed attempt. `charged` is the nack with the pause of the breaker.
    fn tell_watchdog(&self, nack: Nack, charged: Nack, reason: &Reason) {
        if let Nack::Retry(_) | Nack::Unavailable | Nack::Dropped | Nack::Reject = nack {
            let next = decide(charged, self.attempts, self.handle.settings());
            let pause = if let Disposition::Redeliver(pause) = next { pause } else { Duration::ZERO };
            let setback = Setback { reason, pause, is_deferral: nack.pause().is_some() };
            self.handle.state.attempt_failed(self.handle.ticket, &setback, nack == Nack::Reject);
        }
    }

    /// What becomes of the record, if it waits with its holder.
    fn kept(&self, nack: Nack, place: RetryPlace) -> Option<Disposition> {
        let Self { handle: ShardHandle { state: shard, ticket, .. }, attempts, .. } = self;
        let disposition = (place != RetryPlace::Stream).then(|| shard.disposition(*ticket, nack, *attempts))?;
        if let (RetryPlace::Step(_), None, Disposition::Redeliver(usual)) = (place, nack.pause(), disposition) {
            return Some(Disposition::Redeliver(usual.min(pause_in_step(*attempts))));
        }
        let is_blocked = place == RetryPlace::HolderInOrder && !disposition.is_local();
        (is_blocked || matches!(disposition, Disposition::Redeliver(_))).then_some(disposition)
    }

    /// Tells the breaker of a failure, and takes the attempt back if no handler had it, or if the sink may be to blame
    /// (B2, B3). Returns the nack, with the pause of the breaker.
    fn charge(&mut self, nack: Nack, reason: &Reason, place: RetryPlace) -> Nack {
        let Self { handle: ShardHandle { state: shard, ticket, .. }, record, attempts, first_failure, stage, .. } =
            self;
        let (context, settings) = (&shard.context, &shard.context.settings);
        match nack {
            Nack::Unseen | Nack::TooOld(_) => *attempts = attempts.saturating_sub(1),
            Nack::Reject | Nack::LetterFailed | Nack::LetterRefused => {}
            Nack::Retry(Some(_)) if !settings.pause_on_outage => {}
            // The breaker is not told of a shard that has left. But its dead letters may still be written.
            _ if shard.assignment(ticket.generation()) == Assignment::Revoked => {
                *attempts = attempts.saturating_sub(u32::from(nack == Nack::Unavailable));
            }
            Nack::Retry(_) | Nack::Unavailable | Nack::Dropped => {
                let step = if let RetryPlace::Step(step) = place { Some(step) } else { None };
                let mut of_parts =
                    if let RecordHolder::Part(split, _) = &*record { Some(lock(&split.verdicts)) } else { None };
                // The parts of a record count as one. In a step, a part that failed earlier makes no other one suspect.
                let (first_failure, is_counted) = match &mut of_parts {
                    None => (first_failure, false),
                    Some(parts) if step.is_none() => (&mut parts.first_failure, false),
                    Some(parts) => {
                        let streak = context.sink.streak_id();
                        let is_counted = parts.counted_in == Some(streak);
                        if !context.sink.suspects(*first_failure) {
                            parts.counted_in = Some(streak);
                        }
                        (first_failure, is_counted)
                    }
                };
                let attempt = FailedAttempt {
                    records: u64::from(!is_counted),
                    is_declared: nack == Nack::Unavailable,
                    is_last: !decide(nack, *attempts, settings).is_retry(),
                    pause: settings.retries.backoff(*attempts),
                    stage: *stage,
                    step,
                };
                let excused = context.sink.failed(attempt, first_failure, reason);
                context.warn_if_sink_fails();
                if excused.is_some() {
                    context.warn_if_spared(&shard.id, &record.sequence_number, reason);
                    *attempts = attempts.saturating_sub(1);
                    return Nack::Retry(nack.pause().or(excused));
                }
            }
        }
        nack
    }

    /// Passes the duty on: that of a part to its record, and that of a record to its shard.
    pub(super) fn release(&mut self, nack: Nack, reason: Reason) -> Disposition {
        self.settled = true;
        let Self {
            handle: ShardHandle { state: shard, ticket, .. },
            attempts,
            record,
            settlement,
            stage,
            first_failure,
            ..
        } = self;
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
