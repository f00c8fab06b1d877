//! One holding of a lease, from the take to its end. It makes no calls.
//!
//! **What the store is owed next is a pure decision on this state;** the renewer carries it out.
//!
//! **A lease in doubt pauses its shard.** If renewals fail for a whole time to live, the rest of the page is set aside.
//! When the store works again and no other instance took the shard, reading continues where it stopped, under the same
//! epoch.
//!
//! The term owns these parts:
//!
//! - [`checkpointer`]: which checkpoint the row is owed,
//! - [`reading_state`]: how far reading is,
//! - [`remembered_acks`]: which acks were inherited, and which the row is owed,
//! - [`sink_ledger`]: when a sink is told of records without rows, and of the end of the shard,
//! - [`throughput`]: the weight that renewals store,
//! - [`write_rate`]: whether commits cost many writes.

use std::{mem, time::Duration};

use tokio::time::Instant;
use tokio_util::{sync::CancellationToken, task::task_tracker::TaskTrackerToken};

use crate::{
    config::settings::Settings,
    error::service::{StoreError, StoreErrorKind},
    lease::{Held, Lease, QuietMark, marks},
    position::{
        Checkpoint,
        marks::{Marks, RepositionMark},
        sink::{opening::ResumeLeaseUpdate, progress::PositionUpdate},
    },
    state::{
        progress::{
            ack_mark::{self, AckMark, MarkBasis},
            assignment::Assignment,
            tracker::{Ticket, Tracker},
        },
        shard::{
            lease_term::{
                checkpointer::Checkpointer,
                reading_state::{Reading, TermView},
                remembered_acks::{AfterDiscard, RememberedAcks},
                sink_ledger::{Settled, SinkLedger},
                throughput::WeightMeter,
                write_rate::WriteRate,
            },
            store_op::{StoreOp, StoredProgress},
        },
    },
    types::sink_position::{PositionOrder, SinkPosition},
    util::{backoff::exponential_backoff, clock::DualInstant, watched::Watched},
};

mod checkpointer;
pub(super) mod reading_state;
pub(super) mod remembered_acks;
mod sink_ledger;
pub(super) mod throughput;
mod write_rate;

const FIRST_RETRY: Duration = Duration::from_millis(100);
const LONGEST_RETRY: Duration = Duration::from_secs(1);

/// A call that is due this soon is made now, so that the renewer wakes less often.
pub(crate) const GRAIN: Duration = Duration::from_millis(20);

/// When to retry after failed calls.
#[derive(Clone, Copy, Debug)]
struct Retry {
    at: Instant,
    /// Failures in a row.
    failures: u32,
    /// The last failed call was to store a checkpoint.
    saves: bool,
}

/// A lease that this instance holds: its deadline, what its row is owed, and the store call that is under way.
#[derive(Debug)]
pub(crate) struct LeaseTerm {
    pub(crate) held: Held,
    /// Cancelled to end the reader and its pages.
    pub(crate) stop: CancellationToken,
    progress: Watched<StoredProgress>,
    reading: Reading,
    /// Once set, nothing more is delivered, and the lease is released at this time at the latest.
    leave_at: Option<Instant>,
    /// Counts the shard as draining until the term ends.
    pub(super) drain: Option<TaskTrackerToken>,
    /// Records that are read and not delivered.
    unread: usize,
    checkpointer: Checkpointer,
    pub(super) sink: SinkLedger,
    /// None without `remember_acks`.
    pub(super) acks: Option<Box<RememberedAcks>>,
    /// When the stream was created.
    created: Option<i64>,
    /// The time of the consumer's first start, while the row of another shard still lacks it (R5).
    pub(super) first_start: Option<i64>,
    /// The row may hold acks, or marks for a sink. Each write replaces those, so none outlives its cause.
    had_marks: bool,
    saved_at: Instant,
    commits: WriteRate,
    /// None unless the row keeps a weight.
    pub(super) throughput: Option<WeightMeter>,
    /// From then on another instance may hold the shard: the sending time of the last successful write plus the time to
    /// live (E3).
    deadline: Instant,
    renew_at: Instant,
    retry: Option<Retry>,
    /// A call is under way.
    is_busy: bool,
    /// The host was suspended since the call under way was sent.
    suspended_in_call: bool,
    /// When the term last checked whether the host was suspended.
    clocks: DualInstant,
}

