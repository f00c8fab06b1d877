//! Opening shards: taking their leases or moving them, and starting their readers.
//!
//! **A take is one conditional write** on the row as it was last seen; it raises the epoch. From the sending time of
//! each successful write, the lease is valid for its time to live. After that the instance delivers nothing of the
//! shard until a renewal succeeds. The renewer makes all further writes, also for a shard that is not read.
//!
//! **The first iterator is fetched before `subscribe` or a seek returns,** so the tip of a shard is that very time. A
//! reader that begins later opens at the row's time, which is a little earlier.
//!
//! **Before closing, a take without a response is repeated once** (L9). While the subscription runs, its next read of
//! the lease table shows what became of the take. On closing there is no next read, and a lease that was taken after
//! all would stand idle for its time to live. The second take is either applied, or refused with the row that shows the
//! first one. The instance releases the lease in both cases, and a write that is still on its way arrives too late.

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
    CALLS_AT_ONCE,
    unconfirmed_takes::{SentTake, UnconfirmedTakes, was_left_by},
};
use crate::{
    coordination::planner::{Purpose, ReaderPlan, Step, StepOutcome},
    error::{
        chain::ErrorChain,
        service::{Action, FailureKind, ServiceFailure, StoreError},
        work::SubscriptionWork,
    },
    lease::{Take, Write},
    position::{Checkpoint, Origin, start::tip_timestamp},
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
    types::id::ShardId,
    util::clock::DualInstant,
};

/// How many throttled calls for the iterator of a seek are retried before its shard stays where it is. All shards of
/// the stream ask at once.
const MOST_THROTTLES: u32 = 10;

/// See the module.
pub(super) struct Opener {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    opened: mpsc::UnboundedSender<PageStream>,
    pub(super) unconfirmed: UnconfirmedTakes,
    /// The shards whose last take has failed, and that this instance still tries to take.
    failed_takes: BTreeSet<ShardId>,
    /// The shards that are ready and have no row, as of this pass.
    pub(super) shards_without_row: BTreeSet<ShardId>,
}

impl Opener {
    pub(super) fn new(
        context: Arc<SubscriptionContext>,
        shards: Arc<Shards>,
        opened: mpsc::UnboundedSender<PageStream>,
    ) -> Self {
        Self {
            context,
            shards,
            opened,
            unconfirmed: UnconfirmedTakes::default(),
            failed_takes: BTreeSet::new(),
            shards_without_row: BTreeSet::new(),
        }
    }

