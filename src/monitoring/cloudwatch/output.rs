//! Writes metric lines on dedicated threads. The runtime's blocking pool is unsuitable, because the runtime's shutdown
//! waits for that pool without a timeout, so a blocked write would hang the exit.
//!
//! [`Output`] queues jobs for an [`OutputWorker`] thread, which passes each write to the [`WriterThread`]. This leaves
//! the worker free to log a warning about a blocked write. An async task must not log that warning: the log often goes
//! to the same output, so logging would block the runtime.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Condvar, Mutex, PoisonError, mpsc},
    thread,
    time::{Duration, Instant},
};

use tracing::{Dispatch, dispatcher};

use super::writer_thread::{WriterOutcome, WriterThread};
use crate::util::mutex::lock;

/// How long a flush waits for the queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(800);

/// The longest wait of a flush, if start lines were queued ahead of the other lines.
pub(super) const MAX_FLUSH_TIME: Duration = FLUSH_TIMEOUT.saturating_mul(2);

/// A write that takes this long is logged as blocked. This is shorter than `FLUSH_TIMEOUT`, so that the warning is
/// logged before the process exits.
const BLOCKED_AFTER: Duration = Duration::from_millis(500);

/// The maximum number of jobs queued for a blocked writer, and also of failed lines kept for a retry.
const MAX_QUEUED: usize = 4_096;

/// A handle that queues lines for a writer. After it is dropped, its threads finish the queued jobs and exit.
#[derive(Debug)]
pub(super) struct Output {
    jobs: mpsc::SyncSender<Job>,
    progress: Arc<SharedProgress>,
}

/// A request for the worker to retry the failed lines, and then to write `line` if it is set.
struct Job {
    line: Option<String>,
    is_start_line: bool,
    /// The caller's `tracing` subscriber, which may not be the global subscriber.
    log: Dispatch,
}

impl Job {
    fn new(line: Option<String>) -> Self {
        Self { line, is_start_line: false, log: dispatcher::get_default(Dispatch::clone) }
    }
}

#[derive(Debug, Default)]
struct SharedProgress {
    state: Mutex<OutputProgress>,
    job_finished: Condvar,
}

#[derive(Debug, Default)]
struct OutputProgress {
    queued_jobs: u64,
    finished_jobs: u64,
    /// Whether a retry has anything to write: failed lines in the worker, or unflushed lines in the writer's buffer.
    needs_retry: bool,
    last_flush: Option<FlushWait>,
    /// When a subscription's start line was last written successfully.
    start_line_written_at: Option<Instant>,
}

impl OutputProgress {
    /// Returns the deadline for a flush of the metric lines that starts at `now`.
    ///
    /// An exit can flush several times. If the writer is blocked or failing, these flushes reuse the first deadline,
    /// because each would otherwise delay the exit by another `FLUSH_TIMEOUT`.
    fn flush_deadline(&self, now: Instant) -> Instant {
        match self.last_flush {
            Some(earlier) if self.finished_jobs < earlier.jobs => earlier.deadline,
            Some(earlier) if self.needs_retry && now < earlier.deadline => earlier.deadline,
            _ => now + FLUSH_TIMEOUT,
        }
    }

    /// Returns the `deadline` of a flush, postponed by the time that the flush has waited for start lines, but by at
    /// most `FLUSH_TIMEOUT`. On a slow output, the start line of a short job would otherwise use up the time for its
    /// last line, which holds all of its counts.
    fn extended_deadline(&self, deadline: Instant) -> Instant {
        self.start_line_written_at.map_or(deadline, |written_at| deadline.max(written_at.min(deadline) + FLUSH_TIMEOUT))
    }
}

/// The target of a flush: it waits until the worker has finished `jobs` jobs in total, or until `deadline`.
#[derive(Clone, Copy, Debug)]
struct FlushWait {
    jobs: u64,
    deadline: Instant,
}

