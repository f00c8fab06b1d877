//! `kinesis-stream put`

use std::{
    fs,
    io::{self, IsTerminal},
    num::NonZeroU32,
    path::{Path, PathBuf},
    pin::pin,
    thread,
};

use anyhow::{Result, anyhow, bail};
use clap::Args;
use futures::{Stream, StreamExt, stream};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use kinesis_stream::{KinesisError, PublishOrder, PublishSink, PublishTo};
use serde_json::json;
use tokio::{
    select, signal,
    sync::mpsc::{self, UnboundedReceiver},
    time::{Duration, Instant, sleep_until},
};

use self::{
    input_options::InputOptions,
    reader::{Item, Origin, Reader, is_stdin},
    record_builder::{KeyOptions, RecordBuilder},
};
use crate::{access::Access, cli_error::CliError, output, rejects::Rejects};

mod aggregate;
mod aws;
mod binary;
mod entries;
mod input;
mod input_options;
mod layout;
mod reader;
mod record_builder;
mod row_reader;
mod table;
mod typing;

pub(crate) const ABOUT: &str = "\
CSV: the first row is the header. Each other row becomes a JSON object of strings, so 007 and 1.50 stay as they are. A
field in quotes may hold separators, line breaks and doubled quotes. Spaces outside of quotes around a field are left
out, and so are rows without a value. A row with another number of fields is named and skipped; a misplaced quote ends
the input.

With --typed, a value such as -1.50 is a number, true and false are booleans, and an empty value, NULL and \\N are null.
Ids stay text if they have a leading zero, more than 15 digits or an exponent without a point, as 007 and 12E5 do. A
value in quotes stays text, too. Name other ids and postal codes with --text-column.

Headers travel in an envelope before the payload, which only the library kinesis-stream and this program remove.";

/// How much lost time the rate limiter makes up for. Some catching up is needed because timers are coarse, but a pause
/// in the input must not be followed by a burst.
const MAX_CATCH_UP: Duration = Duration::from_millis(20);

#[derive(Debug, Args)]
pub(crate) struct PutOptions {
    /// Files of text in UTF-8 or UTF-16, plain or gzip; - is standard input
    #[arg(value_name = "FILE", default_value = "-")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    source: InputOptions,
    #[command(flatten)]
    key: KeyOptions,
    /// Give each record this header; may be repeated
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = record_builder::parse_header)]
    headers: Vec<(String, String)>,
    /// Pack records of one key together, as the Kinesis Producer Library does; consumers must deaggregate them
    #[arg(long)]
    aggregate: bool,
    /// Do not keep the order of each key; much faster if there are few keys
    #[arg(long, conflicts_with = "aggregate")]
    unordered: bool,
    /// Publish at most N records a second
    #[arg(long, value_name = "N")]
    rate: Option<NonZeroU32>,
    /// Stop after N records of the input
    #[arg(short = 'n', long, value_name = "N")]
    limit: Option<u64>,
    #[command(flatten)]
    rejects: Rejects,
}

impl PutOptions {
    /// Returns the total size of the inputs in bytes, or `None` if any input has no known size. A mistyped file name
    /// fails here, before anything is published.
    fn input_size(&self, access: &Access) -> Result<Option<u64>, CliError> {
        let size = |file: &PathBuf| match fs::metadata(file) {
            _ if is_stdin(file) => Ok(None),
            Ok(found) if found.is_dir() => Err(format!("{} is a directory: name its files", file.display())),
            Ok(found) => Ok(found.is_file().then_some(found.len())),
            Err(error) => {
                Err(format!("cannot open {}: {error}{}", file.display(), self.stream_operand_hint(file, access)))
            }
        };
        let sizes: Result<Vec<_>, _> = self.files.iter().map(size).collect();
        Ok(sizes.map_err(CliError::Usage)?.into_iter().sum())
    }

