//! Writes the log of the library and the SDK to stderr.

use std::{
    io::{self, Write},
    sync::atomic::{AtomicBool, Ordering},
};

use tracing_subscriber::EnvFilter;

use crate::{hints, output};

static IS_STOPPING_EARLY: AtomicBool = AtomicBool::new(false);

/// Installs the log subscriber. It uses the filter in `RUST_LOG`, and falls back to the minimum level `level`.
pub(crate) fn start(level: &str) {
    let env_filter = EnvFilter::try_from_default_env().ok();
    let log =
        tracing_subscriber::fmt().with_ansi(false).with_target(env_filter.is_some()).with_writer(|| StderrLogWriter);
    log.with_env_filter(env_filter.unwrap_or_else(|| EnvFilter::new(level))).init();
}

/// Suppresses the library's warnings about unread records. Call this when the program stops reading on purpose.
pub(crate) fn suppress_unread_warnings() {
    IS_STOPPING_EARLY.store(true, Ordering::Release);
}

/// Prints log events on stderr, with their advice rewritten for the CLI. Each `write` call receives one whole event.
struct StderrLogWriter;

impl Write for StderrLogWriter {
    /// Prints one log event on stderr, with its advice rewritten for the CLI. Warnings about unread records are dropped
    /// once the command has stopped reading on purpose.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let is_unread_warning =
            text.contains("the bounded read is incomplete") || text.contains("the checkpoint has expired");
        if !(IS_STOPPING_EARLY.load(Ordering::Acquire) && is_unread_warning) {
            output::print_stderr(&hints::rewrite_for_cli(text.trim_end()));
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
