//! A batch that is processed part by part, and the settling of each part.
//!
//! **In order, a record that failed stays here for its next attempt.** A redelivery would let later records pass it.
//! It goes to the stream only once this instance cannot retry it, and then blocks what is behind it.
//!
//! **What an overloaded sink refuses goes back to the front of the batch** (B13), and [`BatchOverload`] paces it.
//!
//! **A sink that stores positions gets a part only once all before it is settled** (Z4), and a part has whole records.
//!
//! **In order, no later record can succeed while one fails,** so `pause_on_outage` would wait out its grace for each
//! poison record (B3). [`Evidence`] and [`Trials`] find other signs that the sink works.
//!
//! **A chunk has records of several shards,** so its first record says nothing of the others. Its step
//! [removes](BatchParts::filter_next_part) the records that may get no call.

use std::{convert::Infallible, fmt::Display, mem, panic::resume_unwind, sync::Arc, thread, time::Duration};

use tokio::time::Instant;

use super::{
    batch_failures::{AfterCall, CallAnswer, CalledPart, RecordEnd, after_call},
    batch_overload::{Acceptance, BatchOverload},
    call_size::SinkCapacity,
    call_start::CallStart,
    halving::Evidence,
    trials::{Trial, TrialEnd, Trials},
};
use crate::{
    adapters::{
        batches::batch::Batch,
        calls::{handler_error::Meaning, too_slow},
    },
    config::{
        redelivery::NackReason,
        timing::{ASSIGNMENT_RECHECK, BATCH_CLONE_TIMEOUT, CLONE_RECHECK, LATE_CLONE_RECHECK},
    },
    delivery::{
        Delivery,
        step::{
            Assignment, Buffered, FlowControlHold, Nack, OverloadDelay, PanicPayload, RecordKey, ResequenceStage,
            RetryLocation, SinkId, StepEvent, StepId, WaitingAdapter, ack_all, blocking_record, next_recheck,
            panic_reason, report_batch_halving, report_batch_nack,
        },
    },
};

/// How much is written at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteLimits {
    pub(crate) shards: usize,
    /// The most items of one call, unless they are the parts of one record.
    pub(crate) items: usize,
}

/// Where the records of a batch come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BatchKind {
    /// A batch of `process` has records of one generation of one shard.
    OfShard,
    /// A chunk of `process_chunks` has records of any shards and subscriptions.
    Chunk,
}

/// How the last call has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AnswerKind {
    /// The answer is the same for all items.
    WholeCall,
    /// The handler has named the items that have failed.
    NamedItems,
    /// At least one item is rejected.
    Rejection,
    /// The record is set if the call had only one item.
    TimedOut { alone: Option<RecordKey> },
}

/// The parts of a batch that are not settled yet. Dropping it nacks them.
pub(super) struct BatchParts<T> {
    /// The serial number of the shard of the batch's first record.
    pub(super) first_shard: usize,
    kind: BatchKind,
    step: StepId,
    /// The part that the handler has.
    called: Arc<Batch<T>>,
    /// The start of the call for that part.
    call: CallStart,
    answer: AnswerKind,
    /// What follows for that part, and until when to wait for its last clone.
    answered: Option<(AfterCall, Instant)>,
    /// The records that failed, and the pause before their next attempt, until that was begun.
    retry: Option<(Batch<T>, Option<Duration>)>,
    /// The end of the last such pause.
    retry_at: Option<Instant>,
    /// The parts of the batch that wait for their call, in reverse order: the last element goes next.
    rest: Vec<Buffered<Batch<T>>>,
    /// The next of those parts is what did not fit into the last call.
    is_cut: bool,
    /// What the last call has shown, until `overload` has noted it.
    acceptance: Option<Acceptance>,
    overload: BatchOverload,
    /// Set with `in_order`.
    sink: Option<SinkId>,
    is_halved: bool,
    evidence: Evidence,
    /// None if the handler is the user's, and cannot undo a call.
    trials: Option<Trials>,
    /// Since when the next part waits for records that are held elsewhere.
    waits_since: Option<Instant>,
    _work: Option<FlowControlHold>,
}

