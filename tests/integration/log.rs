//! The log of the current thread.

use std::{
    io,
    sync::{Arc, LazyLock, Mutex},
};

use tracing::{Dispatch, subscriber::DefaultGuard};
use tracing_subscriber::util::SubscriberInitExt;

/// While only one subscriber exists, `tracing` asks the thread that first reaches a line whether it is enabled, and
/// caches the answer for all threads. A test without a log would then disable the line for a test beside it.
static SECOND_SUBSCRIBER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(tracing_subscriber::registry()));

#[derive(Clone, Default)]
struct Text(Arc<Mutex<Vec<u8>>>);

impl io::Write for Text {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Collects lines until it is dropped.
pub(crate) struct Log {
    text: Text,
    _guard: DefaultGuard,
}

impl Log {
    pub(crate) fn capture() -> Self {
        LazyLock::force(&SECOND_SUBSCRIBER);
        let text = Text::default();
        let writer = text.clone();
        Self { text, _guard: tracing_subscriber::fmt().with_writer(move || writer.clone()).finish().set_default() }
    }

    /// The lines that have all of these words.
    pub(crate) fn with(&self, words: &[&str]) -> Vec<String> {
        let text = String::from_utf8(self.text.0.lock().unwrap().clone()).unwrap();
        text.lines().filter(|line| words.iter().all(|word| line.contains(word))).map(String::from).collect()
    }
}