impl Output {
    /// Starts the two threads that write CloudWatch metric lines to `writer`. The writer thread makes the calls that
    /// may block, which leaves the worker thread free to log a warning about a blocked write.
    pub(super) fn start(writer: impl io::Write + Send + 'static) -> io::Result<Self> {
        let (jobs, queue) = mpsc::sync_channel(MAX_QUEUED);
        let progress = Arc::default();
        let worker = OutputWorker {
            writer: WriterThread::start(writer)?,
            progress: Arc::clone(&progress),
            failed_lines: VecDeque::new(),
            may_end_in_fragment: false,
            needs_flush: false,
            has_warned: false,
        };
        thread::Builder::new().name("kinesis-metrics".into()).spawn(move || worker.run(queue))?;
        Ok(Self { jobs, progress })
    }

    /// Queues a line, or drops it if the queue is full. Never waits for the writer.
    pub(super) fn send(&self, line: String) {
        self.queue(&mut lock(&self.progress.state), Job::new(Some(line)));
    }

    /// Like [`send`](Self::send), for a subscription's start line, which does not count towards the timeout of a flush.
    pub(super) fn send_start_line(&self, line: String) {
        self.queue(&mut lock(&self.progress.state), Job { is_start_line: true, ..Job::new(Some(line)) });
    }

    /// Queues a retry of the metric lines whose writes have failed, if there are any. Never waits for the writer.
    pub(super) fn retry_failed_lines(&self) {
        let mut progress = lock(&self.progress.state);
        if progress.needs_retry {
            self.queue(&mut progress, Job::new(None));
        }
    }

