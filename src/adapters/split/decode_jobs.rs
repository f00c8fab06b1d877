//! The records of a parallel decoder, in jobs for tokio's blocking pool (B14).
//!
//! **Only the payloads go to the pool.** The deliveries stay here, so they are settled in their order, and a drop of
//! the step nacks them at once, even if the function hangs.

use std::{
    collections::VecDeque,
    fmt::Display,
    mem,
    num::NonZero,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    task::{Context, Poll, ready},
    thread::available_parallelism,
    vec,
};

use futures::FutureExt;
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::oneshot,
    task::spawn_blocking,
    time::Instant,
};
use tracing::Span;

use super::{
    decode_or_settle,
    decode_surplus::DecodeSurplus,
    drain_filter::DrainFilter,
    job_size::{JobSize, TARGET_JOB_BYTES},
};
use crate::{
    config::redelivery::NackReason,
    delivery::{
        Delivery,
        step::{Buffered, OpenReadGuard, PanicPayload, StepId},
    },
};

/// One job of a thread is being decoded while the results of the other wait for their turn.
const JOBS_PER_THREAD: usize = 2;

/// How many times the [`DecodeSurplus`] may exceed what fits into the jobs.
const MAX_SURPLUS_FACTOR: usize = 4;

/// What the function has made of one payload.
type DecodeResult<U> = Result<Result<U, NackReason>, PanicPayload>;

type JobReceiver<U> = oneshot::Receiver<Vec<DecodeResult<U>>>;

/// Calls [`spawn_job`], with the bounds that only `parallel()` demands.
pub(super) type SpawnJob<T, U, F> = fn(&F, Vec<T>) -> JobReceiver<U>;

/// Decodes payloads on the blocking pool, until the result is dropped.
pub(super) fn spawn_job<T: Send + 'static, U: Send + 'static, X: Display>(
    mut decode: impl FnMut(&T) -> Result<U, X> + Send + 'static,
    payloads: Vec<T>,
) -> JobReceiver<U> {
    let (sender, receiver) = oneshot::channel();
    let span = Span::current();
    spawn_blocking(move || {
        let _entered = span.enter();
        let mut results = Vec::with_capacity(payloads.len());
        for payload in payloads {
            if sender.is_closed() {
                return;
            }
            let decode = &mut decode;
            results.push(catch_unwind(AssertUnwindSafe(move || decode(&payload).map_err(NackReason::from_message))));
        }
        drop(sender.send(results));
    });
    receiver
}

/// A job that has not started.
struct WaitingJob<T> {
    payloads: Vec<T>,
    deliveries: Buffered<Vec<Delivery<()>>>,
    open_reads: Vec<OpenReadGuard>,
    bytes: usize,
    max_records: usize,
}

impl<T> WaitingJob<T> {
    fn is_full(&self) -> bool {
        self.payloads.len() >= self.max_records || self.bytes >= TARGET_JOB_BYTES
    }
}

/// A job that has started, with its answers or their receiver.
struct StartedJob<A> {
    results: A,
    started_at: Instant,
    deliveries: Buffered<vec::IntoIter<Delivery<()>>>,
    /// One for each record of a bounded read, because the records may be of several subscriptions.
    open_reads: Vec<OpenReadGuard>,
}

/// The jobs of one step, from the oldest on. Dropping it nacks their records.
pub(super) struct DecodeJobs<T, U, F> {
    finished: Option<StartedJob<vec::IntoIter<DecodeResult<U>>>>,
    running: VecDeque<StartedJob<JobReceiver<U>>>,
    waiting: VecDeque<WaitingJob<T>>,
    /// The records of all jobs.
    len: usize,
    /// None before the first poll, because the step may be built outside of its runtime.
    pub(super) threads: Option<usize>,
    surplus: DecodeSurplus,
    drain_filter: DrainFilter,
    size: JobSize,
    decode: F,
    spawn: SpawnJob<T, U, F>,
    id: StepId,
}

