//! The `Shard` methods for the coordinator, which opens and closes the shard, and for the renewer, which makes its
//! store calls.

use std::{mem, sync::Arc};

use tokio::{sync::futures::Notified, time::Instant};

use crate::{
    client::kinesis::ListedShard,
    engine::state::shard::{
        inner::{ServiceStatus, Shard, ShardInner, ShardOpening},
        lease_term::{LeaseTerm, crash_search::CrashSearch, remembered_acks::AfterDiscard, throughput::WeightMeter},
        store_op::{StoreOp, StoredProgress},
        write_failure::LeaseWriteFailure,
    },
    error::{KinesisError, service::StoreError},
    lease::{CrashMark, Held, Lease, QuietMark},
    position::{Checkpoint, marks::RepositionMark},
    util::{mutex::lock, watched::Watched},
};

/// A store call that the renewer makes, together with the lease that the call is for.
#[derive(Clone, Debug)]
pub(crate) struct InFlightOp {
    pub(crate) store_op: StoreOp,
    pub(crate) held: Held,
    /// The shard's weight, which a renewal or a checkpoint write stores.
    pub(crate) weight: Option<u64>,
    pub(crate) mark: Option<QuietMark>,
    /// The generation for which the call was due.
    generation: u64,
    /// Whether the call counts toward the renewer's concurrency limit. This applies to renewals, and to writes for a
    /// lease that is being given up.
    pub(crate) is_bounded: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum NextOp {
    /// No call is due, or the lease is not held.
    None,
    /// A call is due, but has to wait for the renewer's concurrency limit, at most until this time.
    WaitsUntil(Instant),
    Send(InFlightOp),
}

/// The origin of the checkpoint at which a generation starts.
#[derive(Debug)]
pub(crate) enum OpenCause {
    /// The checkpoint comes from the lease row, together with the row's reposition mark, if any.
    Row(Option<RepositionMark>),
    /// The checkpoint is the initial position, which applies only if the sink has not seen the shard before.
    TentativeInitial,
    /// The checkpoint comes from a seek or a forced start.
    Reposition,
}

#[derive(Debug)]
pub(crate) struct OpenedGeneration {
    /// `None` if the shard is not read. The lease is then released once the row is written.
    pub(crate) opening: Option<ShardOpening>,
    /// Reports when the row holds the start checkpoint. It is closed when the generation ends.
    pub(crate) progress: Watched<StoredProgress>,
}

impl Shard {
    /// Starts a lease term for a lease that was just taken. `sent_at` is when the take was sent, and `acks` is the
    /// previous owner's `acks/1` mark. `was_abandoned` means that this owner did not release the lease.
    pub(crate) fn start_lease_term(
        &self,
        lease: &Lease,
        acks: Option<&QuietMark>,
        was_abandoned: bool,
        sent_at: Instant,
    ) {
        let context = &self.context;
        let held = Held::new(context.lease_key(&self.id), Arc::clone(&context.owner), lease.epoch);
        let mut term = LeaseTerm::new(held, sent_at, lease, &context.settings);
        term.crashes =
            CrashSearch::new(CrashMark::of_row(lease), was_abandoned, context.service_clock.lower_bound(sent_at));
        // The search needs a checkpoint after each group, which unconfirmed skips would hold back.
        let acks = acks.filter(|_| !term.crashes.is_search_due());
        if acks.is_some_and(|acks| !term.inherit_acks(acks, lease, &context.settings)) {
            self.warn_of_discarded_acks(
                "the reading of aggregates or the checkpoint has changed, or the mark is malformed",
            );
        }
        term.marks.origin = context.stream_origin();
        term.timer.renew_earlier(context.next_renewal_phase(), &context.settings);
        self.with_lock(|inner| {
            let (window, totals) = (context.settings.weight_window(), (inner.counts.records, inner.counts.bytes));
            term.throughput = lease.weight.map(|weight| WeightMeter::new(weight, window, totals, sent_at));
            inner.on_lease_row(lease);
            inner.term = Some(term);
            inner.write_failure = None;
            inner.counts.checkpoint = lease.checkpoint.clone().map(|checkpoint| (checkpoint, sent_at));
        });
    }

