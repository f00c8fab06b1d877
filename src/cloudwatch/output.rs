//! Writes lines on a thread. The runtime's blocking pool would not do, because the exit waits for it without a limit.

use std::{io, sync::Mutex, sync::mpsc, thread, time::Duration};

use tracing::{Dispatch, dispatcher};

use crate::util::mutex::lock;

pub(super) const FLUSH_LIMIT: Duration = Duration::from_millis(800);
/// A write that takes this long is reported. The time is below `FLUSH_LIMIT`, so that the report precedes the exit.
const BLOCKED_AFTER: Duration = Duration::from_millis(500);
const MAX_QUEUED: usize = 4_096;

/// The queue of the thread, which ends once this is dropped.
#[derive(Debug)]
pub(super) struct Output {
    /// Each job has a line, the log for its failure, and a sender that is dropped after the write.
    jobs: mpsc::SyncSender<(String, Dispatch, mpsc::Sender<()>)>,
    /// The receiver for the newest line, and the one that a flush has last waited for.
    newest: Mutex<Option<mpsc::Receiver<()>>>,
    awaited: Mutex<Option<mpsc::Receiver<()>>>,
}

impl Output {
    pub(super) fn start(mut writer: impl io::Write + Send + 'static) -> Result<Self, io::ErrorKind> {
        let (jobs, queue) = mpsc::sync_channel::<(String, _, _)>(MAX_QUEUED);
        let thread = thread::Builder::new().name("kinesis-metrics".into()).spawn(move || {
            let mut is_failing = false;
            for (line, log, _done) in queue {
                is_failing = !dispatcher::with_default(&log, || write(&mut writer, &line, is_failing));
            }
        });
        thread.map_err(|error| error.kind())?;
        Ok(Self { jobs, newest: Mutex::default(), awaited: Mutex::default() })
    }

    /// Queues a line if there is room, and never waits for the writer.
    pub(super) fn send(&self, line: String) {
        let (done, receiver) = mpsc::channel();
        let mut newest = lock(&self.newest);
        if self.jobs.try_send((line, dispatcher::get_default(Dispatch::clone), done)).is_ok() {
            *newest = Some(receiver);
        }
    }

    /// Blocks until all lines are written, for at most `FLUSH_LIMIT`.
    pub(super) fn flush(&self) {
        let mut awaited = lock(&self.awaited);
        // While the line of an earlier flush is still unwritten, another wait would only add to the delay of the exit.
        if awaited.as_ref().is_none_or(|line| line.try_recv() != Err(mpsc::TryRecvError::Empty)) {
            *awaited = lock(&self.newest).take();
            _ = awaited.as_ref().map(|line| line.recv_timeout(FLUSH_LIMIT));
        }
    }
}

/// Returns whether the line was written in time. A second thread writes, so that this one can report a blocked write.
/// No task may do that: the log often goes to the same output, and would block the runtime.
fn write(writer: &mut (impl io::Write + Send), line: &str, is_reported: bool) -> bool {
    let (done, outcome) = mpsc::channel();
    let write = move || done.send(writer.write_all(line.as_bytes()).and_then(|()| writer.flush()));
    thread::scope(|scope| {
        let writing = thread::Builder::new().spawn_scoped(scope, write);
        let outcome = outcome.recv_timeout(BLOCKED_AFTER);
        let outcome = outcome.unwrap_or_else(|_| Err(io::Error::other("the output is blocked, or has panicked")));
        if !is_reported && let Err(error) = &outcome {
            tracing::warn!(%error, "CloudWatch metrics are not written: check what reads their output");
        }
        // Joining keeps a panic of the writer from ending this thread.
        _ = writing.map(thread::ScopedJoinHandle::join);
        outcome.is_ok()
    })
}
