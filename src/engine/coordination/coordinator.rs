//! The coordinator task, which performs the actions of the [`planner`](super::planner) and feeds results and events
//! back to it.
//!
//! **When the subscription's tasks end, the subscription ends.** If a lease store panics or the runtime shuts down, the
//! stream yields a fatal error, so no caller waits forever.
//!
//! This file contains the event loop. The calls to Kinesis and the lease store are in:
//!
//! - [`listing`]: lists the stream's shards.
//! - [`opener`]: takes a lease or repositions a shard, and starts the shard's reader.
//! - [`requests`]: requests shards from their owners, and deletes rows.
//! - [`seek`]: resolves a seek's position against the service's clock.
//! - [`read_probe`]: tests whether an instance whose reads failed can read again.

use std::{
    collections::BTreeSet,
    future::pending,
    mem,
    sync::{Arc, atomic::Ordering},
};

use futures::{FutureExt, future::BoxFuture};
use tokio::{
    select,
    sync::{mpsc, oneshot},
    task::JoinHandle,
    time::Instant,
};
use tracing::Instrument;

pub(crate) use self::seek::{SeekRequest, StreamStartInfo};
use self::{listing::Sightings, opener::ShardOpener};
use crate::{
    engine::{
        coordination::{
            first_read::{FirstTableRead, endpoints, log_unread_table},
            planner::{ListingResult, LocalState, Planner, PlannerAction, PlannerInput, StartDecision},
        },
        reading::read_ahead::PageStream,
        state::{
            context::{SubscriptionContext, SubscriptionIdentity},
            service::siblings::LeaseShares,
            shard::{LeaveReason, Shards},
        },
    },
    error::{KinesisError, service::StoreError, work::SubscriptionWork},
    lease::{Consistency, Lease, Leases},
    position::StartSettings,
    util::{mutex::lock, on_drop::OnDrop, timer::sleep_until_some, truncate::truncate},
};

mod listing;
mod opener;
mod read_probe;
mod requests;
mod seek;
mod unconfirmed_takes;

/// The maximum number of concurrent calls to the lease store, or for first iterators. The service limits both kinds of
/// call per shard or table, and this number stays below all per-account limits.
const MAX_CONCURRENT_CALLS: usize = 64;

/// Sends the result that `subscribe` or a seek is waiting for. For `subscribe`, `Ok` means that the first pass is done,
/// and an error explains why the subscription cannot start.
pub(crate) type ReplySender = oneshot::Sender<Result<(), KinesisError>>;

/// An optional call in flight, which the coordinator polls concurrently with its other event sources.
type InFlight<T> = Option<BoxFuture<'static, T>>;

struct Coordinator {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    planner: Planner,
    opener: ShardOpener,
    start_info: StreamStartInfo,
    seeks: mpsc::UnboundedReceiver<SeekRequest>,
    /// The reply channel of the waiting `subscribe` call, or of the seek in progress.
    pending_reply: Option<ReplySender>,
    listing: InFlight<ListingResult>,
    /// The shards seen so far on the pages of the listing in flight.
    sightings: Sightings,
    table_read: InFlight<Result<Leases, StoreError>>,
    first_read: FirstTableRead,
    read_probe: InFlight<()>,
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        // Remove this stream's shares, so that the sibling subscriptions stop counting them (E7).
        self.context.siblings().with_shares(&self.context.stream, |_| None);
    }
}