    /// Starts a generation at `checkpoint`, after a take or for a seek. The renewer stores the checkpoint unless the
    /// row already holds it.
    ///
    /// `cause` says where the checkpoint comes from: the lease row or a final initial position (`OpenCause::Row`), an
    /// initial position that the sink may still override (`OpenCause::TentativeInitial`), or a seek or a forced start
    /// (`OpenCause::Reposition`), which also drops the earlier failures and acks.
    ///
    /// A shard that is being left is not read, regardless of `should_read`. Returns `None` if the lease is not held.
    pub(crate) fn open_at(
        &self,
        checkpoint: Checkpoint,
        cause: OpenCause,
        should_read: bool,
    ) -> Option<OpenedGeneration> {
        let now = Instant::now();
        let opened = self.with_lock_and_wake(|inner| {
            inner.term.as_ref()?;
            let generation = inner.start_generation(now);
            if let OpenCause::Reposition = cause {
                inner.clear_past_failures();
                inner.sink_resume.in_doubt_until = None;
            }
            inner.sink_resume.end_stamp = None;
            let term = inner.term.as_mut()?;
            let inherited_ack = term.inherited_ack.take().filter(|(at, _)| *at == checkpoint);
            inner.tracker.inherit_newest_ack(inherited_ack.map(|(_, number)| number));
            let reposition = match cause {
                OpenCause::Row(reposition) => reposition,
                OpenCause::TentativeInitial => {
                    term.sink.is_tentative = true;
                    None
                }
                OpenCause::Reposition => {
                    term.discard_acks(AfterDiscard::Continue);
                    term.crashes.clear();
                    term.crashes.set_probe(None);
                    term.sync_crash_mark();
                    term.sink.on_repositioned(&checkpoint);
                    inner.last_seek =
                        (!checkpoint.is_end()).then(|| term.reposition_to(checkpoint.clone(), generation));
                    inner.last_seek.clone()
                }
            };
            let should_read = term.open_at(
                checkpoint,
                reposition.filter(|_| self.context.settings.resumes_from_sink()),
                should_read,
                now,
            );
            let opening = ShardOpening { generation, epoch: term.held.epoch, stop: term.stop.clone() };
            let progress = term.progress();
            (inner.parked_page, inner.ended_here, inner.successors.has_ready_child) = (None, false, false);
            inner.position_usage.waiting_sinks = [None; 2];
            inner.successors.children.clear();
            if should_read {
                (inner.was_opened, inner.reader_gave_up) = (true, false);
                inner.counts.on_reader_started(now);
            }
            Some(OpenedGeneration { opening: should_read.then_some(opening), progress })
        });
        self.drop_stale_records();
        self.capacity_notify.notify_waiters();
        opened
    }

    /// Ends the lease term, which supersedes every unsettled delivery.
    pub(crate) fn end_lease_term(&self) {
        self.with_lock(|inner| {
            inner.start_generation(Instant::now());
            (inner.term, inner.parked_page) = (None, None);
            inner.write_failure = None;
        });
        self.drop_stale_records();
        self.capacity_notify.notify_waiters();
    }

    /// Updates the shard's status from a listing, and its owner from its lease `row`.
    pub(crate) fn update_from_listing(&self, listed: &ListedShard, row: Option<&Lease>) {
        let holder = row.and_then(|row| Some((row.owner.clone()?, row.epoch)));
        self.with_lock(|inner| {
            inner.service.is_closed = listed.closed;
            inner.service.hash_keys = listed.hash_keys;
            inner.other_owner = holder.filter(|(owner, _)| *owner != self.context.owner);
            inner.set_retries.lasting_failure.take_if(|_| inner.other_owner.is_some());
            if let Some(row) = row.filter(|_| inner.term.is_none()) {
                inner.on_lease_row(row);
            }
        });
    }

    /// Drops the record failures that were carried over from earlier leases, unless the lease is held.
    ///
    /// Called when the shard is not ready to be read, because another instance has read it to its end or a seek has
    /// repositioned it.
    pub(crate) fn on_not_ready(&self) {
        self.with_lock(|inner| {
            if inner.term.is_none() {
                inner.watch.failed_records.clear_carried_over();
            }
        });
    }

