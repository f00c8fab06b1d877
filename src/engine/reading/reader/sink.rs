//! Claims the shard in the sink, and determines from the sink's position where the reader starts (Z1, Z2).
//! [`sink`](crate::position::sink) has the decision logic, and this module makes the calls.
//!
//! **The shard is claimed once per lease, before anything is read.** Once the claim succeeds, the sink refuses writes
//! from older owners. So the claim is needed even if a seek arrives before the sink has responded.
//!
//! **Nothing is read until the sink responds.** A reader that started elsewhere could repeat records that have already
//! taken effect. The lease is kept in the meantime, because another instance would have to query the same sink.

use std::{future::pending, sync::Arc};

use tokio::time::{Instant, sleep};

use super::{OpeningLogEntry, ReadCursor, ShardReader};
use crate::{
    config::timing::SINK_RETRY_BACKOFF,
    engine::{
        budget::Forecast,
        reading::expired_position::ExpiredPositionDetector,
        state::{
            shard::ShardCounts,
            sink_calls::{SinkCalls, discard_deleted_stream_end},
        },
    },
    error::{KinesisError, chain::ErrorChain},
    position::{
        Checkpoint, Origin,
        resume::{OtherSinkRows, SinkError},
        sink::{
            lineage_snapshot::{AncestorReport, LineageSnapshot, SinkResponses},
            opening::OpeningDecision,
            start_point::{InitialKind, ProgressSources, StartReason},
        },
        start::Ancestry,
    },
    types::id::ShardId,
    util::backoff::exponential_backoff,
};

#[derive(Clone, Debug)]
pub(crate) enum SinkClaimMode {
    /// The claim fences older owners, and the sink's position determines where the reader starts.
    ResolveStart(Arc<LineageSnapshot>, Ancestry),
    /// The claim only stores the epoch in the sink, because a seek determines where the reader starts.
    FenceOnly,
}

/// A sink claim that must succeed before the reader starts.
#[derive(Clone, Debug)]
pub(super) struct PendingSinkClaim {
    mode: SinkClaimMode,
    /// Whether the sink has seen the shard before, but the original start position is recorded nowhere. A claim would
    /// hide this, so the sink is queried before the claim, and the result is kept across retries. `None` until that
    /// query has succeeded.
    is_start_lost: Option<bool>,
    failures: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SinkClaimOutcome {
    /// The reader may start.
    Claimed,
    /// The lease was given up, because the sink has a higher epoch or has not stored the end of an ancestor shard.
    LeaseGivenUp,
    /// A call to the sink failed, and the claim must be retried.
    Failed,
}

impl ShardReader {
    /// Returns this reader, configured to claim the shard in the sink before it reads. Until the sink responds, the
    /// reader's origin is the lease row's checkpoint, or the initial position of a new consumer.
    pub(crate) fn with_sink_claim(mut self, mode: SinkClaimMode) -> Self {
        self.opening_log.take_if(|_| matches!(mode, SinkClaimMode::ResolveStart(..)));
        Self { pending_claim: Some(PendingSinkClaim { mode, is_start_lost: None, failures: 0 }), ..self }
    }

    /// Retries the pending sink claim with backoff until it succeeds. Returns `None` if the lease was given up.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the next call repeats the claim.
    pub(super) async fn claim_sink_with_retries(&mut self) -> Option<()> {
        while let Some(PendingSinkClaim { failures, .. }) = self.pending_claim {
            if failures > 0 {
                let [initial_backoff, max_backoff] = SINK_RETRY_BACKOFF;
                sleep(exponential_backoff(initial_backoff, max_backoff, failures)).await;
            }
            if self.try_claim_sink().await == SinkClaimOutcome::LeaseGivenUp {
                return None;
            }
            self.log_opening();
        }
        Some(())
    }

