//! The worker thread that reads and writes the file, and its call queue.
//!
//! **The store uses group commit.** Calls wait in one queue with a capacity of 1,024. The worker takes all queued
//! calls, runs them in one transaction, and responds once the transaction has committed. So a lone call never waits for
//! a group to fill, and a thousand concurrent calls cost one `fsync`. The single queue keeps a holder's calls in order,
//! whether or not the caller is still waiting. If a transaction fails or panics, all its calls fail. The worker then
//! reopens the file, because redb fails every call after a disk error.
//!
//! **Dropping the last clone of the store joins the thread,** so the file is closed when the drop returns. This blocks
//! for the few milliseconds that one commit takes. Otherwise, a caller that wants to reopen the file would have to
//! guess when it has been closed.

use std::{
    path::{Path, PathBuf},
    thread,
};

use tokio::sync::mpsc;

use super::{
    call::{Call, new_call},
    failure,
    file::LeaseFile,
    table_transaction::{OperationError, TableTransaction},
};
use crate::error::service::StoreError;

/// The capacity of the call queue, which is also the maximum group size. While the queue is full, further callers wait
/// to enqueue. If a future is dropped during that wait, its call is never queued.
const QUEUE_CAPACITY: usize = 1_024;

/// A handle to the worker thread and its queue. Dropping the handle stops the thread, which closes the file.
pub(super) struct Worker {
    path: PathBuf,
    /// The sender for the call queue. Set to `None` on drop, which closes the queue and so stops the thread.
    queue: Option<mpsc::Sender<Box<dyn Call>>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Worker {
    /// Spawns the thread that owns the lease `file` and runs all store calls on it, and returns the handle to its
    /// queue.
    pub(super) fn start(file: LeaseFile) -> Result<Self, StoreError> {
        let (queue, calls) = mpsc::channel(QUEUE_CAPACITY);
        let path = file.path().to_owned();
        let thread = thread::Builder::new().name("lease file".to_owned()).spawn(move || run_worker(file, calls));
        let thread = thread.map_err(|error| failure::spawn_error(&path, error))?;
        Ok(Self { path, queue: Some(queue), thread: Some(thread) })
    }

    /// Creates a worker that behaves as if its thread had exited.
    #[cfg(test)]
    pub(super) fn ended(path: PathBuf) -> Self {
        Self { path, queue: Some(mpsc::channel(QUEUE_CAPACITY).0), thread: None }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Runs `operation` on the worker thread, and returns its result once the transaction has finished. By then, the
    /// changes are on disk if their `SyncNeed` requires it.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut TableTransaction<'_>) -> Result<T, OperationError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let ended = || failure::worker_ended_error(&self.path);
        let (call, response) = new_call(operation);
        self.queue.as_ref().ok_or_else(ended)?.send(call).await.map_err(|_| ended())?;
        response.await.map_err(|_| ended())?
    }
}

impl Drop for Worker {
    /// Closes the call queue and blocks until the worker thread has exited, so that the lease file can be reopened as
    /// soon as the store is dropped.
    fn drop(&mut self) {
        self.queue = None;
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, its callers have already received an error.
            let _ = thread.join();
        }
    }
}

/// The worker thread's main loop. Repeatedly runs all queued calls in one transaction, until the queue is closed.
fn run_worker(mut file: LeaseFile, mut calls: mpsc::Receiver<Box<dyn Call>>) {
    let mut group = Vec::new();
    while calls.blocking_recv_many(&mut group, QUEUE_CAPACITY) > 0 {
        // Skip the calls whose callers have stopped waiting. Many such calls pile up while a disk hangs.
        group.retain(|call| !call.is_abandoned());
        if group.is_empty() {
            continue;
        }
        let outcome = file.run_calls(&mut group);
        for call in group.drain(..) {
            call.respond(outcome.clone());
        }
    }
}
