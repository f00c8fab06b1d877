//! Reads the inputs on a thread of its own, no further ahead of the service than a fixed number of bytes.

use std::{
    fmt,
    fs::File,
    io::{self, Read},
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result};
use futures::executor::block_on;
use indicatif::ProgressBar;
use kinesis_stream::Outgoing;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc::UnboundedSender};

use super::{
    entries::InputLocation,
    input_options::InputOptions,
    record_builder::{KeyOptions, RecordBuilder},
};
use crate::cli_error::CliError;

/// The bytes of the records that are read and not yet settled. One key has more room than this in the sink, so no
/// record waits there, and none can overtake another.
const MAX_READ_AHEAD_BYTES: u32 = 16 << 20;

/// What a record counts in addition to its payload and headers: more than the sink adds.
const RECORD_OVERHEAD_BYTES: usize = 2 << 10;

/// Where a record comes from.
#[derive(Debug)]
pub(super) struct Origin(Arc<str>, Option<InputLocation>);

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)?;
        self.1.iter().try_for_each(|location| write!(f, ", {location}"))
    }
}

/// A record, or why an entry is none.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) origin: Origin,
    pub(super) record: Result<Outgoing, String>,
    /// Its part of [`MAX_READ_AHEAD_BYTES`].
    pub(super) permit: OwnedSemaphorePermit,
}

#[derive(Debug)]
pub(super) struct Reader {
    pub(super) source: InputOptions,
    pub(super) key: KeyOptions,
    /// How many more entries are wanted.
    pub(super) remaining: u64,
    pub(super) records: RecordBuilder,
    pub(super) bar: ProgressBar,
    pub(super) items: UnboundedSender<Item>,
}

pub(super) fn is_stdin(file: &Path) -> bool {
    file == Path::new("-")
}

impl Reader {
    /// Reads until the end, until an input cannot be read on, or until nobody takes the items.
    pub(super) fn run(mut self, files: &[PathBuf]) -> Result<()> {
        // An input of the wrong kind fails before its first entry. Only a file can be read twice to find that out.
        for file in files.iter().skip(1).filter(|file| !is_stdin(file) && file.is_file()) {
            with_input(file, |bytes, _| self.source.split(bytes, &self.key, &mut |_, _| ControlFlow::Break(())))?;
        }
        let read_ahead = Arc::new(Semaphore::new(MAX_READ_AHEAD_BYTES as usize));
        for file in files {
            if self.remaining > 0 {
                with_input(file, |bytes, name| self.read(bytes, &name.into(), &read_ahead))?;
            }
        }
        Ok(())
    }

    fn read(&mut self, bytes: impl Read, name: &Arc<str>, permit: &Arc<Semaphore>) -> io::Result<()> {
        self.source.split(self.bar.wrap_read(bytes), &self.key, &mut |location, entry| {
            let record = entry.and_then(|entry| self.records.build(entry));
            let size = u32::try_from(record.as_ref().map_or(0, record_size) + RECORD_OVERHEAD_BYTES)
                .unwrap_or(MAX_READ_AHEAD_BYTES)
                .min(MAX_READ_AHEAD_BYTES);
            let Ok(permit) = block_on(Arc::clone(permit).acquire_many_owned(size)) else {
                return ControlFlow::Break(());
            };
            let is_sent = self.items.send(Item { origin: Origin(Arc::clone(name), location), record, permit }).is_ok();
            self.remaining = if is_sent { self.remaining - 1 } else { 0 };
            if self.remaining > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
    }
}

/// The bytes of payload and headers.
fn record_size(record: &Outgoing) -> usize {
    record.payload().len() + record.headers().map(|(name, value)| 8 + name.len() + value.len()).sum::<usize>()
}

/// Opens an input, and passes it with its name to `read`.
fn with_input(file: &Path, read: impl FnOnce(&mut dyn Read, &str) -> io::Result<()>) -> Result<()> {
    let name = if is_stdin(file) { "standard input".into() } else { file.to_string_lossy() };
    let read = if is_stdin(file) {
        read(&mut io::stdin().lock(), &name)
    } else {
        read(&mut File::open(file).with_context(|| format!("cannot open {name}"))?, &name)
    };
    match read {
        Err(error) if error.raw_os_error().is_some() => Err(error).context(format!("cannot read {name}")),
        Err(error) => Err(CliError::BadInput(format!("stopped reading {name}: {error}")).into()),
        Ok(()) => Ok(()),
    }
}
