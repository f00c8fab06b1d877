//! The decisions of the coordinator, without calls, locks or a clock: [`Input`]s and the time go in, and [`Action`]s
//! come out.
//!
//! **No leader and no messages.** Instances see each other only in the lease rows, which each instance reads once per
//! renewal interval. One *pass* reads the rows, opens shards, and then asks for shards and deletes stale rows.
//!
//! **Each part decides from the store, not from memory.** Whether a shard is ready, waits for its parents, is done or
//! is passed over follows from the listing and the lease rows as they are.
//!
//! **A listing runs in parallel with everything else,** so one that hangs delays neither leases nor known shards; only
//! the first pass waits for it. Only a listing that shows something new triggers a pass.
//!
//! Read [`io`] first, then this file. What the planner knows is in [`stream`], [`table`] with [`ownership`], and
//! [`resets`]. A [`pass`] looks at all of it through a [`scene`], and asks:
//!
//! - [`takes`]: which shards to open, and where.
//! - [`sharing`]: which shards to hand over, and which to ask for.
//! - [`first_start`]: where a shard without a row opens under `latest` and `ago`.
//! - [`removed`]: which shards and rows no longer belong to the stream.
//! - [`unreadable`], [`namesake`] and [`unowned`]: what to say about shards that nobody reads.
//! - [`schedule`] and [`requested_passes`]: when to list, and how soon a requested pass may follow.
//! - [`rest`]: whether a cheaper read is enough.
//! - [`start_verdict`]: whether `subscribe` returns, waits or fails.

use std::{
    collections::{BTreeSet, VecDeque},
    mem,
    sync::Arc,
};

use tokio::time::{Duration, Instant};

pub(crate) use self::io::{
    Action, FleetGauges, Input, ListingResult, Local, Purpose, ReaderPlan, StartVerdict, Step, StepOutcome,
};
use self::{
    namesake::Namesake,
    pass::{Pass, PassNotes},
    requested_passes::RequestedPasses,
    resets::{RESET_LIMIT, Resets},
    rest::Rest,
    scene::Knowledge,
    schedule::ListingSchedule,
    sharing::Sharing,
    stream::{NewerStream, StreamState, Verdicts},
    table::LeaseTable,
    takes::Takes,
    unowned::Unowned,
    unreadable::UnreadableRows,
};
use crate::{
    config::settings::Settings,
    coordination::lineage::ShardVerdict,
    error::{KinesisError, chain::ErrorChain, service::StoreError, work::SubscriptionWork},
    lease::{Consistency, Leases, is_same_stream},
    position::start::ResolvedStart,
    state::{context::SubscriptionIdentity, service::siblings::LeaseShares, shard::ShardView},
    types::id::ShardId,
};

mod first_start;
mod io;
mod namesake;
mod ownership;
mod pass;
mod removed;
mod requested_passes;
mod resets;
mod rest;
mod scene;
mod schedule;
mod sharing;
mod start_verdict;
mod stream;
mod table;
mod takes;
mod unowned;
mod unreadable;

/// How long `subscribe` waits for Kinesis: for the first listing and the first iterators (L5). What comes later opens
/// at the same moment, too.
const FIRST_PASS_LIMIT: Duration = Duration::from_secs(5);

/// A shard whose reader gave up is tried again after the next listing, at most this much later.
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// The longest pause between two passes while `subscribe` or a seek waits. The store has its own retries below this.
const AWAITED_PAUSE: Duration = Duration::from_secs(1);

/// The bounds of the quicker reads of the table while this instance awaits shards: the shortest renewal interval that
/// can be set, and the default one.
const QUICK: Duration = Duration::from_millis(10);
const USUAL: Duration = Duration::from_secs(3);

/// How far `subscribe` is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    AwaitsListing,
    /// The planner has made passes since this time.
    Starting(Instant),
    Running,
}

