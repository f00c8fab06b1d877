//! Makes the blocking pool deterministic, on which the archive finishes its files and parallel decoders run.
//!
//! The pool has one thread here. That thread is kept busy during each poll of a pipeline and does its work right after
//! it, so that no race decides the order of events.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, resume_unwind},
    pin::pin,
    sync::mpsc,
};

use futures::FutureExt;
use tokio::task::spawn_blocking;

/// Runs all that a task does with a pipeline.
pub(super) async fn in_lockstep<F: Future + Send>(uses_blocking_pool: bool, pipeline: F) -> F::Output {
    if !uses_blocking_pool {
        return pipeline.await;
    }
    let mut pipeline = pin!(AssertUnwindSafe(pipeline).catch_unwind());
    let stepped = poll_fn(|cx| {
        let (polling, polled) = mpsc::channel::<()>();
        let (working, worked) = mpsc::channel::<()>();
        drop(spawn_blocking(move || polled.recv()));
        let poll = pipeline.poll_unpin(cx);
        drop(spawn_blocking(move || drop(working)));
        drop(polling);
        _ = worked.recv();
        poll
    });
    stepped.await.unwrap_or_else(|panic| resume_unwind(panic))
}
