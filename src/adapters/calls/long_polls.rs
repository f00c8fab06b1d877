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
const FIRST_CREDIT: u32 = 256;

/// For how many short polls a step remembers its long ones.
const MOST_CREDIT: u32 = 100_000;

/// A call that computes for less than this in all is quick.
const QUICK_CALL: Duration = Duration::from_millis(1);

/// How many new calls may queue together after a run of quick ones.
const ENTRANCE_PERMITS: u32 = 16;

/// What the calls of one step share.
#[derive(Debug)]
pub(super) struct LongPolls {
    /// How many more polls count as long.
    credit: AtomicU32,
    /// A permit for each worker. With more threads, each poll would only take longer.
    threads: Semaphore,
    /// Limits the new calls that queue for a thread, so that the calls that have begun do not wait behind all. Quick
    /// ones enter together, or each would wait for a round of the long polls.
    entrance: Semaphore,
    /// The permits that the next new call needs: all after a heavy call, and one less after each quick one.
    fee: AtomicU32,
    /// Only the first of the waiting calls reads the fee, which would be outdated at the turn of the others.
    line: Semaphore,
    has_workers: bool,
    /// How long the polls have taken since the last yield on a runtime of one thread.
    busy_for: Mutex<Duration>,
}

impl LongPolls {
    pub(super) fn of_current_runtime() -> Arc<Self> {
        let runtime = Handle::current();
        let has_workers = runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
        let threads = Semaphore::new(runtime.metrics().num_workers());
        let entrance = Semaphore::new(ENTRANCE_PERMITS as usize);
        let fee = ENTRANCE_PERMITS.into();
        let line = Semaphore::new(1);
        let busy_for = Mutex::default();
        let polls = Arc::new(Self { credit: FIRST_CREDIT.into(), threads, entrance, fee, line, has_workers, busy_for });
        if has_workers {
            let step = Arc::downgrade(&polls);
            // If the system refuses the thread, the calls still work.
            _ = thread::Builder::new().name("kinesis-waker".into()).spawn(move || wake_idle_workers(&runtime, &step));
        }
        polls
    }

    /// Polls a call to its end. Counts each poll in `polls`, and adds the waits for a thread to `queued`.
    pub(super) async fn run<F>(&self, mut call: F, polls: &TaskTracker, queued: Option<&QueueTime>) -> F::Output
    where
        F: Future<Output: Send> + Send + Unpin,
    {
        // While polls are long, a new call waits here first, so that the calls that have begun get a thread soon.
        let mut entrance = None;
        if self.credit.load(Relaxed) > 0 {
            let _first = self.line.acquire().await;
            entrance = self.entrance.acquire_many(self.fee.load(Relaxed)).await.ok();
        }
        let mut sets_fee = entrance.is_some();
        let mut computed = Duration::ZERO;
        loop {
            // The credit is read for each poll, because a call can begin with short polls and compute later.
            let thread = if self.credit.load(Relaxed) > 0 { self.wait_for_thread(queued).await } else { None };
            // The call no longer queues, so it frees the entrance.
            drop(entrance.take());
            // This future is always ready, with the result of one poll: the permit must not be held while the call
            // waits.
            let polled = poll_fn(|cx| {
                let _under_way = polls.token();
                let mut poll = || self.timed(&mut computed, || Pin::new(&mut call).poll(cx));
                if thread.is_none() || !self.has_workers {
                    return Poll::Ready(poll());
                }
                // `block_in_place` lifts tokio's budget, and `block_on` sets a new one. Without a budget, a call whose
                // resources are always ready would never be pending, and so never time out.
                Poll::Ready(block_in_place(|| Handle::current().block_on(async { poll() })))
            });
            let polled = polled.await;
            // All polls count, because a call may await a lookup before it computes. A call raises the fee only once,
            // so that quick ones can lower it beside a long one.
            if sets_fee && computed >= QUICK_CALL {
                sets_fee = false;
                self.fee.store(ENTRANCE_PERMITS, Relaxed);
            }
            if let Poll::Ready(output) = polled {
                if sets_fee {
                    // The fee falls slowly, so that a few quick calls let no crowd of heavy ones in.
                    _ = self.fee.fetch_update(Relaxed, Relaxed, |fee| (fee > 1).then_some(fee - 1));
                }
                if thread.is_none() && self.has_workers {
                    // The calls that are queued on this worker then end together, which wakes their step less often.
                    yield_now().await;
                }
                return output;
            }
            drop(thread);
            // The call has registered the waker of this task, so the loop goes on when the call can make progress.
            futures::pending!();
        }
    }

    async fn wait_for_thread(&self, queued: Option<&QueueTime>) -> Option<SemaphorePermit<'_>> {
        let began = Instant::now();
        let thread = self.threads.acquire().await.ok();
        if !self.has_workers && *lock(&self.busy_for) >= YIELD_INTERVAL {
            yield_now().await;
            *lock(&self.busy_for) = Duration::ZERO;
        }
        if let Some(queued) = queued {
            *lock(queued) += began.elapsed();
        }
        thread
    }

    fn timed<R>(&self, computed: &mut Duration, poll: impl FnOnce() -> R) -> R {
        let began = Instant::now();
        let polled = poll();
        let took = began.elapsed();
        *computed += took;
        if !self.has_workers {
            *lock(&self.busy_for) += took;
        }
        // A run of short polls writes nothing, so the workers do not contend for the credit.
        let change = |credit| Some(credit_after(credit, took)).filter(|after| *after != credit);
        _ = self.credit.fetch_update(Relaxed, Relaxed, change);
        polled
    }
}

/// If a long poll takes the worker that has served timers and sockets last, the idle workers sleep on. A new task wakes
/// one, which then takes over that duty.
#[expect(clippy::disallowed_methods, reason = "the timers of tokio are what stands still")]
fn wake_idle_workers(runtime: &Handle, step: &Weak<LongPolls>) {
    while step.strong_count() > 0 {
        runtime.spawn(async {});
        thread::sleep(WAKE_INTERVAL);
    }
}

/// Each poll spends one unit and earns one for each millisecond. So polls count as long while their mean is above a
/// millisecond, and the hand-overs cost a small part of the time of the long ones.
fn credit_after(credit: u32, took: Duration) -> u32 {
    let earned = u32::try_from(took.as_millis()).unwrap_or(MOST_CREDIT);
    credit.saturating_add(earned).saturating_sub(1).min(MOST_CREDIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    // B14
    #[test]
    fn long_polls_earn_the_credit_that_short_ones_spend() {
        let table = [(0, 50, 0), (5, 50, 4), (5, 1_500, 5), (0, 2_000, 1), (3, 500_000, 502), (9, u64::MAX, 100_000)];
        for (credit, micros, expected) in table {
            assert_eq!(credit_after(credit, Duration::from_micros(micros)), expected, "{credit}, {micros} µs");
        }
    }

    // B14
    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the call has to block its thread")]
    async fn after_a_call_that_computes_behind_a_lookup_new_calls_enter_one_by_one() {
        let polls = LongPolls::of_current_runtime();
        polls.fee.store(1, Relaxed);
        let call = Box::pin(async {
            yield_now().await;
            thread::sleep(Duration::from_millis(4));
        });
        polls.run(call, &TaskTracker::new(), None).await;
        assert_eq!(polls.fee.load(Relaxed), ENTRANCE_PERMITS);
    }
}
