//! The log of the library and the SDK, as notes on stderr.

use std::{
    io::{self, Write},
    sync::atomic::{AtomicBool, Ordering},
};

use tracing_subscriber::EnvFilter;

use crate::{hints, output};

static ENDS_EARLY: AtomicBool = AtomicBool::new(false);

/// Logs what `RUST_LOG` selects, or else from this level on.
pub(crate) fn start(level: &str) {
    let asked = EnvFilter::try_from_default_env().ok();
    let log = tracing_subscriber::fmt().with_ansi(false).with_target(asked.is_some()).with_writer(|| Log);
    log.with_env_filter(asked.unwrap_or_else(|| EnvFilter::new(level))).init();
}

/// The program stops reading on purpose, so the library's warnings of unread records do not apply.
pub(crate) fn end_early() {
    ENDS_EARLY.store(true, Ordering::Release);
}

/// Each write is one event.
struct Log;

impl Write for Log {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let is_of_unread =
            text.contains("the bounded read is incomplete") || text.contains("the checkpoint has expired");
        if !(ENDS_EARLY.load(Ordering::Acquire) && is_of_unread) {
            output::note(&hints::for_operator(text.trim_end()));
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