    /// Makes the steps. Those that have not begun when the subscription closes are left out.
    pub(super) async fn open_all(&mut self, mut steps: Vec<Step>) -> Vec<(Step, StepOutcome)> {
        for step in steps.iter_mut().filter(|step| step.purpose == Purpose::Resume && step.acks.is_none()) {
            step.acks = step.take.as_ref().and_then(|take| self.unconfirmed.acks_for(take));
        }
        let this = &*self;
        let outcomes = stream::iter(steps).map(|step| async move {
            let sent_at = Instant::now();
            let outcome = if this.context.lifecycle.is_running() { Some(this.open(&step).await) } else { None };
            outcome.map(|outcome| (step, outcome, sent_at))
        });
        let outcomes: Vec<_> = outcomes.buffer_unordered(CALLS_AT_ONCE).collect().await;
        let failed_before = mem::take(&mut self.failed_takes);
        for (step, outcome, sent_at) in outcomes.iter().flatten() {
            if let (Some(take), StepOutcome::Unconfirmed(_)) = (&step.take, outcome) {
                self.unconfirmed.push(SentTake { take: take.clone(), acks: step.acks.clone(), sent_at: *sent_at });
                self.failed_takes.insert(step.shard.id.clone());
            }
        }
        // Each pass repeats the takes that are still wanted. Only a shard without a row may wait for a listing first.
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

    async fn open(&self, step: &Step) -> StepOutcome {
        let shard = self.shards.get_or_insert(&self.context, &step.shard.id);
        shard.update_from_listing(&step.shard, None);
        if let Some(take) = &step.take
            && let Err(outcome) = self.take(&shard, take, step).await
        {
            return outcome;
        }
        // A take is never abandoned for a close, and the renewer releases all that was taken. All else can be.
        select! {
            biased;
            _ = self.context.lifecycle.wait_closing() => StepOutcome::Interrupted,
            outcome = self.open_held(&shard, step) => outcome,
        }
    }

    async fn take(&self, shard: &Shard, take: &Take, step: &Step) -> Result<(), StepOutcome> {
        let sent = DualInstant::now();
        let lease = match self.context.call_store_with_timeout("take", self.context.store.take(take)).await {
            Ok(Write::Applied(lease)) => lease,
            Ok(Write::Refused(row)) => {
                tracing::debug!(shard = %shard.id, "another instance wrote to the row first");
                let is_taken = row.zip(take.seen).is_none_or(|(row, seen)| row.epoch != seen.epoch);
                return Err(StepOutcome::Refused { is_taken });
            }
            Err(error) => {
                shard.report_store_failure("taking the lease", error.clone());
                return Err(StepOutcome::Unconfirmed(error));
            }
        };
        self.context.on_work_succeeded(SubscriptionWork::WriteLeases);
        self.context.pipeline.leases_in_memory.store(lease.in_memory.0, Ordering::Relaxed);
        shard.start_lease_term(&lease, step.acks.as_ref(), sent.adjusted_for_suspension());
        // Somebody changed the checkpoint and not the counter. The next pass plans with the new one.
        if step.purpose == Purpose::Resume && lease.checkpoint.as_ref() != Some(&step.place.checkpoint) {
            shard.leave(LeaveReason::Drain { until: Instant::now() });
            return Err(StepOutcome::Interrupted);
        }
        Ok(())
    }

    async fn open_held(&self, shard: &Arc<Shard>, step: &Step) -> StepOutcome {
        let mut placed = None;
        if let (None, Some(_), Purpose::Reset(until)) = (&step.take, &step.reader, step.purpose) {
            let late =
                |_| Err(ServiceFailure::new(Action::GetShardIterator, FailureKind::Unreachable, "no iterator in time"));
            match timeout_at(until, self.find_place(shard, &step.place.origin)).await.unwrap_or_else(late) {
                Ok(found) => placed = found,
                Err(failure) => return StepOutcome::Unplaced(failure),
            }
        }
        let cause = match step.purpose {
            Purpose::Reset(_) => OpenCause::Reset,
            Purpose::Resume | Purpose::Begin => OpenCause::Row(step.moved.clone()),
            Purpose::BeginTentatively => OpenCause::Tentative,
        };
        let Some(opened) = shard.open_at(step.place.checkpoint.clone(), cause, step.reader.is_some()) else {
            return StepOutcome::Interrupted;
        };
        if step.purpose == Purpose::BeginTentatively {
            // The take has not stored the place. The renewer keeps trying if this takes longer.
            let stored = opened.progress.wait_for(|stored| stored.is_start_stored.then_some(()));
            let _ = timeout(self.context.settings.renew_interval, stored).await;
        }
        if let Some((opening, plan)) = opened.opening.clone().zip(step.reader.clone()) {
            let reader = self.reader(shard, opening, (step, plan), placed).await;
            // It fails only if the subscription was dropped, and then no one needs the pages.
            let _ = self.opened.send(page_stream(reader));
        }
        self.stored(opened, step.purpose).await
    }

    /// Finds the place for a shard that is being read, which stays where it is if there is none. None if the reader can
    /// find it later as well: with enhanced fan-out the service may refuse it for some seconds, and only the tip and
    /// the number of a record cannot wait.
    async fn find_place(
        &self,
        shard: &Shard,
        to: &Origin,
    ) -> Result<Option<read_source::OpenedSource>, ServiceFailure> {
        if self.context.fan_out_consumer.get().is_some() && matches!(to, Origin::Horizon | Origin::Timestamp(_)) {
            return Ok(None);
        }
        let mut throttles = 0;
        loop {
            match read_source::open(&self.context, &shard.id, to, INITIAL_SILENCE_TIMEOUT).await {
                // A shard is in use while the subscription that it still reads from is younger than some seconds.
                Err(failure)
                    if matches!(failure.kind(), FailureKind::Throttled | FailureKind::NotReady)
                        && throttles < MOST_THROTTLES =>
                {
                    throttles += 1;
                    sleep(Duration::from_secs(1)).await;
                }
                opened => return opened.map(Some),
            }
        }
    }

    /// The reader of a step. Unless it is `placed` or `subscribe` waits, its own task fetches the first iterator, so
    /// that a slow call delays no other shard.
    async fn reader(
        &self,
        shard: &Arc<Shard>,
        opening: ShardOpening,
        (Step { place, purpose, moved, .. }, plan): (&Step, ReaderPlan),
        placed: Option<read_source::OpenedSource>,
    ) -> ShardReader {
        let awaited_until = plan.awaited_until.filter(|until| Instant::now() < *until);
        let service_time = placed.as_ref().and_then(|placed| placed.now);
        let tip = service_time.map_or_else(|| place.checkpoint.origin(), |now| Origin::Timestamp(tip_timestamp(now.0)));
        let is_late = place.origin == Origin::Latest && awaited_until.is_none();
        let origin = if is_late { tip.clone() } else { place.origin.clone() };
        let must_ask = self.context.settings.resumes_from_sink() && shard.view().sink_epoch() < opening.epoch;
        let mut reader = ShardReader::new(Arc::clone(shard), opening, origin);
        reader.set_quiet_until(plan.quiet_until);
        reader.set_previous_stop(plan.stopped_at);
        if must_ask {
            reader = reader.with_sink_claim(plan.sink);
        } else if *purpose == Purpose::Resume && moved.is_none() {
            reader.mark_resuming_earlier_start();
        } else if *purpose == Purpose::Begin && plan.is_first_start_unknown {
            self.context.warn_of_unknown_first_start(&shard.id);
        } else if *purpose == Purpose::Begin
            && place.checkpoint != Checkpoint::Since(0)
            && !self.context.has_leases_in_memory()
        {
            self.context.warn_of_default_start(&shard.id);
        }
        if let Some(placed) = placed {
            reader = reader.with_source(placed.source);
        } else if let Some(until) = awaited_until
            && timeout_at(until, reader.open()).await.is_err()
        {
            tracing::warn!(shard = %shard.id, "the first iterator takes long, so the shard opens later");
        }
        reader.resolve_latest(tip);
        reader.log_opening();
        reader
    }

    /// Waits until the row holds the place of a reset, and a little for the release of a lease that is not needed.
    async fn stored(&self, OpenedGeneration { opening, progress }: OpenedGeneration, purpose: Purpose) -> StepOutcome {
        if let Purpose::Reset(until) = purpose {
            match timeout_at(until, progress.wait_for(|stored| stored.is_start_stored.then_some(()))).await {
                Ok(Some(())) => {}
                Ok(None) => return StepOutcome::Interrupted,
                Err(_) => {
                    let error = progress.read(|stored| stored.error.clone());
                    return StepOutcome::Unstored(error.unwrap_or_else(|| StoreError::new("no answer in time")));
                }
            }
        }
        if opening.is_none() {
            // The renewer keeps trying if this takes longer.
            let _ = timeout(self.context.settings.renew_interval, progress.wait_for(|_| None::<()>)).await;
        }
        StepOutcome::Done
    }

    /// Repeats each take without a response once, which shows who has the lease, and releases it.
    pub(super) async fn release_unconfirmed(&mut self) {
        let unconfirmed = self.unconfirmed.drain(Instant::now(), self.context.settings.lease_ttl);
        let this = &*self;
        stream::iter(unconfirmed).for_each_concurrent(CALLS_AT_ONCE, |take| this.release(take)).await;
    }

    async fn release(&self, SentTake { take, acks, .. }: SentTake) {
        let sent = DualInstant::now();
        let lease = match self.context.call_store_with_timeout("take", self.context.store.take(&take)).await {
            Ok(Write::Applied(lease)) => lease,
            Ok(Write::Refused(Some(row))) if was_left_by(&take, &row) => row,
            Ok(Write::Refused(_)) => return,
            Err(error) => {
                return tracing::warn!(
                    shard = %take.key.shard, error = %ErrorChain(&error),
                    "the take has no response: if the store applied it, the lease expires after its time to live"
                );
            }
        };
        let shard = self.shards.get_or_insert(&self.context, &take.key.shard);
        shard.start_lease_term(&lease, acks.as_ref(), sent.adjusted_for_suspension());
        shard.leave(LeaveReason::Drain { until: Instant::now() });
    }
}
