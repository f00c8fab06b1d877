//! Keeps the runtime responsive while the parallel calls of a step compute on all its threads (B14).
//!
//! A busy worker of tokio serves timers and sockets only after 61 polls. If each poll computes for 100 ms, every stage
//! of a lease renewal waits for 6 s. So while polls are long, they run in `block_in_place`, which hands the other
//! duties of the worker to a spare thread. That costs some ten microseconds, which short polls are spared. A
//! runtime of one thread has no spare one, so there the timers and sockets get a turn between the long polls.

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

/// How often an idle worker is woken.
const WAKE_INTERVAL: Duration = Duration::from_millis(250);

/// How long the calls keep a runtime of one thread. If each poll yielded, a busy neighbour would take most of the time.
const YIELD_INTERVAL: Duration = Duration::from_millis(50);

/// The first polls count as long, since nothing is known of them yet.
const INITIAL_BLOCKING_CREDIT: u32 = 256;

/// For how many short polls a step remembers its long ones.
const MAX_BLOCKING_CREDIT: u32 = 100_000;

/// A call that computes for less than this in all is quick.
const QUICK_CALL_THRESHOLD: Duration = Duration::from_millis(1);

/// How many new calls may queue together after a run of quick ones.
const ADMISSION_PERMITS: u32 = 16;

/// What the calls of one step share.
#[derive(Debug)]
pub(super) struct PollScheduler {
    /// How many more polls count as long.
    blocking_credit: AtomicU32,
    /// A permit for each worker. With more threads, each poll would only take longer.
    thread_permits: Semaphore,
    /// Limits the new calls that queue for a thread, so that the calls that have begun do not wait behind all. Quick
    /// ones enter together, or each would wait for a round of the long polls.
    admission: Semaphore,
    /// The permits that the next new call needs: all after a heavy call, and one less after each quick one.
    admission_cost: AtomicU32,
    /// Only the first of the waiting calls reads the fee, which would be outdated at the turn of the others.
    admission_queue: Semaphore,
    is_multi_thread: bool,
    /// How long the polls have taken since the last yield on a runtime of one thread.
    busy_since_yield: Mutex<Duration>,
}

impl PollScheduler {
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
            // If the system refuses the thread, the calls still work.
            _ = thread::Builder::new()
                .name("kinesis-waker".into())
                .spawn(move || wake_idle_workers(&runtime, &weak_scheduler));
        }
        scheduler
    }

    /// Polls a call to its end. Counts each poll in `polls`, and adds the waits for a thread to `queued`.
    pub(super) async fn run<F>(
        &self,
        mut call: F,
        poll_tracker: &TaskTracker,
        queue_time: Option<&QueueTime>,
    ) -> F::Output
    where
        F: Future<Output: Send> + Send + Unpin,
    {
        // While polls are long, a new call waits here first, so that the calls that have begun get a thread soon.
        let mut admission_permit = None;
        if self.blocking_credit.load(Relaxed) > 0 {
            let _queue_head = self.admission_queue.acquire().await;
            admission_permit = self.admission.acquire_many(self.admission_cost.load(Relaxed)).await.ok();
        }
        let mut updates_cost = admission_permit.is_some();
        let mut busy_time = Duration::ZERO;
        loop {
            // The credit is read for each poll, because a call can begin with short polls and compute later.
            let thread_permit = if self.blocking_credit.load(Relaxed) > 0 {
                self.acquire_thread_permit(queue_time).await
            } else {
                None
            };
            // The call no longer queues, so it frees the entrance.
            drop(admission_permit.take());
            // This future is always ready, with the result of one poll: the permit must not be held while the call
            // waits.
            let polled = poll_fn(|cx| {
                let _in_flight = poll_tracker.token();
                let mut poll = || self.timed_poll(&mut busy_time, || Pin::new(&mut call).poll(cx));
                if thread_permit.is_none() || !self.is_multi_thread {
                    return Poll::Ready(poll());
                }
                // `block_in_place` lifts tokio's budget, and `block_on` sets a new one. Without a budget, a call whose
                // resources are always ready would never be pending, and so never time out.
                Poll::Ready(block_in_place(|| Handle::current().block_on(async { poll() })))
            });
            let polled = polled.await;
            // All polls count, because a call may await a lookup before it computes. A call raises the fee only once,
            // so that quick ones can lower it beside a long one.
            if updates_cost && busy_time >= QUICK_CALL_THRESHOLD {
                updates_cost = false;
                self.admission_cost.store(ADMISSION_PERMITS, Relaxed);
            }
            if let Poll::Ready(output) = polled {
                if updates_cost {
                    // The fee falls slowly, so that a few quick calls let no crowd of heavy ones in.
                    _ = self.admission_cost.fetch_update(Relaxed, Relaxed, |cost| (cost > 1).then_some(cost - 1));
                }
                if thread_permit.is_none() && self.is_multi_thread {
                    // The calls that are queued on this worker then end together, which wakes their step less often.
                    yield_now().await;
                }
                return output;
            }
            drop(thread_permit);
            // The call has registered the waker of this task, so the loop goes on when the call can make progress.
            futures::pending!();
        }
    }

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

    fn timed_poll<R>(&self, busy_time: &mut Duration, poll: impl FnOnce() -> R) -> R {
        let started_at = Instant::now();
        let polled = poll();
        let elapsed = started_at.elapsed();
        *busy_time += elapsed;
        if !self.is_multi_thread {
            *lock(&self.busy_since_yield) += elapsed;
        }
        // A run of short polls writes nothing, so the workers do not contend for the credit.
        let change = |credit| Some(updated_credit(credit, elapsed)).filter(|after| *after != credit);
        _ = self.blocking_credit.fetch_update(Relaxed, Relaxed, change);
        polled
    }
}

/// If a long poll takes the worker that has served timers and sockets last, the idle workers sleep on. A new task wakes
/// one, which then takes over that duty.
#[expect(clippy::disallowed_methods, reason = "the timers of tokio are what stands still")]
fn wake_idle_workers(runtime: &Handle, weak_scheduler: &Weak<PollScheduler>) {
    while weak_scheduler.strong_count() > 0 {
        runtime.spawn(async {});
        thread::sleep(WAKE_INTERVAL);
    }
}

/// Each poll spends one unit and earns one for each millisecond. So polls count as long while their mean is above a
/// millisecond, and the hand-overs cost a small part of the time of the long ones.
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
