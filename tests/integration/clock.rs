//! tokio's paused clock, for tests on sockets.
//!
//! Left to itself, a paused clock jumps to the next timer whenever the test waits for a response. It does not jump
//! while a blocking task runs, so each function here starts one.

use std::{sync::mpsc, thread};

use tokio::{
    select,
    sync::mpsc::channel,
    task::spawn_blocking,
    time::{Duration, Instant, advance, pause},
};

use crate::wire::PATIENCE;

const TICK: Duration = Duration::from_millis(10);

/// Runs `work` while the clock stands still, and fails if it has to wait for a timer.
pub(crate) async fn without_waiting(work: impl Future<Output = ()>) {
    pause();
    let (_working, ended) = mpsc::channel::<()>();
    let (patience, begun) = (spawn_blocking(move || ended.recv_timeout(PATIENCE)), Instant::now());
    select! {
        () = work => assert_eq!(begun.elapsed(), Duration::ZERO),
        _ = patience => panic!("the work waits for a timer, or hangs"),
    }
}

/// Runs `work` on a clock that advances one tick at a time, and no faster than the real one. However long the thread of
/// the test is busy or waits for a core, that counts as two ticks at most.
#[expect(clippy::disallowed_methods, reason = "the paused clock needs a real one to follow")]
pub(crate) async fn tick_by_tick<T>(work: impl Future<Output = T>) -> T {
    pause();
    let (tick, mut ticks) = channel(1);
    spawn_blocking(move || {
        while tick.blocking_send(()).is_ok() {
            thread::sleep(TICK);
        }
    });
    let advancing = async {
        while ticks.recv().await.is_some() {
            advance(TICK).await;
        }
    };
    select! {
        output = work => output,
        () = advancing => panic!("the clock has stopped"),
    }
}
