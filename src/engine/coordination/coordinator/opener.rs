//! Opens shards: takes their leases or repositions them, and starts their readers.
//!
//! **A take is a single conditional write** that requires the row to be as it was last seen, and raises the epoch. The
//! lease is valid for its TTL, counted from when the last successful write was sent. After that, the instance delivers
//! no records of the shard until a renewal succeeds. The renewer makes all later writes, even for a shard that is not
//! read.
//!
//! **The first iterator is fetched before `subscribe` or a seek returns,** so `latest` means the shard's tip at exactly
//! that time. A reader that starts later opens at the timestamp in the lease row, which is slightly earlier.
//!
//! **A take without a response is repeated once on close** (L9). While the subscription runs, the next read of the
//! lease table shows whether the take was applied. On close there is no next read, so a lease that was in fact taken
//! would stay unused for its TTL. The repeated take is either applied, or refused with a row that shows the first take.
//! The instance releases the lease in both cases, and if the first write is still in transit, its condition no longer
//! holds when it arrives.

use std::{
    collections::BTreeSet,
    mem,
    sync::{Arc, atomic::Ordering},
};

use futures::{StreamExt, stream};
use tokio::{
    select,
    sync::mpsc,
    time::{Duration, Instant, sleep, timeout, timeout_at},
};

use super::{
    MAX_CONCURRENT_CALLS,
    unconfirmed_takes::{SentTake, UnconfirmedTakes, is_applied_in},
};
use crate::{
    engine::{
        coordination::planner::{OpenOutcome, OpenPurpose, OpenStep, ReaderPlan},
        reading::{
            feed::INITIAL_SILENCE_TIMEOUT,
            read_ahead::{PageStream, page_stream},
            read_source,
            reader::ShardReader,
        },
        state::{
            context::SubscriptionContext,
            shard::{LeaveReason, OpenCause, OpenedGeneration, Shard, ShardOpening, Shards},
        },
    },
    error::{
        chain::ErrorChain,
        service::{Action, FailureKind, ServiceFailure, StoreError},
        work::SubscriptionWork,
    },
    lease::{Take, Write},
    position::{Origin, start::tip_timestamp},
    types::id::ShardId,
    util::clock::DualInstant,
};

/// How many times a throttled call for a seek's iterator is retried before the shard keeps its old position. All shards
/// of the stream make this call at the same time.
const MAX_THROTTLED_RETRIES: u32 = 10;

pub(super) struct ShardOpener {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    pages_sender: mpsc::UnboundedSender<PageStream>,
    pub(super) unconfirmed: UnconfirmedTakes,
    /// The shards whose last take failed and that this instance is still trying to take.
    failed_takes: BTreeSet<ShardId>,
    /// The shards that are ready to be read and have no lease row, as of the current pass.
    pub(super) shards_without_row: BTreeSet<ShardId>,
}

impl ShardOpener {
    pub(super) fn new(
        context: Arc<SubscriptionContext>,
        shards: Arc<Shards>,
        pages_sender: mpsc::UnboundedSender<PageStream>,
    ) -> Self {
        Self {
            context,
            shards,
            pages_sender,
            unconfirmed: UnconfirmedTakes::default(),
            failed_takes: BTreeSet::new(),
            shards_without_row: BTreeSet::new(),
        }
    }