impl LeaseTerm {
    /// A lease that a call sent at `sent_at` has just taken, with this row.
    pub(crate) fn new(held: Held, sent_at: Instant, row: &Lease, settings: &Settings) -> Self {
        let marks = marks(row);
        Self {
            held,
            stop: CancellationToken::new(),
            progress: Watched::new(StoredProgress::default()),
            reading: Reading::Running,
            leave_at: None,
            drain: None,
            unread: 0,
            checkpointer: Checkpointer::new(row.checkpoint.clone()),
            sink: SinkLedger::of_row(&marks),
            acks: settings.remembers_acks().then(Box::default),
            created: row.stream_created,
            first_start: None,
            had_marks: ack_mark::is_in(row)
                || Marks { quiet_until: None, stopped_at: None, ..marks } != Marks::default(),
            saved_at: sent_at,
            commits: WriteRate::default(),
            throughput: None,
            deadline: sent_at + settings.lease_ttl,
            renew_at: sent_at + settings.renew_interval,
            retry: None,
            is_busy: false,
            suspended_in_call: false,
            clocks: DualInstant::now(),
        }
    }

    /// Takes over the acks of the last owner, and owes them to the row under the new epoch. False if they are invalid.
    pub(super) fn inherit(&mut self, mark: &QuietMark, row: &Lease, settings: &Settings) -> bool {
        let (Some(acks), Some(checkpoint)) = (&mut self.acks, &row.checkpoint) else { return true };
        let basis = MarkBasis { shard: &self.held.key.shard, checkpoint, aggregates: settings.aggregates };
        let Some(inherited) = AckMark::decode(mark.as_str(), basis) else { return false };
        acks.inherited = inherited;
        self.had_marks = true;
        self.checkpointer.begin_at(checkpoint.clone(), 0);
        self.checkpointer.owe_marks();
        true
    }

    /// Lists no more acks, and owes the row their removal.
    pub(super) fn withdraw_acks(&mut self) {
        if let Some(acks) = &mut self.acks {
            acks.is_void = true;
            self.checkpointer.owe_marks();
        }
    }

    /// Forgets the inherited acks, and owes the row their removal.
    pub(super) fn discard_acks(&mut self, then: AfterDiscard) {
        let Some(acks) = &mut self.acks else { return };
        **acks = RememberedAcks::default();
        let rewinds = then == AfterDiscard::Rewind;
        acks.is_void = rewinds;
        self.checkpointer.owe_marks();
        if rewinds {
            self.leave(self.deadline);
        }
    }

    /// Counts the time for which the host was suspended since the last check: other instances have seen it pass (E3).
    /// Returns whether there was any.
    #[inline]
    pub(crate) fn notice_suspension(&mut self, clocks: DualInstant) -> bool {
        let gap = clocks.suspended_since(mem::replace(&mut self.clocks, clocks));
        if gap.is_zero() {
            return false;
        }
        self.count_suspension(gap);
        true
    }

    #[cold]
    fn count_suspension(&mut self, gap: Duration) {
        let moved = |at: Instant| at.checked_sub(gap).unwrap_or(self.clocks.monotonic());
        self.deadline = moved(self.deadline);
        self.renew_at = moved(self.renew_at);
        self.suspended_in_call = self.is_busy;
        tracing::warn!(?gap, "the host was suspended, or its wall clock was set forward");
    }

    /// Moves the first renewal forward by this part of the interval, so that leases taken together are renewed one
    /// after the other.
    pub(crate) fn renew_earlier(&mut self, part: f64, settings: &Settings) {
        self.renew_at -= settings.renew_interval.mul_f64(part);
    }

    /// When a renewal or another bounded call that is due can wait no longer. None if that time has come.
    pub(crate) fn bounded_call_waits_until(&self, now: Instant, settings: &Settings) -> Option<Instant> {
        Some(self.renew_at + settings.renew_interval / 2).filter(|until| now < *until)
    }

    /// Whether the lease has not expired, also if the shard is about to leave.
    pub(crate) fn is_in_time(&self, now: Instant) -> bool {
        now < self.deadline
    }

