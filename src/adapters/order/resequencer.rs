//! Puts deliveries back into shard order, one whole record at a time (A12).
//!
//! The resequencer stamps each arriving delivery with a [`ResequenceStage`], and the shard's tracker finds the first
//! record that has not reached that stage. Records before this *gap* pass, and the other records wait in their shard's
//! [`ResequencerLane`]. When a record is settled elsewhere or nacked downstream, the gap moves without a notification.
//! So while the resequencer holds records, it also rechecks the gaps on a timer.

use std::{
    collections::BTreeMap,
    pin::Pin,
    task::{Context, Poll, ready},
    vec,
};

use futures::Stream;
use tokio::time::Instant;

use super::lane::ResequencerLane;
use crate::{
    config::position_sink::PositionSink,
    delivery::{
        Delivery,
        step::{Buffered, Generation, ResequenceStage, StageArrival, next_recheck, poll_scope, wait_after_input_end},
    },
    util::timer::Timer,
};

/// Which deliveries a resequencer puts in order. All other deliveries pass through as they arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResequenceScope {
    /// Only the deliveries of subscriptions whose positions the user stores, with `resume_from`.
    ResumeFromOnly,
    /// Those, and the deliveries that `map_retrying` has reordered. For a step that promises the order of the shard.
    ResumeFromOrShuffled,
    All,
}

