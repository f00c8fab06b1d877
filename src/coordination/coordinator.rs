//! The coordinator: the task that makes the calls which the [`planner`](super::planner) asks for, and tells it what
//! happens.
//!
//! **When the subscription's tasks end, the subscription ends.** If a lease store panics or the runtime shuts down, the
//! stream yields a fatal error and nobody is left waiting.
//!
//! This file is the loop. The calls are in:
//!
//! - [`listing`]: the shards of the stream.
//! - [`opener`]: taking a lease or moving a shard, and starting its reader.
//! - [`requests`]: asking for shards, and deleting rows.
//! - [`seek`]: the service's time for the position of a seek.
//! - [`trial`]: one read by an instance that could not read.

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

pub(crate) use self::seek::{Beginning, Seek};
use self::{listing::Sightings, opener::Opener};
use crate::{
    coordination::{
        first_read::{FirstRead, endpoints, log_unread_table},
        planner::{Action, FleetGauges, Input, ListingResult, Local, Planner, StartVerdict},
    },
    error::{KinesisError, service::StoreError, work::SubscriptionWork},
    lease::{Consistency, Lease, Leases},
    position::StartSettings,
    reading::read_ahead::PageStream,
    state::{
        context::{FailSubscriptionOnDrop, SubscriptionContext, SubscriptionIdentity},
        service::siblings::LeaseShares,
        shard::{LeaveReason, Shard, Shards},
    },
    types::id::ShardId,
    util::{mutex::lock, timer::sleep_until_some, truncate::truncate},
};

mod listing;
mod opener;
mod requests;
mod seek;
mod trial;
mod unconfirmed_takes;

/// How many calls on the lease store, or for first iterators, are in flight at once. The service limits both per shard
/// or table, and this number reaches no limit per account.
const CALLS_AT_ONCE: usize = 64;

/// Tells `subscribe` that the first pass is done, or why the subscription cannot start.
pub(crate) type Ready = oneshot::Sender<Result<(), KinesisError>>;

/// A call that runs while the coordinator waits for other events, too.
type InFlight<T> = Option<BoxFuture<'static, T>>;

/// The state of the task.
struct Coordinator {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    planner: Planner,
    opener: Opener,
    beginning: Beginning,
    seeks: mpsc::UnboundedReceiver<Seek>,
    /// `subscribe`, or the seek under way.
    caller: Option<Ready>,
    listing: InFlight<ListingResult>,
    /// What the pages of that listing have shown.
    sightings: Sightings,
    rows: InFlight<Result<Leases, StoreError>>,
    first_read: FirstRead,
    trial: InFlight<()>,
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        self.context.siblings().with_shares(&self.context.stream, |_| None);
    }
}

/// Starts the coordinator. It sends `ready` when the first pass is done.
pub(crate) fn start(
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    (beginning, plan): (Beginning, StartSettings),
    (opened, seeks): (mpsc::UnboundedSender<PageStream>, mpsc::UnboundedReceiver<Seek>),
    ready: Ready,
) -> JoinHandle<()> {
    let [consumer, stream, owner] = [&context.consumer, &context.stream, &context.owner].map(Arc::clone);
    let span = tracing::error_span!("coordinator", %stream, %consumer);
    let (identity, mut settings) = (SubscriptionIdentity { consumer, stream, owner }, context.settings.clone());
    settings.balance_by_throughput &= context.store.keeps_weights();
    let coordinator = Coordinator {
        planner: Planner::new(identity, settings, beginning.starts(plan), Instant::now()),
        opener: Opener::new(Arc::clone(&context), Arc::clone(&shards), opened),
        context,
        shards,
        beginning,
        seeks,
        caller: Some(ready),
        listing: None,
        sightings: Sightings::default(),
        rows: None,
        first_read: FirstRead::NotBegun,
        trial: None,
    };
    tokio::spawn(coordinator.run().instrument(span))
}

impl Coordinator {
    async fn run(mut self) {
        let _ends = FailSubscriptionOnDrop(Arc::clone(&self.context));
        loop {
            while let Some(action) = self.planner.poll_action() {
                self.perform(action).await;
            }
            let Some(input) = self.next_input().await else { break };
            self.tell(input);
        }
        // A caller that still waits learns of the close from its dropped channel.
        self.caller = None;
        self.opener.release_unconfirmed().await;
        if self.planner.has_requests() {
            requests::withdraw(&self.context).await;
        }
    }