/// Where the subscription begins.
#[derive(Debug)]
pub(crate) struct Starts {
    /// When the stream was created, in Unix milliseconds.
    pub(crate) created: Option<i64>,
    pub(crate) initial: ResolvedStart,
    pub(crate) forced: Option<ResolvedStart>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Planner {
    known: Knowledge,
    started_at: Instant,
    stage: Stage,
    pass: Pass,
    notes: PassNotes,
    /// A shard ended, or a listing showed something new, since the last pass began.
    has_new_shards: bool,
    /// The last pass asked for shards.
    has_asked: bool,
    /// How many shards had ended here at the last input.
    ended_here: usize,
    sharing: Sharing,
    rest: Rest,
    newer_stream: NewerStream,
    resets: Resets,
    listings: ListingSchedule,
    requested_passes: RequestedPasses,
    unowned: Unowned,
    namesake: Namesake,
    unreadable: UnreadableRows,
    actions: VecDeque<Action>,
}

impl Planner {
    /// A planner whose first action is a listing.
    pub(crate) fn new(identity: SubscriptionIdentity, settings: Settings, starts: Starts, now: Instant) -> Self {
        let mut planner = Self {
            started_at: now,
            stage: Stage::AwaitsListing,
            pass: Pass::Due(now + FIRST_PASS_LIMIT),
            notes: PassNotes::new(now, now),
            has_new_shards: false,
            has_asked: false,
            ended_here: 0,
            sharing: Sharing::default(),
            rest: Rest::default(),
            newer_stream: NewerStream::default(),
            resets: Resets::new(starts.forced, now + 2 * settings.lease_ttl),
            listings: ListingSchedule::new(settings.list_interval, now),
            requested_passes: RequestedPasses::new(settings.renew_interval / 2, now),
            unowned: Unowned::default(),
            namesake: Namesake::default(),
            unreadable: UnreadableRows::default(),
            actions: VecDeque::new(),
            known: Knowledge {
                stream: StreamState::new(starts.created, starts.initial),
                table: LeaseTable::new(Arc::clone(&identity.owner), &settings, now),
                identity,
                settings,
            },
        };
        planner.list();
        planner
    }

    /// The next thing to do.
    pub(crate) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When the planner needs [`Input::Timeout`].
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let pass = if let Pass::Due(at) | Pass::AwaitsListing(_, at) = self.pass { Some(at) } else { None };
        pass.into_iter().chain(self.listings.due_at()).min()
    }

    /// Whether the planner takes requests for a listing or a pass now.
    pub(crate) fn is_idle(&self) -> bool {
        self.stage == Stage::Running && matches!(self.pass, Pass::Due(_))
    }

    /// Whether the planner takes a seek now.
    pub(crate) fn may_seek(&self) -> bool {
        self.is_idle() && !self.resets.is_seeking()
    }

    /// Whether rows may hold a request of this instance.
    pub(crate) fn has_requests(&self) -> bool {
        self.has_asked || self.known.table.has_requests()
    }

    /// The shares of the stream after the last pass, with what that has asked for.
    pub(crate) fn shares(&self) -> &LeaseShares {
        &self.sharing.shares
    }

    /// Enters an input.
    pub(crate) fn handle(&mut self, input: Input, local: &Local, now: Instant) {
        self.known.stream.shards.add_children(&local.children, now);
        local.sightings.iter().for_each(|(shard, at)| self.known.stream.shards.saw(shard, *at));
        self.known.stream.reopened.extend(local.unfinished.iter().cloned());
        self.has_new_shards |= !local.unfinished.is_empty();
        // A pass under way may see an end before the request for a listing arrives.
        let ended_here = local.count(ShardView::ended_here);
        if ended_here > mem::replace(&mut self.ended_here, ended_here) {
            self.listings.become_eager(now);
        }
        let is_listing = matches!(input, Input::Listed(_));
        let is_wanted = match input {
            Input::Rows(rows) => return self.rows_came(rows, local, now),
            Input::LookedUp(lookups) => {
                let removed = self.known.stream.shards.apply_lookups(lookups, now);
                self.known.stream.removed.extend(removed);
                return self.act_on_rows(local, now);
            }
            Input::Opened(outcomes) => return self.opened(outcomes, local, now),
            Input::PassEnded => return self.pass_ended(local, now),
            Input::Seek(to) => return self.seek(to, local, now),
            Input::Timeout => false,
            Input::PassWanted => true,
            Input::ListWanted { shard_ended } => {
                self.listings.request(now);
                self.has_new_shards |= shard_ended;
                !self.misses_children(local, now)
            }
            Input::Listed(listing) => self.listed(listing, local, now),
        };
        if self.listings.due_at().is_some_and(|at| now >= at) {
            self.list();
        }
        if is_wanted {
            self.rest = Rest::Busy;
        }
        match mem::replace(&mut self.pass, Pass::Reading(Consistency::Strong)) {
            Pass::Due(at) => self.pass_if_due(at, is_wanted, now),
            Pass::AwaitsListing(leases, until) if is_listing || now >= until => self.apply_rows(leases, local, now),
            // Rows that are about to come are younger than the event.
            pass => self.pass = pass,
        }
    }