    pub(crate) fn set_has_ready_child(&self, has_ready_child: bool) {
        self.with_lock(|inner| inner.successors.has_ready_child = has_ready_child);
    }

    /// Returns a future that completes when the lease was renewed or has ended. It also completes when the shard may
    /// have gained capacity, so callers must check their condition again.
    pub(crate) fn wait_for_change(&self) -> Notified<'_> {
        self.capacity_notify.notified()
    }

    /// Allows a shard whose reader gave up to be taken again, provided that its lease is released. Called after each
    /// listing.
    pub(crate) fn clear_reader_gave_up(&self) {
        self.with_lock(|inner| inner.reader_gave_up &= inner.term.is_some());
    }

    /// Takes the children that the shard's last page listed, if this subscription has stored the end of the shard.
    pub(crate) fn take_children(&self) -> Vec<ListedShard> {
        self.with_lock(|inner| if inner.ended_here { mem::take(&mut inner.successors.children) } else { Vec::new() })
    }

    /// Ends the lease term and resets the shard's progress, because the stream was deleted and recreated under the same
    /// name.
    pub(crate) fn reset(&self) {
        self.end_lease_term();
        self.with_lock(|inner| {
            (inner.was_opened, inner.last_covered, inner.successors.children) = (false, None, Vec::new());
            (inner.ended_here, inner.reader_gave_up, inner.service) = (false, false, ServiceStatus::default());
            (inner.last_seek, inner.sink_resume.end_stamp, inner.sink_resume.in_doubt_until) = (None, None, None);
            inner.clear_past_failures();
        });
    }

    /// Returns the lease store call that the renewer must make now for this shard, and marks it as in flight. The call
    /// is a checkpoint write, a renewal or the release.
    ///
    /// If the renewer `is_at_call_limit`, a call that counts toward that limit has to wait, unless it is overdue.
    pub(crate) fn next_op(&self, now: Instant, is_at_call_limit: bool) -> NextOp {
        let (settings, mut rate) = (&self.context.settings, None);
        let first_start = *lock(&self.context.unstored_first_start);
        let has_crashed = self.context.has_crashed();
        let next = self.with_lock(|inner| {
            self.check_host_suspension(inner, now);
            let Some(term) = inner.term.as_mut() else { return NextOp::None };
            term.count_release(has_crashed, &inner.tracker, now);
            let Some(store_op) = term.due_store_op(&inner.tracker, now, settings) else { return NextOp::None };
            let is_bounded = store_op == StoreOp::Renew || term.is_leaving();
            if is_bounded
                && is_at_call_limit
                && let Some(until) = term.timer.bounded_call_deadline(now, settings)
            {
                return NextOp::WaitsUntil(until);
            }
            rate = term.count_commit(&store_op, &inner.tracker, now);
            term.marks.first_start = first_start;
            let mark = term.start_store_op(&store_op, &inner.tracker, now, settings);
            let generation = inner.tracker.generation();
            // A draining shard reads nothing, so its row keeps the previous weight.
            let (totals, is_read) = ((inner.counts.records, inner.counts.bytes), !term.is_leaving());
            let weight = term.throughput.as_mut().filter(|_| is_read).map(|throughput| {
                let lag = inner.counts.behind(now, self.context.response_slack());
                throughput.update(totals, lag.is_none_or(|lag| lag > settings.renew_interval), now)
            });
            NextOp::Send(InFlightOp { store_op, held: term.held.clone(), weight, mark, generation, is_bounded })
        });
        if let Some(rate) = rate {
            self.context.warn_of_many_writes(&self.id, rate);
        }
        next
    }

    /// Returns when this shard's next store call is due, independently of the renewer's rounds.
    pub(crate) fn next_op_at(&self, now: Instant) -> Option<Instant> {
        self.with_lock(|inner| inner.term.as_ref()?.next_op_at(&inner.tracker, now, &self.context.settings))
    }

