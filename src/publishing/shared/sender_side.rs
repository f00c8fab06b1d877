//! The methods of `SinkShared` that the sender task calls.

use std::mem;

use tokio::time::Instant;

use super::SinkShared;
use crate::{
    delivery::relayed::SourceId,
    publishing::{
        accumulator::{PutRequest, PutResponse, SettledRecord},
        completion::Completion,
        relays::SuccessorSearch,
        shard_map::{ListRequest, ListResponse},
        sink_record::{BoxedSinkRecord, SinkRecordContext},
        warning::PublishWarning,
    },
};

/// The work for one iteration of the sender's loop: the calls to start, and when to wake up next.
pub(in crate::publishing) struct SenderStep {
    pub(in crate::publishing) requests: Vec<PutRequest>,
    pub(in crate::publishing) listing: Option<ListRequest>,
    pub(in crate::publishing) search: Option<SuccessorSearch>,
    pub(in crate::publishing) wake_at: Option<Instant>,
    /// Whether the sender should stop, because nothing is left to send and no handle remains.
    pub(in crate::publishing) is_done: bool,
}

impl SinkShared {
    /// Advances the sink's state, and returns the calls to start and the next wakeup time.
    ///
    /// This handles timeouts, checks the leases of relayed records and builds the requests that are due. It then
    /// delivers the results of settled records, after releasing the lock.
    pub(in crate::publishing) fn step(&self) -> SenderStep {
        let now = Instant::now();
        let mut state = self.state();
        state.accumulator.handle_timeouts(now);
        let settled = state.take_settled(now);
        let mut should_wake_waiters = false;
        if state.relays.is_lease_check_due(now) {
            should_wake_waiters = state.relays.has_suspended();
            state.check_leases(false, now);
        }
        should_wake_waiters |= state.recall(now);
        let given_back = mem::take(&mut state.relays.outbox.to_give_back);
        let listing = state.accumulator.take_list_request(now);
        let mut requests = Vec::new();
        while let Some(request) = state.accumulator.take_request(now) {
            requests.push(request);
        }
        let step = SenderStep {
            requests,
            listing,
            search: state.relays.take_search(now),
            wake_at: state.accumulator.next_wakeup(now).into_iter().chain(state.relays.next_wakeup()).min(),
            is_done: state.is_closed && state.accumulator.is_empty() && state.relays.held_back_count() == 0,
        };
        let warning = state.accumulator.take_warning();
        let has_left_behind = mem::take(&mut state.relays.outbox.has_left_behind);
        drop(state);
        if has_left_behind {
            PublishWarning::LeftBehindFailure.log_once(&self.connection, &self.stream);
        }
        if let Some(warning) = warning {
            warning.log_once(&self.connection, &self.stream);
        }
        if should_wake_waiters || !settled.is_empty() || !given_back.is_empty() {
            self.deliver_results(settled, given_back);
        }
        step
    }

    /// Marks the sources whose leases another reader has taken, so that their records are given back.
    pub(in crate::publishing) fn on_successors_found(&self, taken: &[SourceId]) {
        self.state().relays.on_successors_found(taken);
    }

    pub(in crate::publishing) fn on_listing(&self, response: ListResponse) {
        self.state().accumulator.on_listing(response, Instant::now());
    }

    /// The next [`step`](Self::step) delivers the results, after it has built the next requests. Otherwise the
    /// submitters that wait for capacity would wake up only to block on the lock.
    pub(in crate::publishing) fn on_response(&self, request_id: u64, response: PutResponse) {
        let throttles = self.state().accumulator.throttles_by_shard(request_id, &response);
        self.connection.full_shards.record_response(&self.stream, &throttles, response.as_ref().ok());
        self.state().accumulator.on_response(request_id, response, Instant::now());
    }

    /// Waits until there may be something to send.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a notification is kept until it is received.
    pub(in crate::publishing) async fn wait_for_work(&self) {
        self.sender_notify.notified().await;
    }

    /// Fails all unsettled records as interrupted, gives back the held-back records, and wakes all waiters. Called when
    /// the sender stops.
    pub(in crate::publishing) fn abandon(&self) {
        let now = Instant::now();
        let mut state = self.state();
        state.is_sender_stopped = true;
        state.admit_all(now);
        state.accumulator.abandon();
        let settled = state.take_settled(now);
        state.relays.abandon();
        let given_back = mem::take(&mut state.relays.outbox.to_give_back);
        drop(state);
        self.deliver_results(settled, given_back);
        self.settled_watermark.close();
    }

    /// Passes the results of settled records to their callers, their ackers or the sink's failure queue, and nacks the
    /// deliveries of given-back records. Then recycles the settled records' memory and advances `settled_watermark`,
    /// which wakes flushes and submitters that wait for capacity.
    ///
    /// The completions run without the lock, because a wakeup can drop a task, and that drop can call back into the
    /// sink.
    fn deliver_results(&self, settled: Vec<SettledRecord<SinkRecordContext>>, given_back: Vec<BoxedSinkRecord>) {
        let (mut failures, mut reusable) = (Vec::new(), Vec::with_capacity(settled.len()));
        for SettledRecord { mut item, outcome, .. } in settled {
            if !matches!((&item.context.completion, &outcome), (Completion::Sink, Ok(None))) {
                let SinkRecordContext { completion, handle, open_read: _open_read, .. } = mem::take(&mut item.context);
                // A cancelled `publish_all` stops its sender, and so withdraws its records instead of losing them.
                if let Err(failure) = &outcome
                    && completion.is_abandoned()
                    && !self.state().is_sender_stopped
                {
                    self.count_late_loss(failure);
                }
                failures.extend(completion.resolve(outcome).map(|failure| (handle, failure)));
            }
            item.record.shrink();
            reusable.push(item);
        }
        if !given_back.is_empty() {
            tracing::debug!(records = given_back.len(), "relayed records are given back unsent");
        }
        for item in given_back {
            item.context.completion.give_back();
        }
        let mut state = self.state();
        state.record_pool.recycle(&mut reusable);
        // An idle sink keeps no pooled records. `_unused` frees them after the lock is released.
        let _unused = state.accumulator.is_empty().then(|| mem::take(&mut state.record_pool));
        for (handle, failure) in failures {
            state.failures.push(handle, failure, Instant::now());
        }
        let unreported = if state.is_closed { state.failures.take_all() } else { Vec::new() };
        let watermark = state.accumulator.first_unsettled_serial();
        drop(state);
        self.log_unreported(unreported);
        self.settled_watermark.modify(|settled| *settled = (*settled).max(watermark));
    }
}