    fn list(&mut self) {
        self.listings.begin();
        self.newer_stream.asked();
        self.actions.push_back(Action::List);
    }

    /// Returns whether a pass should follow: the listing showed something new, or something waited for it.
    fn listed(&mut self, ListingResult { begun, created, shards }: ListingResult, local: &Local, now: Instant) -> bool {
        let blank = Local::default();
        let is_recreated = !is_same_stream(created, self.known.stream.created);
        let local = if is_recreated { &blank } else { local };
        if is_recreated {
            self.known.stream = StreamState::new(created, ResolvedStart::RECREATED);
            self.resets.start_over(&self.known.identity.stream);
            self.actions.push_back(Action::StartOver);
        }
        if created.is_some() {
            self.known.stream.created = self.known.stream.created.or(created);
            self.newer_stream.checked();
        }
        let before = self.known.stream.shards.changes();
        if let Some(shards) = shards {
            self.listings.completed(now);
            self.known.stream.list(shards, (begun, now), local);
        }
        // The end of a shard must not wait for a slow lease table (H2).
        let closed = self.known.stream.shards.takeable().filter(|shard| shard.closed);
        self.actions.push_back(Action::Listed(closed.map(|shard| shard.id.clone()).collect()));
        self.listings.end(self.known.stream.shards.is_empty() || self.misses_children(local, now), now);
        self.has_new_shards |= self.known.stream.shards.changes() != before;
        let is_awaited =
            self.listings.is_awaited(now) || !self.known.stream.is_open() || self.known.settings.stop_at.is_some();
        let has_given_up = local.count(|view| view.reader_gave_up() && !view.is_held()) > 0;
        is_awaited || self.has_new_shards || has_given_up || !self.to_look_up(local).is_empty()
    }

    fn to_look_up(&self, local: &Local) -> Vec<ShardId> {
        removed::to_look_up(self.known.scene(local), &self.resets)
    }

    fn misses_children(&self, local: &Local, now: Instant) -> bool {
        !self.known.settings.is_scripted && self.listings.is_eager(now) && self.known.stream.misses_children(local)
    }

    fn seek(&mut self, to: ResolvedStart, local: &Local, now: Instant) {
        if let Some(shard) = to.named_shard().filter(|shard| !local.of(shard).can_reposition()) {
            let refused =
                KinesisError::NotHeld { stream: Arc::clone(&self.known.identity.stream), shard: shard.clone() };
            return self.actions.push_back(Action::SeekDone(Err(refused)));
        }
        self.resets.seek(to, now);
        self.known.stream.reopened.clear();
        self.rest = Rest::Busy;
        self.actions.push_back(Action::AllRead(false));
        self.begin_pass(now);
    }

    /// Begins the pass that is due at `at`, or one that is wanted. Shards that can be read now never wait.
    fn pass_if_due(&mut self, mut at: Instant, is_wanted: bool, now: Instant) {
        match self.stage {
            Stage::AwaitsListing if is_wanted || now >= at => {
                if !is_wanted {
                    tracing::warn!("the first listing of the shards takes long, so they open later");
                }
                (self.stage, at) = (Stage::Starting(now), now);
            }
            Stage::Running if is_wanted && self.has_new_shards => at = now,
            Stage::Running if is_wanted => at = self.requested_passes.admit(now).map_or_else(|to| to.min(at), |()| now),
            _ => {}
        }
        if now >= at { self.begin_pass(now) } else { self.pass = Pass::Due(at) }
    }

    fn begin_pass(&mut self, now: Instant) {
        let begun_at = if self.stage == Stage::Running { now } else { self.listings.completed_at() };
        let consistency = self.rest.consistency();
        (self.pass, self.notes) = (Pass::Reading(consistency), PassNotes::new(begun_at, now));
        self.has_new_shards = false;
        self.actions.push_back(Action::ReadRows(consistency));
    }

    /// Ends the pass if these rows, which may be stale, show that there is still nothing to do. Else it begins anew.
    fn glance(&mut self, leases: Leases, local: &Local, now: Instant) {
        if self.rest == Rest::Resting && self.known.table.has_same_owners(&leases) {
            self.known.table.observe(leases, local, self.notes.asked_at, now);
            if self.is_calm(local) {
                self.listings.take_ended();
                return self.end_pass();
            }
        }
        self.rest = Rest::Busy;
        self.begin_pass(now);
    }

