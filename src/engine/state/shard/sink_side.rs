//! The `Shard` methods for a sink that stores positions: its claim (Z1, Z2), its position updates, and its failures
//! that need an operator (X2).

use std::{mem, sync::Arc};

use tokio::time::{Duration, Instant};

use crate::{
    config::redelivery::NackReason,
    engine::state::shard::{
        inner::{GenerationOver, Shard},
        lasting_sink_failure::LastingSinkFailure,
        leave::LeaveReason,
    },
    error::{KinesisError, service::StoreError},
    monitoring::status::stats::OngoingFailure,
    position::{
        Checkpoint,
        marks::RepositionMark,
        resume::{SinkError, SinkKey},
        sink::{
            opening::ResumeLeaseUpdate,
            progress::{PositionUpdate, SinkProgress},
        },
    },
    types::{id::ShardId, sink_position::SinkPosition},
};

impl Shard {
    pub(crate) fn sink_key(&self) -> SinkKey {
        let (consumer, stream) = (Arc::clone(&self.context.consumer), Arc::clone(&self.context.stream));
        SinkKey { consumer, stream, arn: self.context.arn.get().cloned(), shard: self.id.clone() }
    }

    /// Records that the sink has granted the claim for `epoch`. `stored` is the progress that the sink holds.
    pub(crate) fn on_sink_claimed(&self, epoch: u64, stored: &SinkProgress) {
        self.with_lock(|inner| {
            inner.sink_resume.epoch = inner.sink_resume.epoch.max(epoch);
            inner.claim_conflict.on_granted(epoch);
            inner.set_retries.lasting_failure.take_if(|failure| failure.is_claim_failure());
            if let Some(term) = inner.term.as_mut().filter(|term| term.held.epoch == epoch) {
                term.sink.on_claimed(stored, Instant::now());
            }
        });
    }

    /// Releases the lease, because the sink holds the higher `epoch`. The next take raises the lease's epoch above it.
    /// Called when the sink refuses this instance's claim.
    pub(crate) fn on_fenced_by_sink(&self, generation: u64, epoch: u64) {
        self.with_lock(|inner| {
            inner.sink_resume.epoch = inner.sink_resume.epoch.max(epoch);
            inner.set_retries.lasting_failure.take_if(|failure| failure.is_claim_failure());
            let term = inner.current_term(generation)?;
            term.checkpointer.outrank_sink_epoch(epoch);
            let own_epoch = term.held.epoch;
            inner.claim_conflict.on_refused(own_epoch);
            Some(())
        });
        self.leave(LeaveReason::ReleaseNow { generation });
    }

    /// Checks whether the release of the lease `epoch` proves that another program claims this shard in the same sink.
    /// If so, logs the conflict, and yields a `Lasting` error once conflicts have continued for `patience`.
    pub(crate) fn check_claim_conflict(&self, epoch: u64) {
        if !self.with_lock(|inner| inner.claim_conflict.is_proved_by_release(epoch)) {
            return;
        }
        let problem = format!(
            "another program with other leases stores the position of consumer {:?} for shard {} in the same sink, so \
             each skips what the other writes. Give each program its own name with `consumer`, or give the instances \
             of one program one `lease_store`",
            self.context.consumer, self.id
        );
        let error = KinesisError::invalid("consumer", problem);
        self.context.log_error("another program writes the same positions", &error);
        if let Some(failure) = self
            .with_lock(|inner| inner.claim_conflict.on_conflict(error, self.context.settings.patience, Instant::now()))
        {
            self.report_lasting(failure.lasted, failure.error);
        }
    }

    /// Returns the last seek by this instance. The lease row may not contain it, because some stores do not support
    /// marks.
    pub(crate) fn last_seek(&self) -> Option<RepositionMark> {
        self.with_lock(|inner| inner.last_seek.clone())
    }