    /// Opens the shards of the planner's `steps` concurrently, and returns each step with its outcome. Steps that have
    /// not started when the subscription closes are skipped, and omitted from the result.
    ///
    /// Remembers each take (the write that acquires a lease) that got no response, because the store may have applied
    /// it.
    pub(super) async fn open_all(&mut self, mut steps: Vec<OpenStep>) -> Vec<(OpenStep, OpenOutcome)> {
        for step in steps.iter_mut().filter(|step| step.purpose == OpenPurpose::Resume && step.acks.is_none()) {
            step.acks = step.take.as_ref().and_then(|take| self.unconfirmed.acks_for(take));
        }
        let this = &*self;
        let outcomes = stream::iter(steps).map(|step| async move {
            let sent_at = Instant::now();
            let outcome = if this.context.lifecycle.is_running() { Some(this.open(&step).await) } else { None };
            outcome.map(|outcome| (step, outcome, sent_at))
        });
        let outcomes: Vec<_> = outcomes.buffer_unordered(MAX_CONCURRENT_CALLS).collect().await;
        let failed_before = mem::take(&mut self.failed_takes);
        for (step, outcome, sent_at) in outcomes.iter().flatten() {
            if let (Some(take), OpenOutcome::Unconfirmed(_)) = (&step.take, outcome) {
                self.unconfirmed.push(SentTake { take: take.clone(), acks: step.acks.clone(), sent_at: *sent_at });
                self.failed_takes.insert(step.shard.id.clone());
            }
        }
        // Every pass repeats the takes that are still needed, so clear an earlier failure that did not recur. The
        // exception is a shard without a row, whose take may be waiting for a listing.
        for id in failed_before {
            if self.shards_without_row.contains(&id) {
                self.failed_takes.insert(id);
            } else if !self.failed_takes.contains(&id)
                && let Some(shard) = self.shards.get(&id)
            {
                shard.clear_failed_takes();
            }
        }
        outcomes.into_iter().flatten().map(|(step, outcome, _)| (step, outcome)).collect()
    }

    async fn open(&self, step: &OpenStep) -> OpenOutcome {
        let shard = self.shards.get_or_insert(&self.context, &step.shard.id);
        shard.update_from_listing(&step.shard, None);
        if let Some(take) = &step.take
            && let Err(outcome) = self.take_lease(&shard, take, step).await
        {
            return outcome;
        }
        // A close never cancels a take, so that the renewer releases every lease that was taken. The rest of the step
        // can be cancelled.
        select! {
            biased;
            _ = self.context.lifecycle.wait_closing() => OpenOutcome::Interrupted,
            outcome = self.open_held(&shard, step) => outcome,
        }
    }

    /// Sends `take` to the lease store, and starts the shard's lease term if the take is applied.
    ///
    /// Returns the step's final outcome as `Err` if the take is refused or fails, or if the row's checkpoint differs
    /// from the checkpoint that the step resumes from.
    async fn take_lease(&self, shard: &Shard, take: &Take, step: &OpenStep) -> Result<(), OpenOutcome> {
        let sent = DualInstant::now();
        let lease = match self.context.call_store_with_timeout("take", self.context.store.take(take)).await {
            Ok(Write::Applied(lease)) => lease,
            Ok(Write::Refused(row)) => {
                tracing::debug!(shard = %shard.id, "another instance wrote to the row first");
                let is_taken = row.zip(take.seen).is_none_or(|(row, seen)| row.epoch != seen.epoch);
                return Err(OpenOutcome::Refused { is_taken });
            }
            Err(error) => {
                shard.report_store_failure("taking the lease", error.clone());
                return Err(OpenOutcome::Unconfirmed(error));
            }
        };
        self.context.on_work_succeeded(SubscriptionWork::WriteLeases);
        self.context.pipeline.leases_in_memory.store(lease.in_memory.0, Ordering::Relaxed);
        shard.start_lease_term(&lease, step.acks.as_ref(), step.was_abandoned, sent.adjusted_for_suspension());
        // The checkpoint was changed without incrementing the row's counter, so the take still succeeded. Release the
        // lease: the next pass plans with the new checkpoint.
        if step.purpose == OpenPurpose::Resume && lease.checkpoint.as_ref() != Some(&step.position.checkpoint) {
            shard.leave(LeaveReason::Drain { until: Instant::now() });
            return Err(OpenOutcome::Interrupted);
        }
        Ok(())
    }