    pub(crate) fn progress(&self) -> Watched<StoredProgress> {
        self.progress.clone()
    }

    pub(crate) fn fetched(&mut self, records: usize) {
        self.unread += records;
        self.checkpointer.set_quiet(None);
    }

    pub(crate) fn delivered(&mut self) {
        self.unread = self.unread.saturating_sub(1);
    }

    /// Notes the end of the shard. Has no effect once the term is leaving, which has discarded the undelivered records.
    pub(crate) fn at_end(&mut self) {
        if self.leave_at.is_none() {
            self.reading = Reading::AtEnd;
        }
    }

    /// Notes that reading stops at the tip, with nothing unread before this time.
    pub(crate) fn at_tip(&mut self, time: Option<i64>) {
        if self.leave_at.is_none() {
            self.checkpointer.set_stop(time);
            self.reading = Reading::AtTip;
        }
    }

    /// See [`Checkpointer::found_first`].
    pub(crate) fn found_first(&mut self, first: Checkpoint) {
        self.checkpointer.found_first(first);
        self.progress.modify(|progress| progress.has_begun = self.checkpointer.has_begun());
    }

    /// Asks for this place to be stored instead of a position that is lost, and of each record read before.
    pub(crate) fn restart_at(&mut self, place: Checkpoint, tracker: &Tracker, settings: &Settings) {
        if settings.resumes_from_sink() {
            self.had_marks = true;
            // The positions that the sink has stored in this generation are lost, too.
            self.checkpointer.owe_move(RepositionMark {
                effective_from: self.order(self.next_ticket(tracker)),
                target: place.clone(),
            });
        }
        if self.read(tracker) == 0 {
            self.discard_acks(AfterDiscard::Continue);
        }
        self.checkpointer.begin_at(place, self.read(tracker));
        self.progress.modify(|progress| progress.has_begun = self.checkpointer.has_begun());
    }

    /// The ticket of the next record that is read.
    pub(crate) fn next_ticket(&self, tracker: &Tracker) -> Ticket {
        Ticket::of(tracker.generation(), self.read(tracker))
    }

    /// The move with which this generation begins at this place.
    pub(crate) fn move_to(&self, target: Checkpoint, generation: u64) -> RepositionMark {
        RepositionMark { effective_from: self.order(Ticket::first_of(generation)), target }
    }

    /// Owes the row what the answer of the sink has decided.
    pub(crate) fn resume(
        &mut self,
        ResumeLeaseUpdate { checkpoint, is_row_foreign, stamp, reposition, started_at, empty_sink_checkpoint }: ResumeLeaseUpdate,
    ) {
        self.checkpointer.resume(checkpoint, reposition);
        self.sink.resumed(stamp, is_row_foreign);
        self.sink.began = started_at;
        self.sink.empty_front = empty_sink_checkpoint;
    }

    /// Owes the row a checkpoint that is no longer tentative: the same one, or the oldest record if the sink has known
    /// the shard.
    pub(crate) fn confirm_beginning(&mut self, is_forgotten: bool) {
        if is_forgotten {
            self.checkpointer.resume(Some(Checkpoint::Since(0)), None);
            self.sink.began = Some(0);
        }
        self.sink.is_tentative = false;
        self.checkpointer.owe_marks();
        self.progress.modify(|progress| progress.has_begun = false);
    }

    /// Notes that the sink has this position.
    pub(crate) fn sink_has(&mut self, position: PositionOrder, now: Instant) {
        self.checkpointer.sink_has(position);
        self.sink.committed(position, now);
    }

    /// The note that the sink is owed now, if there is one. No other is due until its result is known.
    pub(crate) fn send_note(&mut self, tracker: &Tracker, now: Instant, settings: &Settings) -> Option<PositionUpdate> {
        let settled = self.settled(tracker, now, settings);
        if !self.sink.is_due(settled, now) || self.leave_at.is_some_and(|at| now >= self.sink.last_note_at(at)) {
            return None;
        }
        self.sink.sent();
        let settled_position =
            settled.front.zip(tracker.watermark()).map(|(PositionOrder { epoch, delivery }, mark)| {
                SinkPosition::for_delivery(self.held.key.shard.clone(), epoch, delivery, mark.number.clone())
            });
        let (epoch, confirmed_order, stream_created) = (self.held.epoch, self.sink.holds(), self.created);
        Some(PositionUpdate {
            epoch,
            confirmed_order,
            settled_position,
            started_at: None,
            is_end: settled.is_drained,
            stream_created,
        })
    }