    /// Whether a pass over the last rows would do nothing.
    fn is_calm(&mut self, local: &Local) -> bool {
        let (scene, mut takes) = (self.known.scene(local), Takes::default());
        let is_quiet = self.stage == Stage::Running && self.resets.is_idle() && rest::is_undisturbed(scene);
        let Some(verdicts) = is_quiet.then(|| self.verdicts(local)).flatten() else { return false };
        takes.add_ready(scene, &verdicts, &self.resets);
        takes.is_empty() && self.sharing.asks(scene, &takes.would_take).is_empty() && self.to_look_up(local).is_empty()
    }

    fn rows_came(&mut self, rows: Result<Leases, StoreError>, local: &Local, now: Instant) {
        let (shards, patience) = (&self.known.stream.shards, self.known.settings.renew_interval);
        let is_stale = || shards.takeable().any(|shard| !shards.was_seen_lately(&shard.id, now));
        match rows {
            Ok(leases) if matches!(self.pass, Pass::Reading(Consistency::Eventual)) => self.glance(leases, local, now),
            Ok(leases) if now >= self.notes.asked_at + patience && is_stale() => {
                self.pass = Pass::AwaitsListing(leases, now + patience);
                if !self.listings.is_in_flight() {
                    self.list();
                }
            }
            Ok(leases) => self.apply_rows(leases, local, now),
            Err(source) => {
                self.rest = Rest::Busy;
                let stream = Arc::clone(&self.known.identity.stream);
                self.resets.rows_failed(KinesisError::Store {
                    stream,
                    shard: None,
                    action: "reading the leases",
                    source,
                });
                self.end_pass();
            }
        }
    }

    fn apply_rows(&mut self, leases: Leases, local: &Local, now: Instant) {
        self.notes.after_listing = self.listings.take_ended();
        self.known.table.observe(leases, local, self.notes.asked_at, now);
        if self.stage == Stage::Running && self.newer_stream.is_suspected(&self.known.table, self.known.stream.created)
        {
            self.actions.push_back(Action::CheckStream);
            return self.end_pass();
        }
        let (stream, owner) = (Arc::clone(&self.known.identity.stream), Arc::clone(&self.known.identity.owner));
        if let Some(row) = self.known.table.find_twin(local) {
            let twin = KinesisError::DuplicateOwner { stream, shard: row.key.shard.clone(), owner, epoch: row.epoch };
            self.actions.push_back(Action::Fail(twin));
            return self.end_pass();
        }
        let scene = self.known.scene(local);
        let of_namesake = self.namesake.enter(scene);
        self.actions.push_back(Action::HeldBack(unreadable::held_back(scene).or(of_namesake)));
        self.actions.extend(self.unreadable.reports(scene));
        // A listing older than the pass says nothing about a row that appeared since.
        let listed_at = Some(self.listings.completed_at()).filter(|at| *at >= self.notes.begun_at).unwrap_or(now);
        let was_open = self.known.stream.is_open();
        if self.known.stream.open(&self.known.table, &self.known.settings, listed_at) {
            let error = KinesisError::StreamRecreated { stream };
            tracing::error!(error = %ErrorChain(&error), "ignoring the checkpoints of the old stream; {}", namesake::ADVICE);
            self.actions.push_back(Action::Report(None, error));
        }
        let unlisted = self.to_look_up(local);
        if !was_open && self.known.stream.is_open() {
            self.known.table.log_leases_of_others();
            self.known.stream.shards.forget_unlisted_parents(&unlisted);
        }
        if unlisted.is_empty() {
            self.act_on_rows(local, now);
        } else {
            self.pass = Pass::LookingUp;
            self.actions.push_back(Action::LookUp(unlisted));
        }
    }

    /// The part of a pass that follows the lookups: it leaves removed shards, hands shards over, and opens shards.
    fn act_on_rows(&mut self, local: &Local, now: Instant) {
        self.actions.push_back(removed::end(self.known.scene(local)));
        let defers_losses = removed::defers_losses(self.known.scene(local), &self.resets);
        for shard in mem::take(&mut self.known.stream.removed) {
            match removed::leave(self.known.scene(local), &shard, defers_losses) {
                Some(actions) => self.actions.extend(actions),
                None => self.known.stream.removed.push(shard),
            }
        }
        if self.resets.is_seeking() && self.known.stream.is_open() {
            self.known.stream.add_unlisted(&self.known.table);
        }
        self.actions.extend(sharing::hand_overs(&self.known.table));
        self.open_shards(local, now);
    }