    /// Records that a store call has succeeded, and updates the checkpoint statistics. Returns `false` if the call's
    /// lease term has ended.
    pub(crate) fn on_store_success(&self, op: &InFlightOp, sent_at: Instant) -> bool {
        let current = self.with_lock_and_wake(|inner| {
            self.check_host_suspension(inner, Instant::now());
            let Some(term) = inner.term.as_mut().filter(|term| term.held == op.held) else { return false };
            let is_current = op.generation == inner.tracker.generation();
            // A successful renewal between two attempts to store a checkpoint does not show that checkpoint writes
            // work.
            if op.store_op != StoreOp::Renew || !term.timer.is_retrying_save() {
                inner.write_failure = None;
            }
            term.on_store_success(&op.store_op, is_current, sent_at, &self.context.settings);
            inner.open_crash_gate();
            inner.ended_here |= is_current && op.store_op.ends_shard();
            if let StoreOp::Save(checkpoint, end_offset) = &op.store_op {
                match checkpoint {
                    Checkpoint::After(number) if *end_offset > 0 => inner.last_covered = Some(number.clone()),
                    // All records were settled before the end was stored.
                    Checkpoint::ShardEnd if is_current => {
                        let last = inner.tracker.watermark().map(|watermark| watermark.number.clone());
                        inner.last_covered = last.or(inner.last_covered.take());
                    }
                    _ => {}
                }
                // A write that changes only the acks must not reset the age of a checkpoint that is not advancing.
                let is_unchanged = inner.counts.checkpoint.as_ref().is_some_and(|(before, _)| before == checkpoint);
                if !(is_unchanged && self.context.settings.remembers_acks()) {
                    let before = inner.counts.checkpoint.replace((checkpoint.clone(), sent_at));
                    inner.counts.previous_checkpoint = before.map(|(before, _)| before);
                }
            }
            true
        });
        self.capacity_notify.notify_waiters();
        current
    }

    /// Records that a store call has failed or has an unknown result, and schedules its retry. Returns `false` if the
    /// call's lease term has ended.
    pub(crate) fn on_store_failure(&self, op: &InFlightOp, error: &StoreError, now: Instant) -> bool {
        self.with_lock(|inner| {
            let Some(term) = inner.term.as_mut().filter(|term| term.held == op.held) else { return false };
            term.on_store_failure(&op.store_op, error, now, self.context.settings.lease_ttl);
            true
        })
    }

    pub(super) fn record_write_failure(&self, error: &KinesisError) {
        let Some((_, recovery)) = error.interrupted_work() else { return };
        self.with_lock(|inner| {
            let failure = LeaseWriteFailure::new(inner.write_failure.as_ref(), error.clone(), recovery, Instant::now());
            inner.write_failure = Some(failure);
        });
    }

    /// Clears the write failure that failed takes have left, because this instance has stopped trying to take the
    /// shard.
    pub(crate) fn clear_failed_takes(&self) {
        self.with_lock(|inner| {
            if inner.term.is_none() {
                inner.write_failure = None;
            }
        });
    }

    pub(crate) fn is_held_under(&self, held: &Held) -> bool {
        self.with_lock(|inner| inner.term.as_ref().is_some_and(|term| term.held == *held))
    }

    pub(crate) fn has_unsettled(&self) -> bool {
        self.with_lock(|inner| inner.tracker.unsettled_count() > 0)
    }
}

impl ShardInner {
    /// Passes the lease row's epoch to the watchdog's failure history, together with whether another instance has
    /// advanced the checkpoint since this instance held the shard.
    fn on_lease_row(&mut self, row: &Lease) {
        // Under `resume_from`, each owner moves the checkpoint back to the sink's position, and then forward over
        // filtered records. So neither of this instance's last two checkpoints counts as progress.
        let own = [self.counts.checkpoint.as_ref().map(|(last, _)| last), self.counts.previous_checkpoint.as_ref()];
        let has_settled = matches!(row.checkpoint, Some(Checkpoint::After(_) | Checkpoint::ShardEnd));
        self.watch.failed_records.on_lease_row(
            row.epoch,
            has_settled && !own.contains(&row.checkpoint.as_ref()),
            Instant::now(),
        );
    }
}
