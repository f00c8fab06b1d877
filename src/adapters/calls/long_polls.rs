//! Keeps the runtime responsive while the parallel calls of a step compute on all its threads (B14).
//!
//! A busy worker of tokio serves timers and sockets only after 61 polls. If each poll computes for 100 ms, every stage
//! of a lease renewal waits for 6 s. So while polls are long, they run in `block_in_place`, which hands the other
//! duties of the worker to a spare thread. That costs some ten microseconds, which short polls are spared.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    task::Poll,
};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Semaphore,
    task::{block_in_place, yield_now},
    time::{Duration, Instant},
};

/// The first polls count as long, since nothing is known of them yet.
const FIRST_CREDIT: u32 = 256;

/// For how many short polls a step remembers its long ones.
const MOST_CREDIT: u32 = 100_000;

/// What the calls of one step share.
#[derive(Debug)]
pub(super) struct LongPolls {
    /// How many more polls count as long.
    credit: AtomicU32,
    /// A permit for each worker. With more threads, each poll would only take longer, while its timeout runs. None on
    /// a runtime of one thread, which has no spare ones.
    threads: Option<Semaphore>,
}

impl LongPolls {
    pub(super) fn of_current_runtime() -> Self {
        let runtime = Handle::current();
        let has_workers = runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
        let threads = has_workers.then(|| Semaphore::new(runtime.metrics().num_workers()));
        Self { credit: AtomicU32::new(FIRST_CREDIT), threads }
    }

    /// Polls a call to its end.
    pub(super) async fn run<F: Future<Output: Send> + Send>(&self, mut call: Pin<&mut F>) -> F::Output {
        let Some(threads) = &self.threads else { return call.await };
        loop {
            let thread = if self.credit.load(Relaxed) > 0 { threads.acquire().await.ok() } else { None };
            let polled = poll_fn(|cx| {
                let mut poll = || self.timed(|| call.as_mut().poll(cx));
                if thread.is_none() {
                    return Poll::Ready(poll());
                }
                // `block_in_place` lifts tokio's budget, and `block_on` sets a new one. Without a budget, a call whose
                // resources are always ready would never be pending, and so never time out.
                Poll::Ready(block_in_place(|| Handle::current().block_on(async { poll() })))
            });
            if let Poll::Ready(output) = polled.await {
                if thread.is_none() {
                    // The calls that are queued on this worker then end together, which wakes their step less often.
                    yield_now().await;
                }
                return output;
            }
            drop(thread);
            futures::pending!();
        }
    }

    fn timed<R>(&self, poll: impl FnOnce() -> R) -> R {
        let began = Instant::now();
        let polled = poll();
        let took = began.elapsed();
        // A run of short polls writes nothing, so the workers do not contend for the credit.
        let change = |credit| Some(credit_after(credit, took)).filter(|after| *after != credit);
        _ = self.credit.fetch_update(Relaxed, Relaxed, change);
        polled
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
}