/// What comes next for a batch.
pub(super) enum NextStep<T> {
    /// The handler gets this part.
    Call(Arc<Batch<T>>),
    /// Nothing, for this long.
    Pause(Duration),
    /// Nothing until then, because earlier records are held elsewhere.
    Await(Instant),
    /// All parts are settled, or settling them has no effect any more.
    Done,
    /// This record was nacked, and nothing behind it may start.
    Blocked(RecordKey),
}

impl<T> BatchParts<T> {
    /// The whole batch is one part.
    pub(super) fn new(batch: Batch<T>, step: StepId, sink: Option<SinkId>, takes_trials: bool) -> Self {
        let work = batch.deliveries.first().map(|first| FlowControlHold::for_work(first.handle()));
        Self {
            first_shard: batch.deliveries.first().map_or(0, |first| first.handle().key().shard),
            kind: BatchKind::OfShard,
            step,
            called: Arc::default(),
            call: CallStart::default(),
            answer: AnswerKind::WholeCall,
            answered: None,
            retry: None,
            retry_at: None,
            rest: vec![Buffered::new(batch)],
            is_cut: false,
            acceptance: None,
            overload: BatchOverload::new(Instant::now()),
            sink,
            is_halved: false,
            evidence: Evidence::default(),
            trials: takes_trials.then(Trials::default),
            waits_since: None,
            _work: work,
        }
    }

    /// The whole chunk is one part. After it, each of the `singles` is a part of its own.
    pub(super) fn from_chunk(chunk: Vec<Delivery<T>>, singles: Vec<Delivery<T>>, step: StepId) -> Self {
        let mut parts = Self::new(Batch::of(chunk), step, None, false);
        parts.kind = BatchKind::Chunk;
        parts.rest.splice(0..0, singles.into_iter().rev().map(|single| Buffered::new(Batch::of(vec![single]))));
        parts
    }

    /// Lets `filter` remove items from the part that goes next, and from the following parts while it leaves no item.
    pub(super) fn filter_next_part(&mut self, mut filter: impl FnMut(&mut Vec<Delivery<T>>)) {
        while let Some(part) = self.rest.last_mut() {
            filter(&mut part.records.deliveries);
            if !part.records.is_empty() {
                return;
            }
            self.rest.pop();
        }
    }

    /// Lets `filter` remove items from all parts that wait for a call.
    pub(super) fn filter_waiting_parts(&mut self, mut filter: impl FnMut(&mut Vec<Delivery<T>>)) {
        for part in &mut self.rest {
            filter(&mut part.records.deliveries);
        }
        self.rest.retain(|part| !part.records.is_empty());
    }

    /// Whether the handler has answered, while another task still holds the part.
    pub(super) fn awaits_clone(&self) -> bool {
        self.answered.is_some()
    }

    /// Whether the handler has rejected an item in the last call.
    pub(super) fn has_rejected(&self) -> bool {
        self.answer == AnswerKind::Rejection
    }

    /// The record of the last call, if that call had one item and has timed out.
    pub(super) fn timed_out_alone(&self) -> Option<RecordKey> {
        if let AnswerKind::TimedOut { alone } = self.answer { alone } else { None }
    }

    /// Whether no item is left.
    pub(super) fn is_done(&self) -> bool {
        self.rest.is_empty() && self.retry.is_none() && self.answered.is_none()
    }

    /// Whether a part that begins with this item may get a call. A chunk is also written while its shards drain,
    /// because earlier steps may have reordered its records, and later records may be written already.
    fn may_call(&self, first: &Delivery<T>) -> bool {
        self.kind == BatchKind::Chunk || first.handle().assignment().allows_new_work()
    }

