//! The task that renews this instance's leases, stores checkpoints and releases leases, whether or not the user polls
//! the subscription. `LeaseTerm::due_store_op` decides which call is due; this task makes it.
//!
//! **The renewer keeps a queue of due times, one per shard.** A busy shard is due at a time that differs from the
//! others', and checking all shards each time would cost shards times shards. Once per round the renewer still checks
//! all of them, because an `ack` notifies nobody.
//!
//! **One write at a time for each shard; the newest watermark wins.** So the writes of a shard keep their order. A
//! commit makes the write due at once; an ack waits for the checkpoint interval. A checkpoint write counts as a
//! renewal.
//!
//! **Renewals are spread over the interval, and few are under way at once,** so that many leases do not hit the store
//! in one moment. The same bound holds for the last checkpoints and the releases when a subscription closes. Only a
//! call for a lease whose renewal is late by half an interval goes out at once: a slow store must not cost a lease.
//!
//! **A close has one deadline** (L9). Once the drain and a margin are over, the renewer abandons its calls and the
//! coordinator's, and reports what is not stored. Shortly before that, the writes that still wait all go out.
//!
//! **It also sends the notes of a sink that stores positions,** beside those writes, so that a sink that hangs costs
//! no lease. `SinkPositionTracker` decides which is due.
//!
//! **Failed calls on the store are retried after 100 ms, doubling to 1 s;** each attempt is abandoned after one renewal
//! interval. A waiting commit gets the error after five failures in a row. The record stays settled and the renewer
//! keeps retrying.

use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{Arc, atomic::Ordering},
};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Fuse, FusedFuture},
    stream::FuturesUnordered,
};
use tokio::{
    select,
    task::JoinHandle,
    time::{Instant, MissedTickBehavior, interval, timeout},
};
use tracing::{Instrument, Span};

use crate::{
    config::timing::{CLOSE_MARGIN, FINAL_WRITES_DELAY},
    coordination::due_queue::DueQueue,
    error::{
        KinesisError,
        chain::ErrorChain,
        service::{StoreError, StoreErrorKind},
        work::SubscriptionWork,
    },
    lease::{Lease, Renewal, Write},
    position::sink::progress::PositionUpdate,
    state::{
        context::SubscriptionContext,
        shard::{InFlightOp, LeaveReason, NextOp, Shard, Shards, StoreOp, TIMER_SLACK},
        sink_calls::SinkCalls,
        traces,
    },
    types::{close_report::CloseReport, id::ShardId},
    util::{timer::sleep_until_some, truncate::truncate},
};

/// How many renewals, and writes for leases that are being given up, are under way at once, unless they are late.
const MAX_BOUNDED_CALLS: usize = 96;

/// A call that is done: its shard, the call, when it was sent, and the response of the store.
type StoreResponse = (Arc<Shard>, InFlightOp, Instant, Result<Write, StoreError>);

/// Makes the store calls that the shards say are due, and gives each shard the result.
pub(crate) struct LeaseRenewer {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    in_flight: FuturesUnordered<BoxFuture<'static, Box<StoreResponse>>>,
    /// Each ends with its shard.
    position_updates: FuturesUnordered<BoxFuture<'static, Arc<Shard>>>,
    /// When to check single shards between the rounds.
    due: DueQueue,
    /// How many of the calls in flight are bounded ones.
    bounded_in_flight: usize,
    /// Shards whose call waits until fewer are in flight.
    waiting: BTreeSet<ShardId>,
    /// From when on no call waits for others, because the deadline of the close is near.
    unbounded_from: Option<Instant>,
    report: CloseReport,
}

/// Starts the renewer as a task.
pub(crate) fn start(context: Arc<SubscriptionContext>, shards: Arc<Shards>, coordinator: JoinHandle<()>) {
    tokio::spawn(run(context, shards, coordinator));
}