    /// Returns a hint to append to the error for a missing file, if the user may have meant the argument as the stream,
    /// as in other commands. Otherwise returns an empty string.
    fn stream_operand_hint(&self, file: &Path, access: &Access) -> String {
        let is_name = |name: &str| name.chars().all(|ch| ch.is_ascii_alphanumeric() || "_-".contains(ch));
        let is_stream = |name: &str| is_name(name) || name.starts_with("arn:");
        if access.is_stream_typed || self.files[0] != file || !file.to_str().is_some_and(is_stream) {
            return String::new();
        }
        format!(". If that is the stream, put -s before {}", file.display())
    }

    fn warn_if_csv_file(&self) {
        let is_table = |extension: &str| ["csv", "tsv"].iter().any(|it| extension.eq_ignore_ascii_case(it));
        let mut names = self.files.iter().map(|file| file.to_string_lossy()).filter(|_| self.source.is_auto_detected());
        if let Some(name) = names.find(|name| name.split('.').skip(1).any(is_table)) {
            output::print_stderr(&format!(
                "note: {name} is read as lines; --format csv makes a JSON object of each row"
            ));
        }
    }

    fn target(&self, stream: &str) -> PublishTo {
        let order = if self.unordered { PublishOrder::Relaxed } else { PublishOrder::ByKey };
        let target = PublishTo::new(stream).order(order);
        if self.aggregate { target.aggregate() } else { target }
    }
}

#[derive(Debug)]
struct PutSummary {
    published: u64,
    /// The total payload size of the published records.
    bytes: u64,
    /// Entries that can never be published, because they are malformed or invalid.
    rejected: Rejects,
    /// Records that failed for a reason other than their content.
    failed: u64,
}

enum PutFailure {
    /// The record is malformed, invalid or refused. `put` reports it and continues.
    Rejected(String),
    /// The failure is unrelated to the record and would affect every record, so `put` stops.
    Failed(KinesisError),
}

pub(crate) async fn run(options: PutOptions, access: &Access, json: bool) -> Result<()> {
    options.source.check(&options.key)?;
    options.warn_if_csv_file();
    let (size, name) = (options.input_size(access)?, access.stream_name()?);
    access.stream().await?.check_reachable().await?;
    let broker = access.broker().await?.connect().await?;
    let sink = broker.publisher().sink(options.target(name))?;
    let is_interactive = options.files.iter().any(|file| is_stdin(file)) && io::stdin().is_terminal();
    let bar = if is_interactive {
        output::print_stderr("Type one record a line, and end with Ctrl-D.");
        ProgressBar::hidden()
    } else {
        progress_bar(size)?
    };

    let PutOptions { files, source, key, headers, aggregate, rate, limit, rejects, .. } = options;
    let (items, received) = mpsc::unbounded_channel();
    let (record_builder, remaining) = (RecordBuilder::new(key.clone(), headers, aggregate), limit.unwrap_or(u64::MAX));
    let reader = Reader { source, key, remaining, record_builder, bar: bar.clone(), items };
    // Use a plain thread, because the runtime's shutdown would wait for a blocking task that reads standard input.
    let reader = thread::Builder::new().name("input".to_owned()).spawn(move || reader.run(&files))?;
    let (started_at, mut summary) =
        (Instant::now(), PutSummary { published: 0, bytes: 0, rejected: rejects, failed: 0 });
    let published = publish(rate_limited(received, rate), &sink, &bar, &mut summary).await;
    bar.finish_and_clear();
    summary.rejected.finish();
    let printed = summary.print(name, started_at.elapsed(), json);
    published?;
    reader.join().map_err(|_| anyhow!("the input was not read to its end"))??;
    if let rejected @ 1.. = summary.rejected.count {
        let total = output::pluralize(summary.published + rejected, "record");
        return Err(CliError::BadInput(format!("{rejected} of {total} cannot be published")).into());
    }
    Ok(printed?)
}

/// Creates a progress bar for an input of `size` bytes, or a spinner if the size is unknown. It is drawn on stderr if
/// that is a terminal.
fn progress_bar(size: Option<u64>) -> Result<ProgressBar> {
    let (bar, template) = match size {
        Some(size) => (ProgressBar::new(size), "{wide_bar} {bytes} of {total_bytes} read, {msg}"),
        None => (ProgressBar::no_length(), "{spinner} {bytes} read, {msg}"),
    };
    bar.set_style(ProgressStyle::with_template(template)?);
    output::register_progress_bar(&bar);
    Ok(bar)
}