    /// Makes the tentative start final, and waits until the lease row holds it or the generation has ended. A start is
    /// tentative if it was taken from the initial position before a custom sink was queried for the shard.
    ///
    /// `in_doubt_until` is set if the sink has seen the shard before, but the original start time is lost. Reading then
    /// starts at the oldest record. A record that arrived before `in_doubt_until` shows that the initial position would
    /// have skipped records.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the renewer stores the checkpoint even if this future is dropped.
    pub(crate) async fn confirm_start(&self, generation: u64, in_doubt_until: Option<i64>) {
        let progress = self.with_lock_and_wake(|inner| {
            inner.sink_resume.in_doubt_until = in_doubt_until;
            let term = inner.current_term(generation)?;
            term.confirm_start(in_doubt_until.is_some());
            Some(term.progress())
        });
        if let Some(progress) = progress {
            progress.wait_for(|stored| stored.is_start_stored.then_some(())).await;
        }
    }

    pub(crate) fn take_in_doubt_until(&self) -> Option<i64> {
        self.with_lock(|inner| inner.sink_resume.in_doubt_until.take())
    }

    /// Applies the decision on where to resume, which the reader derived from the sink's position, to the lease term
    /// before any record is read (Z1). Fails if `generation` has ended.
    pub(crate) fn resume(&self, generation: u64, lease_update: ResumeLeaseUpdate) -> Result<(), GenerationOver> {
        self.with_lock_and_wake(|inner| {
            let resumes_after = if let Some(Checkpoint::After(number)) = &lease_update.checkpoint {
                Some(number.clone())
            } else {
                None
            };
            inner.current_term(generation).ok_or(GenerationOver)?.resume(lease_update);
            inner.tracker.inherit_newest_ack(resumes_after);
            Ok(())
        })
    }

    /// Releases the lease, because the sink does not have the ends of the `unfinished` ancestors. The coordinator
    /// reopens those ancestors first.
    pub(crate) fn release_for_ancestors(&self, generation: u64, unfinished: Vec<(ShardId, u64)>) {
        self.with_lock(|inner| inner.sink_resume.unfinished_ancestors = unfinished);
        self.leave(LeaveReason::ReleaseNow { generation });
        self.context.wakeups.request_pass();
    }

    pub(crate) fn take_unfinished_ancestors(&self) -> Vec<(ShardId, u64)> {
        self.with_lock(|inner| mem::take(&mut inner.sink_resume.unfinished_ancestors))
    }

    /// Records that the sink has stored `position`, and drops the last seek if the position is from after that seek.
    pub(crate) fn on_sink_position(&self, generation: u64, position: &SinkPosition) {
        self.with_lock(|inner| {
            let Some(term) = inner.current_term(generation) else { return };
            term.on_sink_position(position.order(), Instant::now());
            inner.last_seek.take_if(|seek| seek.effective_from <= position.order());
        });
    }

    /// Returns the current generation and the position update to send to the sink, if an update is due. Marks the
    /// update as in flight.
    pub(crate) fn next_position_update(&self, now: Instant) -> Option<(u64, PositionUpdate)> {
        let settings = &self.context.settings;
        settings.resume_from.as_ref()?;
        self.with_lock(|inner| {
            let update = inner.term.as_mut()?.take_position_update(&inner.tracker, now, settings)?;
            if update.is_end {
                inner.counts.on_call_sent(now, false);
            }
            Some((inner.tracker.generation(), update))
        })
    }