/// The renewer. It ends the subscription once `coordinator` has ended and every lease is released, or at the deadline.
pub(crate) fn run(
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    coordinator: JoinHandle<()>,
) -> impl Future<Output = ()> {
    let (stream, consumer) = (&context.stream, &context.consumer);
    let span = tracing::error_span!("renewer", %stream, %consumer);
    let report = CloseReport::new(stream, consumer);
    let renewer = LeaseRenewer {
        context,
        shards,
        in_flight: FuturesUnordered::new(),
        position_updates: FuturesUnordered::new(),
        due: DueQueue::default(),
        bounded_in_flight: 0,
        waiting: BTreeSet::new(),
        unbounded_from: None,
        report,
    };
    renewer.run(coordinator).instrument(span)
}

impl LeaseRenewer {
    async fn run(mut self, coordinator: JoinHandle<()>) {
        let context = Arc::clone(&self.context);
        let _exit_guard = RenewerExitGuard { context: Arc::clone(&context), shards: Arc::clone(&self.shards) };
        select! {
            biased;
            _ = context.lifecycle.wait_closing() => {}
            () = self.work_until(|_| false) => return,
        }
        let abort = coordinator.abort_handle();
        let mut coordinator = coordinator.fuse();
        select! {
            biased;
            () = self.release_all(&mut coordinator) => return self.finish(),
            () = context.lifecycle.wait_drain_end() => {}
        }
        // The margin counts from now, so a runtime that was blocked at the end of the drain still stores checkpoints.
        self.unbounded_from = Some(Instant::now() + FINAL_WRITES_DELAY);
        _ = timeout(CLOSE_MARGIN, self.release_all(&mut coordinator)).await;
        abort.abort();
        self.finish();
    }

    /// Leaves all shards, and works until their leases are released.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the calls in flight stay in the renewer.
    async fn release_all(&mut self, coordinator: &mut Fuse<JoinHandle<()>>) {
        let until = self.context.lifecycle.wait_closing().await;
        if !coordinator.is_terminated() {
            self.drain_all(until);
            // Once the coordinator has ended, in whatever way, it takes no more leases.
            select! {
                biased;
                _ = coordinator => {}
                () = self.work_until(|_| false) => {}
            }
        }
        self.drain_all(until);
        self.work_until(|shards| !shards.all().iter().any(|shard| shard.view().is_held())).await;
        // A cancelled call that still computes would write after those of the program's next subscription (B14).
        self.context.pipeline.parallel_polls.close();
        self.context.pipeline.parallel_polls.wait().await;
    }

    /// Stops reading every shard. Open deliveries may be settled until then.
    fn drain_all(&self, until: Instant) {
        for shard in self.shards.all() {
            shard.leave(LeaveReason::Drain { until });
        }
    }

    /// Makes the calls that are due, until no call is in flight and the shards are done.
    async fn work_until(&mut self, done: impl Fn(&Shards) -> bool) {
        let context = Arc::clone(&self.context);
        let mut scan_interval = interval(context.settings.round_interval());
        scan_interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // With a call in flight it cannot be done. Testing that first spares checking every shard after each call.
        while !(self.in_flight.is_empty() && done(&self.shards)) {
            select! {
                biased;
                // Rounds go before responses: a busy user can produce responses without an end, and renewals depend on
                // the rounds.
                _ = scan_interval.tick() => self.scan_all_shards(),
                Some(response) = self.in_flight.next() => self.on_response(*response),
                Some(shard) = self.position_updates.next() => self.dispatch(&shard),
                shards = context.wakeups.due_shards() => self.dispatch_woken(&shards),
                () = sleep_until_some(self.due.next_due()) => self.dispatch_due(),
            }
        }
    }

    /// Checks the shards that asked for a write at once.
    fn dispatch_woken(&mut self, shards: &BTreeSet<ShardId>) {
        for shard_id in shards {
            if let Some(shard) = self.shards.get(shard_id) {
                self.dispatch(&shard);
            }
        }
    }