    /// Decides the next step of the batch. Call this once [`settle_call`](Self::settle_call) has the last part. The
    /// next part has at most `items`.
    pub(super) fn next(&mut self, items: usize, capacity: &SinkCapacity) -> NextStep<T> {
        if self.must_wait() {
            return NextStep::Pause(ASSIGNMENT_RECHECK);
        }
        if let Some(trial) = self.trials.as_mut().and_then(|trials| trials.take(&mut self.rest)) {
            return self.begin_call(trial);
        }
        let mut part = match self.retry.take() {
            Some((failed, _)) if failed.assignment() == Assignment::Revoked => failed,
            Some((failed, _)) if !failed.assignment().allows_delivery() => return self.give_up(failed),
            Some((failed, Some(pause))) => {
                self.retry = Some((failed, None));
                self.retry_at = Some(Instant::now() + pause);
                return NextStep::Pause(pause);
            }
            Some((failed, None)) => {
                let is_whole = is_for_position(&failed);
                let again = tried_again(failed, is_whole);
                if again.is_empty() {
                    return self.next(items, capacity);
                }
                again
            }
            None => match self.rest.pop() {
                Some(mut part) => part.take(),
                None => return NextStep::Done,
            },
        };
        if !part.deliveries.first().is_some_and(|first| self.may_call(first)) {
            self.nack_rest(part);
            return NextStep::Done;
        }
        let fitting = self.overload.size.items(capacity);
        let cut_at = if is_for_position(&part) || part.len() <= fitting {
            cut(&part, items.min(fitting))
        } else {
            Some(fitting)
        };
        self.is_cut = cut_at.is_some();
        if let Some(at) = cut_at {
            self.rest.push(Buffered::new(part.split_off(at)));
        }
        if let Some(until) = self.wait_for_earlier(&part) {
            self.rest.push(Buffered::new(part));
            return NextStep::Await(until);
        }
        self.begin_call(part)
    }

    fn begin_call(&mut self, part: Batch<T>) -> NextStep<T> {
        self.call = CallStart::now(self.step, &part.deliveries);
        self.overload.begin_call(Instant::now());
        self.called = Arc::new(part);
        NextStep::Call(Arc::clone(&self.called))
    }

    /// Takes the record of a trial back. After a success, the record that failed is tried again at once.
    fn end_trial(&mut self, trial: Batch<T>, end: TrialEnd) {
        let retry = self.retry.as_mut().filter(|_| end == TrialEnd::Succeeded);
        if let Some((_, pause)) = retry {
            self.call.succeeded(&trial.deliveries);
            *pause = None;
        }
        if let Some(trials) = &mut self.trials {
            trials.end(trial, end, &mut self.rest);
        }
    }

    /// Whether this batch needs the next batch of its shard for its trials, if a call has at most `items`.
    pub(super) fn wants_later_records(&self, items: usize) -> bool {
        let waiting = self.rest.iter().map(|part| part.records.len()).sum();
        self.retry.is_some() && self.trials.as_ref().is_some_and(|trials| trials.wants_records(waiting, items))
    }

    /// Takes the next batch of its shard. Returns it if that is of a later generation, which makes this one void.
    pub(super) fn append(&mut self, batch: Batch<T>) -> Result<(), Batch<T>> {
        let failed = self.retry.as_ref().and_then(|(failed, _)| failed.deliveries.first());
        if !failed
            .zip(batch.deliveries.first())
            .is_some_and(|(one, other)| one.handle().shares_generation(other.handle()))
        {
            return Err(batch);
        }
        self.rest.insert(0, Buffered::new(batch));
        if let Some((_, pause @ None)) = &mut self.retry
            && self.trials.as_ref().is_some_and(Trials::keeps_pause)
        {
            *pause = self.retry_at.map(|at| at - Instant::now());
        }
        Ok(())
    }