    /// Makes one attempt at the pending sink claim, and reports a failure. Returns `Claimed` immediately if no claim is
    /// pending.
    pub(super) async fn try_claim_sink(&mut self) -> SinkClaimOutcome {
        let (Some(pending_claim), Some(calls)) = (self.pending_claim.clone(), SinkCalls::for_shard(&self.shard)) else {
            return SinkClaimOutcome::Claimed;
        };
        self.shard.update_counts(|counts| counts.on_call_sent(Instant::now(), false));
        // Boxed, because claims are rare and their future is large.
        match Box::pin(self.claim_and_resolve_start(&calls, &pending_claim)).await {
            Ok(outcome) => {
                self.pending_claim.take_if(|_| outcome == SinkClaimOutcome::Claimed);
                self.shard.update_counts(ShardCounts::on_position_resolved);
                outcome
            }
            Err(source) => {
                let failures = pending_claim.failures.saturating_add(1);
                self.pending_claim.iter_mut().for_each(|pending_claim| pending_claim.failures = failures);
                self.shard.report_resume_failure(self.opening.epoch, failures, source);
                SinkClaimOutcome::Failed
            }
        }
    }

    /// Claims the shard in the sink under the lease's epoch, which fences older owners. In `ResolveStart` mode, which
    /// applies unless a seek or a forced start sets the position, also decides where the reader starts.
    ///
    /// The decision combines the sink's position with the lease row and, if the consumer has not started on this shard,
    /// with the sink's progress on the ancestor shards. Gives up the lease if the sink has a conflicting epoch or an
    /// unfinished ancestor.
    ///
    /// If the sink's state shows that records would be skipped or written twice, fails the subscription and never
    /// returns.
    async fn claim_and_resolve_start(
        &mut self,
        calls: &SinkCalls,
        pending_claim: &PendingSinkClaim,
    ) -> Result<SinkClaimOutcome, SinkError> {
        let (generation, epoch) = (self.opening.generation, self.opening.epoch);
        let is_start_lost = match (&pending_claim.mode, pending_claim.is_start_lost) {
            (SinkClaimMode::ResolveStart(lineage, ancestry), None) => {
                self.is_start_lost(calls, lineage, *ancestry).await?
            }
            (_, is_start_lost) => is_start_lost == Some(true),
        };
        self.pending_claim.iter_mut().for_each(|pending_claim| pending_claim.is_start_lost = Some(is_start_lost));
        let claim = calls.claim(epoch).await?;
        if let Some(held) = claim.conflicting_epoch(epoch) {
            log_overtaken(epoch, held);
            self.shard.on_fenced_by_sink(generation, held);
            return Ok(SinkClaimOutcome::LeaseGivenUp);
        }
        self.shard.on_sink_claimed(epoch, &claim.progress);
        let SinkClaimMode::ResolveStart(lineage, ancestry) = &pending_claim.mode else {
            return Ok(SinkClaimOutcome::Claimed);
        };
        let (id, claim) = (self.shard.id.clone(), discard_deleted_stream_end(claim, lineage));
        let (mut row, mut marks) = (lineage.shard(&id).checkpoint.clone(), lineage.shard(&id).marks.clone());
        if is_start_lost {
            (row, marks.started_at) = (Some(Checkpoint::Since(0)), Some(0));
        }
        marks.reposition =
            marks.reposition.into_iter().chain(self.shard.last_seek()).max_by_key(|moved| moved.effective_from);
        let progress = claim.progress.clone();
        let sources = ProgressSources { checkpoint: row.as_ref(), marks: &marks, sink: &progress };
        let (mut start_context, mut ancestors, mut other_rows) =
            (lineage.start_context(&id, *ancestry), AncestorReport::default(), OtherSinkRows::default());
        let mut is_finished = false;
        if !sources.has_started() {
            other_rows = calls.query_other_rows().await?;
            let own_time = sources
                .checkpoint
                .unwrap_or(&start_context.initial)
                .time()
                .filter(|_| start_context.initial_kind == InitialKind::Relative);
            start_context.earlier_start = other_rows.started_at.filter(|started_at| Some(*started_at) < own_time);
            let mut responses = SinkResponses { earlier_start: start_context.earlier_start, ..calls.empty_responses() };
            responses.shards.insert(id.clone(), claim);
            ancestors = calls
                .query_until_decided(lineage, &mut responses, |responses| lineage.check_ancestors(&id, responses))
                .await?;
            start_context.lineage_start = ancestors.lineage_start;
            self.check_name_or_arn_switch(calls, lineage, &responses).await?;
            self.check_empty_sink(calls, lineage, start_context.initial_kind).await?;
            if is_start_lost && sources.reposition().is_none() {
                is_finished = calls
                    .query_until_decided(lineage, &mut responses, |responses| {
                        lineage.has_started_descendant(&id, responses)
                    })
                    .await?;
            }
        }
        let mut opening = OpeningDecision::new(sources, start_context);
        if is_finished {
            opening.start = Checkpoint::ShardEnd;
            opening.reason = StartReason::StartedDescendant;
        }
        if opening.reason == StartReason::LostRows {
            self.context.fail(lost_rows_error(&id));
            // The lease row keeps its marks, so every later start also fails here.
            return pending().await;
        }
        // With `adopt_checkpoints`, a shard starts over only if a seek has led the sink back to an ancestor.
        if opening.is_row_foreign() && !lineage.adopts_checkpoints && !lineage.has_had_sink(&id) {
            self.context.fail(unadopted_checkpoint_error(&id));
            return pending().await;
        }
        if !ancestors.unfinished.is_empty() {
            let unfinished: Vec<_> = ancestors.unfinished.iter().map(|(shard, _)| shard.as_str()).collect();
            tracing::info!(?unfinished, "the sink lacks the end of an ancestor of the shard, which is opened first");
            // Do not store the time of an earlier start in the row. The next opening would mistake it for this shard's
            // own start, and skip the ancestors.
            if opening.context.earlier_start.is_none() {
                _ = self.shard.resume(generation, opening.lease_update());
            }
            self.shard.release_for_ancestors(generation, ancestors.unfinished);
            return Ok(SinkClaimOutcome::LeaseGivenUp);
        }
        if let Some(update) = opening
            .initial_position_update(&self.shard.id, epoch, lineage.stream_created)
            .filter(|_| lineage.is_built_in_sink)
        {
            let stored =
                calls.update_position(&update).await?.ok_or("the sink no longer holds the claim of this instance")?;
            self.shard.on_sink_claimed(epoch, &stored);
        }
        ancestors.lost.into_iter().for_each(|shard| self.report_shard_gone(shard));
        warn_of_nothing_to_adopt(&opening, lineage);
        warn_of_repeats(&opening, &other_rows);
        self.apply_opening(&opening, &lineage.start.first_position(&id, *ancestry).origin);
        Ok(SinkClaimOutcome::Claimed)
    }