    fn settled(&self, tracker: &Tracker, now: Instant, settings: &Settings) -> Settled {
        let last = tracker.watermark().filter(|_| settings.sink_takes_position_updates());
        Settled {
            front: last.map(|mark| self.order(Ticket::of(tracker.generation(), mark.upto - 1))),
            is_drained: self.is_drained(tracker),
            is_last_chance: self.is_due_to_leave(tracker, now),
        }
    }

    /// See [`Checkpointer::outrank`].
    pub(crate) fn outrank(&mut self, epoch: u64) {
        self.checkpointer.outrank(epoch);
    }

    pub(super) fn letter_written(&mut self, ticket: Ticket) {
        self.sink.letter_written(self.order(ticket));
    }

    /// Notes that a record of the current generation was acknowledged, and not skipped.
    #[inline]
    pub(super) fn written(&mut self, ticket: Ticket) {
        self.sink.written(self.order(ticket));
    }

    fn order(&self, ticket: Ticket) -> PositionOrder {
        PositionOrder { epoch: self.held.epoch, delivery: ticket.ordinal() }
    }

    /// Asks for a checkpoint at once that covers every record below this offset.
    pub(crate) fn want(&mut self, upto: u64) {
        self.checkpointer.want(upto);
    }

    /// Notes until when no record follows those that were read (R14).
    pub(crate) fn quiet_until(&mut self, until: i64) {
        self.checkpointer.set_quiet(Some(until));
    }

    /// Stops delivering and discards the undelivered records. The lease is released at `until`, or earlier once the
    /// user holds no delivery.
    pub(crate) fn leave(&mut self, until: Instant) {
        self.stop.cancel();
        if mem::take(&mut self.unread) > 0 {
            // Neither the end nor a quiet stretch follows the records that were delivered.
            self.checkpointer.set_quiet(None);
            self.checkpointer.set_stop(None);
            if self.reading == Reading::AtEnd {
                self.reading = Reading::Running;
            }
        }
        self.leave_at = Some(self.leave_at.map_or(until, |at| at.min(until)));
    }

    /// Begins a generation at this checkpoint, which the row is owed from now on, with the move. A write under way for
    /// the previous generation may still take effect; its waiters learn that their commit is superseded.
    ///
    /// Returns whether the shard is read from there. If not, the lease is released once the row holds the checkpoint.
    pub(crate) fn open_at(
        &mut self,
        checkpoint: Checkpoint,
        moved: Option<RepositionMark>,
        reads: bool,
        now: Instant,
    ) -> bool {
        let reads = reads && self.view().can_move();
        let is_reopened = checkpoint.is_end();
        self.checkpointer.open_at(checkpoint);
        self.had_marks |= moved.is_some();
        match moved {
            // Storing the end again would end the lease before the sink is asked.
            Some(moved) if is_reopened => self.checkpointer.resume(None, Some(moved)),
            Some(moved) => self.checkpointer.owe_move(moved),
            None => {}
        }
        // The checkpoint may be the same, but inherited acks need the new epoch, and a seek must remove all acks.
        if self.acks.is_some() && self.had_marks {
            self.checkpointer.owe_marks();
        }
        mem::take(&mut self.stop).cancel();
        let progress = StoredProgress { has_begun: self.checkpointer.has_begun(), ..StoredProgress::default() };
        mem::replace(&mut self.progress, Watched::new(progress)).close();
        (self.reading, self.unread) = (if reads { Reading::Running } else { Reading::Unread }, 0);
        if !reads {
            self.leave(now);
        }
        reads
    }

