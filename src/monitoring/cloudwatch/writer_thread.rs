//! The thread that calls the user's writer, which may block or panic.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::mpsc,
    thread,
    time::Duration,
};

/// The result of one `write_all` and its `flush`.
pub(super) enum WriterOutcome {
    Flushed,
    /// The writer accepted the text, but the flush failed. The text stays buffered for the next flush, so writing it
    /// again would duplicate it.
    NotFlushed(io::Error),
    /// The write failed. The writer may have accepted part of the text.
    NotWritten(io::Error),
}

/// A handle to the writer thread, which exits once the handle is dropped. Only one write is in progress at a time.
pub(super) struct WriterThread {
    texts: mpsc::Sender<String>,
    outcomes: mpsc::Receiver<WriterOutcome>,
}

impl WriterThread {
    /// Spawns a thread that writes and flushes each text that it receives, and sends back the [`WriterOutcome`].
    pub(super) fn start(mut writer: impl io::Write + Send + 'static) -> io::Result<Self> {
        let (texts, text_receiver) = mpsc::channel::<String>();
        let (outcome_sender, outcomes) = mpsc::channel();
        thread::Builder::new().name("kinesis-metrics-writer".into()).spawn(move || {
            for text in text_receiver {
                _ = outcome_sender.send(write_and_flush(&mut writer, &text));
            }
        })?;
        Ok(Self { texts, outcomes })
    }

    /// Sends `text` to the thread to be written and flushed, without waiting for the result.
    pub(super) fn start_write(&self, text: &str) {
        // If the thread has exited, `outcome` returns the error.
        _ = self.texts.send(text.to_owned());
    }

    /// Waits up to `timeout` for the write in progress. Returns `None` if no result arrives in that time.
    pub(super) fn outcome_within(&self, timeout: Duration) -> Option<WriterOutcome> {
        self.outcomes.recv_timeout(timeout).ok()
    }

    /// Waits for the write in progress, without a timeout.
    pub(super) fn outcome(&self) -> WriterOutcome {
        self.outcomes.recv().unwrap_or_else(|error| WriterOutcome::NotWritten(io::Error::other(error)))
    }
}

/// Writes and flushes `text`, and returns how far that succeeded. A panic in the user's writer counts as an I/O error.
fn write_and_flush(writer: &mut impl io::Write, text: &str) -> WriterOutcome {
    if let Err(error) = catch_panic(|| writer.write_all(text.as_bytes())) {
        return WriterOutcome::NotWritten(error);
    }
    match catch_panic(|| writer.flush()) {
        Ok(()) => WriterOutcome::Flushed,
        Err(error) => WriterOutcome::NotFlushed(error),
    }
}

fn catch_panic(call: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|_| Err(io::Error::other("the writer has panicked")))
}