    fn verdicts(&self, local: &Local) -> Option<Verdicts> {
        self.known.stream.verdicts(&self.known.table, local, self.resets.progress(self.known.scene(local)))
    }

    /// Opens the shards that are ready, and the first ones of a reset.
    fn open_shards(&mut self, local: &Local, now: Instant) {
        let (scene, mut takes, mut seen) = (self.known.scene(local), Takes::default(), Vec::new());
        if self.known.stream.is_open() {
            self.resets.begin_pass(scene);
        }
        let (due, mut succeeded) = (self.resets.due(scene, now), BTreeSet::new());
        if let Some(verdicts) = self.verdicts(local) {
            takes.add_resets(scene, &verdicts, due);
            takes.add_ready(scene, &verdicts, &self.resets);
            let is_ready = |shard: &ShardId| matches!(verdicts.get(shard), Some(ShardVerdict::Ready(_)));
            let ready = self.known.stream.shards.takeable().filter(|shard| is_ready(&shard.id));
            seen.extend(ready.map(|shard| (shard.clone(), self.known.table.row(&shard.id).cloned())));
            succeeded = self.known.stream.succeeded(&verdicts);
        }
        let (steps, unowned) = takes.steps(scene);
        self.unowned.enter(unowned, &self.known.settings, now);
        let is_awaited = |shard: &&ShardId| {
            let is_held = self.known.table.row(shard).is_some_and(|row| row.owner.is_some());
            is_held && self.known.stream.held_by_others.contains(*shard) && !local.of(shard).was_opened()
        };
        let is_early = now < self.started_at + 2 * self.known.settings.lease_ttl;
        let awaited = if is_early { takes.would_take.iter().filter(is_awaited).count() } else { 0 };
        let gauges = FleetGauges { awaited, unowned, others_in_sight: self.known.table.has_others_in_sight() };
        self.actions.extend([Action::Seen(seen), Action::Succeeded(succeeded), Action::Gauges(gauges)]);
        if takes.has_given_up {
            self.listings.due_by(now + TRY_AGAIN_AFTER);
        }
        self.listings.enter_stale_sightings(takes.stale_sightings > 0, self.notes.after_listing, now);
        if self.known.stream.first_start.is_some() {
            self.actions.push_back(Action::KeepFirstStart(first_start::written_by(&steps)));
        }
        self.pass = Pass::Opening(takes.would_take);
        self.open(steps);
    }

    fn open(&mut self, mut steps: Vec<Step>) {
        let until = (self.stage != Stage::Running).then(|| self.started_at + FIRST_PASS_LIMIT);
        for step in &mut steps {
            step.reader.iter_mut().for_each(|reader| reader.awaited_until = until);
            let old = self.known.stream.checkpoint(&self.known.table, &step.shard.id);
            if let (Purpose::Reset(_), Some(old)) = (step.purpose, old) {
                let (shard, new) = (&step.shard.id, &step.place.checkpoint);
                tracing::info!(%shard, %old, %new, "overwriting the checkpoint for a seek or a forced start");
            }
        }
        self.actions.push_back(Action::Open(steps));
    }

    /// Enters what became of the steps, and opens the shards of a reset whose parents are done now.
    fn opened(&mut self, outcomes: Vec<(Step, StepOutcome)>, local: &Local, now: Instant) {
        let has_outcomes = !outcomes.is_empty();
        self.notes.has_unconfirmed |=
            outcomes.iter().any(|(_, outcome)| matches!(outcome, StepOutcome::Unconfirmed(_)));
        for (Step { shard, take, .. }, outcome) in outcomes {
            if let Some(take) = &take {
                self.known.table.ownership.take_sent(take);
            }
            if let (Some(take), StepOutcome::Refused { is_taken }) = (&take, &outcome) {
                self.known.table.ownership.take_refused(take);
                self.notes.is_repeated |= !is_taken || self.resets.has(&shard.id);
            }
            self.resets.enter(&shard.id, outcome);
        }
        let (scene, mut takes) = (self.known.scene(local), Takes::default());
        let due = if has_outcomes { self.resets.due(scene, now) } else { Vec::new() };
        if let Some(verdicts) = (!due.is_empty()).then(|| self.verdicts(local)).flatten() {
            takes.add_resets(scene, &verdicts, due);
        }
        let (steps, _) = takes.steps(scene);
        if takes.stale_sightings > 0 {
            self.listings.enter_stale_sightings(true, self.notes.after_listing, now);
        }
        if steps.is_empty() { self.tidy(local, now) } else { self.open(steps) }
    }

