//! The coordinator's decisions, as a state machine without I/O, locks or a clock: it takes [`PlannerInput`]s and the
//! current time, and produces [`PlannerAction`]s.
//!
//! **No leader and no messages.** Instances see each other only through the lease rows, which each instance reads once
//! per renewal interval. A *pass* reads the rows, opens shards, and then requests shards from other instances and
//! deletes stale rows.
//!
//! **Decisions are based on the store, not on remembered state.** Whether a shard is ready, waits for its parents, is
//! done or is skipped follows from the current listing and lease rows.
//!
//! **A listing runs concurrently with everything else,** so a listing that hangs delays neither leases nor known
//! shards. Only the first pass waits for it. A listing triggers a pass only if it shows something new.
//!
//! Read [`io`] first, then this file. The planner's state is in [`stream`], [`table`] with [`ownership`], and
//! [`resets`]. A [`pass`] reads that state through a [`pass_context`], and uses these modules to decide:
//!
//! - [`row_checks`]: whether the rows are safe to act on.
//! - [`takes`]: which shards to open, and at which positions.
//! - [`rebalancer`]: which shards to hand over, and which to request.
//! - [`first_start`]: where a shard without a row opens under `latest` and `ago`.
//! - [`removed`]: which shards and rows no longer belong to the stream.
//! - [`unreadable`], [`name_collision`], [`unowned`] and [`lasting`]: when to report shards that no instance reads.
//! - [`schedule`] and [`pass_limiter`]: when to list the shards, and how soon a requested pass may start.
//! - [`activity`]: whether a cheaper, eventually consistent read is enough.
//! - [`peer_wait`]: how long a bounded read waits for other instances.
//! - [`startup`] and [`start_decision`]: whether `subscribe` returns, waits or fails.

use std::{
    collections::{BTreeSet, VecDeque},
    mem,
    sync::Arc,
};

use tokio::time::{Duration, Instant};

pub(crate) use self::io::{
    ListingResult, LocalState, OpenOutcome, OpenPurpose, OpenStep, PlannerAction, PlannerInput, PlannerStart,
    ReaderPlan, StartDecision,
};
use self::{
    activity::FleetActivity,
    lasting::LastingProblem,
    pass::{PassInfo, PassState},
    pass_context::PlannerState,
    pass_limiter::PassRateLimiter,
    peer_wait::PeerWait,
    rebalancer::Rebalancer,
    resets::PendingResets,
    row_checks::RowChecks,
    schedule::{ListingSchedule, URGENT_PASS_INTERVAL},
    startup::Startup,
    stream::{ReadinessMap, StreamState},
    table::LeaseTable,
    takes::TakePlan,
};
use crate::{
    config::settings::Settings,
    engine::{
        coordination::{lineage::ShardReadiness, shard_list::LookupResult},
        state::{context::SubscriptionIdentity, service::siblings::LeaseShares, shard::ShardView},
    },
    error::{KinesisError, chain::ErrorChain, service::StoreError, work::SubscriptionWork},
    lease::{Consistency, Leases, is_same_stream},
    position::start::ResolvedStart,
    types::id::ShardId,
};

mod activity;
mod first_start;
mod io;
mod lasting;
mod name_collision;
mod ownership;
mod pass;
mod pass_context;
mod pass_limiter;
mod peer_wait;
mod rebalancer;
mod removed;
mod resets;
mod row_checks;
mod schedule;
mod start_decision;
mod startup;
mod stream;
mod table;
mod takes;
mod unowned;
mod unreadable;