    /// None if the subscription closes.
    async fn next_input(&mut self) -> Option<Input> {
        let (context, is_idle) = (Arc::clone(&self.context), self.planner.is_idle());
        loop {
            let seek = select! {
                biased;
                _ = context.lifecycle.wait_closing() => return None,
                rows = finished(&mut self.rows) => {
                    if rows.is_ok() {
                        self.first_read = FirstRead::DoneOrReported;
                    }
                    return Some(Input::Rows(rows));
                }
                () = sleep_until_some(self.first_read.due_at()) => {
                    log_unread_table(&context);
                    self.first_read = FirstRead::DoneOrReported;
                    continue;
                }
                Some(seek) = self.seeks.recv(), if self.planner.may_seek() => seek,
                () = context.wakeups.listing_requested(), if is_idle => {
                    return Some(Input::ListWanted { shard_ended: context.wakeups.take_shard_ended() });
                }
                listing = finished(&mut self.listing) => return Some(Input::Listed(listing)),
                () = finished(&mut self.trial) => continue,
                () = context.wakeups.pass_requested(), if is_idle => return Some(Input::PassWanted),
                () = sleep_until_some(self.planner.poll_timeout()) => return Some(Input::Timeout),
            };
            self.caller = Some(seek.done);
            select! {
                biased;
                _ = context.lifecycle.wait_closing() => return None,
                to = self.beginning.resolve(&context, seek.position) => match to {
                    Ok(to) => return Some(Input::Seek(to)),
                    Err(refused) => self.answer(Err(refused)),
                },
            }
        }
    }

    fn tell(&mut self, input: Input) {
        let (shards, health, now) = (self.shards.all(), &self.context.read_health, Instant::now());
        let siblings = self.context.siblings();
        let mut local = Local {
            shards: shards.iter().map(|shard| (shard.id.clone(), shard.view())).collect(),
            children: shards.iter().flat_map(|shard| shard.take_children()).collect(),
            unfinished: shards.iter().flat_map(|shard| shard.take_unfinished_ancestors()).collect(),
            sightings: mem::take(&mut *lock(&self.sightings)),
            pause: health.backoff(),
            is_trial_due: health.is_read_probe_due(now),
            elsewhere: LeaseShares::new(),
            cadence: siblings.interval_origin(),
            failures: self
                .context
                .ongoing_failures()
                .iter()
                .filter_map(|failing| failing.error.interrupted_work())
                .collect(),
        };
        siblings.with_shares(&self.context.stream, |elsewhere| {
            local.elsewhere.clone_from(elsewhere);
            self.planner.handle(input, &local, now);
            Some(self.planner.shares().clone())
        });
    }