/// `subscribe` waits on `ready`, which receives the result of the startup, normally once the first planner pass has
/// read the lease rows and opened the shards.
pub(crate) fn start(
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    (start_info, plan): (StreamStartInfo, StartSettings),
    (pages_sender, seeks): (mpsc::UnboundedSender<PageStream>, mpsc::UnboundedReceiver<SeekRequest>),
    ready: ReplySender,
) -> JoinHandle<()> {
    let [consumer, stream, owner] = [&context.consumer, &context.stream, &context.owner].map(Arc::clone);
    let span = tracing::error_span!("coordinator", %stream, %consumer);
    let (identity, mut settings) = (SubscriptionIdentity { consumer, stream, owner }, context.settings.clone());
    settings.balance_by_throughput &= context.store.keeps_weights();
    let planner_start = start_info.planner_start(plan, context.stop_point.get().cloned(), context.stream_origin());
    let coordinator = Coordinator {
        planner: Planner::new(identity, settings, planner_start, Instant::now()),
        opener: ShardOpener::new(Arc::clone(&context), Arc::clone(&shards), pages_sender),
        context,
        shards,
        start_info,
        seeks,
        pending_reply: Some(ready),
        listing: None,
        sightings: Sightings::default(),
        table_read: None,
        first_read: FirstTableRead::NotStarted,
        read_probe: None,
    };
    tokio::spawn(coordinator.run().instrument(span))
}

impl Coordinator {
    async fn run(mut self) {
        let context = Arc::clone(&self.context);
        let _end_guard = OnDrop(|| context.fail_if_running());
        loop {
            while let Some(action) = self.planner.poll_action() {
                self.perform(action).await;
            }
            let Some(input) = self.next_input().await else { break };
            self.handle_input(input);
        }
        // Drop the reply channel, so that a caller that is still waiting sees the close.
        self.pending_reply = None;
        self.opener.release_unconfirmed().await;
        if self.planner.has_requests() {
            requests::withdraw_all(&self.context).await;
        }
    }

    /// Waits for the next event for the planner, while driving the calls in flight. Returns `None` if the subscription
    /// is closing.
    async fn next_input(&mut self) -> Option<PlannerInput> {
        let (context, is_idle) = (Arc::clone(&self.context), self.planner.is_idle());
        loop {
            let seek = select! {
                biased;
                _ = context.lifecycle.wait_closing() => return None,
                rows = await_in_flight(&mut self.table_read) => {
                    if rows.is_ok() {
                        self.first_read = FirstTableRead::DoneOrReported;
                    }
                    return Some(PlannerInput::RowsRead(rows));
                }
                () = sleep_until_some(self.first_read.due_at()) => {
                    log_unread_table(&context);
                    self.first_read = FirstTableRead::DoneOrReported;
                    continue;
                }
                Some(seek) = self.seeks.recv(), if self.planner.may_seek() => seek,
                () = context.wakeups.listing_requested(), if is_idle => return Some(PlannerInput::ListingRequested),
                () = context.wakeups.shard_ended(), if is_idle => return Some(PlannerInput::ShardEnded),
                listing = await_in_flight(&mut self.listing) => return Some(PlannerInput::Listed(listing)),
                () = await_in_flight(&mut self.read_probe) => continue,
                () = context.wakeups.pass_requested(), if is_idle => return Some(PlannerInput::PassRequested),
                () = sleep_until_some(self.planner.poll_timeout()) => return Some(PlannerInput::Timeout),
            };
            self.pending_reply = Some(seek.done);
            select! {
                biased;
                _ = context.lifecycle.wait_closing() => return None,
                to = self.start_info.resolve_seek(&context, seek.position) => match to {
                    Ok(to) => return Some(PlannerInput::Seek(to)),
                    Err(error) => self.reply(Err(error)),
                },
            }
        }
    }

    /// Passes `input` to the planner, with a snapshot of this instance's local state. Then publishes every instance's
    /// lease share of this stream to the sibling subscriptions, which read the consumer's other streams and balance
    /// over all streams (E7).
    fn handle_input(&mut self, input: PlannerInput) {
        let (shards, health, now) = (self.shards.all(), &self.context.read_health, Instant::now());
        let siblings = self.context.siblings();
        let mut local = LocalState {
            shards: shards.iter().map(|shard| (shard.id.clone(), shard.view())).collect(),
            children: shards.iter().flat_map(|shard| shard.take_children()).collect(),
            unfinished_in_sink: shards.iter().flat_map(|shard| shard.take_unfinished_ancestors()).collect(),
            sightings: mem::take(&mut *lock(&self.sightings)),
            take_delay: health.backoff(),
            is_read_probe_due: health.is_read_probe_due(now),
            other_streams: LeaseShares::new(),
            schedule_origin: siblings.interval_origin(),
            service_time: self.context.service_clock.lower_bound(now),
            failures: self
                .context
                .ongoing_failures()
                .iter()
                .filter_map(|failing| failing.error.interrupted_work())
                .collect(),
        };
        siblings.with_shares(&self.context.stream, |other_streams| {
            local.other_streams.clone_from(other_streams);
            self.planner.handle(input, &local, now);
            Some(self.planner.shares().clone())
        });
    }