/// A shard whose reader gave up is retried after the next listing, which is scheduled within this delay.
const GIVE_UP_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The state machine that decides which shards this instance opens, requests and hands over.
///
/// The coordinator feeds it events with [`handle`](Self::handle), and executes the actions from
/// [`poll_action`](Self::poll_action).
#[derive(Debug)]
pub(crate) struct Planner {
    state: PlannerState,
    startup: Startup,
    pass: PassState,
    pass_info: PassInfo,
    /// Whether a shard ended, or a listing showed something new, since the last pass started.
    has_new_shards: bool,
    /// Whether the last pass requested shards from other instances.
    has_requested: bool,
    /// How many shards this instance had read to their end, as of the last input.
    locally_ended_count: usize,
    rebalancer: Rebalancer,
    /// `None` unless this is a bounded read.
    peer_wait: Option<PeerWait>,
    activity: FleetActivity,
    checks: RowChecks,
    resets: PendingResets,
    listings: ListingSchedule,
    pass_limiter: PassRateLimiter,
    unowned_warning: LastingProblem,
    actions: VecDeque<PlannerAction>,
}

impl Planner {
    /// Creates a planner whose first action is to list the shards.
    pub(crate) fn new(identity: SubscriptionIdentity, settings: Settings, starts: PlannerStart, now: Instant) -> Self {
        let startup = Startup::new(now);
        let mut planner = Self {
            startup,
            pass: PassState::Scheduled(startup.deadline()),
            pass_info: PassInfo::new(now, now),
            has_new_shards: false,
            has_requested: false,
            locally_ended_count: 0,
            rebalancer: Rebalancer::default(),
            peer_wait: starts.stop.map(|(stop, started_at)| PeerWait::new(stop, started_at)),
            activity: FleetActivity::default(),
            checks: RowChecks::new(starts.origin),
            resets: PendingResets::new(starts.forced, now + 2 * settings.lease_ttl),
            listings: ListingSchedule::new(settings.list_interval, now),
            pass_limiter: PassRateLimiter::new(settings.renew_interval / 2, now),
            unowned_warning: LastingProblem::default(),
            actions: VecDeque::new(),
            state: PlannerState {
                stream: StreamState::new(starts.created, starts.initial),
                table: LeaseTable::new(Arc::clone(&identity.owner), &settings, now),
                identity,
                settings,
            },
        };
        planner.start_listing();
        planner
    }

    pub(crate) fn poll_action(&mut self) -> Option<PlannerAction> {
        self.actions.pop_front()
    }