    /// Opens a shard whose lease this instance holds: starts a generation at the step's position, starts a reader if
    /// the step has one, and waits for the row writes that the step requires.
    ///
    /// To reposition a shard that is already being read, fetches the new iterator first, so that a failure leaves the
    /// shard at its old position.
    async fn open_held(&self, shard: &Arc<Shard>, step: &OpenStep) -> OpenOutcome {
        let mut opened_source = None;
        if let (None, Some(_), OpenPurpose::Reposition(deadline)) = (&step.take, &step.reader, step.purpose) {
            let timed_out =
                |_| Err(ServiceFailure::new(Action::GetShardIterator, FailureKind::Unreachable, "no iterator in time"));
            match timeout_at(deadline, self.open_seek_source(shard, &step.position.origin))
                .await
                .unwrap_or_else(timed_out)
            {
                Ok(found) => opened_source = found,
                Err(failure) => return OpenOutcome::IteratorFailed(failure),
            }
        }
        let cause = match step.purpose {
            OpenPurpose::Reposition(_) => OpenCause::Reposition,
            OpenPurpose::Resume | OpenPurpose::Initial => OpenCause::Row(step.last_reposition.clone()),
            OpenPurpose::TentativeInitial => OpenCause::TentativeInitial,
        };
        let Some(opened) = shard.open_at(step.position.checkpoint.clone(), cause, step.reader.is_some()) else {
            return OpenOutcome::Interrupted;
        };
        if step.purpose == OpenPurpose::TentativeInitial {
            // The take did not store the start position, so wait for the renewer to store it. The renewer keeps
            // retrying after the timeout.
            let stored = opened.progress.wait_for(|stored| stored.is_start_stored.then_some(()));
            let _ = timeout(self.context.settings.renew_interval, stored).await;
        }
        if let Some((opening, plan)) = opened.opening.clone().zip(step.reader.clone()) {
            let reader = self.build_reader(shard, opening, (step, plan), opened_source).await;
            // Sending fails only if the subscription was dropped, and then the pages are not needed.
            let _ = self.pages_sender.send(page_stream(reader));
        }
        self.wait_until_stored(opened, step.purpose).await
    }

    /// Opens a read source at `origin` for a shard that is already being read, and retries throttled calls. On an
    /// error, the shard keeps its old position.
    ///
    /// Returns `None` if opening is left to the reader. With enhanced fan-out, the service may refuse a new
    /// subscription for a few seconds, so only the origins that cannot wait are opened here: the tip and a sequence
    /// number.
    async fn open_seek_source(
        &self,
        shard: &Shard,
        origin: &Origin,
    ) -> Result<Option<read_source::OpenedSource>, ServiceFailure> {
        if self.context.fan_out_consumer.get().is_some() && matches!(origin, Origin::Horizon | Origin::Timestamp(_)) {
            return Ok(None);
        }
        let mut throttles = 0;
        loop {
            match read_source::open(&self.context, &shard.id, origin, INITIAL_SILENCE_TIMEOUT).await {
                // `NotReady`: the shard is in use while its current fan-out subscription is less than a few seconds
                // old.
                Err(failure)
                    if matches!(failure.kind(), FailureKind::Throttled | FailureKind::NotReady)
                        && throttles < MAX_THROTTLED_RETRIES =>
                {
                    throttles += 1;
                    sleep(Duration::from_secs(1)).await;
                }
                opened => return opened.map(Some),
            }
        }
    }

