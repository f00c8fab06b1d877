//! Groups the records of a parallel decoder into jobs for tokio's blocking pool (B14).
//!
//! **Only the payloads are sent to the pool.** The deliveries stay in the step, so they are settled in order, and
//! dropping the step nacks them immediately, even if the function hangs.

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
    decode_or_fail,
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

/// Two jobs per thread, so that one job is being decoded while the other job's results wait to be yielded.
const JOBS_PER_THREAD: usize = 2;

/// The limit on the [`DecodeSurplus`], as a multiple of the bytes that fit into the running jobs.
const MAX_SURPLUS_FACTOR: usize = 4;

/// The result of decoding one payload: a value, the reason for a rejection, or a panic.
type DecodeResult<U> = Result<Result<U, NackReason>, PanicPayload>;

type JobReceiver<U> = oneshot::Receiver<Vec<DecodeResult<U>>>;

/// A function that calls [`spawn_job`]. The pointer captures the `Send + 'static` bounds, which only `parallel()`
/// requires.
pub(super) type SpawnJob<T, U, F> = fn(&F, Vec<T>) -> JobReceiver<U>;

/// Decodes `payloads` on the blocking pool, and returns a receiver for the results. The job stops early if the receiver
/// is dropped.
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

/// The records of a job that has started.
struct StartedJob {
    started_at: Instant,
    deliveries: Buffered<vec::IntoIter<Delivery<()>>>,
    /// One guard per record of a bounded read, because the records may come from several subscriptions.
    _open_reads: Vec<OpenReadGuard>,
}

/// The decode jobs of one step, oldest first. Dropping this nacks their records.
pub(super) struct DecodeJobs<T, U, F> {
    finished: Option<(vec::IntoIter<DecodeResult<U>>, StartedJob)>,
    running: VecDeque<(JobReceiver<U>, StartedJob)>,
    waiting: VecDeque<WaitingJob<T>>,
    /// The total number of records in all jobs.
    len: usize,
    /// The number of decoding threads. Determined at the first poll, because the step may be built outside of its
    /// runtime.
    pub(super) threads: Option<usize>,
    surplus: DecodeSurplus,
    drain_filter: DrainFilter,
    size: JobSize,
    decode: F,
    spawn: SpawnJob<T, U, F>,
    id: StepId,
}

impl<T, U, F> DecodeJobs<T, U, F> {
    /// Creates the empty job queues of a parallel decoder. `spawn` runs `decode` for one job's payloads on the blocking
    /// pool.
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

    /// Returns how many decode jobs may run concurrently. Returns `None` if records must be decoded one at a time,
    /// because the surplus is too large: the records that were yielded for shards under backpressure, and now wait
    /// downstream.
    fn max_jobs(&mut self) -> Option<usize> {
        let jobs = *self.threads.get_or_insert_with(thread_count) * JOBS_PER_THREAD;
        (self.surplus.bytes() < MAX_SURPLUS_FACTOR * jobs * TARGET_JOB_BYTES).then_some(jobs)
    }

    pub(super) fn is_full(&mut self) -> bool {
        self.running.len() >= self.max_jobs().unwrap_or(1)
    }

    /// Adds a record to the newest waiting job, or to a new job if that job is full. Once a job is full, starts as many
    /// waiting jobs as may run.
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

    /// Appends an empty decode job, sized by the rate at which downstream steps consume records. The job takes only one
    /// record while too many decoded records of stopped shards are waiting downstream.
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

    /// Spawns as many waiting decode jobs as may run. Jobs that are not full start too, so that a record never waits
    /// for more records to arrive.
    pub(super) fn start_waiting(&mut self) {
        while !self.is_full()
            && let Some(mut job) = self.waiting.pop_front()
        {
            let mut deliveries = Buffered::new(job.deliveries.take().into_iter());
            deliveries.hold = mem::take(&mut job.deliveries.hold);
            let results = (self.spawn)(&self.decode, job.payloads);
            let started = StartedJob { started_at: Instant::now(), deliveries, _open_reads: job.open_reads };
            self.running.push_back((results, started));
        }
    }

    /// Returns `Ready` once the oldest running job has finished, and makes its records available to [`pop`](Self::pop).
    /// Call this only after `pop` has returned `None`.
    pub(super) fn poll_finished(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some((receiver, _)) = self.running.front_mut() else { return Poll::Pending };
        // A runtime that is shutting down runs no jobs. `pop` nacks the records that have no result.
        let results = ready!(receiver.poll_unpin(cx)).unwrap_or_default().into_iter();
        self.size.record_consumed(results.len());
        self.finished = self.running.pop_front().map(|(_, job)| (results, job));
        self.start_waiting();
        Poll::Ready(())
    }

    /// Returns the next decoded record of the finished job, or `None` if the job has no more records. On the way,
    /// rejects or nacks records that failed to decode, and nacks records that the drain filter does not admit.
    pub(super) fn pop(&mut self) -> Option<Delivery<U>> {
        let (results, job) = self.finished.as_mut()?;
        for delivery in job.deliveries.records.by_ref() {
            self.len -= 1;
            let is_admitted = self.drain_filter.admit(delivery.handle(), job.started_at);
            match results.next() {
                // `stop_after_rejections` may have ended the subscription, so produce no further dead letters.
                Some(Ok(Err(_))) if delivery.handle().has_failed() => delivery.nack_unseen(),
                Some(result) if is_admitted => {
                    let replay = |(): &()| result.unwrap_or_else(|panic| resume_unwind(panic));
                    if let Some(delivery) = decode_or_fail(self.id, delivery, replay) {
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

    /// Drops all decode jobs, which nacks their records. Called when the jobs have outlasted a drain, or make no
    /// progress after the end of the input.
    pub(super) fn clear(&mut self) {
        self.finished = None;
        self.running.clear();
        self.waiting.clear();
        self.len = 0;
    }
}

/// Returns the number of worker threads of a multi-threaded runtime, and otherwise the number of cores.
fn thread_count() -> usize {
    let runtime = Handle::current();
    if runtime.runtime_flavor() == RuntimeFlavor::MultiThread {
        runtime.metrics().num_workers()
    } else {
        available_parallelism().map_or(1, NonZero::get)
    }
}