    /// The next store call for this lease, if one is due.
    pub(crate) fn store_op(&self, tracker: &Tracker, now: Instant, settings: &Settings) -> Option<StoreOp> {
        if self.is_busy || self.retry.as_ref().is_some_and(|retry| now < retry.at) {
            return None;
        }
        let awaits_note = self.leave_at.is_some_and(|at| now < self.sink.last_note_at(at))
            && (self.sink.is_under_way() || self.sink.is_due(self.settled(tracker, now, settings), now));
        let leaves = self.is_due_to_leave(tracker, now) && !awaits_note;
        // A checkpoint that cannot be written must not cost the lease. Conversely, a stored checkpoint renews the
        // lease.
        if !leaves && self.is_retrying_save() && now >= self.renew_at {
            return Some(StoreOp::Renew);
        }
        if self.reading == Reading::EndStored {
            return Some(StoreOp::Release);
        }
        if self.is_drained(tracker) && (self.sink.has_end() || !settings.resumes_from_sink()) {
            return Some(StoreOp::Save(Checkpoint::ShardEnd, tracker.delivered()));
        }
        let (soon, mark) = (now + GRAIN, tracker.watermark());
        if leaves
            || !self.checkpointer.has_begun()
            || self.save_at(tracker, settings, GRAIN).is_some_and(|at| now >= at)
        {
            let owed =
                if self.owes_acks(tracker, leaves) { self.checkpointer.at(mark) } else { self.checkpointer.owed(mark) };
            if let Some((checkpoint, upto)) = owed {
                return Some(StoreOp::Save(checkpoint, upto));
            }
        }
        let owes_quiet = self.checkpointer.quiet(self.read(tracker)).is_some() && self.checkpointer.owes_quiet();
        if leaves && !owes_quiet && !self.checkpointer.owes_stop(self.read(tracker)) {
            return Some(StoreOp::Release);
        }
        (leaves || soon >= self.renew_at).then_some(StoreOp::Renew)
    }

    /// Whether the renewer has to act at once and not only in its next round.
    pub(crate) fn is_urgent(&self, tracker: &Tracker) -> bool {
        self.is_drained(tracker)
            || self.leave_at.is_some() && tracker.held() == 0
            || self.checkpointer.is_urgent(tracker.watermark())
    }

    /// When a store call is due next, more precisely than the renewer's rounds: when a failed call may be retried, or
    /// else when the next call is due.
    ///
    /// Call it if none is due now. A time that has passed then has no reason any more, as after a seek, and does not
    /// count: the renewer would ask again and again without a pause.
    pub(crate) fn next_op_at(&self, tracker: &Tracker, now: Instant, settings: &Settings) -> Option<Instant> {
        if self.is_busy {
            return None;
        }
        let save_at = self.save_at(tracker, settings, Duration::ZERO);
        let due = || [self.leave_at, save_at, Some(self.renew_at)];
        let is_ahead = |at: &Instant| now < *at;
        let retry = self.retry.as_ref().map(|retry| retry.at).filter(is_ahead);
        retry.or_else(|| due().into_iter().flatten().filter(is_ahead).min())
    }

