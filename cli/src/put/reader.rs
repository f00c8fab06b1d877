//! Reads the inputs on a dedicated thread, staying at most a fixed number of bytes ahead of publishing.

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

/// The maximum size of the records that have been read but not yet settled. The sink's capacity for a single key is
/// larger, so no record waits for capacity there, and no record can overtake another.
const MAX_READ_AHEAD_BYTES: u32 = 16 << 20;

/// The bytes charged per record in addition to its key, payload and headers. This exceeds the sink's own overhead per
/// record.
const RECORD_OVERHEAD_BYTES: usize = 2 << 10;

#[derive(Debug)]
pub(super) struct Origin(Arc<str>, Option<InputLocation>);

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)?;
        self.1.iter().try_for_each(|location| write!(f, ", {location}"))
    }
}

#[derive(Debug)]
pub(super) struct Item {
    pub(super) origin: Origin,
    pub(super) record: Result<Outgoing, String>,
    /// The item's share of [`MAX_READ_AHEAD_BYTES`], which is released on drop.
    pub(super) permit: OwnedSemaphorePermit,
}

/// The state of the input thread, which turns the inputs into [`Item`]s.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) source: InputOptions,
    pub(super) key: KeyOptions,
    /// How many more entries to read before `--limit` is reached.
    pub(super) remaining: u64,
    pub(super) record_builder: RecordBuilder,
    pub(super) bar: ProgressBar,
    pub(super) items: UnboundedSender<Item>,
}

pub(super) fn is_stdin(file: &Path) -> bool {
    file == Path::new("-")
}

impl Reader {
    /// Reads the files in order. Stops early at `--limit`, on a read error, or when the receiver of the items is
    /// dropped.
    pub(super) fn run(mut self, files: &[PathBuf]) -> Result<()> {
        // Check the later inputs before publishing anything: an input in the wrong format fails before its first entry.
        // Only regular files can be read twice for this check.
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

    /// Reads one input and sends an [`Item`] for each entry. Blocks until the `read_ahead` semaphore has
    /// capacity for the record's size.
    fn read(&mut self, bytes: impl Read, name: &Arc<str>, read_ahead: &Arc<Semaphore>) -> io::Result<()> {
        self.source.split(self.bar.wrap_read(bytes), &self.key, &mut |location, entry| {
            let record = entry.and_then(|entry| self.record_builder.build(entry));
            let size = u32::try_from(record.as_ref().map_or(0, record_size) + RECORD_OVERHEAD_BYTES)
                .unwrap_or(MAX_READ_AHEAD_BYTES)
                .min(MAX_READ_AHEAD_BYTES);
            let Ok(permit) = block_on(Arc::clone(read_ahead).acquire_many_owned(size)) else {
                return ControlFlow::Break(());
            };
            let is_sent = self.items.send(Item { origin: Origin(Arc::clone(name), location), record, permit }).is_ok();
            self.remaining = if is_sent { self.remaining - 1 } else { 0 };
            if self.remaining > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
    }
}

fn record_size(record: &Outgoing) -> usize {
    let headers: usize = record.headers().map(|(name, value)| 8 + name.len() + value.len()).sum();
    record.partition_key().len() + record.payload().len() + headers
}

/// Opens a file, or standard input for `-`, and passes it to `read` with its display name. An error that does not come
/// from the operating system becomes `CliError::BadInput`.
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