fn rate_limited(items: UnboundedReceiver<Item>, rate: Option<NonZeroU32>) -> impl Stream<Item = Item> {
    stream::unfold((items, Instant::now()), move |(mut items, mut due)| async move {
        let item = items.recv().await?;
        if let Some(rate) = rate {
            sleep_until(due).await;
            let late = due.elapsed().saturating_sub(MAX_CATCH_UP);
            due += late + Duration::from_secs(1) / rate.get();
        }
        Some((item, (items, due)))
    })
}

/// Publishes all items concurrently, and counts the results in `summary`.
///
/// After Ctrl-C, or a failure that would affect every record, it stops taking items and waits for the records in
/// flight, so that the summary is exact. A further Ctrl-C returns immediately.
async fn publish(
    items: impl Stream<Item = Item>,
    sink: &PublishSink,
    bar: &ProgressBar,
    summary: &mut PutSummary,
) -> Result<()> {
    let (items, stop) = stream::abortable(items);
    // No concurrency limit is needed here, because the reader's permits bound the items in flight.
    let mut results = pin!(items.map(|item| send(item, sink)).buffer_unordered(usize::MAX));
    let (mut ctrl_c, mut failure) = (pin!(signal::ctrl_c()), None);
    let shows_progress = !bar.is_hidden();
    loop {
        let (origin, result) = select! {
            next = results.next() => match next {
                Some(next) => next,
                None => return failure.map_or(Ok(()), Err),
            },
            _ = &mut ctrl_c => {
                if stop.is_aborted() {
                    bail!("interrupted; the records that were in flight may be in the stream");
                }
                ctrl_c.set(signal::ctrl_c());
                stop.abort();
                failure = Some(anyhow!("interrupted before the end of the input"));
                output::print_stderr("waiting for the records in flight; Ctrl-C again ends at once");
                continue;
            }
        };
        match result {
            Ok(bytes) => {
                summary.published += 1;
                summary.bytes += bytes;
                if shows_progress {
                    bar.set_message(format!("{} published", summary.published));
                }
            }
            Err(PutFailure::Rejected(problem)) => summary.rejected.add(&format!("{origin}: {problem}")),
            Err(PutFailure::Failed(cause)) => {
                summary.failed += 1;
                stop.abort();
                failure.get_or_insert_with(|| anyhow::Error::new(cause).context(format!("stopped at {origin}")));
            }
        }
    }
}

/// Publishes one item and then releases its read-ahead permit, which lets the input thread read on. Returns the item's
/// place in the input, and its payload size or the failure.
async fn send(Item { origin, record, permit }: Item, sink: &PublishSink) -> (Origin, Result<u64, PutFailure>) {
    let sent = async {
        let record = record.map_err(PutFailure::Rejected)?;
        let size = record.payload().len() as u64;
        sink.publish(record).await.map(|_| size).map_err(|error| match error.into_parts().1 {
            cause @ (KinesisError::Invalid { .. } | KinesisError::Refused { .. }) => {
                PutFailure::Rejected(crate::cli_error::format_chain(&cause.into()))
            }
            cause => PutFailure::Failed(cause),
        })
    };
    let sent = sent.await;
    drop(permit);
    (origin, sent)
}

impl PutSummary {
    fn print(&self, stream: &str, time: Duration, json: bool) -> io::Result<()> {
        let Self { published, bytes, rejected: Rejects { count: rejected, .. }, failed } = *self;
        if json {
            let seconds = time.as_secs_f64();
            return output::print_json(&json!({
                "published": published, "bytes": bytes, "rejected": rejected, "failed": failed, "seconds": seconds,
            }));
        }
        let (records, time) = (output::pluralize(published, "record"), output::format_duration(time));
        let mut parts = vec![format!("published {records} ({}) to {stream} in {time}", HumanBytes(bytes))];
        let others = [(rejected, "rejected"), (failed, "failed")].into_iter().filter(|(count, _)| *count > 0);
        parts.extend(others.map(|(count, word)| format!("{count} {word}")));
        output::print_line(&parts.join("; "))
    }
}