    /// Notes that the call is sent: no other call is due until its result is known. Returns the mark that it carries.
    pub(crate) fn send(
        &mut self,
        store_op: &StoreOp,
        tracker: &Tracker,
        now: Instant,
        settings: &Settings,
    ) -> Option<QuietMark> {
        self.is_busy = true;
        self.suspended_in_call = false;
        if let StoreOp::Save(..) = store_op {
            self.checkpointer.sent();
        }
        // A quiet stretch counts from the checkpoint in the row. A save has just made that unknown, so it carries none.
        let quiet_until = self.checkpointer.quiet(self.read(tracker)).map(|(_, until)| until);
        let covered = match store_op {
            StoreOp::Save(_, upto) => Some(*upto),
            _ => self.checkpointer.row().map(|(_, upto)| upto),
        };
        // The stop says that nothing was left unread, which holds only if the checkpoint covers all that was read.
        let stopped_at = if covered == Some(self.read(tracker)) { self.checkpointer.send_stop() } else { None };
        // Marks name the checkpoint for which they count: the one that the row has after this call.
        let row = if let StoreOp::Save(to, upto) = store_op { Some((to, *upto)) } else { self.checkpointer.row() };
        let next = |upto| self.order(Ticket::of(tracker.generation(), upto));
        let settled_stamp = row.and_then(|(checkpoint, upto)| self.sink.front(checkpoint, next(upto), upto == 0));
        let (reposition, SinkLedger { began, is_tentative, .. }) = (self.checkpointer.moved().cloned(), &self.sink);
        // Acks change only with their checkpoint, so a plain renewal leaves them in the row.
        let keeps_acks = self.acks.is_some() && *store_op == StoreOp::Renew;
        let marks = if settings.resumes_from_sink() {
            // An empty front serves only a sink that has no position yet.
            let empty_sink_checkpoint =
                self.sink.empty_front.clone().filter(|_| self.sink.holds() == PositionOrder::NONE);
            Marks {
                quiet_until,
                stopped_at,
                settled_stamp,
                empty_sink_checkpoint,
                reposition,
                started_at: *began,
                is_tentative: *is_tentative,
            }
        } else {
            let began = if keeps_acks { None } else { self.first_start };
            self.had_marks |= began.is_some();
            Marks { quiet_until, stopped_at, started_at: began, ..Marks::default() }
        };
        // A store can only replace a mark. So every later write sends one, even an empty one, or the checkpoint would
        // stay tentative after the sink has answered.
        self.had_marks |= marks.is_tentative;
        let mark = (self.had_marks && !keeps_acks || marks != Marks::default())
            .then(|| QuietMark::new(self.held.epoch, row.map(|(checkpoint, _)| checkpoint), &marks));
        if quiet_until.is_some() {
            self.checkpointer.quiet_sent();
        }
        // The row has one text, so acks replace the other marks. Those of a sink are safe: no acks are remembered under
        // a sink that stores positions.
        self.send_acks(store_op, tracker, now, settings).or(mark)
    }

    /// The mark that lists the settled records after the checkpoint of this call, if there are any.
    fn send_acks(
        &mut self,
        store_op: &StoreOp,
        tracker: &Tracker,
        now: Instant,
        settings: &Settings,
    ) -> Option<QuietMark> {
        let StoreOp::Save(checkpoint, upto) = store_op else { return None };
        let is_last = self.is_due_to_leave(tracker, now);
        let basis = MarkBasis { shard: &self.held.key.shard, checkpoint, aggregates: settings.aggregates };
        let mark = self.acks.as_mut()?.send(basis, self.held.epoch, tracker, is_last)?;
        self.had_marks = true;
        self.checkpointer.resumes_at(*upto).then_some(mark)
    }

    fn owes_acks(&self, tracker: &Tracker, is_last: bool) -> bool {
        self.acks.as_ref().is_some_and(|acks| acks.is_owed(tracker, is_last))
    }

    /// Notes that the call, sent at `sent_at`, was applied. It may belong to a generation that is over by now.
    pub(crate) fn applied(&mut self, store_op: &StoreOp, is_current: bool, sent_at: Instant, settings: &Settings) {
        self.is_busy = false;
        self.retry = None;
        if !self.suspended_in_call {
            self.deadline = sent_at + settings.lease_ttl;
        }
        // A renewal that was made a little early does not move the next one.
        let due_at = if *store_op == StoreOp::Renew { self.renew_at.max(sent_at) } else { sent_at };
        self.renew_at = if self.suspended_in_call { sent_at } else { due_at + settings.renew_interval };
        let StoreOp::Save(checkpoint, upto) = store_op else { return };
        self.saved_at = sent_at;
        self.checkpointer.saved(checkpoint, is_current.then_some(*upto));
        if let Some(acks) = &mut self.acks {
            acks.saved();
        }
        if is_current && *checkpoint == Checkpoint::ShardEnd {
            self.reading = Reading::EndStored;
        }
        self.progress.modify(|progress| {
            progress.has_begun = self.checkpointer.has_begun();
            progress.upto = self.checkpointer.stored();
            progress.error = None;
        });
    }