    /// Checks the shards that are due, or will be within a few milliseconds.
    fn dispatch_due(&mut self) {
        for shard_id in self.due.take_due(Instant::now() + TIMER_SLACK) {
            if let Some(shard) = self.shards.get(&shard_id) {
                self.dispatch(&shard);
            }
        }
    }

    /// Checks every shard: it finds acks, which notify nobody, and new leases.
    fn scan_all_shards(&mut self) {
        let now = Instant::now();
        for shard in self.shards.all() {
            shard.warn_if_unanswered(now);
            self.dispatch(&shard);
        }
    }

    /// Starts the call that is due for this shard, if there is one.
    fn dispatch(&mut self, shard: &Arc<Shard>) {
        let now = Instant::now();
        if let Some((generation, update)) = shard.next_position_update(now) {
            self.position_updates.push(send_position_update(Arc::clone(shard), generation, update).boxed());
        }
        let is_busy = self.bounded_in_flight >= MAX_BOUNDED_CALLS && self.unbounded_from.is_none_or(|from| now < from);
        let op = match shard.next_op(now, is_busy) {
            NextOp::None => return self.due.set(&shard.id, shard.next_op_at(now)),
            NextOp::WaitsUntil(until) => {
                self.waiting.insert(shard.id.clone());
                let until = self.unbounded_from.map_or(until, |from| from.min(until));
                return self.due.set(&shard.id, Some(until));
            }
            NextOp::Send(op) => op,
        };
        self.due.set(&shard.id, None);
        self.bounded_in_flight += usize::from(op.is_bounded);
        let (context, shard) = (Arc::clone(&self.context), Arc::clone(shard));
        self.in_flight.push(
            async move {
                let span = match op.store_op {
                    StoreOp::Save(..) => traces::settle(&shard, op.held.epoch),
                    StoreOp::Renew | StoreOp::Release => Span::none(),
                };
                let result = pin!(call_store(&context, &op)).instrument(span.clone()).await;
                traces::record_settle_result(&span, &result);
                Box::new((shard, op, now, result))
            }
            .boxed(),
        );
    }

    /// Applies the response to a call, and starts the next call for its shard.
    fn on_response(&mut self, (shard, op, sent_at, result): StoreResponse) {
        if result.is_ok() {
            self.context.on_work_succeeded(SubscriptionWork::WriteLeases);
        }
        match result {
            Ok(Write::Applied(())) => self.on_write_applied(&shard, &op, sent_at),
            Ok(Write::Refused(row)) => self.on_write_refused(&shard, &op, row),
            Err(error) => {
                // The coordinator reports an unreadable row, and does so less often.
                if shard.on_store_failure(&op, &error, Instant::now()) && error.kind() != StoreErrorKind::UnreadableRow
                {
                    shard.report_store_failure(op.store_op.description(), error);
                }
            }
        }
        self.dispatch(&shard);
        if op.is_bounded {
            self.bounded_in_flight -= 1;
            while self.bounded_in_flight < MAX_BOUNDED_CALLS
                && let Some(shard_id) = self.waiting.pop_first()
            {
                if let Some(shard) = self.shards.get(&shard_id) {
                    self.dispatch(&shard);
                }
            }
        }
    }

    fn on_write_applied(&mut self, shard: &Shard, op: &InFlightOp, sent_at: Instant) {
        if !shard.on_store_success(op, sent_at) {
            return;
        }
        if op.store_op.ends_shard() {
            tracing::info!(shard = %shard.id, epoch = op.held.epoch, "the shard is read to its end");
            self.context.wakeups.on_shard_ended();
        }
        if op.store_op == StoreOp::Release {
            shard.warn_if_undrained();
            shard.warn_if_acks_truncated();
            shard.check_claim_conflict(op.held.epoch);
            self.retire_shard(shard);
            if shard.view().sink_epoch() > op.held.epoch {
                self.context.wakeups.request_pass();
            }
        }
    }

