//! Keeps the runtime responsive while the parallel calls of a step compute on all its threads (B14).
//!
//! A busy tokio worker services timers and sockets only every 61 polls. If each poll computes for 100 ms, every stage
//! of a lease renewal waits for 6 s. So while polls are long, they run in `block_in_place`, which hands the worker's
//! other duties to a spare thread. That costs some ten microseconds, so short polls run directly. A single-threaded
//! runtime has no spare thread, so there the scheduler yields between long polls to let timers and sockets run.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    task::Poll,
    thread,
};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::{Semaphore, SemaphorePermit},
    task::{block_in_place, yield_now},
    time::{Duration, Instant},
};
use tokio_util::task::TaskTracker;

use super::call_timeout::QueueTime;
use crate::util::mutex::lock;

/// How often [`wake_idle_workers`] wakes an idle worker.
const WAKE_INTERVAL: Duration = Duration::from_millis(250);

/// How long the calls may occupy a single-threaded runtime before they yield. If every poll yielded, another busy task
/// would take most of the time.
const YIELD_INTERVAL: Duration = Duration::from_millis(50);

/// The initial blocking credit. The first polls are treated as long, because none has been measured yet.
const INITIAL_BLOCKING_CREDIT: u32 = 256;

/// The maximum blocking credit: after this many short polls in a row, earlier long polls have no more effect.
const MAX_BLOCKING_CREDIT: u32 = 100_000;

/// A call counts as quick if its polls take less than this in total.
const QUICK_CALL_THRESHOLD: Duration = Duration::from_millis(1);

/// The maximum number of new calls that may queue for a thread together, which is reached after a run of quick calls.
const ADMISSION_PERMITS: u32 = 16;

/// Schedules the polls of one step's parallel calls. Shared by all calls of the step.
#[derive(Debug)]
pub(super) struct PollScheduler {
    /// The number of further polls that are treated as long. See [`updated_credit`].
    blocking_credit: AtomicU32,
    /// Limits concurrent long polls to one per worker. With more threads, each poll would only take longer.
    thread_permits: Semaphore,
    /// Limits how many new calls queue for a thread, so that calls that have already started do not wait behind all of
    /// them. Quick calls are admitted together, because otherwise each would wait for a full round of long polls.
    admission: Semaphore,
    /// The number of `admission` permits that the next new call needs. A heavy call resets it to all permits, and each
    /// quick call lowers it by one.
    admission_cost: AtomicU32,
    /// Lets only the first waiting call read `admission_cost`. A value that the other calls read now would be stale by
    /// the time they are admitted.
    admission_queue: Semaphore,
    is_multi_thread: bool,
    /// The total duration of the polls since the last yield. Only used on a single-threaded runtime.
    busy_since_yield: Mutex<Duration>,
}

impl PollScheduler {
    /// Creates a scheduler for the current tokio runtime. On a multi-threaded runtime, also spawns a thread that runs
    /// [`wake_idle_workers`] until the scheduler is dropped.
    pub(super) fn for_current_runtime() -> Arc<Self> {
        let runtime = Handle::current();
        let is_multi_thread = runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
        let thread_permits = Semaphore::new(runtime.metrics().num_workers());
        let admission = Semaphore::new(ADMISSION_PERMITS as usize);
        let admission_cost = ADMISSION_PERMITS.into();
        let admission_queue = Semaphore::new(1);
        let busy_since_yield = Mutex::default();
        let scheduler = Arc::new(Self {
            blocking_credit: INITIAL_BLOCKING_CREDIT.into(),
            thread_permits,
            admission,
            admission_cost,
            admission_queue,
            is_multi_thread,
            busy_since_yield,
        });
        if is_multi_thread {
            let weak_scheduler = Arc::downgrade(&scheduler);
            // Ignore a failure to spawn the thread, because the calls work without it.
            _ = thread::Builder::new()
                .name("kinesis-waker".into())
                .spawn(move || wake_idle_workers(&runtime, &weak_scheduler));
        }
        scheduler
    }

