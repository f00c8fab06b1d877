//! The sender's side of the shared state.

use std::{mem, sync::Arc};

use tokio::time::Instant;

use super::SinkShared;
use crate::{
    delivery::relayed::SourceId,
    kinesis::Service,
    publishing::{
        accumulator::{Answer, Request, SettledRecord},
        completion::Completion,
        pending::{Held, Pending},
        relays::SuccessorSearch,
        shard_map::{ListAnswer, ListRequest},
        warning::Warning,
    },
};

/// The sender's next step.
pub(in crate::publishing) struct SenderStep {
    pub(in crate::publishing) requests: Vec<Request>,
    pub(in crate::publishing) listing: Option<ListRequest>,
    pub(in crate::publishing) search: Option<SuccessorSearch>,
    pub(in crate::publishing) service: Option<Arc<dyn Service>>,
    pub(in crate::publishing) wake: Option<Instant>,
    /// Nothing is left to send, and no handle remains.
    pub(in crate::publishing) is_done: bool,
}

impl SinkShared {
    /// What to send now, and when to check again.
    pub(in crate::publishing) fn step(&self) -> SenderStep {
        let now = Instant::now();
        let mut state = self.state();
        state.accumulator.pass(now);
        let settled = state.settled(now);
        let mut may_end_wait = false;
        if state.relays.is_review_due(now) {
            may_end_wait = state.relays.has_suspended();
            state.review(false, now);
        }
        may_end_wait |= state.recall(now);
        let given_back = mem::take(&mut state.relays.departures.to_give_back);
        let listing = state.accumulator.take_listing(now);
        let mut requests = Vec::new();
        while let Some(request) = state.accumulator.take(now) {
            requests.push(request);
        }
        let step = SenderStep {
            requests,
            listing,
            search: state.relays.take_search(now),
            service: self.service.get().cloned(),
            wake: state.accumulator.wake(now).into_iter().chain(state.relays.wake()).min(),
            is_done: state.is_closed && state.accumulator.is_empty() && state.relays.held_back() == 0,
        };
        let warning = state.accumulator.warning();
        let has_left_behind = mem::take(&mut state.relays.departures.has_left_behind);
        drop(state);
        if has_left_behind {
            Warning::LeftBehindFailure.log(&self.connection, &self.stream);
        }
        if let Some(warning) = warning {
            warning.log(&self.connection, &self.stream);
        }
        if may_end_wait || !settled.is_empty() || !given_back.is_empty() {
            self.tell(settled, given_back);
        }
        step
    }

    /// Takes the sources whose leases another reader has taken.
    pub(in crate::publishing) fn found(&self, taken: &[SourceId]) {
        self.state().relays.found(taken);
    }

    /// Takes the answer to a listing of the shards.
    pub(in crate::publishing) fn listed(&self, answer: ListAnswer) {
        self.state().accumulator.listed(answer, Instant::now());
    }

    /// Takes a response. The next step tells the results, once it has built the next requests: those who wait for room
    /// would otherwise wake up only to wait for the lock.
    pub(in crate::publishing) fn answered(&self, flight: u64, answer: Answer) {
        let throttles = self.state().accumulator.throttles_in(flight, &answer);
        self.connection.full_shards.record_response(&self.stream, &throttles, answer.as_ref().ok());
        self.state().accumulator.answer(flight, answer, Instant::now());
    }

    /// Waits until there may be something to send.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a notification is kept until it is received.
    pub(in crate::publishing) async fn work(&self) {
        self.work.notified().await;
    }

    /// The sender has ended: no open record will be sent.
    pub(in crate::publishing) fn abandon(&self) {
        let now = Instant::now();
        let mut state = self.state();
        state.is_over = true;
        state.admit_all(now);
        state.accumulator.abandon(&self.interrupted());
        let settled = state.settled(now);
        state.relays.abandon();
        let given_back = mem::take(&mut state.relays.departures.to_give_back);
        drop(state);
        self.tell(settled, given_back);
        self.settled.close();
    }

    /// Delivers results. It holds no lock meanwhile: a wake-up can drop a task, and that task can call back here.
    fn tell(&self, settled: Vec<SettledRecord<Pending>>, given_back: Vec<Held>) {
        let (mut failures, mut spares) = (Vec::new(), Vec::with_capacity(settled.len()));
        for SettledRecord { mut held, outcome, .. } in settled {
            if !matches!((&held.completion.completion, &outcome), (Completion::Sink, Ok(None))) {
                let Pending { completion, handle, .. } = mem::take(&mut held.completion);
                failures.extend(completion.resolve(outcome).map(|failure| (handle, failure)));
            }
            held.record.shrink();
            spares.push(held);
        }
        if !given_back.is_empty() {
            tracing::debug!(records = given_back.len(), "relayed records are given back unsent");
        }
        for held in given_back {
            held.completion.completion.give_back();
        }
        let mut state = self.state();
        state.spares.keep(&mut spares);
        // An idle sink keeps none. They are freed after the lock is released.
        let _unused = state.accumulator.is_empty().then(|| mem::take(&mut state.spares));
        for (handle, failure) in failures {
            state.failures.push(handle, failure, Instant::now());
        }
        let unheard = if state.is_closed { state.failures.take_all() } else { Vec::new() };
        let upto = state.accumulator.open_from();
        drop(state);
        self.warn(unheard);
        self.settled.modify(|settled| *settled = (*settled).max(upto));
    }
}