    /// Logs and reports `ShardGone` for an ancestor shard that was lost before the sink had its end.
    fn report_shard_gone(&self, shard: ShardId) {
        let error = KinesisError::ShardGone { stream: Arc::clone(&self.context.stream), shard };
        tracing::error!(error = %ErrorChain(&error), "a shard is gone");
        self.shard.report(error);
    }

    /// Fails the subscription if the sink has no progress at all, and must not begin at the initial position: because
    /// that has expired for a job, or because the consumer has read a shard without the sink. In these cases the future
    /// never completes.
    async fn check_empty_sink(
        &self,
        calls: &SinkCalls,
        lineage: &LineageSnapshot,
        initial_kind: InitialKind,
    ) -> Result<(), SinkError> {
        // That shard may open after this one, and would take a write to this one for proof that the sink is not new.
        let starts_over = initial_kind == InitialKind::Fixed && !lineage.adopts_checkpoints;
        let unadopted = || lineage.shard_read_without_sink().filter(|_| starts_over).map(unadopted_checkpoint_error);
        if let Some(refusal) = self.context.job.expired_start.get().cloned().or_else(unadopted)
            && !calls.has_any_progress(lineage).await?
        {
            self.context.fail(refusal);
            return pending().await;
        }
        Ok(())
    }