    /// The reader uses `opened_source` if there is one. Otherwise the first iterator is fetched here only while
    /// `subscribe` is waiting. Later, the reader's own task fetches it, so that a slow call delays no other shard.
    async fn build_reader(
        &self,
        shard: &Arc<Shard>,
        opening: ShardOpening,
        (OpenStep { position, purpose, last_reposition, .. }, plan): (&OpenStep, ReaderPlan),
        opened_source: Option<read_source::OpenedSource>,
    ) -> ShardReader {
        let startup_deadline = plan.startup_deadline.filter(|deadline| Instant::now() < *deadline);
        let service_time = opened_source.as_ref().and_then(|opened_source| opened_source.now);
        let tip =
            service_time.map_or_else(|| position.checkpoint.origin(), |now| Origin::Timestamp(tip_timestamp(now.0)));
        let is_late = position.origin == Origin::Latest && startup_deadline.is_none();
        let origin = if is_late { tip.clone() } else { position.origin.clone() };
        let must_claim_sink = self.context.settings.resumes_from_sink() && shard.view().sink_epoch < opening.epoch;
        let mut reader = ShardReader::new(Arc::clone(shard), opening, origin);
        reader.set_quiet_until(plan.quiet_until);
        reader.set_previous_stop(plan.stopped_at);
        if *purpose == OpenPurpose::Resume {
            reader.attribute_origin_to_checkpoint();
        }
        if must_claim_sink {
            reader = reader.with_sink_claim(plan.sink);
        } else if *purpose == OpenPurpose::Resume && last_reposition.is_none() {
            reader.mark_resuming_earlier_start();
        } else if *purpose == OpenPurpose::Initial && plan.is_first_start_unknown {
            self.context.warn_of_unknown_first_start(&shard.id);
        }
        if let Some(opened_source) = opened_source {
            reader = reader.with_source(opened_source.source);
        } else if let Some(deadline) = startup_deadline
            && timeout_at(deadline, reader.open()).await.is_err()
        {
            tracing::warn!(shard = %shard.id, "the first iterator takes long, so the shard opens later");
        }
        reader.resolve_latest(tip);
        reader.log_opening();
        reader
    }

    /// Waits until the lease row stores the new position of a seek or a forced start (`OpenPurpose::Reposition`), and
    /// returns the step's outcome. If the shard is not going to be read (`opening` is `None`), also waits up to one
    /// renewal interval for its lease to be released.
    async fn wait_until_stored(
        &self,
        OpenedGeneration { opening, progress }: OpenedGeneration,
        purpose: OpenPurpose,
    ) -> OpenOutcome {
        if let OpenPurpose::Reposition(deadline) = purpose {
            match timeout_at(deadline, progress.wait_for(|stored| stored.is_start_stored.then_some(()))).await {
                Ok(Some(())) => {}
                Ok(None) => return OpenOutcome::Interrupted,
                Err(_) => {
                    let error = progress.read(|stored| stored.error.clone());
                    return OpenOutcome::CheckpointNotStored(
                        error.unwrap_or_else(|| StoreError::new("no answer in time")),
                    );
                }
            }
        }
        if opening.is_none() {
            // The progress closes when the lease is released. The renewer keeps retrying after the timeout.
            let _ = timeout(self.context.settings.renew_interval, progress.wait_for(|_| None::<()>)).await;
        }
        OpenOutcome::Done
    }

    /// Repeats each take that got no response, to find out who holds the lease, and releases the lease if this instance
    /// does. Called once, on close (L9).
    pub(super) async fn release_unconfirmed(&mut self) {
        let unconfirmed = self.unconfirmed.drain(Instant::now(), self.context.settings.lease_ttl);
        let this = &*self;
        stream::iter(unconfirmed).for_each_concurrent(MAX_CONCURRENT_CALLS, |take| this.retake_and_release(take)).await;
    }

    /// On close, repeats a take (the write that acquires a lease) that got no response. If either attempt was applied,
    /// starts a lease term and drains the shard immediately, so that the renewer releases the lease and no other
    /// instance has to wait for it to expire.
    async fn retake_and_release(&self, SentTake { take, acks, .. }: SentTake) {
        let sent = DualInstant::now();
        let lease = match self.context.call_store_with_timeout("take", self.context.store.take(&take)).await {
            Ok(Write::Applied(lease)) => lease,
            Ok(Write::Refused(Some(row))) if is_applied_in(&take, &row) => row,
            Ok(Write::Refused(_)) => return,
            Err(error) => {
                return tracing::warn!(
                    shard = %take.key.shard, error = %ErrorChain(&error),
                    "the take has no response: if the store applied it, the lease expires after its time to live"
                );
            }
        };
        let shard = self.shards.get_or_insert(&self.context, &take.key.shard);
        shard.start_lease_term(&lease, acks.as_ref(), false, sent.adjusted_for_suspension());
        shard.leave(LeaveReason::Drain { until: Instant::now() });
    }
}