    /// Retries the failed lines, and blocks until all queued jobs are finished, or the deadline passes. A shutdown
    /// calls this, so that the last metric lines are written before the process exits.
    #[expect(clippy::disallowed_methods, reason = "the wait blocks a thread, so tokio's clock does not apply")]
    pub(super) fn flush(&self) {
        let mut progress = lock(&self.progress.state);
        let deadline = progress.flush_deadline(Instant::now());
        self.queue(&mut progress, Job::new(None));
        let jobs = progress.queued_jobs;
        progress.last_flush = Some(FlushWait { jobs, deadline });
        while progress.finished_jobs < jobs
            && let Some(timeout) = progress.extended_deadline(deadline).checked_duration_since(Instant::now())
        {
            progress =
                self.progress.job_finished.wait_timeout(progress, timeout).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Queues a job for the worker without blocking, or drops the job if the queue is full.
    fn queue(&self, progress: &mut OutputProgress, job: Job) {
        if self.jobs.try_send(job).is_ok() {
            progress.queued_jobs += 1;
        }
    }
}

/// The worker thread's state. The worker runs the jobs, keeps failed lines for a retry, and logs a warning when the
/// output fails.
struct OutputWorker {
    writer: WriterThread,
    progress: Arc<SharedProgress>,
    failed_lines: VecDeque<String>,
    /// Whether the last write failed, and so may have left a partial line in the output.
    may_end_in_fragment: bool,
    /// Whether the writer's last flush failed, so that its buffer may still hold lines.
    needs_flush: bool,
    /// Whether a warning was logged, and no write has succeeded within `BLOCKED_AFTER` since.
    has_warned: bool,
}

impl OutputWorker {
    /// Runs jobs until the [`Output`] is dropped. After each job, updates the shared progress and wakes any waiting
    /// flush.
    #[expect(clippy::disallowed_methods, reason = "a flush blocks a thread, so tokio's clock does not apply")]
    fn run(mut self, queue: mpsc::Receiver<Job>) {
        for job in queue {
            dispatcher::with_default(&job.log, || self.run_job(job.line));
            let mut progress = lock(&self.progress.state);
            progress.finished_jobs += 1;
            progress.needs_retry = self.needs_flush || !self.failed_lines.is_empty();
            if job.is_start_line && !progress.needs_retry {
                progress.start_line_written_at = Some(Instant::now());
            }
            self.progress.job_finished.notify_all();
        }
    }

    /// Retries the metric lines whose writes have failed, and then writes `line`. Without a new line, retries a failed
    /// flush instead.
    fn run_job(&mut self, line: Option<String>) {
        // Stop retrying at the first failure. The failed line moves to the back of the queue, so that a line that the
        // writer always refuses does not block the other lines.
        while let Some(failed_line) = self.failed_lines.pop_front() {
            if !self.write_or_keep(failed_line) {
                break;
            }
        }
        if let Some(line) = line {
            self.write_or_keep(line);
        } else if self.needs_flush {
            self.write("");
        }
    }

    /// Writes `line`, and returns whether the writer accepted it. Otherwise keeps the line for a retry, and evicts the
    /// first failed line if the retry queue is full.
    fn write_or_keep(&mut self, line: String) -> bool {
        // A leading line feed terminates the partial line from a failed write, which would otherwise corrupt this line
        // too.
        let is_accepted = if self.may_end_in_fragment { self.write(&format!("\n{line}")) } else { self.write(&line) };
        if !is_accepted {
            if self.failed_lines.len() == MAX_QUEUED {
                self.failed_lines.pop_front();
            }
            self.failed_lines.push_back(line);
        }
        is_accepted
    }

    /// Writes and flushes `text`, and waits for the result without a timeout. Logs a warning if the write fails or
    /// blocks.
    ///
    /// Returns whether the writer accepted the text, even if the flush then failed.
    fn write(&mut self, text: &str) -> bool {
        self.writer.start_write(text);
        let early_outcome = self.writer.outcome_within(BLOCKED_AFTER);
        match &early_outcome {
            Some(WriterOutcome::Flushed) => self.has_warned = false,
            Some(WriterOutcome::NotFlushed(error) | WriterOutcome::NotWritten(error)) => self.warn(error),
            None => self.warn(&io::Error::other("the output is blocked")),
        }
        let outcome = early_outcome.unwrap_or_else(|| self.writer.outcome());
        let is_accepted = !matches!(outcome, WriterOutcome::NotWritten(_));
        self.may_end_in_fragment = !is_accepted;
        if is_accepted {
            self.needs_flush = matches!(outcome, WriterOutcome::NotFlushed(_));
        }
        is_accepted
    }

    /// Logs that the output is failing, at most once until a write succeeds in time again.
    fn warn(&mut self, error: &io::Error) {
        if !self.has_warned {
            self.has_warned = true;
            tracing::warn!(%error, "CloudWatch metrics are not written: check what reads their output");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // L11
    #[test]
    fn a_flush_shares_the_deadline_of_an_earlier_flush_that_has_not_written_everything() {
        let start = tokio::time::Instant::now().into_std();
        let at = |millis| start + Duration::from_millis(millis);
        for (case, finished_jobs, needs_retry, now, deadline) in [
            ("written", 1, false, 700, 1_500),
            ("blocked", 0, false, 5_000, 800),
            ("failed slowly", 1, true, 700, 800),
            ("failed long ago", 1, true, 5_000, 5_800),
        ] {
            let last_flush = Some(FlushWait { jobs: 1, deadline: at(800) });
            let progress =
                OutputProgress { queued_jobs: 1, finished_jobs, needs_retry, last_flush, start_line_written_at: None };
            assert_eq!(progress.flush_deadline(at(now)), at(deadline), "{case}");
        }
    }

    // L11
    #[test]
    fn the_wait_for_start_lines_postpones_the_deadline_of_a_flush_by_at_most_its_timeout() {
        let start = tokio::time::Instant::now().into_std();
        let at = |millis| start + Duration::from_millis(millis);
        // The flush starts at 1,000 ms.
        for (written_at, deadline) in [(None, 1_800), (Some(900), 1_800), (Some(1_600), 2_400), (Some(5_000), 2_600)] {
            let progress = OutputProgress { start_line_written_at: written_at.map(at), ..OutputProgress::default() };
            assert_eq!(progress.extended_deadline(at(1_800)), at(deadline), "{written_at:?}");
        }
    }
}
