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
    decoded,
    job_size::{JOB_BYTES, JobSize},
    left_shards::LeftShards,
    surplus::Surplus,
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

/// How many times the [`Surplus`] may exceed what fits into the jobs.
const MOST_SURPLUS: usize = 4;

/// What the function has made of one payload.
type Answer<U> = Result<Result<U, NackReason>, PanicPayload>;

type Answers<U> = oneshot::Receiver<Vec<Answer<U>>>;

/// Calls [`spawn_job`], with the bounds that only `parallel()` demands.
pub(super) type SpawnJob<T, U, F> = fn(&F, Vec<T>) -> Answers<U>;

/// Decodes payloads on the blocking pool, until the result is dropped.
pub(super) fn spawn_job<T: Send + 'static, U: Send + 'static, X: Display>(
    mut decode: impl FnMut(&T) -> Result<U, X> + Send + 'static,
    payloads: Vec<T>,
) -> Answers<U> {
    let (sender, receiver) = oneshot::channel();
    let span = Span::current();
    spawn_blocking(move || {
        let _entered = span.enter();
        let mut answers = Vec::with_capacity(payloads.len());
        for payload in payloads {
            if sender.is_closed() {
                return;
            }
            let decode = &mut decode;
            answers.push(catch_unwind(AssertUnwindSafe(move || decode(&payload).map_err(NackReason::from_message))));
        }
        drop(sender.send(answers));
    });
    receiver
}

/// A job that has not started.
struct WaitingJob<T> {
    payloads: Vec<T>,
    deliveries: Buffered<Vec<Delivery<()>>>,
    reads: Vec<OpenReadGuard>,
    bytes: usize,
    most_records: usize,
}

impl<T> WaitingJob<T> {
    fn is_full(&self) -> bool {
        self.payloads.len() >= self.most_records || self.bytes >= JOB_BYTES
    }
}

/// A job that has started, with its answers or their receiver.
struct StartedJob<A> {
    answers: A,
    started_at: Instant,
    deliveries: Buffered<vec::IntoIter<Delivery<()>>>,
    /// One for each record of a bounded read, because the records may be of several subscriptions.
    reads: Vec<OpenReadGuard>,
}

/// The jobs of one step, from the oldest on. Dropping it nacks their records.
pub(super) struct DecodeJobs<T, U, F> {
    finished: Option<StartedJob<vec::IntoIter<Answer<U>>>>,
    running: VecDeque<StartedJob<Answers<U>>>,
    waiting: VecDeque<WaitingJob<T>>,
    /// The records of all jobs.
    len: usize,
    /// None before the first poll, because the step may be built outside of its runtime.
    pub(super) threads: Option<usize>,
    surplus: Surplus,
    left: LeftShards,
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
            left: LeftShards::default(),
            surplus: Surplus::default(),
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
    fn most_jobs(&mut self) -> Option<usize> {
        let jobs = *self.threads.get_or_insert_with(thread_count) * JOBS_PER_THREAD;
        (self.surplus.bytes() < MOST_SURPLUS * jobs * JOB_BYTES).then_some(jobs)
    }

    pub(super) fn is_full(&mut self) -> bool {
        self.running.len() >= self.most_jobs().unwrap_or(1)
    }

    /// Adds a record to the last job, and starts that job if it is full and may run.
    pub(super) fn push(&mut self, delivery: Delivery<T>) {
        if self.waiting.back().is_none_or(WaitingJob::is_full) {
            self.add_job();
        }
        let Some(job) = self.waiting.back_mut() else { return };
        self.len += 1;
        job.bytes += delivery.bytes();
        job.reads.extend(OpenReadGuard::for_shard(delivery.handle()));
        job.deliveries.push(delivery.map(|payload| job.payloads.push(payload)));
        if job.is_full() {
            self.start_waiting();
        }
    }

    fn add_job(&mut self) {
        self.surplus.review();
        let most_records = self.most_jobs().map_or(1, |jobs| self.size.records(jobs, Instant::now()));
        self.waiting.push_back(WaitingJob {
            payloads: Vec::with_capacity(most_records),
            deliveries: Buffered::new(Vec::with_capacity(most_records)),
            reads: Vec::new(),
            bytes: 0,
            most_records,
        });
    }

    /// Starts the jobs that may run, whether they are full or not.
    pub(super) fn start_waiting(&mut self) {
        while !self.is_full()
            && let Some(mut job) = self.waiting.pop_front()
        {
            let mut deliveries = Buffered::new(job.deliveries.take().into_iter());
            deliveries.hold = mem::take(&mut job.deliveries.hold);
            let answers = (self.spawn)(&self.decode, job.payloads);
            self.running.push_back(StartedJob { answers, started_at: Instant::now(), deliveries, reads: job.reads });
        }
    }

    /// Ready once the oldest job has finished. Call it only after [`pop`](Self::pop) has returned none.
    pub(super) fn poll_finished(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(oldest) = self.running.front_mut() else { return Poll::Pending };
        // A runtime that is shutting down runs no job. The records without an answer are nacked.
        let answers = ready!(oldest.answers.poll_unpin(cx)).unwrap_or_default().into_iter();
        self.size.taken(answers.len());
        let oldest = self.running.pop_front();
        self.finished = oldest.map(|StartedJob { started_at, deliveries, reads, .. }| StartedJob {
            answers,
            started_at,
            deliveries,
            reads,
        });
        self.start_waiting();
        Poll::Ready(())
    }

    /// The next record of the finished job. Those that have failed before it are rejected or nacked.
    pub(super) fn pop(&mut self) -> Option<Delivery<U>> {
        let job = self.finished.as_mut()?;
        for delivery in job.deliveries.records.by_ref() {
            self.len -= 1;
            let is_wanted = self.left.admit(delivery.handle(), job.started_at);
            match job.answers.next() {
                // `stop_after_rejections` may have ended the subscription, and so wants no further dead letter.
                Some(Ok(Err(_))) if delivery.handle().has_failed() => delivery.nack_unseen(),
                Some(answer) if is_wanted => {
                    let replay = |(): &()| answer.unwrap_or_else(|panic| resume_unwind(panic));
                    if let Some(delivery) = decoded(self.id, delivery, replay) {
                        self.surplus.note(&delivery);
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