    /// When to check again, if the position of this part would pass records that are held elsewhere.
    fn wait_for_earlier(&mut self, part: &Batch<T>) -> Option<Instant> {
        let since = self.waits_since.take();
        let sink = self.sink.filter(|_| is_for_position(part))?;
        let (obstacle, now) = (blocking_record(&part.deliveries)?, Instant::now());
        let since = *self.waits_since.insert(since.unwrap_or(now));
        let shard = part.deliveries.first()?.handle();
        shard.register_waiting_sink(sink);
        shard.report_wait(&obstacle, WaitingAdapter::Sink, now);
        Some(next_recheck(since, now))
    }

    /// Without `in_order`: the parts of records that failed in the last call, and the pause before their next attempt.
    pub(super) fn take_failed(&mut self) -> Option<(Batch<T>, Duration)> {
        let is_in_order = self.sink.is_some();
        self.retry.take_if(|_| !is_in_order).map(|(failed, pause)| (failed, pause.unwrap_or_default()))
    }

    /// Whether the sink has refused items of the call that has just finished.
    pub(super) fn is_refused(&self) -> bool {
        matches!(self.acceptance, Some(Acceptance::Limited { .. }))
    }

    /// Notes what the last call has shown of the sink's limit. Returns the pause for which the batch has to keep its
    /// slot, if the sink has refused items and no fallback follows at once.
    pub(super) fn take_overload_pause(&mut self, capacity: &mut SinkCapacity, now: Instant) -> Option<OverloadDelay> {
        let acceptance = self.acceptance.take()?;
        let is_refused = matches!(acceptance, Acceptance::Limited { .. });
        let pause = self.overload.called(acceptance, capacity, now);
        if is_refused && pause.is_none() {
            self.review_refused(now);
        }
        pause
    }

    /// Settles the last call now, and tells `capacity` of it unless the sink has refused items.
    pub(super) fn record_acceptance(&mut self, capacity: &mut SinkCapacity, now: Instant) {
        if self.settle_call().is_none() && !self.is_refused() {
            self.take_overload_pause(capacity, now);
        }
    }

    /// Notes that a success has ended the overload pause early.
    pub(super) fn take_turn(&mut self, now: Instant) {
        self.overload.take_turn(now);
    }

    /// Nacks the refused items that may get no other call. Returns whether the batch has to wait out its pause.
    pub(super) fn review_refused(&mut self, now: Instant) -> bool {
        let Some(refused) = self.rest.last_mut().map(|part| &mut part.records) else { return false };
        if self.sink.is_none() || is_for_position(refused) {
            refused.deliveries.extract_if(.., |part| part.has_failed_sibling()).for_each(Delivery::nack_unseen);
        }
        let waits = self.overload.review(refused, now);
        self.rest.pop_if(|part| part.records.is_empty());
        waits
    }

    /// Whether no other call follows, because the shard of the batch is leaving.
    pub(super) fn is_leaving(&self) -> bool {
        match (&self.answered, &self.retry) {
            (Some(_), _) => false,
            (None, Some((failed, _))) => !failed.assignment().allows_delivery(),
            (None, None) => self.next_record().is_some_and(|next| !next.handle().assignment().allows_new_work()),
        }
    }

    /// Whether the next call for this batch searches for a poison record, although the sink may be down.
    pub(super) fn is_searching(&self) -> bool {
        let is_unknown = |first: &Delivery<T>| !first.is_suspect() && self.may_call(first);
        self.is_halved && self.retry.is_none() && self.next_record().is_some_and(is_unknown)
    }

    fn next_record(&self) -> Option<&Delivery<T>> {
        self.rest.last()?.records.deliveries.first()
    }