impl<T, U, F> DecodeJobs<T, U, F> {
    pub(super) fn new(decode: F, spawn: SpawnJob<T, U, F>, id: StepId) -> Self {
        Self {
            finished: None,
            running: VecDeque::new(),
            waiting: VecDeque::new(),
            len: 0,
            threads: None,
            drain_filter: DrainFilter::default(),
            surplus: DecodeSurplus::default(),
            size: JobSize::default(),
            decode,
            spawn,
            id,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// How many jobs may run. None if the surplus is so large that records are decoded one at a time.
    fn max_jobs(&mut self) -> Option<usize> {
        let jobs = *self.threads.get_or_insert_with(thread_count) * JOBS_PER_THREAD;
        (self.surplus.bytes() < MAX_SURPLUS_FACTOR * jobs * TARGET_JOB_BYTES).then_some(jobs)
    }

    pub(super) fn is_full(&mut self) -> bool {
        self.running.len() >= self.max_jobs().unwrap_or(1)
    }

    /// Adds a record to the last job, and starts that job if it is full and may run.
    pub(super) fn push(&mut self, delivery: Delivery<T>) {
        if self.waiting.back().is_none_or(WaitingJob::is_full) {
            self.add_job();
        }
        let Some(job) = self.waiting.back_mut() else { return };
        self.len += 1;
        job.bytes += delivery.bytes();
        job.open_reads.extend(OpenReadGuard::for_shard(delivery.handle()));
        job.deliveries.push(delivery.map(|payload| job.payloads.push(payload)));
        if job.is_full() {
            self.start_waiting();
        }
    }

    fn add_job(&mut self) {
        self.surplus.prune_resumed();
        let max_records = self.max_jobs().map_or(1, |jobs| self.size.records_per_job(jobs, Instant::now()));
        self.waiting.push_back(WaitingJob {
            payloads: Vec::with_capacity(max_records),
            deliveries: Buffered::new(Vec::with_capacity(max_records)),
            open_reads: Vec::new(),
            bytes: 0,
            max_records,
        });
    }

    /// Starts the jobs that may run, whether they are full or not.
    pub(super) fn start_waiting(&mut self) {
        while !self.is_full()
            && let Some(mut job) = self.waiting.pop_front()
        {
            let mut deliveries = Buffered::new(job.deliveries.take().into_iter());
            deliveries.hold = mem::take(&mut job.deliveries.hold);
            let results = (self.spawn)(&self.decode, job.payloads);
            self.running.push_back(StartedJob {
                results,
                started_at: Instant::now(),
                deliveries,
                open_reads: job.open_reads,
            });
        }
    }

    /// Ready once the oldest job has finished. Call it only after [`pop`](Self::pop) has returned none.
    pub(super) fn poll_finished(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(oldest) = self.running.front_mut() else { return Poll::Pending };
        // A runtime that is shutting down runs no job. The records without an answer are nacked.
        let results = ready!(oldest.results.poll_unpin(cx)).unwrap_or_default().into_iter();
        self.size.record_consumed(results.len());
        let oldest = self.running.pop_front();
        self.finished = oldest.map(|StartedJob { started_at, deliveries, open_reads, .. }| StartedJob {
            results,
            started_at,
            deliveries,
            open_reads,
        });
        self.start_waiting();
        Poll::Ready(())
    }

    /// The next record of the finished job. Those that have failed before it are rejected or nacked.
    pub(super) fn pop(&mut self) -> Option<Delivery<U>> {
        let job = self.finished.as_mut()?;
        for delivery in job.deliveries.records.by_ref() {
            self.len -= 1;
            let is_admitted = self.drain_filter.admit(delivery.handle(), job.started_at);
            match job.results.next() {
                // `stop_after_rejections` may have ended the subscription, and so wants no further dead letter.
                Some(Ok(Err(_))) if delivery.handle().has_failed() => delivery.nack_unseen(),
                Some(result) if is_admitted => {
                    let replay = |(): &()| result.unwrap_or_else(|panic| resume_unwind(panic));
                    if let Some(delivery) = decode_or_settle(self.id, delivery, replay) {
                        self.surplus.record_yield(&delivery);
                        return Some(delivery);
                    }
                }
                _ => delivery.nack_unseen(),
            }
        }
        self.finished = None;
        None
    }

    /// Nacks all records.
    pub(super) fn clear(&mut self) {
        self.finished = None;
        self.running.clear();
        self.waiting.clear();
        self.len = 0;
    }
}

/// As many as the runtime has workers, or else as the machine has cores.
fn thread_count() -> usize {
    let runtime = Handle::current();
    if runtime.runtime_flavor() == RuntimeFlavor::MultiThread {
        runtime.metrics().num_workers()
    } else {
        available_parallelism().map_or(1, NonZero::get)
    }
}