    /// The lease belongs to another instance now.
    fn on_write_refused(&mut self, shard: &Shard, op: &InFlightOp, row: Option<Lease>) {
        if !shard.is_held_under(&op.held) {
            return;
        }
        self.retire_shard(shard);
        if op.store_op == StoreOp::Release {
            return;
        }
        let (stream, shard_id) = (Arc::clone(&self.context.stream), shard.id.clone());
        let owner = row.as_ref().and_then(|row| row.owner.as_ref()).map(|owner| Arc::from(truncate(owner)));
        match row {
            Some(Lease { owner: Some(owner), epoch, .. }) if owner == op.held.owner && epoch > op.held.epoch => {
                self.context.fail(KinesisError::DuplicateOwner { stream, shard: shard_id, owner, epoch });
            }
            _ => {
                let lost = KinesisError::LeaseLost { stream, shard: shard_id, epoch: op.held.epoch, owner };
                self.context.gauges.leases_lost.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(error = %ErrorChain(&lost), "a lease is lost");
                shard.report(lost);
            }
        }
    }

    /// Retires a shard. While the subscription closes, its open deliveries go into the report.
    fn retire_shard(&mut self, shard: &Shard) {
        if !self.context.lifecycle.is_running() {
            shard.report_unsettled(&mut self.report);
        }
        shard.end_lease_term();
    }

    fn finish(mut self) {
        for shard in self.shards.all().into_iter().filter(|shard| shard.view().is_held()) {
            self.report.unsaved.push(shard.id.clone());
            self.retire_shard(&shard);
        }
        self.shards.all().iter().for_each(|shard| shard.report_read(&mut self.report));
        tracing::info!(report = %self.report, "the subscription is closed");
        self.context.finish(self.report);
    }
}

/// Ends the subscription when its renewer ends in any way. So nobody is left waiting if a lease store panics or the
/// runtime shuts down.
struct RenewerExitGuard {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
}

impl Drop for RenewerExitGuard {
    fn drop(&mut self) {
        if self.context.lifecycle.is_over() {
            return;
        }
        let was_closing = !self.context.lifecycle.is_running();
        self.context.fail_if_running();
        let held = self.shards.all().into_iter().filter(|shard| shard.view().is_held());
        let mut report = CloseReport::new(&self.context.stream, &self.context.consumer);
        for shard in held {
            shard.report_unsettled(&mut report);
            report.unsaved.push(shard.id.clone());
            shard.end_lease_term();
        }
        self.shards.all().iter().for_each(|shard| shard.report_read(&mut report));
        if was_closing && !report.unsaved.is_empty() {
            tracing::warn!(
                stream = %report.stream, consumer = %report.consumer, shards = report.unsaved.len(),
                "the subscription did not finish closing: the next start waits for its leases to expire and may \
                 repeat records; await `shutdown()` of the broker before `main` returns"
            );
        }
        self.context.finish(report);
    }
}

async fn send_position_update(shard: Arc<Shard>, generation: u64, update: PositionUpdate) -> Arc<Shard> {
    if let Some(calls) = SinkCalls::for_shard(&shard) {
        shard.on_position_update_result(generation, &update, calls.update_position(&update).await);
    }
    shard
}

/// Makes one call on the store.
async fn call_store(context: &SubscriptionContext, op: &InFlightOp) -> Result<Write, StoreError> {
    let renewal = Renewal::default().with_weight(op.weight).with_quiet(op.mark.clone());
    let (name, renewal) = match &op.store_op {
        StoreOp::Release => return context.call_store_with_timeout("release", context.store.release(&op.held)).await,
        StoreOp::Save(checkpoint, _) => ("checkpoint", renewal.with_checkpoint(Some(checkpoint.clone()))),
        StoreOp::Renew => ("renew", renewal),
    };
    context.call_store_with_timeout(name, context.store.renew_with(&op.held, &renewal)).await
}