    /// Fails the subscription if the consumer has switched between the name and the ARN of its stream, because the sink
    /// stores its progress under the other form (S2). In that case the future never completes.
    async fn check_name_or_arn_switch(
        &self,
        calls: &SinkCalls,
        lineage: &LineageSnapshot,
        responses: &SinkResponses,
    ) -> Result<(), SinkError> {
        let Some(former) = calls.find_stream_alias(lineage, responses).await? else { return Ok(()) };
        let problem = format!(
            "the sink has this consumer's progress under {former:?}, so rows would be skipped or written twice. Give \
             the stream in that way, or use another consumer name"
        );
        self.context.fail(KinesisError::invalid("stream", problem));
        pending().await
    }

    /// Returns whether an earlier run reached this shard in a user-defined sink, but its start position is recorded
    /// nowhere.
    ///
    /// This can only apply to a shard without a checkpoint whose initial position is relative (`latest` or `ago`), so
    /// that starting there could skip records. For such a shard, also waits until the lease row stores the confirmed
    /// start: the oldest record if the start is lost.
    async fn is_start_lost(
        &self,
        calls: &SinkCalls,
        lineage: &LineageSnapshot,
        ancestry: Ancestry,
    ) -> Result<bool, SinkError> {
        let (id, start_context) = (&self.shard.id, lineage.start_context(&self.shard.id, ancestry));
        if lineage.is_built_in_sink
            || lineage.shard(id).checkpoint.is_some()
            || start_context.initial_kind != InitialKind::Relative
        {
            return Ok(false);
        }
        let mut responses = calls.query_shard_without_checkpoint(lineage).await?;
        let is_start_lost = calls
            .query_until_decided(lineage, &mut responses, |responses| lineage.is_start_lost(id, responses))
            .await?;
        self.shard.confirm_start(self.opening.generation, start_context.initial.time().filter(|_| is_start_lost)).await;
        Ok(is_start_lost)
    }

    /// Applies the decision on where the shard opens, made after the sink was claimed, to the lease row, the reader's
    /// origin, the expiry check and the log line. Does nothing if the generation has ended.
    ///
    /// `initial` is the origin of a new consumer.
    fn apply_opening(&mut self, opening: &OpeningDecision<'_>, initial: &Origin) {
        let OpeningDecision { sources, context, start, reason } = opening;
        if self.shard.resume(self.opening.generation, opening.lease_update()).is_err() {
            return;
        }
        if sources.has_started() || context.lineage_start == Some(0) {
            self.shard.take_in_doubt_until();
        }
        match (reason, sources.checkpoint) {
            _ if start.is_end() => self.cursor = ReadCursor::End(Vec::new()),
            // Keep the reader's origin: for a new consumer, it may be more exact than a checkpoint.
            (StartReason::InitialPosition, None) if context.initial_kind == InitialKind::Relative => {}
            (StartReason::InitialPosition, _) => self.resume_at = initial.clone(),
            _ => (self.resume_at, self.forecast) = (start.origin(), Forecast::Unknown),
        }
        // The lease row's quiet mark applies only if the reader starts at the row's checkpoint.
        self.expired_position = ExpiredPositionDetector::default();
        if *reason != StartReason::InitialPosition && sources.marks.reposition.is_none() {
            self.mark_resuming_earlier_start();
        }
        if sources.checkpoint == Some(start) {
            self.set_quiet_until(sources.marks.quiet_until);
            self.set_previous_stop(sources.marks.stopped_at);
        }
        let (origin, position) = (self.resume_at.clone(), sources.sink.position.clone());
        self.opening_log = Some(OpeningLogEntry { origin, decided_by: Some(reason.description()), position });
    }