    /// The handler has finished with the part that it has. Returns whether a record is done.
    pub(super) fn called(&mut self, answer: Result<CallAnswer, impl Display>) -> bool {
        let (deliveries, is_whole) = (&self.called.deliveries, is_for_position(&self.called));
        let may_cut = |at: usize| !is_whole || deliveries[at - 1].handle().key() != deliveries[at].handle().key();
        if let Some(trials) = self.trials.as_mut().filter(|_| !self.called.is_trial) {
            trials.ask(if let Ok(CallAnswer::Settle(_, trial)) = &answer { *trial } else { None });
        }
        // Behind `take`, nacked records do not come again, so the halves get a call first. In order, they stay here.
        let is_first = !self.is_halved && self.sink.is_none();
        let part = CalledPart {
            len: deliveries.len(),
            has_dead_letters: deliveries
                .first()
                .is_some_and(|first| first.handle().settings().retries.has_dead_letters()),
            halves_if_unavailable: answer.is_err() && (is_first || deliveries.iter().any(Delivery::is_redelivery)),
        };
        let names_items = answer.as_ref().is_ok_and(CallAnswer::names_items);
        let then = after_call(part, answer, may_cut);
        self.answer = if then.has_rejected() {
            AnswerKind::Rejection
        } else if names_items {
            AnswerKind::NamedItems
        } else {
            AnswerKind::WholeCall
        };
        self.answered.insert((then, Instant::now() + BATCH_CLONE_TIMEOUT)).0.has_succeeded()
    }

    /// The handler has panicked with the part that it has. Resumes a panic that goes on (A15).
    pub(super) fn panicked(&mut self, panic: PanicPayload) {
        // A sink of the library catches the panics of the user's function itself: no record is to blame for others.
        let (Some(first), None) = (self.called.deliveries.first(), &self.trials) else { resume_unwind(panic) };
        let reason = panic_reason(first, self.called.deliveries.last(), panic);
        self.called(Ok::<_, Infallible>(CallAnswer::Failed(Meaning::Nack(Nack::Panicked), reason)));
    }

    /// The call for the part that the handler has was cancelled, because it took longer than `limit`.
    pub(super) fn timed_out(&mut self, limit: Duration) {
        let (meaning, reason) = too_slow(limit);
        self.called(Ok::<_, Infallible>(CallAnswer::Failed(meaning, reason)));
        let alone = if let [item] = &self.called.deliveries[..] { Some(item.handle().key()) } else { None };
        self.answer = AnswerKind::TimedOut { alone };
    }

    /// Does what the answer of the handler says, once nobody else has the part. If somebody has it, returns when to try
    /// again. The records of a part that the handler keeps are settled by their drop.
    ///
    /// In order, a part that failed is awaited for as long as somebody has it: what is behind it may not start. So
    /// is a part with refused items, whose drop would spend an attempt, and a part whose call has timed out: a blocking
    /// write outlives its call, and its drop would spend an attempt of every row, or acknowledge them.
    pub(super) fn settle_call(&mut self) -> Option<Duration> {
        let (then, until) = self.answered.take()?;
        self.acceptance = Some(Acceptance::Unknown);
        let mut part = match Arc::try_unwrap(mem::take(&mut self.called)) {
            Ok(part) => part,
            Err(shared) => {
                let is_soon = Instant::now() < until;
                let has_timed_out = matches!(self.answer, AnswerKind::TimedOut { .. });
                let is_needed = self.sink.is_some() && then.has_failed() || then.is_overloaded() || has_timed_out;
                let is_valid = |item: &Delivery<T>| item.handle().assignment() != Assignment::Revoked;
                let blocks = is_needed && shared.deliveries.iter().any(is_valid);
                if is_soon || blocks {
                    (self.called, self.answered) = (shared, Some((then, until)));
                    return Some(if is_soon { CLONE_RECHECK } else { LATE_CLONE_RECHECK });
                }
                let last = shared.deliveries.last()?.handle();
                if then.has_succeeded() {
                    self.call.succeeded(&shared.deliveries);
                }
                if is_for_position(&shared) {
                    last.report(StepEvent::KeptBySink);
                }
                return None;
            }
        };
        match then {
            _ if part.is_trial => self.end_trial(part, then.of_trial()),
            AfterCall::Again => self.rest.push(Buffered::new(part)),
            AfterCall::Settle(ends) => self.settle(part, ends),
            AfterCall::Halve(first, reason) => {
                if let Some(record) = part.deliveries.first() {
                    record.handle().report(StepEvent::BatchHalved);
                    if self.kind == BatchKind::Chunk {
                        report_batch_halving(&part.deliveries, &reason);
                    } else {
                        record.on_call_failure(&reason);
                    }
                }
                let second = part.split_off(first);
                self.is_halved = true;
                self.evidence.halved();
                self.rest.extend([second, part].map(Buffered::new));
            }
        }
        None
    }

