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
//! - [`sink_position_tracker`]: when a sink is told of records without rows, and of the end of the shard,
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
            ack_mark::{self, AckMark, AckMarkContext},
            assignment::Assignment,
            tracker::{RecordId, Tracker},
        },
        shard::{
            lease_term::{
                checkpointer::Checkpointer,
                reading_state::{LeaseTermView, ReadingPhase},
                remembered_acks::{AfterDiscard, RememberedAcks},
                sink_position_tracker::{SettledPositionSnapshot, SinkPositionTracker},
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
mod sink_position_tracker;
pub(super) mod throughput;
mod write_rate;

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A call that is due this soon is made now, so that the renewer wakes less often.
pub(crate) const TIMER_SLACK: Duration = Duration::from_millis(20);

/// When to retry after failed calls.
#[derive(Clone, Copy, Debug)]
struct StoreRetry {
    at: Instant,
    /// Failures in a row.
    failures: u32,
    /// The last failed call was to store a checkpoint.
    is_save: bool,
}

/// A lease that this instance holds: its deadline, what its row is owed, and the store call that is under way.
#[derive(Debug)]
pub(crate) struct LeaseTerm {
    pub(crate) held: Held,
    /// Cancelled to end the reader and its pages.
    pub(crate) stop: CancellationToken,
    progress: Watched<StoredProgress>,
    reading: ReadingPhase,
    /// Once set, nothing more is delivered, and the lease is released at this time at the latest.
    leave_at: Option<Instant>,
    /// Counts the shard as draining until the term ends.
    pub(super) drain: Option<TaskTrackerToken>,
    /// Records that are read and not delivered.
    undelivered: usize,
    checkpointer: Checkpointer,
    pub(super) sink: SinkPositionTracker,
    /// None without `remember_acks`.
    pub(super) acks: Option<Box<RememberedAcks>>,
    /// When the stream was created.
    stream_created: Option<i64>,
    /// The time of the consumer's first start, while the row of another shard still lacks it (R5).
    pub(super) first_start: Option<i64>,
    /// The row may hold acks, or marks for a sink. Each write replaces those, so none outlives its cause.
    had_marks: bool,
    saved_at: Instant,
    commit_rate: WriteRate,
    /// None unless the row keeps a weight.
    pub(super) throughput: Option<WeightMeter>,
    /// From then on another instance may hold the shard: the sending time of the last successful write plus the time to
    /// live (E3).
    deadline: Instant,
    renew_at: Instant,
    retry: Option<StoreRetry>,
    /// A call is under way.
    is_call_in_flight: bool,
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
            reading: ReadingPhase::Running,
            leave_at: None,
            drain: None,
            undelivered: 0,
            checkpointer: Checkpointer::new(row.checkpoint.clone()),
            sink: SinkPositionTracker::from_marks(&marks),
            acks: settings.remembers_acks().then(Box::default),
            stream_created: row.stream_created,
            first_start: None,
            had_marks: ack_mark::has_ack_mark(row)
                || Marks { quiet_until: None, stopped_at: None, ..marks } != Marks::default(),
            saved_at: sent_at,
            commit_rate: WriteRate::default(),
            throughput: None,
            deadline: sent_at + settings.lease_ttl,
            renew_at: sent_at + settings.renew_interval,
            retry: None,
            is_call_in_flight: false,
            suspended_in_call: false,
            clocks: DualInstant::now(),
        }
    }

    /// Takes over the acks of the last owner, and owes them to the row under the new epoch. False if they are invalid.
    pub(super) fn inherit_acks(&mut self, mark: &QuietMark, row: &Lease, settings: &Settings) -> bool {
        let (Some(acks), Some(checkpoint)) = (&mut self.acks, &row.checkpoint) else { return true };
        let mark_context = AckMarkContext { shard: &self.held.key.shard, checkpoint, aggregates: settings.aggregates };
        let Some(inherited) = AckMark::decode(mark.as_str(), mark_context) else { return false };
        acks.inherited = inherited;
        self.had_marks = true;
        self.checkpointer.set_start(checkpoint.clone(), 0);
        self.checkpointer.mark_dirty();
        true
    }

    /// Lists no more acks, and owes the row their removal.
    pub(super) fn withdraw_acks(&mut self) {
        if let Some(acks) = &mut self.acks {
            acks.is_withdrawn = true;
            self.checkpointer.mark_dirty();
        }
    }

    /// Forgets the inherited acks, and owes the row their removal.
    pub(super) fn discard_acks(&mut self, action: AfterDiscard) {
        let Some(acks) = &mut self.acks else { return };
        **acks = RememberedAcks::default();
        let rewinds = action == AfterDiscard::Rewind;
        acks.is_withdrawn = rewinds;
        self.checkpointer.mark_dirty();
        if rewinds {
            self.leave(self.deadline);
        }
    }

    /// Counts the time for which the host was suspended since the last check: other instances have seen it pass (E3).
    /// Returns whether there was any.
    #[inline]
    pub(crate) fn check_host_suspension(&mut self, clocks: DualInstant) -> bool {
        let suspended_for = clocks.suspended_since(mem::replace(&mut self.clocks, clocks));
        if suspended_for.is_zero() {
            return false;
        }
        self.apply_suspension(suspended_for);
        true
    }

    #[cold]
    fn apply_suspension(&mut self, suspended_for: Duration) {
        let shift_back = |at: Instant| at.checked_sub(suspended_for).unwrap_or(self.clocks.monotonic());
        self.deadline = shift_back(self.deadline);
        self.renew_at = shift_back(self.renew_at);
        self.suspended_in_call = self.is_call_in_flight;
        tracing::warn!(gap = ?suspended_for, "the host was suspended, or its wall clock was set forward");
    }

    /// Moves the first renewal forward by this part of the interval, so that leases taken together are renewed one
    /// after the other.
    pub(crate) fn renew_earlier(&mut self, fraction: f64, settings: &Settings) {
        self.renew_at -= settings.renew_interval.mul_f64(fraction);
    }

    /// When a renewal or another bounded call that is due can wait no longer. None if that time has come.
    pub(crate) fn bounded_call_deadline(&self, now: Instant, settings: &Settings) -> Option<Instant> {
        Some(self.renew_at + settings.renew_interval / 2).filter(|until| now < *until)
    }

    /// Whether the lease has not expired, also if the shard is about to leave.
    pub(crate) fn is_valid_at(&self, now: Instant) -> bool {
        now < self.deadline
    }

    pub(crate) fn progress(&self) -> Watched<StoredProgress> {
        self.progress.clone()
    }

    pub(crate) fn on_fetched(&mut self, records: usize) {
        self.undelivered += records;
        self.checkpointer.set_quiet(None);
    }

    pub(crate) fn on_delivered(&mut self) {
        self.undelivered = self.undelivered.saturating_sub(1);
    }

    /// Notes the end of the shard. Has no effect once the term is leaving, which has discarded the undelivered records.
    pub(crate) fn mark_at_end(&mut self) {
        if self.leave_at.is_none() {
            self.reading = ReadingPhase::AtEnd;
        }
    }

    /// Notes that reading stops at the tip, with nothing unread before this time.
    pub(crate) fn mark_at_tip(&mut self, time: Option<i64>) {
        if self.leave_at.is_none() {
            self.checkpointer.set_stop(time);
            self.reading = ReadingPhase::AtTip;
        }
    }

    /// See [`Checkpointer::on_first_record`].
    pub(crate) fn on_first_record(&mut self, first: Checkpoint) {
        self.checkpointer.on_first_record(first);
        self.progress.modify(|progress| progress.is_start_stored = self.checkpointer.is_start_stored());
    }

    /// Asks for this place to be stored instead of a position that is lost, and of each record read before.
    pub(crate) fn restart_at(&mut self, checkpoint: Checkpoint, tracker: &Tracker, settings: &Settings) {
        if settings.resumes_from_sink() {
            self.had_marks = true;
            // The positions that the sink has stored in this generation are lost, too.
            self.checkpointer.set_pending_reposition(RepositionMark {
                effective_from: self.record_order(self.next_record_id(tracker)),
                target: checkpoint.clone(),
            });
        }
        if self.read_count(tracker) == 0 {
            self.discard_acks(AfterDiscard::Continue);
        }
        self.checkpointer.set_start(checkpoint, self.read_count(tracker));
        self.progress.modify(|progress| progress.is_start_stored = self.checkpointer.is_start_stored());
    }

    /// The ticket of the next record that is read.
    pub(crate) fn next_record_id(&self, tracker: &Tracker) -> RecordId {
        RecordId::new(tracker.generation(), self.read_count(tracker))
    }

    /// The move with which this generation begins at this place.
    pub(crate) fn reposition_to(&self, target: Checkpoint, generation: u64) -> RepositionMark {
        RepositionMark { effective_from: self.record_order(RecordId::first_in(generation)), target }
    }

    /// Owes the row what the answer of the sink has decided.
    pub(crate) fn resume(
        &mut self,
        ResumeLeaseUpdate { checkpoint, is_row_foreign, stamp, reposition, started_at, empty_sink_checkpoint }: ResumeLeaseUpdate,
    ) {
        self.checkpointer.resume(checkpoint, reposition);
        self.sink.on_resumed(stamp, is_row_foreign);
        self.sink.started_at = started_at;
        self.sink.empty_sink_checkpoint = empty_sink_checkpoint;
    }

    /// Owes the row a checkpoint that is no longer tentative: the same one, or the oldest record if the sink has known
    /// the shard.
    pub(crate) fn confirm_start(&mut self, sink_knew_shard: bool) {
        if sink_knew_shard {
            self.checkpointer.resume(Some(Checkpoint::Since(0)), None);
            self.sink.started_at = Some(0);
        }
        self.sink.is_tentative = false;
        self.checkpointer.mark_dirty();
        self.progress.modify(|progress| progress.is_start_stored = false);
    }

    /// Notes that the sink has this position.
    pub(crate) fn on_sink_position(&mut self, position: PositionOrder, now: Instant) {
        self.checkpointer.on_sink_position(position);
        self.sink.on_committed(position, now);
    }

    /// The note that the sink is owed now, if there is one. No other is due until its result is known.
    pub(crate) fn take_position_update(
        &mut self,
        tracker: &Tracker,
        now: Instant,
        settings: &Settings,
    ) -> Option<PositionUpdate> {
        let settled = self.settled_snapshot(tracker, now, settings);
        if !self.sink.is_update_due(settled, now)
            || self.leave_at.is_some_and(|at| now >= self.sink.update_deadline(at))
        {
            return None;
        }
        self.sink.on_update_sent();
        let settled_position =
            settled.settled_position.zip(tracker.watermark()).map(|(PositionOrder { epoch, delivery }, watermark)| {
                SinkPosition::for_delivery(self.held.key.shard.clone(), epoch, delivery, watermark.number.clone())
            });
        let (epoch, confirmed_order, stream_created) =
            (self.held.epoch, self.sink.stored_position(), self.stream_created);
        Some(PositionUpdate {
            epoch,
            confirmed_order,
            settled_position,
            started_at: None,
            is_end: settled.is_drained,
            stream_created,
        })
    }

    fn settled_snapshot(&self, tracker: &Tracker, now: Instant, settings: &Settings) -> SettledPositionSnapshot {
        let last = tracker.watermark().filter(|_| settings.sink_takes_position_updates());
        SettledPositionSnapshot {
            settled_position: last
                .map(|watermark| self.record_order(RecordId::new(tracker.generation(), watermark.end_offset - 1))),
            is_drained: self.is_drained(tracker),
            is_release_due: self.is_due_to_leave(tracker, now),
        }
    }

    /// See [`Checkpointer::outrank_sink_epoch`].
    pub(crate) fn outrank_sink_epoch(&mut self, epoch: u64) {
        self.checkpointer.outrank_sink_epoch(epoch);
    }

    pub(super) fn on_dead_letter_written(&mut self, record_id: RecordId) {
        self.sink.on_dead_letter_written(self.record_order(record_id));
    }

    /// Notes that a record of the current generation was acknowledged, and not skipped.
    #[inline]
    pub(super) fn mark_written(&mut self, record_id: RecordId) {
        self.sink.mark_written(self.record_order(record_id));
    }

    fn record_order(&self, record_id: RecordId) -> PositionOrder {
        PositionOrder { epoch: self.held.epoch, delivery: record_id.ordinal() }
    }

    /// Asks for a checkpoint at once that covers every record below this offset.
    pub(crate) fn request_checkpoint(&mut self, end_offset: u64) {
        self.checkpointer.request_checkpoint(end_offset);
    }

    /// Notes until when no record follows those that were read (R14).
    pub(crate) fn set_quiet_until(&mut self, until: i64) {
        self.checkpointer.set_quiet(Some(until));
    }

    /// Stops delivering and discards the undelivered records. The lease is released at `until`, or earlier once the
    /// user holds no delivery.
    pub(crate) fn leave(&mut self, until: Instant) {
        self.stop.cancel();
        if mem::take(&mut self.undelivered) > 0 {
            // Neither the end nor a quiet stretch follows the records that were delivered.
            self.checkpointer.set_quiet(None);
            self.checkpointer.set_stop(None);
            if self.reading == ReadingPhase::AtEnd {
                self.reading = ReadingPhase::Running;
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
        reposition: Option<RepositionMark>,
        should_read: bool,
        now: Instant,
    ) -> bool {
        let should_read = should_read && self.view().can_reposition();
        let is_reopened = checkpoint.is_end();
        self.checkpointer.open_at(checkpoint);
        self.had_marks |= reposition.is_some();
        match reposition {
            // Storing the end again would end the lease before the sink is asked.
            Some(reposition) if is_reopened => self.checkpointer.resume(None, Some(reposition)),
            Some(reposition) => self.checkpointer.set_pending_reposition(reposition),
            None => {}
        }
        // The checkpoint may be the same, but inherited acks need the new epoch, and a seek must remove all acks.
        if self.acks.is_some() && self.had_marks {
            self.checkpointer.mark_dirty();
        }
        mem::take(&mut self.stop).cancel();
        let progress =
            StoredProgress { is_start_stored: self.checkpointer.is_start_stored(), ..StoredProgress::default() };
        mem::replace(&mut self.progress, Watched::new(progress)).close();
        (self.reading, self.undelivered) =
            (if should_read { ReadingPhase::Running } else { ReadingPhase::WriteOnly }, 0);
        if !should_read {
            self.leave(now);
        }
        should_read
    }

    /// The next store call for this lease, if one is due.
    pub(crate) fn due_store_op(&self, tracker: &Tracker, now: Instant, settings: &Settings) -> Option<StoreOp> {
        if self.is_call_in_flight || self.retry.as_ref().is_some_and(|retry| now < retry.at) {
            return None;
        }
        let awaits_position_update = self.leave_at.is_some_and(|at| now < self.sink.update_deadline(at))
            && (self.sink.is_update_in_flight()
                || self.sink.is_update_due(self.settled_snapshot(tracker, now, settings), now));
        let should_release = self.is_due_to_leave(tracker, now) && !awaits_position_update;
        // A checkpoint that cannot be written must not cost the lease. Conversely, a stored checkpoint renews the
        // lease.
        if !should_release && self.is_retrying_save() && now >= self.renew_at {
            return Some(StoreOp::Renew);
        }
        if self.reading == ReadingPhase::EndStored {
            return Some(StoreOp::Release);
        }
        if self.is_drained(tracker) && (self.sink.has_end() || !settings.resumes_from_sink()) {
            return Some(StoreOp::Save(Checkpoint::ShardEnd, tracker.delivered_count()));
        }
        let (soon, watermark) = (now + TIMER_SLACK, tracker.watermark());
        if should_release
            || !self.checkpointer.is_start_stored()
            || self.next_save_at(tracker, settings, TIMER_SLACK).is_some_and(|at| now >= at)
        {
            let pending = if self.has_pending_acks(tracker, should_release) {
                self.checkpointer.checkpoint_at(watermark)
            } else {
                self.checkpointer.pending_checkpoint(watermark)
            };
            if let Some((checkpoint, end_offset)) = pending {
                return Some(StoreOp::Save(checkpoint, end_offset));
            }
        }
        let has_pending_quiet =
            self.checkpointer.quiet_period(self.read_count(tracker)).is_some() && self.checkpointer.has_pending_quiet();
        if should_release && !has_pending_quiet && !self.checkpointer.has_pending_stop(self.read_count(tracker)) {
            return Some(StoreOp::Release);
        }
        (should_release || soon >= self.renew_at).then_some(StoreOp::Renew)
    }

    /// Whether the renewer has to act at once and not only in its next round.
    pub(crate) fn is_urgent(&self, tracker: &Tracker) -> bool {
        self.is_drained(tracker)
            || self.leave_at.is_some() && tracker.in_flight_count() == 0
            || self.checkpointer.is_urgent(tracker.watermark())
    }

    /// When a store call is due next, more precisely than the renewer's rounds: when a failed call may be retried, or
    /// else when the next call is due.
    ///
    /// Call it if none is due now. A time that has passed then has no reason any more, as after a seek, and does not
    /// count: the renewer would ask again and again without a pause.
    pub(crate) fn next_op_at(&self, tracker: &Tracker, now: Instant, settings: &Settings) -> Option<Instant> {
        if self.is_call_in_flight {
            return None;
        }
        let save_at = self.next_save_at(tracker, settings, Duration::ZERO);
        let due = || [self.leave_at, save_at, Some(self.renew_at)];
        let is_ahead = |at: &Instant| now < *at;
        let retry = self.retry.as_ref().map(|retry| retry.at).filter(is_ahead);
        retry.or_else(|| due().into_iter().flatten().filter(is_ahead).min())
    }

    /// Notes that the call is sent: no other call is due until its result is known. Returns the mark that it carries.
    pub(crate) fn start_store_op(
        &mut self,
        store_op: &StoreOp,
        tracker: &Tracker,
        now: Instant,
        settings: &Settings,
    ) -> Option<QuietMark> {
        self.is_call_in_flight = true;
        self.suspended_in_call = false;
        if let StoreOp::Save(..) = store_op {
            self.checkpointer.on_save_sent();
        }
        // A quiet stretch counts from the checkpoint in the row. A save has just made that unknown, so it carries none.
        let quiet_until = self.checkpointer.quiet_period(self.read_count(tracker)).map(|(_, until)| until);
        let covered = match store_op {
            StoreOp::Save(_, end_offset) => Some(*end_offset),
            _ => self.checkpointer.stored_checkpoint().map(|(_, end_offset)| end_offset),
        };
        // The stop says that nothing was left unread, which holds only if the checkpoint covers all that was read.
        let stopped_at =
            if covered == Some(self.read_count(tracker)) { self.checkpointer.mark_stop_sent() } else { None };
        // Marks name the checkpoint for which they count: the one that the row has after this call.
        let row = if let StoreOp::Save(to, end_offset) = store_op {
            Some((to, *end_offset))
        } else {
            self.checkpointer.stored_checkpoint()
        };
        let next = |end_offset| self.record_order(RecordId::new(tracker.generation(), end_offset));
        let settled_stamp = row.and_then(|(checkpoint, end_offset)| {
            self.sink.settled_stamp(checkpoint, next(end_offset), end_offset == 0)
        });
        let (reposition, SinkPositionTracker { started_at, is_tentative, .. }) =
            (self.checkpointer.reposition().cloned(), &self.sink);
        // Acks change only with their checkpoint, so a plain renewal leaves them in the row.
        let keeps_acks = self.acks.is_some() && *store_op == StoreOp::Renew;
        let marks = if settings.resumes_from_sink() {
            // An empty front serves only a sink that has no position yet.
            let empty_sink_checkpoint =
                self.sink.empty_sink_checkpoint.clone().filter(|_| self.sink.stored_position() == PositionOrder::NONE);
            Marks {
                quiet_until,
                stopped_at,
                settled_stamp,
                empty_sink_checkpoint,
                reposition,
                started_at: *started_at,
                is_tentative: *is_tentative,
            }
        } else {
            let started_at = if keeps_acks { None } else { self.first_start };
            self.had_marks |= started_at.is_some();
            Marks { quiet_until, stopped_at, started_at, ..Marks::default() }
        };
        // A store can only replace a mark. So every later write sends one, even an empty one, or the checkpoint would
        // stay tentative after the sink has answered.
        self.had_marks |= marks.is_tentative;
        let mark = (self.had_marks && !keeps_acks || marks != Marks::default())
            .then(|| QuietMark::new(self.held.epoch, row.map(|(checkpoint, _)| checkpoint), &marks));
        if quiet_until.is_some() {
            self.checkpointer.mark_quiet_sent();
        }
        // The row has one text, so acks replace the other marks. Those of a sink are safe: no acks are remembered under
        // a sink that stores positions.
        self.prepare_ack_mark(store_op, tracker, now, settings).or(mark)
    }

    /// The mark that lists the settled records after the checkpoint of this call, if there are any.
    fn prepare_ack_mark(
        &mut self,
        store_op: &StoreOp,
        tracker: &Tracker,
        now: Instant,
        settings: &Settings,
    ) -> Option<QuietMark> {
        let StoreOp::Save(checkpoint, end_offset) = store_op else { return None };
        let is_final_write = self.is_due_to_leave(tracker, now);
        let mark_context = AckMarkContext { shard: &self.held.key.shard, checkpoint, aggregates: settings.aggregates };
        let mark = self.acks.as_mut()?.prepare_mark(mark_context, self.held.epoch, tracker, is_final_write)?;
        self.had_marks = true;
        self.checkpointer.resumes_at(*end_offset).then_some(mark)
    }

    fn has_pending_acks(&self, tracker: &Tracker, is_final_write: bool) -> bool {
        self.acks.as_ref().is_some_and(|acks| acks.is_dirty(tracker, is_final_write))
    }

    /// Notes that the call, sent at `sent_at`, was applied. It may belong to a generation that is over by now.
    pub(crate) fn on_store_success(
        &mut self,
        store_op: &StoreOp,
        is_current: bool,
        sent_at: Instant,
        settings: &Settings,
    ) {
        self.is_call_in_flight = false;
        self.retry = None;
        if !self.suspended_in_call {
            self.deadline = sent_at + settings.lease_ttl;
        }
        // A renewal that was made a little early does not move the next one.
        let due_at = if *store_op == StoreOp::Renew { self.renew_at.max(sent_at) } else { sent_at };
        self.renew_at = if self.suspended_in_call { sent_at } else { due_at + settings.renew_interval };
        let StoreOp::Save(checkpoint, end_offset) = store_op else { return };
        self.saved_at = sent_at;
        self.checkpointer.on_saved(checkpoint, is_current.then_some(*end_offset));
        if let Some(acks) = &mut self.acks {
            acks.on_saved();
        }
        if is_current && *checkpoint == Checkpoint::ShardEnd {
            self.reading = ReadingPhase::EndStored;
        }
        self.progress.modify(|progress| {
            progress.is_start_stored = self.checkpointer.is_start_stored();
            progress.end_offset = self.checkpointer.stored_offset();
            progress.error = None;
        });
    }

    /// Notes that the call failed or that its result is unknown: it is retried after a pause that doubles. On a row
    /// that is malformed the pause doubles up to a time to live, since only a person can correct the row.
    pub(crate) fn on_store_failure(
        &mut self,
        store_op: &StoreOp,
        error: &StoreError,
        now: Instant,
        lease_ttl: Duration,
    ) {
        self.is_call_in_flight = false;
        let failures = self.retry.as_ref().map_or(0, |retry| retry.failures).saturating_add(1);
        let is_save = matches!(store_op, StoreOp::Save(..));
        let max_delay = if error.kind() == StoreErrorKind::UnreadableRow { lease_ttl } else { MAX_RETRY_DELAY };
        self.retry = Some(StoreRetry {
            at: now + exponential_backoff(INITIAL_RETRY_DELAY, max_delay, failures),
            failures,
            is_save,
        });
        if is_save {
            self.progress.modify(|progress| {
                progress.failures += 1;
                progress.error = Some(error.clone());
            });
        }
    }

    /// Whether the last call was a checkpoint write that failed.
    pub(super) fn is_retrying_save(&self) -> bool {
        self.retry.is_some_and(|retry| retry.is_save)
    }

    /// Whether nothing more is read, and the stream has delivered all that was.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.reading != ReadingPhase::Running && self.undelivered == 0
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

    pub(super) fn view(&self) -> LeaseTermView {
        LeaseTermView {
            epoch: self.held.epoch,
            deadline: self.deadline,
            reading: self.reading,
            is_leaving: self.is_leaving(),
        }
    }

    /// When the records that are settled and not covered are stored (A4). The `checkpoint_interval` may end `early`.
    fn next_save_at(&self, tracker: &Tracker, settings: &Settings, early: Duration) -> Option<Instant> {
        let watermark = tracker.watermark();
        let wait = if self.checkpointer.is_urgent(watermark) { Duration::ZERO } else { settings.checkpoint_interval };
        let wait = wait.saturating_sub(early).max(settings.min_commit_interval);
        (self.checkpointer.has_unsaved(watermark) || self.has_pending_acks(tracker, false))
            .then(|| self.saved_at + wait)
    }

    /// Counts a write for which a commit waits. Returns the writes a second if they keep being many.
    pub(crate) fn count_commit(&mut self, store_op: &StoreOp, tracker: &Tracker, now: Instant) -> Option<u64> {
        let is_commit = matches!(store_op, StoreOp::Save(..)) && self.checkpointer.is_urgent(tracker.watermark());
        is_commit.then(|| self.commit_rate.record_write(now)).flatten()
    }

    /// How many records were read in this generation.
    fn read_count(&self, tracker: &Tracker) -> u64 {
        tracker.delivered_count() + u64::try_from(self.undelivered).unwrap_or(u64::MAX)
    }

    fn is_drained(&self, tracker: &Tracker) -> bool {
        self.reading == ReadingPhase::AtEnd && self.undelivered == 0 && tracker.unsettled_count() == 0
    }

    fn is_due_to_leave(&self, tracker: &Tracker, now: Instant) -> bool {
        self.leave_at.is_some_and(|at| tracker.in_flight_count() == 0 || now >= at)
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
        term.start_store_op(&old, &tracker, now, &settings);
        assert!(term.open_at(Checkpoint::Since(0), None, true, now));
        term.leave(now);
        term.on_store_success(&old, false, now, &settings);
        assert_eq!(term.due_store_op(&tracker, now, &settings), Some(StoreOp::Save(Checkpoint::Since(0), 0)));
    }
}