/// A record that the resequencer has released, with all its parts.
pub(crate) enum OrderedRecord<T> {
    Single(Delivery<T>),
    Parts(Vec<Delivery<T>>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResequencerInput {
    Open,
    /// The source ended at this time. Other tasks may still fill a gap.
    Ended(Instant),
    /// The source is not polled any more, and the resequencer does not wait for gaps.
    Stopped,
}

/// Holds records that arrive early, and releases each record once no earlier record of its shard is missing.
pub(crate) struct Resequencer<T> {
    pub(crate) scope: ResequenceScope,
    /// Whether the output goes to a sink that stores positions. If so, a record's parts in other branches have to be
    /// settled first.
    pub(crate) feeds_sink: bool,
    /// The remaining parts of the record that is being yielded.
    parts: Buffered<vec::IntoIter<Delivery<T>>>,
    /// The held records, in one lane for each generation of a shard. No lane is empty.
    lanes: BTreeMap<Generation, ResequencerLane<T>>,
    /// The lanes whose first record may be able to pass.
    lanes_to_check: Vec<Generation>,
    input: ResequencerInput,
    /// When a record was last added to a lane. `None` until the next poll reads the clock.
    last_held_at: Option<Instant>,
    /// When to next recheck all lanes. `None` means at the next poll.
    recheck_at: Option<Instant>,
    timer: Timer,
}

impl<T> Resequencer<T> {
    pub(crate) fn new(scope: ResequenceScope) -> Self {
        Self {
            scope,
            feeds_sink: false,
            parts: Buffered::default(),
            lanes: BTreeMap::new(),
            lanes_to_check: Vec::new(),
            input: ResequencerInput::Open,
            last_held_at: None,
            recheck_at: None,
            timer: Timer::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.parts.records.len() + self.lanes.values().map(ResequencerLane::len).sum::<usize>()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lanes.is_empty() && self.parts.records.len() == 0
    }

    pub(crate) fn is_source_open(&self) -> bool {
        self.input == ResequencerInput::Open
    }

    /// Stops polling the source. The resequencer ends after yielding the records that can pass now.
    pub(crate) fn stop(&mut self) {
        self.input = ResequencerInput::Stopped;
        self.lanes_to_check.extend(self.lanes.keys());
    }

    pub(crate) fn clear(&mut self) {
        self.parts = Buffered::default();
        self.lanes.clear();
    }

    pub(crate) fn nack_leaving(&mut self) {
        self.lanes.retain(|_, lane| lane.shard.assignment().allows_new_work());
    }

    /// Polls for the next delivery in shard order. Errors of the source pass through immediately.
    pub(crate) fn poll_delivery<E>(
        &mut self,
        mut source: Pin<&mut impl Stream<Item = Result<Delivery<T>, E>>>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Delivery<T>, E>>> {
        // This step restores the order, so the upstream steps need not keep it.
        let _key_order = poll_scope::request_key_order(None);
        loop {
            if let Some(part) = self.parts.records.next() {
                return Poll::Ready(Some(Ok(part)));
            }
            match ready!(self.poll_record(source.as_mut(), cx)?) {
                Some(OrderedRecord::Single(delivery)) => return Poll::Ready(Some(Ok(delivery))),
                Some(OrderedRecord::Parts(parts)) => self.parts.records = parts.into_iter(),
                None => return Poll::Ready(None),
            }
        }
    }

    /// Polls for the next record in shard order, with all its parts. After the source has ended, waits a limited time
    /// for the remaining gaps, and then nacks the records that are still held.
    #[inline]
    pub(crate) fn poll_record<E>(
        &mut self,
        mut source: Pin<&mut impl Stream<Item = Result<Delivery<T>, E>>>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<OrderedRecord<T>, E>>> {
        loop {
            if !self.lanes.is_empty()
                && let Some(parts) = self.pop_ready()
            {
                return Poll::Ready(Some(Ok(OrderedRecord::Parts(parts))));
            }
            if self.input == ResequencerInput::Open {
                match source.as_mut().poll_next(cx) {
                    Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                    Poll::Ready(Some(Ok(mut delivery))) => {
                        match self.advance_stage(&mut delivery) {
                            Some(arrival) => self.hold(delivery, arrival),
                            None => return Poll::Ready(Some(Ok(OrderedRecord::Single(delivery)))),
                        }
                        continue;
                    }
                    Poll::Ready(None) => {
                        (self.input, self.recheck_at) = (ResequencerInput::Ended(Instant::now()), None);
                        continue;
                    }
                    Poll::Pending if self.lanes.is_empty() => return Poll::Pending,
                    Poll::Pending => {}
                }
            }
            if self.lanes.is_empty() || self.input == ResequencerInput::Stopped {
                self.lanes.clear();
                return Poll::Ready(None);
            }
            ready!(self.timer.poll(self.recheck_at.unwrap_or_else(Instant::now), cx));
        }
    }

    /// Passes a delivery to the resequencer without polling a source. Returns the delivery if it can pass immediately.
    /// Otherwise holds the delivery, or nacks it if it is stale. A failed part that is retried in a later batch comes
    /// back this way.
    pub(crate) fn offer(&mut self, mut delivery: Delivery<T>) -> Option<Delivery<T>> {
        let Some(arrival) = self.advance_stage(&mut delivery) else { return Some(delivery) };
        self.hold(delivery, arrival);
        None
    }

    /// Moves a delivery to this resequencer's stage, which records in its shard that the delivery has arrived here and
    /// no longer keeps later records waiting. Returns `None` if the delivery can pass immediately, because it is in
    /// order or out of scope. Otherwise returns the arrival to pass to [`hold`](Self::hold).
    #[inline]
    fn advance_stage(&self, delivery: &mut Delivery<T>) -> Option<StageArrival> {
        let stage =
            if self.scope == ResequenceScope::All || delivery.handle().settings().position_sink == PositionSink::User {
                if self.feeds_sink { ResequenceStage::SINK } else { delivery.stage().next() }
            } else if self.scope == ResequenceScope::ResumeFromOrShuffled && delivery.is_shuffled() {
                delivery.stage().next()
            } else {
                return None;
            };
        delivery.set_shuffled(false);
        let arrival = delivery.move_to_stage(stage);
        let has_lane = || !self.lanes.is_empty() && self.lanes.contains_key(&delivery.handle().generation());
        // A probe is older than every record that it could wait for.
        ((arrival != StageArrival::InOrder || has_lane()) && !delivery.is_probe()).then_some(arrival)
    }

    /// Adds a delivery that cannot pass yet to its shard's lane. A stale delivery is nacked instead, along with the
    /// held parts of its record. Schedules a check of the lane unless more parts of the record are missing.
    fn hold(&mut self, delivery: Delivery<T>, arrival: StageArrival) {
        let key = delivery.handle().generation();
        if arrival == StageArrival::Stale {
            self.lanes.entry(key).and_modify(|lane| lane.nack_record(delivery.handle().key().record_id));
            delivery.nack_unseen();
        } else {
            self.lanes.entry(key).or_insert_with(|| ResequencerLane::new(delivery.handle())).hold(delivery);
            self.last_held_at = None;
        }
        if arrival != StageArrival::Partial && self.lanes.contains_key(&key) {
            self.lanes_to_check.push(key);
        }
    }

    /// Removes a held record that can pass now, and returns its parts. Also runs the periodic recheck, and nacks the
    /// lanes that have waited too long after the end of the source.
    fn pop_ready(&mut self) -> Option<Vec<Delivery<T>>> {
        let now = Instant::now();
        if self.last_held_at.is_none() {
            self.last_held_at = Some(now);
            self.recheck_at = Some(self.recheck_at.unwrap_or(now).min(next_recheck(now, now)));
        }
        if self.recheck_at.is_none_or(|at| at <= now) {
            self.recheck(now);
        }
        while let Some(key) = self.lanes_to_check.last().copied() {
            let parts = self.lanes.get_mut(&key).and_then(ResequencerLane::pop_ready);
            if self.lanes.get(&key).is_some_and(ResequencerLane::is_empty) {
                self.lanes.remove(&key);
            }
            if parts.is_none() || !self.lanes.contains_key(&key) {
                self.lanes_to_check.pop();
            }
            if parts.is_some() {
                return parts;
            }
        }
        if let ResequencerInput::Ended(since) = self.input {
            self.lanes.retain(|_, lane| now - since < wait_after_input_end(&lane.shard));
        }
        None
    }

    /// Rechecks all lanes of held records. Each lane waits for a gap, an earlier record that is missing, and the
    /// resequencer is not notified if that record is settled elsewhere. Schedules the next recheck, whose interval
    /// grows with the time since a record was last added.
    fn recheck(&mut self, now: Instant) {
        self.lanes.values_mut().for_each(|lane| lane.recheck(now));
        self.lanes_to_check.clear();
        self.lanes_to_check.extend(self.lanes.keys());
        self.recheck_at = Some(next_recheck(self.last_held_at.unwrap_or(now), now));
    }
}