    async fn perform(&mut self, action: Action) {
        let context = &self.context;
        match action {
            Action::List => {
                let listing = listing::list(Arc::clone(context), Arc::clone(&self.sightings), Instant::now());
                self.listing = Some(listing.boxed());
            }
            Action::ReadRows(consistency) => {
                self.first_read.begin(Instant::now());
                self.rows = Some(read_rows(Arc::clone(context), consistency).boxed());
            }
            Action::LookUp(shards) => {
                let lookups = listing::look_up(context, shards).await;
                self.tell(Input::LookedUp(lookups));
            }
            Action::KeepFirstStart(time) => *lock(&context.unstored_first_start) = time,
            Action::Open(steps) => {
                let outcomes = self.opener.open_all(steps).await;
                self.tell(Input::Opened(outcomes));
            }
            Action::Ask(rows) => requests::ask(context, rows).await,
            Action::Delete(rows) => requests::delete(context, rows).await,
            Action::End(rows) => requests::end(context, rows).await,
            Action::Trial(shard) => {
                self.trial.get_or_insert_with(|| trial::try_read(Arc::clone(context), shard).boxed());
            }
            Action::CheckStream => context.wakeups.request_stream_check_now(),
            Action::StartOver => self.shards.all().iter().for_each(|shard| shard.reset()),
            Action::Listed(closed) => {
                closed.iter().filter_map(|shard| self.shards.get(shard)).for_each(|shard| shard.set_closed());
                self.shards.all().iter().for_each(|shard| shard.clear_reader_gave_up());
            }
            Action::Seen(ready) => {
                // The rows show what became of earlier takes, and this pass makes those again that are still needed.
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
            Action::Succeeded(parents) => {
                self.shards.all().iter().for_each(|shard| shard.set_has_ready_child(parents.contains(&shard.id)));
            }
            Action::Leave(shard) => {
                self.with(&shard, |shard| _ = shard.leave(LeaveReason::Drain { until: self.drained_at() }));
            }
            Action::HandOver(row, requester) => self.hand_over(&row, &requester),
            Action::Forget(shard) => self.shards.remove(&shard),
            Action::Report(shard, error) => match shard.as_ref().and_then(|shard| self.shards.get(shard)) {
                Some(shard) => shard.report(error),
                None => context.report(shard, error),
            },
            Action::ReportDeferred(at, error) => {
                context.record_loss(&error);
                context.events.push_deferred_error(at, error);
            }
            Action::HeldBack(error) => context.set_held_back_error(error),
            Action::Fail(error) => context.fail(error),
            Action::Gauges(FleetGauges { awaited, unowned, others_in_sight }) => {
                context.gauges.awaited_shards.store(awaited, Ordering::Relaxed);
                context.gauges.unowned_shards.store(unowned, Ordering::Relaxed);
                context.gauges.has_live_peers.store(others_in_sight, Ordering::Relaxed);
            }
            Action::Idle(work) => context.on_work_succeeded(work),
            Action::AllRead(is_all_read) => context.events.set_finishing(is_all_read),
            Action::SeekDone(result) => self.answer(result),
            Action::EndPass => self.tell(Input::PassEnded),
            Action::Start(verdict) => self.conclude_start(verdict).await,
        }
    }

    fn with(&self, shard: &ShardId, step: impl FnOnce(&Shard)) {
        if let Some(shard) = self.shards.get(shard) {
            step(&shard);
        }
    }

    /// Until when the open deliveries of a shard that leaves now may be settled.
    fn drained_at(&self) -> Instant {
        Instant::now() + self.context.settings.drain_timeout
    }

    fn hand_over(&self, row: &Lease, requester: &str) {
        let (shard, epoch) = (&row.key.shard, row.epoch);
        if self
            .shards
            .get(shard)
            .is_some_and(|shard| shard.leave(LeaveReason::HandOver { epoch, until: self.drained_at() }))
        {
            // The rest of its page is no longer here, so the stream may have more to read.
            self.context.events.set_finishing(false);
            self.context.gauges.leases_handed_over.fetch_add(1, Ordering::Relaxed);
            tracing::info!(
                %shard, epoch, requester = %truncate(requester), "handing the shard over to the instance that requested it"
            );
        }
    }

    fn answer(&mut self, result: Result<(), KinesisError>) {
        // It fails only if the caller dropped its future.
        let _ = self.caller.take().map(|caller| caller.send(result));
    }

    async fn conclude_start(&mut self, verdict: StartVerdict) {
        let mut errors = self.context.ongoing_failures().into_iter().map(|failing| failing.error);
        match (verdict, errors.find(|error| matches!(error, KinesisError::Store { .. }))) {
            (StartVerdict::Started, _) => self.answer(Ok(())),
            (StartVerdict::Again, Some(error)) => self.context.log_start_without_leases(&error),
            (StartVerdict::Failed, Some(KinesisError::Store { stream, shard, action, source })) => {
                self.answer(Err(KinesisError::Store { stream, shard, action, source: source.into_start_failure() }));
                self.context.lifecycle.wait_closing().await;
            }
            // A forced start waits for the listing, or the failure has ended since.
            (StartVerdict::Again | StartVerdict::Failed, _) => {}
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

/// Waits for the call, if one is under way.
///
/// # Cancel safety
///
/// Cancel safe: the next call continues with the same one.
async fn finished<T>(call: &mut InFlight<T>) -> T {
    let Some(in_flight) = call else { return pending().await };
    let result = in_flight.await;
    *call = None;
    result
}