    /// Returns the time at which the coordinator must send [`PlannerInput::Timeout`], or `None` if no timer is needed.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let pass =
            if let PassState::Scheduled(at) | PassState::AwaitsListing(_, at) = self.pass { Some(at) } else { None };
        pass.into_iter().chain(self.listings.due_at()).min()
    }

    /// Returns whether startup is complete and no pass is in progress, so that the planner accepts requests for a
    /// listing or a pass.
    pub(crate) fn is_idle(&self) -> bool {
        self.startup.is_over() && matches!(self.pass, PassState::Scheduled(_))
    }

    /// Returns whether the planner accepts a seek: it is idle, and no other seek is in progress.
    pub(crate) fn may_seek(&self) -> bool {
        self.is_idle() && !self.resets.is_seeking()
    }

    /// Returns whether any lease row may contain a hand-over request by this instance.
    pub(crate) fn has_requests(&self) -> bool {
        self.has_requested || self.state.table.has_requests()
    }

    /// Returns every instance's share of the stream after the last pass, including the shards which that pass
    /// requested.
    pub(crate) fn shares(&self) -> &LeaseShares {
        &self.rebalancer.shares
    }

    /// Processes `input`, and queues the resulting actions for [`poll_action`](Self::poll_action). `local` is a
    /// snapshot of this instance's state at `now`.
    pub(crate) fn handle(&mut self, input: PlannerInput, local: &LocalState, now: Instant) {
        self.state.stream.shards.add_children(&local.children, now);
        local.sightings.iter().for_each(|(shard, at)| self.state.stream.shards.record_sighting(shard, *at));
        self.state.stream.reopened.extend(local.unfinished_in_sink.iter().cloned());
        self.has_new_shards |= !local.unfinished_in_sink.is_empty();
        // Start the eager period here too, because a pass in progress may see that a shard has ended before the request
        // for a listing arrives.
        let ended_here = local.count(|view| view.ended_here);
        if ended_here > mem::replace(&mut self.locally_ended_count, ended_here) {
            self.listings.extend_eager_period(now);
        }
        let is_listing = matches!(input, PlannerInput::Listed(_));
        let is_pass_requested = match input {
            PlannerInput::RowsRead(rows) => return self.on_rows(rows, local, now),
            PlannerInput::LookedUp(lookups) => return self.on_lookups(lookups, local, now),
            PlannerInput::Opened(outcomes) => return self.on_opened(outcomes, local, now),
            PlannerInput::PassEnded => return self.on_pass_ended(local, now),
            PlannerInput::Seek(to) => return self.on_seek(to, local, now),
            PlannerInput::Timeout => false,
            PlannerInput::PassRequested => true,
            PlannerInput::ListingRequested => {
                self.listings.request(now);
                !self.awaits_child_shards(local, now)
            }
            PlannerInput::ShardEnded => {
                // A listing has every retained shard, so one for each end would make a backlog of reshards quadratic.
                if self.state.stream.knows_all_children(local) {
                    // Let the pass ask for a listing if the last one is too old to take the children.
                    self.listings.take_ended();
                } else {
                    self.listings.request(now);
                }
                self.has_new_shards = true;
                !self.awaits_child_shards(local, now)
            }
            PlannerInput::Listed(listing) => self.on_listing(listing, local, now),
        };
        if self.listings.due_at().is_some_and(|at| now >= at) {
            self.start_listing();
        }
        if is_pass_requested {
            self.activity = FleetActivity::Busy;
        }
        match mem::replace(&mut self.pass, PassState::Reading(Consistency::Strong)) {
            PassState::Scheduled(at) => self.start_pass_if_due(at, is_pass_requested, now),
            PassState::AwaitsListing(leases, until) if is_listing || now >= until => {
                self.apply_rows(leases, local, now);
            }
            // A pass is in progress, and the rows that it is about to receive are newer than this input.
            pass => self.pass = pass,
        }
    }

    fn start_listing(&mut self) {
        self.listings.on_started();
        self.checks.newer_stream.on_listing_started();
        self.actions.push_back(PlannerAction::ListShards);
    }

    /// Applies the result of a listing, and schedules the next listing. Resets all shard state if the stream was
    /// recreated.
    ///
    /// Returns whether a planner pass, which reads the lease rows and opens shards, should follow because the listing
    /// showed something new or other work was waiting for it.
    fn on_listing(
        &mut self,
        ListingResult { started_at, created, shards }: ListingResult,
        local: &LocalState,
        now: Instant,
    ) -> bool {
        let empty_local = LocalState::default();
        let is_recreated = !is_same_stream(created, self.state.stream.created);
        let local = if is_recreated { &empty_local } else { local };
        if is_recreated {
            self.state.stream = StreamState::new(created, ResolvedStart::RECREATED);
            self.resets.on_stream_recreated(&self.state.identity.stream);
            self.actions.push_back(PlannerAction::ResetAllShards);
        }
        if created.is_some() {
            self.state.stream.created = self.state.stream.created.or(created);
            self.checks.newer_stream.on_creation_time_checked();
        }
        let previous_changes = self.state.stream.shards.change_count();
        if let Some(shards) = shards {
            self.listings.on_success(now);
            self.peer_wait.iter_mut().for_each(|wait| wait.on_listing(started_at));
            self.state.stream.apply_listing(shards, (started_at, now), local);
        }
        // Mark closed shards immediately instead of in the next pass, so that a slow lease table does not delay the end
        // of a shard (H2).
        let closed = self.state.stream.shards.takeable().filter(|shard| shard.closed);
        self.actions.push_back(PlannerAction::ApplyListing(closed.map(|shard| shard.id.clone()).collect()));
        self.listings.schedule_next(self.state.stream.shards.is_empty() || self.awaits_child_shards(local, now), now);
        self.has_new_shards |= self.state.stream.shards.change_count() != previous_changes;
        let is_awaited = self.listings.is_awaited(now)
            || !self.state.stream.is_initialized()
            || self.state.settings.stop_at.is_some();
        let has_given_up = local.count(|view| view.reader_gave_up && !view.is_held()) > 0;
        is_awaited || self.has_new_shards || has_given_up || !self.shards_to_look_up(local).is_empty()
    }

    fn shards_to_look_up(&self, local: &LocalState) -> Vec<ShardId> {
        removed::shards_to_look_up(self.state.context(local), &self.resets)
    }

    /// Returns whether a shard recently ended on this instance and no listing has shown its children yet.
    fn awaits_child_shards(&self, local: &LocalState, now: Instant) -> bool {
        !self.state.settings.is_scripted && self.listings.is_eager(now) && self.state.stream.lacks_child_shards(local)
    }

    /// Starts a seek to `target`, and a planner pass that reads the lease rows and repositions the shards. The seek
    /// fails immediately with `NotHeld` if `target` names a shard that this instance cannot reposition.
    fn on_seek(&mut self, target: ResolvedStart, local: &LocalState, now: Instant) {
        if let Some(shard) = target.named_shard().filter(|shard| !local.view(shard).can_reposition()) {
            let error = KinesisError::NotHeld { stream: Arc::clone(&self.state.identity.stream), shard: shard.clone() };
            return self.actions.push_back(PlannerAction::CompleteSeek(Err(error)));
        }
        self.resets.start_seek(target, now);
        self.state.stream.reopened.clear();
        self.activity = FleetActivity::Busy;
        self.actions.push_back(PlannerAction::SetAllRead(false));
        self.start_pass(now);
    }

    /// Starts a pass (a read of the lease table, followed by opening and requesting shards) if `due_at` has been
    /// reached or a pass is requested, and otherwise schedules it. The first pass waits for the first listing, but only
    /// until `due_at`.
    ///
    /// Requested passes are rate limited, unless there are new shards to read, which never wait.
    fn start_pass_if_due(&mut self, mut due_at: Instant, is_pass_requested: bool, now: Instant) {
        if self.startup.begin_if_due(is_pass_requested, due_at, now) {
            due_at = now;
        } else if self.startup.is_over() && is_pass_requested {
            let limited = if self.has_new_shards { Ok(()) } else { self.pass_limiter.try_acquire(now) };
            due_at = limited.map_or_else(|to| to.min(due_at), |()| now);
        }
        if now >= due_at { self.start_pass(now) } else { self.pass = PassState::Scheduled(due_at) }
    }

    /// Starts a pass, the planner's round of opening and requesting shards, by queuing a read of the lease table. The
    /// read is eventually consistent, and so cheaper, if recent passes have found nothing to do (E9).
    fn start_pass(&mut self, now: Instant) {
        let triggered_at = if self.startup.is_over() { now } else { self.listings.completed_at() };
        let consistency = self.activity.consistency();
        (self.pass, self.pass_info) = (PassState::Reading(consistency), PassInfo::new(triggered_at, now));
        self.has_new_shards = false;
        self.actions.push_back(PlannerAction::ReadRows(consistency));
    }

    /// Handles the result of the cheap, eventually consistent table read that the planner makes while the fleet is idle
    /// (E9). Ends the pass if the rows, which may be stale, show that there is still no shard to open or request.
    /// Otherwise restarts the pass with a consistent read.
    fn on_eventual_read(&mut self, leases: Leases, local: &LocalState, now: Instant) {
        if self.activity == FleetActivity::Idle && self.state.table.has_same_owners(&leases) {
            self.state.table.observe(leases, local, self.pass_info.rows_requested_at, now);
            if self.has_nothing_to_do(local) {
                self.listings.take_ended();
                return self.end_pass();
            }
        }
        self.activity = FleetActivity::Busy;
        self.start_pass(now);
    }

    /// Returns whether a full planner pass over the last rows would do nothing: the fleet is in a steady state, and
    /// there is no shard to open, request or look up. Once that has lasted for two TTLs, the planner switches to
    /// cheaper reads of the lease table.
    fn has_nothing_to_do(&mut self, local: &LocalState) -> bool {
        let (ctx, mut takes) = (self.state.context(local), TakePlan::default());
        let is_steady = self.startup.is_over() && self.resets.is_idle() && activity::is_steady_state(ctx);
        let Some(readiness) = is_steady.then(|| self.readiness(local)).flatten() else { return false };
        takes.add_ready(ctx, &readiness, &self.resets);
        takes.is_empty()
            && self.rebalancer.leases_to_request(ctx, &takes.requestable).is_empty()
            && self.shards_to_look_up(local).is_empty()
    }

    /// Continues the pass (the planner's round of opening and requesting shards) with the result of the table read, or
    /// ends the pass if the read failed.
    ///
    /// If the read took at least a renewal interval and some shard has not been listed recently, the pass first waits
    /// up to one interval for a fresh listing. A shard without a row may only be taken if a recent listing showed it.
    fn on_rows(&mut self, rows: Result<Leases, StoreError>, local: &LocalState, now: Instant) {
        let (shards, interval) = (&self.state.stream.shards, self.state.settings.renew_interval);
        let is_stale = || shards.takeable().any(|shard| !shards.was_seen_recently(&shard.id, now));
        match rows {
            Ok(leases) if matches!(self.pass, PassState::Reading(Consistency::Eventual)) => {
                self.on_eventual_read(leases, local, now);
            }
            Ok(leases) if now >= self.pass_info.rows_requested_at + interval && is_stale() => {
                self.pass = PassState::AwaitsListing(leases, now + interval);
                if !self.listings.is_in_flight() {
                    self.start_listing();
                }
            }
            Ok(leases) => self.apply_rows(leases, local, now),
            Err(source) => {
                self.activity = FleetActivity::Busy;
                let stream = Arc::clone(&self.state.identity.stream);
                self.resets.on_table_read_failure(KinesisError::Store {
                    stream,
                    shard: None,
                    action: "reading the leases",
                    source,
                });
                self.end_pass();
            }
        }
    }

    /// Records freshly read rows, checks them for problems, and continues the pass with shard lookups if any are
    /// needed. Also initializes the stream state, once the first listing has arrived.
    fn apply_rows(&mut self, leases: Leases, local: &LocalState, now: Instant) {
        self.pass_info.follows_listing = self.listings.take_ended();
        self.state.table.observe(leases, local, self.pass_info.rows_requested_at, now);
        if self.checks.run(&mut self.state, local, self.startup.is_over(), &mut self.actions).is_break() {
            return self.end_pass();
        }
        // A listing from before this pass proves nothing about a shard whose row appeared since, so such a shard counts
        // as missing only from `now`.
        let listed_at =
            Some(self.listings.completed_at()).filter(|at| *at >= self.pass_info.triggered_at).unwrap_or(now);
        let was_initialized = self.state.stream.is_initialized();
        if self.state.stream.initialize(&self.state.table, &self.state.settings, listed_at) {
            let error = KinesisError::StreamRecreated { stream: Arc::clone(&self.state.identity.stream) };
            tracing::error!(
                error = %ErrorChain(&error), "ignoring the checkpoints of the old stream; {}", name_collision::ADVICE
            );
            self.actions.push_back(PlannerAction::Report(None, error));
        }
        let unlisted = self.shards_to_look_up(local);
        if !was_initialized && self.state.stream.is_initialized() {
            self.state.table.log_leases_of_others();
            self.state.stream.shards.forget_unlisted_parents(&unlisted);
        }
        if unlisted.is_empty() {
            self.act_on_rows(local, now);
        } else {
            self.pass = PassState::LookingUp;
            self.actions.push_back(PlannerAction::LookUp(unlisted));
        }
    }

    fn on_lookups(&mut self, lookups: Vec<(ShardId, LookupResult)>, local: &LocalState, now: Instant) {
        self.state.stream.apply_lookups(lookups, now);
        self.act_on_rows(local, now);
    }

    /// Runs the stage of a planner pass that follows the table read and the lookups of unlisted shards: stops reading
    /// removed shards, hands over the shards that other instances requested, and opens shards.
    fn act_on_rows(&mut self, local: &LocalState, now: Instant) {
        self.actions.push_back(removed::store_ends_action(self.state.context(local)));
        for shard in mem::take(&mut self.state.stream.removed) {
            match removed::removal_actions(self.state.context(local), &shard) {
                Some(actions) => self.actions.extend(actions),
                None => self.state.stream.removed.push(shard),
            }
        }
        if self.resets.is_seeking() && self.state.stream.is_initialized() {
            self.state.stream.add_unlisted(&self.state.table);
        }
        self.actions.extend(rebalancer::hand_overs(&self.state.table));
        self.open_shards(local, now);
    }

    /// Returns the readiness of every known shard, taking pending resets into account. Returns `None` until the stream
    /// state is initialized.
    fn readiness(&self, local: &LocalState) -> Option<ReadinessMap> {
        self.state.stream.readiness(&self.state.table, local, self.resets.progress_overrides(self.state.context(local)))
    }

    /// Queues the steps that take and open the ready shards, and that write the first rows of a reset (a seek or a
    /// forced start). Also updates the gauges and the shards' readiness.
    fn open_shards(&mut self, local: &LocalState, now: Instant) {
        let (ctx, mut takes, mut ready_shards) = (self.state.context(local), TakePlan::default(), Vec::new());
        if self.state.stream.is_initialized() {
            self.resets.start_pass(ctx);
        }
        let (due, mut finished_parents) = (self.resets.due_writes(ctx, now), BTreeSet::new());
        if let Some(readiness) = self.readiness(local) {
            takes.add_resets(ctx, &readiness, due);
            takes.add_ready(ctx, &readiness, &self.resets);
            let is_ready = |shard: &ShardId| matches!(readiness.get(shard), Some(ShardReadiness::Ready(_)));
            let ready = self.state.stream.shards.takeable().filter(|shard| is_ready(&shard.id));
            ready_shards.extend(ready.map(|shard| (shard.clone(), self.state.table.row(&shard.id).cloned())));
            finished_parents = self.state.stream.finished_parents(&readiness);
        }
        let (steps, unowned) = takes.drain_steps(ctx);
        unowned::check(&mut self.unowned_warning, unowned, &self.state.settings, now);
        let is_early = now < self.startup.started_at + 2 * self.state.settings.lease_ttl;
        let awaited = if is_early { takes.requestable.iter().filter(|shard| ctx.is_awaited(shard)).count() } else { 0 };
        self.actions.extend([
            PlannerAction::UpdateReadyShards(ready_shards),
            PlannerAction::MarkFinishedParents(finished_parents),
            PlannerAction::UpdateGauges { awaited, unowned, has_live_peers: self.state.table.has_live_peers() },
        ]);
        if takes.has_given_up {
            self.listings.schedule_by(now + GIVE_UP_RETRY_DELAY);
        }
        self.listings.record_stale_sightings(takes.stale_sightings > 0, self.pass_info.follows_listing, now);
        if self.state.stream.first_start.is_some() {
            self.actions.push_back(PlannerAction::KeepFirstStart(first_start::time_to_store(&steps)));
        }
        self.pass = PassState::Opening(takes.requestable);
        self.queue_open_steps(steps);
    }

    /// Queues an `Open` action for `steps`. During startup, sets the deadline until which `subscribe` waits for each
    /// reader's first iterator (L5). Logs every checkpoint that a seek or a forced start overwrites.
    fn queue_open_steps(&mut self, mut steps: Vec<OpenStep>) {
        let deadline = (!self.startup.is_over()).then(|| self.startup.deadline());
        for step in &mut steps {
            step.reader.iter_mut().for_each(|reader| reader.startup_deadline = deadline);
            step.log_overwrite(self.state.stream.checkpoint(&self.state.table, &step.shard.id));
        }
        self.actions.push_back(PlannerAction::Open(steps));
    }

    /// Records the outcomes of the steps that took or repositioned shards. A seek or a forced start writes its rows
    /// parents first, so this queues the writes whose parents are now written. If there are no further steps, continues
    /// the planner pass with rebalancing.
    fn on_opened(&mut self, outcomes: Vec<(OpenStep, OpenOutcome)>, local: &LocalState, now: Instant) {
        let has_outcomes = !outcomes.is_empty();
        self.pass_info.has_unconfirmed_take |=
            outcomes.iter().any(|(_, outcome)| matches!(outcome, OpenOutcome::Unconfirmed(_)));
        for (OpenStep { shard, take, .. }, outcome) in outcomes {
            if let Some(take) = &take {
                self.state.table.ownership.on_take_sent(take);
            }
            if let (Some(take), OpenOutcome::Refused { is_taken }) = (&take, &outcome) {
                self.state.table.ownership.on_take_refused(take);
                self.pass_info.needs_retry |= !is_taken || self.resets.contains(&shard.id);
            }
            self.resets.on_open_outcome(&shard.id, outcome);
        }
        let (ctx, mut takes) = (self.state.context(local), TakePlan::default());
        let due = if has_outcomes { self.resets.due_writes(ctx, now) } else { Vec::new() };
        if let Some(readiness) = (!due.is_empty()).then(|| self.readiness(local)).flatten() {
            takes.add_resets(ctx, &readiness, due);
        }
        let (steps, _) = takes.drain_steps(ctx);
        if takes.stale_sightings > 0 {
            self.listings.record_stale_sightings(true, self.pass_info.follows_listing, now);
        }
        if steps.is_empty() { self.rebalance_and_clean_up(local, now) } else { self.queue_open_steps(steps) }
    }

    /// Runs the last stage of a planner pass, after the free leases were taken. Requests leases from other instances,
    /// checks whether a bounded read is complete, and cleans up after removed shards. If this instance holds no lease
    /// and its reads have failed, also starts a read probe when due, to test whether it can read again.
    fn rebalance_and_clean_up(&mut self, local: &LocalState, now: Instant) {
        let PassState::Opening(requestable) = &self.pass else { return };
        let ctx = self.state.context(local);
        let requests = self.rebalancer.leases_to_request(ctx, requestable);
        self.has_requested = !requests.is_empty();
        if !self.pass_info.has_unconfirmed_take {
            self.actions.push_back(PlannerAction::KeepFirstStart(None));
        }
        self.actions.push_back(PlannerAction::RequestLeases(requests));
        if local.is_read_probe_due && local.count(ShardView::counts_toward_max_leases) == 0 {
            self.actions.extend(requestable.first().cloned().map(PlannerAction::ProbeRead));
        }
        if !self.pass_info.has_unconfirmed_take && !self.has_requested && local.count(ShardView::is_held) == 0 {
            self.actions.push_back(PlannerAction::ClearFailure(SubscriptionWork::WriteLeases));
            self.actions.extend(
                local.take_delay.is_none().then_some(PlannerAction::ClearFailure(SubscriptionWork::ReadShards)),
            );
        }
        self.check_range(local, now);
        let ctx = self.state.context(local);
        if self.pass_info.follows_listing {
            self.actions.push_back(PlannerAction::DeleteRows(removed::stale_rows(ctx)));
            for shard in removed::shards_to_forget(ctx) {
                self.state.table.ownership.forget(&shard);
                self.actions.push_back(PlannerAction::Forget(shard));
            }
        }
        let is_idle = !self.has_requested && !self.pass_info.has_unconfirmed_take && self.has_nothing_to_do(local);
        self.activity.record_pass(is_idle, &self.state.settings, now);
        self.end_pass();
    }

    /// Reports how far a bounded read has come, and whether this instance has anything left to read.
    fn check_range(&mut self, local: &LocalState, now: Instant) {
        if self.peer_wait.is_none() {
            return;
        }
        let is_waiting = self.has_requested
            || self.listings.is_in_flight()
            || self.awaits_child_shards(local, now)
            || self.resets.has_unwritten();
        let (Some(readiness), Some(peer_wait)) = (self.readiness(local), &mut self.peer_wait) else {
            return self.actions.push_back(PlannerAction::SetAllRead(false));
        };
        let ctx = self.state.context(local);
        self.actions.extend(peer_wait.report(ctx, &readiness, is_waiting));
    }

    fn end_pass(&mut self) {
        self.pass = PassState::Ending;
        self.actions.extend(self.resets.take_conflict().map(PlannerAction::Fail));
        self.actions.push_back(PlannerAction::EndPass);
    }

    /// Completes a waiting seek or `subscribe` call if its result is known, and schedules the next pass over the lease
    /// rows. That is normally the next routine table read, or the expiry of another instance's lease if that comes
    /// first.
    fn on_pass_ended(&mut self, local: &LocalState, now: Instant) {
        self.actions
            .extend(self.resets.take_seek_result(&self.state.identity.stream, now).map(PlannerAction::CompleteSeek));
        // Search from the time of the table read instead of `now`, because takes are slow and a lease may have expired
        // during the pass.
        let expires = self.state.table.next_expiry(self.state.table.read_at.max(self.pass_info.rows_requested_at));
        let interval = self.read_interval() * self.activity.interval_multiplier(self.state.context(local));
        let mut next =
            expires.into_iter().fold(schedule::next_aligned_tick(local.schedule_origin, interval, now), Instant::min);
        if self.pass_info.needs_retry {
            next = self.pass_limiter.try_acquire(now).map_or_else(|at| at.min(next), |()| now);
        }
        let is_slow = now >= self.pass_info.rows_requested_at + self.state.settings.renew_interval;
        if let Some(decision) = self.startup.decide(local, is_slow, self.resets.is_writing(), now) {
            self.actions.push_back(PlannerAction::ApplyStartDecision(decision));
            match decision {
                StartDecision::Started => self.finish_startup(),
                StartDecision::Retry | StartDecision::Failed => {
                    next = now + URGENT_PASS_INTERVAL.min(self.state.settings.renew_interval);
                }
            }
        }
        self.pass = PassState::Scheduled(next);
    }

    /// Marks the startup as complete. If no listing has arrived yet, adapts the start positions to a late listing, in
    /// which a closed shard may contain records from after the start.
    fn finish_startup(&mut self) {
        self.startup.finish();
        if !self.state.stream.is_listed() {
            self.state.stream.start = self.state.stream.start.clone().for_late_listing();
        }
        self.resets.mark_listed_late();
    }

    fn read_interval(&self) -> Duration {
        let others = self.state.table.rows().filter(|row| !self.state.table.has_my_owner_id(row));
        let others_ttl = others
            .filter_map(|row| row.ttl)
            .min()
            .filter(|_| self.has_requested || self.state.table.awaits_hand_over());
        schedule::read_interval(self.state.settings.renew_interval, others_ttl, self.resets.is_seeking())
    }
}

#[cfg(test)]
mod tests;