    /// Executes one action of the planner. Listings, table reads and read probes are only started here, and
    /// `next_input` drives them. All other calls are awaited.
    async fn perform(&mut self, action: PlannerAction) {
        let context = &self.context;
        match action {
            PlannerAction::ListShards => {
                let listing = listing::list(Arc::clone(context), Arc::clone(&self.sightings), Instant::now());
                self.listing = Some(listing.boxed());
            }
            PlannerAction::ReadRows(consistency) => {
                self.first_read.start(Instant::now());
                self.table_read = Some(read_rows(Arc::clone(context), consistency).boxed());
            }
            PlannerAction::LookUp(shards) => {
                let lookups = listing::look_up(context, shards).await;
                self.handle_input(PlannerInput::LookedUp(lookups));
            }
            PlannerAction::KeepFirstStart(time) => *lock(&context.unstored_first_start) = time,
            PlannerAction::Open(steps) => {
                let outcomes = self.opener.open_all(steps).await;
                self.handle_input(PlannerInput::Opened(outcomes));
            }
            PlannerAction::RequestLeases(rows) => requests::request_leases(context, rows).await,
            PlannerAction::DeleteRows(rows) => requests::delete_rows(context, rows).await,
            PlannerAction::StoreShardEnds(rows) => requests::store_shard_ends(context, rows).await,
            PlannerAction::ProbeRead(shard) => {
                self.read_probe.get_or_insert_with(|| read_probe::run(Arc::clone(context), shard).boxed());
            }
            PlannerAction::CheckStream => context.wakeups.request_stream_check_now(),
            PlannerAction::ResetAllShards => self.shards.all().iter().for_each(|shard| shard.reset()),
            PlannerAction::ApplyListing(closed) => {
                closed.iter().filter_map(|shard| self.shards.get(shard)).for_each(|shard| shard.set_closed());
                self.shards.all().iter().for_each(|shard| shard.clear_reader_gave_up());
            }
            PlannerAction::UpdateReadyShards(ready) => {
                // The rows show whether the earlier unconfirmed takes were applied. This pass repeats any take that is
                // still needed.
                self.opener.unconfirmed.resolve(ready.iter().filter_map(|(_, row)| row.as_ref()));
                let without_row = ready.iter().filter(|(_, row)| row.is_none());
                self.opener.shards_without_row = without_row.map(|(listed, _)| listed.id.clone()).collect();
                let ids: BTreeSet<_> = ready.iter().map(|(listed, _)| &listed.id).collect();
                self.shards
                    .all()
                    .iter()
                    .filter(|shard| !ids.contains(&shard.id))
                    .for_each(|shard| shard.on_not_ready());
                for (listed, row) in ready {
                    self.shards.get_or_insert(context, &listed.id).update_from_listing(&listed, row.as_ref());
                }
            }
            PlannerAction::MarkFinishedParents(parents) => {
                self.shards.all().iter().for_each(|shard| shard.set_has_ready_child(parents.contains(&shard.id)));
            }
            PlannerAction::Leave(shard) => {
                if let Some(shard) = self.shards.get(&shard) {
                    shard.leave(LeaveReason::Drain { until: self.drain_deadline() });
                }
            }
            PlannerAction::HandOver(row, requester) => self.hand_over(&row, &requester),
            PlannerAction::Forget(shard) => self.shards.remove(&shard),
            PlannerAction::Report(shard, error) => match shard.as_ref().and_then(|shard| self.shards.get(shard)) {
                Some(shard) => shard.report(error),
                None => context.report(shard, error),
            },
            PlannerAction::SetHeldBackError(error) => context.set_held_back_error(error),
            PlannerAction::Fail(error) => context.fail(error),
            PlannerAction::UpdateGauges { awaited, unowned, has_live_peers } => {
                context.gauges.awaited_shards.store(awaited, Ordering::Relaxed);
                context.gauges.unowned_shards.store(unowned, Ordering::Relaxed);
                context.gauges.has_live_peers.store(has_live_peers, Ordering::Relaxed);
            }
            PlannerAction::ClearFailure(work) => context.on_work_succeeded(work),
            PlannerAction::SetAllRead(is_all_read) => context.events.set_finishing(is_all_read),
            PlannerAction::SetRangeProgress(progress) => {
                if mem::replace(&mut *lock(&context.job.progress), progress.clone()) != progress {
                    context.events.wake();
                }
            }
            PlannerAction::CompleteSeek(result) => self.reply(result),
            PlannerAction::EndPass => self.handle_input(PlannerInput::PassEnded),
            PlannerAction::ApplyStartDecision(decision) => self.apply_start_decision(decision).await,
        }
    }