    /// Drives one call of a `parallel()` step to completion, without starving the runtime's timers and sockets. While
    /// polls are long, which a `blocking_credit` above zero indicates, each poll first waits for a thread permit, and
    /// runs in `block_in_place` on a multi-threaded runtime.
    ///
    /// Holds a token of `poll_tracker` during each poll, so that a close can wait for the poll. Adds the time spent
    /// waiting for a thread to `queue_time`.
    pub(super) async fn run<F>(
        &self,
        mut call: F,
        poll_tracker: &TaskTracker,
        queue_time: Option<&QueueTime>,
    ) -> F::Output
    where
        F: Future<Output: Send> + Send + Unpin,
    {
        // While polls are long, a new call first waits for admission, so that started calls get a thread soon.
        let mut admission_permit = None;
        if self.blocking_credit.load(Relaxed) > 0 {
            let _queue_head = self.admission_queue.acquire().await;
            admission_permit = self.admission.acquire_many(self.admission_cost.load(Relaxed)).await.ok();
        }
        let mut updates_cost = admission_permit.is_some();
        let mut busy_time = Duration::ZERO;
        loop {
            // Read the credit before each poll, because a call can start with short polls and compute later.
            let thread_permit = if self.blocking_credit.load(Relaxed) > 0 {
                self.acquire_thread_permit(queue_time).await
            } else {
                None
            };
            // The call has left the queue for a thread, so admit the next new call.
            drop(admission_permit.take());
            // This future polls the call once and is always ready, because the thread permit must not be held while the
            // call is pending.
            let polled = poll_fn(|cx| {
                let _in_flight = poll_tracker.token();
                let mut poll = || self.timed_poll(&mut busy_time, || Pin::new(&mut call).poll(cx));
                if thread_permit.is_none() || !self.is_multi_thread {
                    return Poll::Ready(poll());
                }
                // `block_in_place` disables tokio's coop budget, and `block_on` sets a new budget. Without a budget, a
                // call whose resources are always ready would never be pending, and so never time out.
                Poll::Ready(block_in_place(|| Handle::current().block_on(async { poll() })))
            });
            let polled = polled.await;
            // Count all polls, because a call may await a lookup before it computes. A call raises the admission cost
            // only once, so that quick calls can lower it while a long call runs.
            if updates_cost && busy_time >= QUICK_CALL_THRESHOLD {
                updates_cost = false;
                self.admission_cost.store(ADMISSION_PERMITS, Relaxed);
            }
            if let Poll::Ready(output) = polled {
                if updates_cost {
                    // Lower the cost slowly, so that a few quick calls do not let many heavy calls in.
                    _ = self.admission_cost.fetch_update(Relaxed, Relaxed, |cost| (cost > 1).then_some(cost - 1));
                }
                if thread_permit.is_none() && self.is_multi_thread {
                    // Yield so that the calls queued on this worker finish together, and wake their step less often.
                    yield_now().await;
                }
                return output;
            }
            drop(thread_permit);
            // The call has registered this task's waker, so the loop resumes when the call can make progress.
            futures::pending!();
        }
    }

    /// Waits for a permit to run a long poll, and adds the wait to `queue_time`. On a single-threaded runtime, also
    /// yields if the calls have been busy for [`YIELD_INTERVAL`]. Returns `None` only if the semaphore is closed.
    async fn acquire_thread_permit(&self, queue_time: Option<&QueueTime>) -> Option<SemaphorePermit<'_>> {
        let started_at = Instant::now();
        let thread_permit = self.thread_permits.acquire().await.ok();
        if !self.is_multi_thread && *lock(&self.busy_since_yield) >= YIELD_INTERVAL {
            yield_now().await;
            *lock(&self.busy_since_yield) = Duration::ZERO;
        }
        if let Some(queue_time) = queue_time {
            *lock(queue_time) += started_at.elapsed();
        }
        thread_permit
    }

    /// Runs `poll` and measures its duration. Adds the duration to the call's `busy_time`, and updates the blocking
    /// credit, which decides whether later polls are treated as long.
    fn timed_poll<R>(&self, busy_time: &mut Duration, poll: impl FnOnce() -> R) -> R {
        let started_at = Instant::now();
        let polled = poll();
        let elapsed = started_at.elapsed();
        *busy_time += elapsed;
        if !self.is_multi_thread {
            *lock(&self.busy_since_yield) += elapsed;
        }
        // Skip the write if the credit is unchanged, so that the workers do not contend for it during a run of short
        // polls.
        let change = |credit| Some(updated_credit(credit, elapsed)).filter(|after| *after != credit);
        _ = self.blocking_credit.fetch_update(Relaxed, Relaxed, change);
        polled
    }
}

/// Spawns an empty task every [`WAKE_INTERVAL`] until the scheduler is dropped. Runs on a dedicated thread.
///
/// If a long poll occupies the worker that last serviced timers and sockets, the idle workers stay asleep. A new task
/// wakes an idle worker, which then takes over the timers and sockets.
#[expect(clippy::disallowed_methods, reason = "the timers of tokio are what stands still")]
fn wake_idle_workers(runtime: &Handle, weak_scheduler: &Weak<PollScheduler>) {
    while weak_scheduler.strong_count() > 0 {
        runtime.spawn(async {});
        thread::sleep(WAKE_INTERVAL);
    }
}

/// Returns the blocking credit after a poll that took `elapsed`. The credit is the number of further polls that the
/// scheduler treats as long, and so runs with a thread permit.
///
/// Each poll costs one unit, and earns one unit per millisecond. So polls are treated as long while their mean duration
/// is above a millisecond, and the overhead of `block_in_place` stays a small fraction of the time spent in long polls.
fn updated_credit(credit: u32, elapsed: Duration) -> u32 {
    let earned = u32::try_from(elapsed.as_millis()).unwrap_or(MAX_BLOCKING_CREDIT);
    credit.saturating_add(earned).saturating_sub(1).min(MAX_BLOCKING_CREDIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    // B14
    #[test]
    fn long_polls_earn_the_credit_that_short_ones_spend() {
        let table = [(0, 50, 0), (5, 50, 4), (5, 1_500, 5), (0, 2_000, 1), (3, 500_000, 502), (9, u64::MAX, 100_000)];
        for (credit, micros, expected) in table {
            assert_eq!(updated_credit(credit, Duration::from_micros(micros)), expected, "{credit}, {micros} µs");
        }
    }

    // B14
    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the call has to block its thread")]
    async fn after_a_call_that_computes_behind_a_lookup_new_calls_enter_one_by_one() {
        let polls = PollScheduler::for_current_runtime();
        polls.admission_cost.store(1, Relaxed);
        let call = Box::pin(async {
            yield_now().await;
            thread::sleep(Duration::from_millis(4));
        });
        polls.run(call, &TaskTracker::new(), None).await;
        assert_eq!(polls.admission_cost.load(Relaxed), ADMISSION_PERMITS);
    }
}