    /// Notes that the call failed or that its result is unknown: it is retried after a pause that doubles. On a row
    /// that is malformed the pause doubles up to a time to live, since only a person can correct the row.
    pub(crate) fn failed(&mut self, store_op: &StoreOp, error: &StoreError, now: Instant, lease_ttl: Duration) {
        self.is_busy = false;
        let failures = self.retry.as_ref().map_or(0, |retry| retry.failures).saturating_add(1);
        let saves = matches!(store_op, StoreOp::Save(..));
        let longest = if error.kind() == StoreErrorKind::UnreadableRow { lease_ttl } else { LONGEST_RETRY };
        self.retry = Some(Retry { at: now + exponential_backoff(FIRST_RETRY, longest, failures), failures, saves });
        if saves {
            self.progress.modify(|progress| {
                progress.failures += 1;
                progress.error = Some(error.clone());
            });
        }
    }

    /// Whether the last call was a checkpoint write that failed.
    pub(super) fn is_retrying_save(&self) -> bool {
        self.retry.is_some_and(|retry| retry.saves)
    }

    /// Whether nothing more is read, and the stream has delivered all that was.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.reading != Reading::Running && self.unread == 0
    }

    /// The assignment of the term's current generation.
    #[inline]
    pub(super) fn assignment(&self) -> Assignment {
        if self.is_leaving() {
            Assignment::Draining
        } else if self.is_exhausted() {
            Assignment::Exhausted
        } else {
            Assignment::Active
        }
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.leave_at.is_some()
    }

    pub(super) fn view(&self) -> TermView {
        TermView {
            epoch: self.held.epoch,
            deadline: self.deadline,
            reading: self.reading,
            is_leaving: self.is_leaving(),
        }
    }

    /// When the records that are settled and not covered are stored (A4). The `checkpoint_interval` may end `early`.
    fn save_at(&self, tracker: &Tracker, settings: &Settings, early: Duration) -> Option<Instant> {
        let mark = tracker.watermark();
        let wait = if self.checkpointer.is_urgent(mark) { Duration::ZERO } else { settings.checkpoint_interval };
        let wait = wait.saturating_sub(early).max(settings.min_commit_interval);
        (self.checkpointer.has_unsaved(mark) || self.owes_acks(tracker, false)).then(|| self.saved_at + wait)
    }

    /// Counts a write for which a commit waits. Returns the writes a second if they keep being many.
    pub(crate) fn count_commit(&mut self, store_op: &StoreOp, tracker: &Tracker, now: Instant) -> Option<u64> {
        let is_commit = matches!(store_op, StoreOp::Save(..)) && self.checkpointer.is_urgent(tracker.watermark());
        is_commit.then(|| self.commits.count(now)).flatten()
    }

    /// How many records were read in this generation.
    fn read(&self, tracker: &Tracker) -> u64 {
        tracker.delivered() + u64::try_from(self.unread).unwrap_or(u64::MAX)
    }

    fn is_drained(&self, tracker: &Tracker) -> bool {
        self.reading == Reading::AtEnd && self.unread == 0 && tracker.open() == 0
    }

    fn is_due_to_leave(&self, tracker: &Tracker, now: Instant) -> bool {
        self.leave_at.is_some_and(|at| tracker.held() == 0 || now >= at)
    }
}

impl Drop for LeaseTerm {
    fn drop(&mut self) {
        self.stop.cancel();
        self.progress.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        lease::{LeaseKey, Seen},
        types::extended_sequence_number::ExtendedSequenceNumber,
    };

    // A6
    #[test]
    fn a_late_write_of_an_earlier_generation_does_not_replace_the_place_of_a_seek() {
        let (settings, tracker, now) = (Settings::default(), Tracker::new(), Instant::now());
        let held = Held::new(LeaseKey::new("c", "s", "a"), "me", 1);
        let row = Lease::new(held.key.clone(), Seen::new(1, 1)).with_checkpoint(Some(Checkpoint::Since(0)));
        let mut term = LeaseTerm::new(held, now, &row, &settings);
        let old = StoreOp::Save(Checkpoint::After(ExtendedSequenceNumber::new("a9", 0)), 10);
        term.send(&old, &tracker, now, &settings);
        assert!(term.open_at(Checkpoint::Since(0), None, true, now));
        term.leave(now);
        term.applied(&old, false, now, &settings);
        assert_eq!(term.store_op(&tracker, now, &settings), Some(StoreOp::Save(Checkpoint::Since(0), 0)));
    }
}
