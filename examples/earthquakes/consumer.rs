//! The consumer: reads the stream and writes the file.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
    sync::Arc,
    time::Duration,
};

use kinesis_stream::prelude::*;
use kinesis_stream_support::programs::{Failure, Journal};
use serde::de::IgnoredAny;
use tokio::task::spawn_blocking;

/// The header with the run to which a record belongs. The stream may hold the records of other programs.
pub(crate) const RUN: &str = "run";

/// An event as a line of the file.
type Line = Delivery<Vec<u8>>;

/// The pipeline: decode, append, commit. The journal is for the checks.
pub(crate) async fn archive(quakes: Subscription, run: &str, to: &Path, journal: &Journal) -> Result<(), Failure> {
    let file = Arc::new(reopen(to).map_err(|error| format!("{}: {error}", to.display()))?);
    quakes
        .filter_acking(|quake| quake.headers().get(RUN).is_some_and(|value| value == run))
        // Decode up to 64 events at a time, and keep their order.
        .map(async |quake| decode(quake?))
        .buffered(64)
        // Append all events that are ready, 64 at most, in one write. Appends run one after the other, so the file
        // keeps the order of the shards.
        .try_chunks_timeout(64, Duration::ZERO)
        .try_for_each_chunk(async |lines| {
            append(Arc::clone(&file), &lines, journal).await?;
            // Commits that wait at the same time share one write to the lease store.
            future::try_join_all(lines.into_iter().map(|line| commit(line, journal))).await?;
            Ok(())
        })
        .await
}

async fn commit(line: Line, journal: &Journal) -> Result<(), Failure> {
    let steps = journal.about(&line);
    match line.commit().await {
        Ok(commit) => steps.settled(commit),
        // The library keeps trying to store the checkpoint.
        Err(error) if error.class() == ErrorClass::Transient => {}
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Fails unless the record is JSON.
fn decode(quake: Delivery) -> Result<Line, Failure> {
    Ok(quake.try_map(|json| serde_json::from_slice(json).map(|IgnoredAny| [json.as_ref(), b"\n"].concat()))?)
}

/// When this returns the lines are on the disk, so the caller may settle them.
async fn append(file: Arc<File>, lines: &[Line], journal: &Journal) -> Result<(), Failure> {
    let bytes: Vec<&[u8]> = lines.iter().map(|line| line.payload().as_slice()).collect();
    (&*file).write_all(&bytes.concat())?;
    for line in lines {
        journal.about(line).done();
    }
    spawn_blocking(move || file.sync_data()).await??;
    Ok(())
}

/// Opens the file to append. A killed consumer may have left half a line at its end; this cuts it off.
fn reopen(path: &Path) -> io::Result<File> {
    let whole = fs::read(path)?.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
    // Windows does not let a handle that appends change the length.
    File::options().write(true).open(path)?.set_len(whole as u64)?;
    File::options().append(true).open(path)
}