    /// Fails the subscription if the shard's original start position is lost, and its first record (which arrived at
    /// `arrived_at`) predates the current initial position. It is then unknown whether the sink should receive that
    /// record.
    ///
    /// Returns `true` if the subscription was failed.
    pub(super) fn fail_if_start_ambiguous(&self, arrived_at: Option<i64>) -> bool {
        let is_ambiguous = self.shard.take_in_doubt_until().is_some_and(|until| arrived_at < Some(until));
        if is_ambiguous {
            let problem = format!(
                "shard {} has records from before this start. The sink has been used, but has no position there, and \
                 no lease row says where the consumer began, so they might be lost. Set it to `horizon()` or to the \
                 time of the first start, and use a `lease_store` that lasts",
                self.shard.id
            );
            self.context.fail(KinesisError::invalid("initial_position", problem));
        }
        is_ambiguous
    }
}

/// Builds the error for a sink that has no position for `shard`, although the lease row says that a sink has written up
/// to its checkpoint.
fn lost_rows_error(shard: &ShardId) -> KinesisError {
    let problem = format!(
        "it has no position for shard {shard}, although the lease row says that a sink has written up to its \
         checkpoint. If the sink was restored or emptied, the checkpoint would skip records: `reset` the shard to \
         where the rows of the sink end, or remove `adopt_checkpoints` and set `initial_position` to that time or to \
         `horizon()`. If it replaces another sink, or has acknowledged records without storing a position, `reset` \
         the shard to its checkpoint"
    );
    KinesisError::invalid("sink", problem)
}

/// Builds the error for a new sink that would get records of `shard` which the consumer has processed without a sink.
fn unadopted_checkpoint_error(shard: &ShardId) -> KinesisError {
    let problem = format!(
        "it has no position for shard {shard}, which the consumer has already read without it, so rows could be \
         written twice. To continue at the checkpoints, set `adopt_checkpoints()`. To fill the sink from the start, \
         use a new consumer name"
    );
    KinesisError::invalid("sink", problem)
}

/// Logs that a sink claim failed because the sink already has the epoch `held`, which is not below the lease's `epoch`.
/// For a new lease row (epoch 1), this is expected after an earlier run of the program, and is not a warning.
fn log_overtaken(epoch: u64, held: u64) {
    if epoch == 1 {
        tracing::info!(
            held,
            "the sink holds the epoch of an earlier run, so the lease is taken again with a higher one"
        );
    } else {
        tracing::warn!(held, "the sink knows this epoch or a higher one, so this instance gives the lease up");
    }
}

/// Warns if `adopt_checkpoints` is set but no shard has a checkpoint to adopt, which suggests a wrong consumer name or
/// lease store.
fn warn_of_nothing_to_adopt(opening: &OpeningDecision<'_>, lineage: &LineageSnapshot) {
    let has_no_rows = || lineage.shards_without_checkpoint().count() == lineage.shards.len();
    if lineage.adopts_checkpoints
        && opening.reason == StartReason::InitialPosition
        && opening.sources.checkpoint.is_none()
        && has_no_rows()
    {
        let start_point = &opening.start;
        tracing::warn!(
            place = %start_point,
            "`adopt_checkpoints` finds no checkpoint: check the name of the consumer and its lease store"
        );
    }
}

fn warn_of_repeats(opening: &OpeningDecision<'_>, other_rows: &OtherSinkRows) {
    let OpeningDecision { sources, start, reason, .. } = opening;
    let positions_of = (!other_rows.other_consumers.is_empty()).then(|| other_rows.other_consumers.join(", "));
    let checkpoint = sources.checkpoint.map(tracing::field::display);
    match (reason, sources.checkpoint) {
        _ if opening.starts_before_checkpoint() => tracing::warn!(
            checkpoint, place = %start, positions_of,
            "the sink has no position, although the consumer has a checkpoint: the shard begins anew, as is right \
             for a sink that was wiped. If the sink still has its rows, `reset` the shard to the checkpoint"
        ),
        (StartReason::Reposition, Some(row @ Checkpoint::After(_))) if row != start => tracing::warn!(
            checkpoint, place = %start,
            "the sink's position predates the last seek or reset: the shard resumes at the target of that seek or reset"
        ),
        _ if other_rows.has_migrated_position && sources.sink.position.is_none() => tracing::warn!(
            place = %start, positions_of,
            "the sink has no position for this consumer and stream, but one that was migrated under other names: if that \
             is meant for this program, stop it and correct the names"
        ),
        _ => {}
    }
}