    /// Returns the deadline for settling the deliveries in flight of a shard that starts to drain now.
    fn drain_deadline(&self) -> Instant {
        Instant::now() + self.context.settings.drain_timeout
    }

    /// Starts to drain the shard of `row`, so that its lease is released for `requester` (E5).
    fn hand_over(&self, row: &Lease, requester: &str) {
        let (shard, epoch) = (&row.key.shard, row.epoch);
        if self
            .shards
            .get(shard)
            .is_some_and(|shard| shard.leave(LeaveReason::HandOver { epoch, until: self.drain_deadline() }))
        {
            // The undelivered rest of the shard's page is discarded, so a bounded read may have more to read.
            self.context.events.set_finishing(false);
            self.context.gauges.leases_handed_over.fetch_add(1, Ordering::Relaxed);
            tracing::info!(
                %shard, epoch, requester = %truncate(requester),
                "handing the shard over to the instance that requested it"
            );
        }
    }

    fn reply(&mut self, result: Result<(), KinesisError>) {
        // Sending fails only if the caller dropped its future.
        let _ = self.pending_reply.take().map(|caller| caller.send(result));
    }

    async fn apply_start_decision(&mut self, decision: StartDecision) {
        let mut errors = self.context.ongoing_failures().into_iter().map(|failing| failing.error);
        match (decision, errors.find(|error| matches!(error, KinesisError::Store { .. }))) {
            (StartDecision::Started, _) => self.reply(Ok(())),
            (StartDecision::Retry, Some(error)) => self.context.log_start_without_leases(&error),
            (StartDecision::Failed, Some(KinesisError::Store { stream, shard, action, source })) => {
                self.reply(Err(KinesisError::Store { stream, shard, action, source: source.into_start_failure() }));
                self.context.lifecycle.wait_closing().await;
            }
            // There is no store error to report: a forced start is waiting for the listing, or the failure has cleared
            // since the decision.
            (StartDecision::Retry | StartDecision::Failed, _) => {}
        }
    }
}

async fn read_rows(context: Arc<SubscriptionContext>, consistency: Consistency) -> Result<Leases, StoreError> {
    context.warnings.log_repeats(Some(&context.stream));
    let rows = endpoints(&context).scope(context.read_leases(consistency)).await;
    match &rows {
        Ok(_) => context.on_work_succeeded(SubscriptionWork::ReadLeases),
        Err(error) => context.report_store_failure("reading the leases", error.clone()),
    }
    rows
}

/// Awaits `call` and clears it. Never completes if no call is in flight.
///
/// # Cancel safety
///
/// Cancel safe: the future stays in `call`, so the next invocation resumes it.
async fn await_in_flight<T>(call: &mut InFlight<T>) -> T {
    let Some(in_flight) = call else { return pending().await };
    let result = in_flight.await;
    *call = None;
    result
}