    /// Whether the next part has to wait: its shard is paused (B4), or its lease is in doubt (E3).
    fn must_wait(&self) -> bool {
        let next = match &self.retry {
            Some((_, Some(_))) => None,
            // What this instance will not try again is given up at once.
            Some((failed, None)) => Some(failed).filter(|failed| failed.assignment().allows_delivery()),
            None => self.rest.last().map(|part| &part.records),
        };
        next.and_then(|part| part.deliveries.first())
            .is_some_and(|first| first.handle().is_suspended() && first.handle().assignment().allows_new_work())
    }

    /// Settles a part. There is an end for each record.
    fn settle(&mut self, part: Batch<T>, ends: Vec<RecordEnd>) {
        let Ok(mut part) = (if ends.contains(&RecordEnd::Done) { part.checked() } else { Ok(part) }) else { return };
        if self.kind == BatchKind::Chunk
            && self.answer == AnswerKind::WholeCall
            && let Some(RecordEnd::Failed(_, reason)) = ends.first()
        {
            report_batch_nack(&mut part.deliveries, reason);
        }
        let acceptance = Acceptance::of(&part, &ends);
        let is_poison = self.finds_poison(&ends);
        let mut done = Vec::with_capacity(part.len());
        // The items that get another call here, each with whether the sink has only refused it.
        let mut kept = Vec::new();
        let mut pause = None;
        for (delivery, end) in part.into_iter().zip(ends) {
            match end {
                RecordEnd::Done => {
                    if self.is_halved || delivery.is_redelivery() {
                        delivery.on_part_recovered();
                    }
                    done.push(delivery);
                }
                RecordEnd::Overloaded(..) => kept.push((delivery, true)),
                RecordEnd::Failed(nack, reason) => {
                    if let Some((delivery, own)) = self.nack(delivery, nack, reason, is_poison) {
                        pause = pause.max(Some(own));
                        kept.push((delivery, false));
                    }
                }
            }
        }
        // After the failures, so that these do not count towards an outage.
        self.call.succeeded(&done);
        if let Some((last, _)) =
            kept.last().filter(|(last, _)| !done.is_empty() && last.stage() == ResequenceStage::SINK)
        {
            last.handle().report(StepEvent::FailedInSink);
        }
        if let Acceptance::Limited { refused, first, reason, .. } = &acceptance {
            first.report(StepEvent::Overloaded(*refused, reason));
        }
        ack_all(done);
        self.keep(kept, pause, acceptance);
    }

    /// Whether these ends of a call show that its failed record is poison. A mere refusal shows nothing.
    fn finds_poison(&mut self, ends: &[RecordEnd]) -> bool {
        let has_succeeded = ends.iter().all(|end| *end == RecordEnd::Done);
        if !has_succeeded && !ends.iter().any(|end| matches!(end, RecordEnd::Failed(..))) {
            return false;
        }
        self.evidence.called(has_succeeded) && self.sink.is_some()
    }