    /// Applies the sink's response to a position update, which stores the shard's end or a position without any rows.
    ///
    /// `Ok(None)` means that the sink no longer holds this instance's claim or position, so the shard is rewound and
    /// claimed again.
    pub(crate) fn on_position_update_result(
        &self,
        generation: u64,
        update: &PositionUpdate,
        result: Result<Option<SinkProgress>, SinkError>,
    ) {
        let (now, stored) = (Instant::now(), result.as_ref().ok().and_then(Option::as_ref));
        let failures = self.with_lock(|inner| {
            let is_end = update.is_end && generation == inner.tracker.generation();
            let term = inner.term.as_mut().filter(|term| term.held.epoch == update.epoch)?;
            let Some(stored) = stored else {
                let is_leaving = term.is_leaving();
                return Some(term.sink.on_update_failed(is_leaving, now));
            };
            term.sink.on_update_stored(stored, is_end, now);
            if is_end {
                inner.sink_resume.end_stamp = Some(stored.stamp());
                inner.set_retries.lasting_failure = None;
                inner.counts.on_position_resolved();
            }
            None
        });
        match (result, failures, &update.settled_position) {
            (Ok(Some(_)), _, Some(settled_position)) => self.on_sink_position(generation, settled_position),
            (Ok(None), Some(_), _) => {
                let reason = "the sink no longer holds the claim or the position that this instance left there";
                tracing::warn!(shard = %self.id, reason, "the shard is claimed again");
                self.rewind(generation, None);
            }
            (Err(source), Some(failures), _) if update.is_end => {
                self.report_resume_failure(update.epoch, failures, source);
            }
            (Err(source), Some(failures), _) => {
                let error = self.resume_error(update.epoch, failures, source);
                self.context.log_error("the sink did not store how far the records without rows go", &error);
            }
            _ => {}
        }
    }

    /// Logs and yields a failed claim, or a failed position update for the shard's end. The shard waits until a retry
    /// succeeds. `failures` is the number of consecutive failures.
    pub(crate) fn report_resume_failure(&self, epoch: u64, failures: u32, source: SinkError) {
        // Only a `StoreError` indicates whether the failure may need an operator.
        let needs_person = source.downcast_ref().is_some_and(StoreError::may_need_operator);
        let error = self.resume_error(epoch, failures, source);
        self.context.log_error("the sink did not say where to resume", &error);
        self.report(error.clone());
        if needs_person {
            self.on_lasting_sink_failure(|_| error);
        }
    }

    fn resume_error(&self, epoch: u64, failures: u32, source: SinkError) -> KinesisError {
        KinesisError::resume(Arc::clone(&self.context.stream), self.id.clone(), epoch, failures, source)
    }

    /// Records a sink failure that only an operator can fix, and yields a `Lasting` error once per `patience`.
    /// `make_error` builds the error from the number of consecutive such failures.
    pub(crate) fn on_lasting_sink_failure(&self, make_error: impl FnOnce(u32) -> KinesisError) {
        let (report_interval, now) = (self.context.settings.patience, Instant::now());
        if let Some(failure) = self.with_lock(|inner| {
            LastingSinkFailure::record(&mut inner.set_retries.lasting_failure, make_error, report_interval, now)
        }) {
            self.report_lasting(failure.lasted, failure.error);
        }
    }

    pub(crate) fn clear_lasting_sink_failure(&self) {
        self.with_lock(|inner| inner.set_retries.lasting_failure = None);
    }

    /// Returns the sink failure that needs an operator, for the statistics, unless the shard has moved to another
    /// instance, or has ended and has a ready child. Falls back to a recent conflict with another program that claims
    /// the shard in the same sink.
    pub(crate) fn lasting_sink_failure(&self) -> Option<OngoingFailure> {
        let now = Instant::now();
        self.with_lock(|inner| {
            let failure = inner.set_retries.lasting_failure.as_ref().filter(|_| inner.is_ours());
            failure.map(|failure| failure.ongoing(now)).or_else(|| inner.claim_conflict.ongoing(now))
        })
    }

    pub(super) fn report_lasting(&self, elapsed: Duration, source: KinesisError) {
        self.report(KinesisError::Lasting {
            stream: Arc::clone(&self.context.stream),
            lasted: elapsed,
            source: source.into(),
        });
    }

    pub(crate) fn sink_error(&self, failures: u32, reason: &NackReason) -> KinesisError {
        let (stream, shard) = (Arc::clone(&self.context.stream), self.id.clone());
        KinesisError::Sink { stream, shard, failures, reason: reason.redacted().into() }
    }
}