    /// The part of a pass that follows the takes.
    fn tidy(&mut self, local: &Local, now: Instant) {
        let Pass::Opening(would_take) = &self.pass else { return };
        let scene = self.known.scene(local);
        let asks = self.sharing.asks(scene, would_take);
        self.has_asked = !asks.is_empty();
        if !self.notes.has_unconfirmed {
            self.actions.push_back(Action::KeepFirstStart(None));
        }
        self.actions.push_back(Action::Ask(asks));
        if local.is_trial_due && local.count(ShardView::counts_toward_max_leases) == 0 {
            self.actions.extend(would_take.first().cloned().map(Action::Trial));
        }
        if !self.notes.has_unconfirmed && !self.has_asked && local.count(ShardView::is_held) == 0 {
            self.actions.push_back(Action::Idle(SubscriptionWork::WriteLeases));
            self.actions.extend(local.pause.is_none().then_some(Action::Idle(SubscriptionWork::ReadShards)));
        }
        if self.known.settings.stop_at.is_some() {
            let is_waiting = self.has_asked || self.listings.is_in_flight() || self.misses_children(local, now);
            let is_all_read = || self.verdicts(local).is_some_and(|verdicts| scene.is_all_read(&verdicts));
            self.actions.push_back(Action::AllRead(!is_waiting && !self.resets.is_writing_seek() && is_all_read()));
        }
        if self.notes.after_listing {
            self.actions.push_back(Action::Delete(removed::stale_rows(scene)));
            for shard in removed::forgotten(scene) {
                self.known.table.ownership.forget(&shard);
                self.actions.push_back(Action::Forget(shard));
            }
        }
        let is_calm = !self.has_asked && !self.notes.has_unconfirmed && self.is_calm(local);
        self.rest.enter(is_calm, &self.known.settings, now);
        self.end_pass();
    }

    fn end_pass(&mut self) {
        self.pass = Pass::Ending;
        self.actions.push_back(Action::EndPass);
    }

    /// Answers those who wait, and sets the time of the next pass.
    fn pass_ended(&mut self, local: &Local, now: Instant) {
        self.actions.extend(self.resets.seek_result(&self.known.identity.stream, now).map(Action::SeekDone));
        // A lease may have expired meanwhile, because takes need time.
        let expires = self.known.table.next_expiry(self.known.table.read_at.max(self.notes.asked_at));
        let interval = self.read_interval() * self.rest.intervals(self.known.scene(local));
        let mut next = expires.into_iter().fold(schedule::on_cadence(local.cadence, interval, now), Instant::min);
        if self.notes.is_repeated {
            next = self.requested_passes.admit(now).map_or_else(|at| at.min(next), |()| now);
        }
        if let Stage::Starting(since) = self.stage {
            let is_slow = now >= self.notes.asked_at + self.known.settings.renew_interval;
            let awaits_rows = self.resets.is_writing() && now < self.started_at + RESET_LIMIT;
            let verdict = match start_verdict::judge(local.failures.iter().copied(), is_slow, now - since) {
                StartVerdict::Started if awaits_rows => StartVerdict::Again,
                verdict => verdict,
            };
            self.actions.push_back(Action::Start(verdict));
            match verdict {
                StartVerdict::Started => self.start(),
                StartVerdict::Again | StartVerdict::Failed => {
                    next = now + AWAITED_PAUSE.min(self.known.settings.renew_interval);
                }
            }
        }
        self.pass = Pass::Due(next);
    }

    fn start(&mut self) {
        self.stage = Stage::Running;
        if !self.known.stream.is_listed() {
            self.known.stream.start = self.known.stream.start.clone().for_late_listing();
        }
        self.resets.listed_late();
    }

    /// How soon to read the leases again: after a renewal interval, or earlier while a seek waits or others are about
    /// to release shards to this instance. An owner with a short time to live soon takes a released shard back.
    fn read_interval(&self) -> Duration {
        let others = self.known.table.rows().filter(|row| !self.known.table.is_in_my_name(row));
        let others_ttl =
            others.filter_map(|row| row.ttl).min().filter(|_| self.has_asked || self.known.table.awaits_hand_over());
        let quicker = others_ttl.map(|ttl| (ttl / 3).clamp(QUICK, USUAL));
        let seeking = self.resets.is_seeking().then_some(AWAITED_PAUSE);
        quicker.into_iter().chain(seeking).fold(self.known.settings.renew_interval, Duration::min)
    }
}

#[cfg(test)]
mod tests;
