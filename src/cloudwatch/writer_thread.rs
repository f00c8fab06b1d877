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
    /// The writer has accepted the text, and keeps it for its next flush. A second write would duplicate the text.
    NotFlushed(io::Error),
    /// The writer has accepted a part of the text at most.
    NotWritten(io::Error),
}

/// A handle to the thread, which ends once the handle is dropped. One write is in progress at a time.
pub(super) struct WriterThread {
    texts: mpsc::Sender<String>,
    outcomes: mpsc::Receiver<WriterOutcome>,
}

impl WriterThread {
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

    /// Begins to write and flush `text`.
    pub(super) fn start_write(&self, text: &str) {
        // If the thread has ended, `outcome` reports that.
        _ = self.texts.send(text.to_owned());
    }

    /// Waits for the write in progress, for at most `timeout`.
    pub(super) fn outcome_within(&self, timeout: Duration) -> Option<WriterOutcome> {
        self.outcomes.recv_timeout(timeout).ok()
    }

    /// Waits for the write in progress, without a limit.
    pub(super) fn outcome(&self) -> WriterOutcome {
        self.outcomes.recv().unwrap_or_else(|error| WriterOutcome::NotWritten(io::Error::other(error)))
    }
}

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