    /// Nacks an item that has failed. Returns it with its pause, if it waits here for its next attempt.
    fn nack(
        &mut self,
        mut delivery: Delivery<T>,
        nack: Nack,
        reason: NackReason,
        is_poison: bool,
    ) -> Option<(Delivery<T>, Duration)> {
        let place = match self.sink {
            Some(_) => RetryLocation::HolderInOrder,
            None if delivery.is_part() => RetryLocation::Holder,
            None => RetryLocation::Stream,
        };
        let attempt = delivery.attempt();
        let may_be_poison = matches!(nack, Nack::Retry(None) | Nack::Panicked);
        if is_poison && may_be_poison {
            delivery.mark_suspect(self.step);
        }
        let (delivery, pause) = delivery.nack_in_place(self.step, nack, reason, place)?;
        // The failure has spent no attempt, because the sink may be down.
        if may_be_poison
            && delivery.attempt() < attempt
            && let Some(trials) = &mut self.trials
        {
            trials.ask(Some(Trial::Last));
        }
        Some((delivery, pause))
    }

    /// Keeps the items of a call that get another one. There is a `pause` if any of them has failed.
    fn keep(&mut self, kept: Vec<(Delivery<T>, bool)>, pause: Option<Duration>, acceptance: Acceptance) {
        // In order, neither the failed nor the refused items may pass the others.
        let stay_together = self.sink.is_some() && pause.is_some();
        let mut failed = Batch::default();
        let mut refused = Batch::default();
        for (mut delivery, is_refused) in kept {
            if !is_refused {
                failed.deliveries.push(delivery);
            } else if stay_together {
                delivery.refund_attempt();
                failed.deliveries.push(delivery);
            } else {
                refused.deliveries.push(delivery);
            }
        }
        if !stay_together {
            self.acceptance = Some(acceptance);
        }
        if !refused.is_empty() {
            if let Some(mut unsent) = self.rest.pop_if(|_| self.is_cut) {
                refused.extend(unsent.take());
            }
            self.rest.push(Buffered::new(refused));
        }
        self.retry = pause.map(|pause| (failed, Some(pause)));
    }

    /// Nacks records that failed, and everything behind them.
    fn give_up(&mut self, failed: Batch<T>) -> NextStep<T> {
        let first = failed.deliveries.first().map(|first| first.handle().key());
        self.nack_rest(failed);
        first.map_or(NextStep::Done, NextStep::Blocked)
    }

    /// Nacks a part that gets no other call, and everything behind it.
    fn nack_rest(&mut self, part: Batch<T>) {
        drop(Buffered::new(part));
        self.rest.clear();
    }
}

impl<T> Drop for BatchParts<T> {
    /// The handler has not answered for the part that it has, so that call is no attempt. A mere drop would also
    /// acknowledge the part under `ack_on_drop`.
    fn drop(&mut self) {
        self.settle_call();
        if let Some((failed, _)) = self.retry.take() {
            failed.into_iter().for_each(Delivery::nack);
        }
        self.rest.clear();
        if let Ok(part) = Arc::try_unwrap(mem::take(&mut self.called))
            && !thread::panicking()
        {
            drop(Buffered::new(part));
        }
    }
}

/// Where to cut a part that has more than this many items: between two records.
fn cut<T>(part: &Batch<T>, items: usize) -> Option<usize> {
    let deliveries = Some(&part.deliveries).filter(|deliveries| deliveries.len() > items)?;
    let begins_record = |at: &usize| deliveries[at - 1].handle().key() != deliveries[*at].handle().key();
    (1..=items).rfind(begins_record).or_else(|| (items + 1..deliveries.len()).find(begins_record))
}

/// Whether the sink stores the position of this part.
fn is_for_position<T>(part: &Batch<T>) -> bool {
    part.deliveries.first().is_some_and(|first| first.stage() == ResequenceStage::SINK)
}

/// The records of a part, at their next attempt. Those that are too old by now go back to the stream, which gives them
/// up. With `drops_failed`, so do the parts of a record that is given up or comes again anyway.
pub(super) fn tried_again<T>(failed: Batch<T>, drops_failed: bool) -> Batch<T> {
    let now = Instant::now();
    let (void, failed): (Batch<T>, Batch<T>) =
        failed.into_iter().partition(|part| drops_failed && part.has_failed_sibling());
    drop(Buffered::new(void));
    failed.into_iter().filter_map(|delivery| delivery.redeliver_in_place(now)).collect()
}
