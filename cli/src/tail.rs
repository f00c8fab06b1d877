//! `kinesis-stream tail`

use std::{
    future::poll_fn,
    io::{self, BufWriter, IsTerminal, Stdout, Write},
    iter,
    task::Poll,
    time::SystemTime,
};

use anyhow::Result;
use clap::Args;
use kinesis_stream::{KinesisStream, MemoryLeaseStore, Record, ShardId, payload::LogEvent, prelude::*};
use serde::Serialize;
use tokio::signal;

use self::decoded_payload::DecodedPayload;
use crate::{
    access::Access,
    cli_error::CliError,
    escape,
    json_record::{BytesField, JsonRecord},
    log, output,
    position::{POSITION_SYNTAX, PositionArg},
    shard_name,
};

mod decoded_payload;
pub(crate) mod selection;

const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

/// Standard output, with a buffer that saves a system call for each line of a backlog.
struct BufferedStdout {
    lines: BufWriter<Stdout>,
    is_terminal: bool,
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct TailOptions {
    #[arg(long, aliases = ["since", "offset"], value_name = "POSITION", allow_hyphen_values = true)]
    #[arg(help = format!(
        "Where to start: {POSITION_SYNTAX} [default: latest, or horizon if --until is not in the future]"
    ))]
    from: Option<PositionArg>,
    /// The same as --from horizon
    #[arg(long, conflicts_with = "from")]
    from_beginning: bool,
    /// Stop before this position. If it is a record, shards that came from its shard are not read, and the others
    /// stop at their newest one
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    until: Option<PositionArg>,
    /// Read only these shards, given by id or by number, as in 0,1
    #[arg(long, alias = "shards", value_name = "SHARD", value_parser = shard_name::parse, value_delimiter = ',')]
    shard: Vec<ShardId>,
    /// Only records with this partition key; may be repeated
    #[arg(long, value_name = "KEY")]
    key: Vec<String>,
    /// Only records that contain this text once they are decoded; of log events, those with it in their message,
    /// account, log group, log stream or extracted fields
    #[arg(long, value_name = "TEXT")]
    contains: Option<String>,
    /// Stop after N records
    #[arg(short = 'n', long, aliases = ["max-messages", "count"], value_name = "N")]
    limit: Option<usize>,
    /// Stop at the newest record instead of waiting for more
    #[arg(long)]
    no_follow: bool,
    /// Wait for more records [default]
    #[arg(short, long, conflicts_with = "no_follow")]
    follow: bool,
    /// Print only the payloads or log messages, each followed by a line feed; they are escaped only on a terminal
    #[arg(long)]
    raw: bool,
    /// Leave gzip, zlib, zstd, CloudWatch Logs and records of the Glue Schema Registry as they are stored
    #[arg(long)]
    no_decode: bool,
}

impl TailOptions {
    /// Returns the start position for `tail`, and the stop position or `None` to follow the stream forever. `now` is in
    /// Unix milliseconds.
    fn range(&self, now: i64) -> Result<(PositionArg, Option<PositionArg>), CliError> {
        let ends_later = self.until.as_ref().is_none_or(|until| until.millis(now).is_some_and(|end| end > now));
        let default = if ends_later && !self.from_beginning { PositionArg::latest() } else { PositionArg::horizon() };
        let from = self.from.clone().unwrap_or(default);
        from.check_not_in_future("--from", now)?;
        self.until.iter().try_for_each(|until| from.check_before(until, now))?;
        Ok((from, if self.no_follow && ends_later { Some(PositionArg::latest()) } else { self.until.clone() }))
    }

    /// Applies the filters to a record, and returns it with its decoded payload if it should be printed. CloudWatch
    /// Logs control messages are printed only if `json` is set.
    fn select(&self, record: Record, json: bool) -> Option<(Record, DecodedPayload)> {
        // The subscription also reads shards that are created while it runs, so filter by shard here too.
        let is_selected = (self.shard.is_empty() || self.shard.contains(record.shard()))
            && (self.key.is_empty() || record.partition_key().is_some_and(|key| self.key.iter().any(|one| one == key)));
        let payload = Some(record.payload()).filter(|_| is_selected)?;
        let content = if self.no_decode { DecodedPayload::Stored } else { DecodedPayload::decode(payload) };
        let content = match &self.contains {
            Some(text) => content.filter_by_text(payload, text)?,
            None => content,
        };
        let is_control_message = matches!(&content, DecodedPayload::Events(events) if events.is_empty());
        (json || !is_control_message).then_some((record, content))
    }

    fn print(
        &self,
        stdout: &mut BufferedStdout,
        record: &Record,
        content: &DecodedPayload,
        json: bool,
    ) -> io::Result<()> {
        let BufferedStdout { lines: out, is_terminal } = stdout;
        if json {
            return output::write_json(out, &DecodedRecord::new(record, content));
        }
        let content = match content {
            // Keep the Glue header in raw output, because the program that reads it needs the header to find the
            // schema.
            DecodedPayload::Glue(_) | DecodedPayload::MalformedGlue(_) if self.raw => &DecodedPayload::Stored,
            other => other,
        };
        if let DecodedPayload::Malformed(error) | DecodedPayload::MalformedGlue(error) = content {
            let (shard, number) = (record.shard(), record.extended_sequence_number());
            out.flush()?;
            output::print_stderr(&format!("note: {shard}:{number} is shown as it is stored: {error}"));
        }
        if self.raw {
            return content.texts(record.payload()).into_iter().try_for_each(|text| {
                let escaped = is_terminal.then(|| escape::lines(&String::from_utf8_lossy(text)));
                out.write_all(escaped.as_ref().map_or(text, String::as_bytes)).and_then(|()| out.write_all(b"\n"))
            });
        }
        match content {
            DecodedPayload::Events(events) => {
                events.iter().try_for_each(|it| output::write_line(out, &format_event(it)))
            }
            _ => output::write_line(out, &format_record(record, content)),
        }
    }
}

/// Prints records until `--limit`, the stop position or Ctrl-C. It uses an in-memory lease store, so it persists no
/// checkpoint and touches no consumer's leases.
pub(crate) async fn run(options: TailOptions, access: &Access, json: bool) -> Result<()> {
    if options.raw && json {
        return Err(CliError::Usage("--raw and --json are different outputs: use one".to_owned()).into());
    }
    let (name, leases, client) = (access.stream_name()?, MemoryLeaseStore::new(), access.stream().await?);
    let needs_clock = options.from.is_some() || options.until.is_some();
    let description = if needs_clock { Some(client.describe().await?) } else { None };
    let now = description.map_or(0, |description| description.clock.now_upper_bound());
    let (from, until) = options.range(now)?;
    let start = description.map_or_else(|| from.position.clone(), |it| from.start_within_retention(it));
    let ends = || iter::once(&from).chain(&until);
    ends().for_each(PositionArg::warn_if_assumed_utc);
    if ends().any(PositionArg::is_record) || !options.shard.is_empty() {
        let shards = client.shards().await?;
        for end in ends() {
            end.find_record(&client, &shards).await?;
        }
        if from.is_record() && shards.len() > 1 && io::stderr().is_terminal() {
            output::print_stderr(
                "note: --from names a record, so shards that do not come from its shard start at their newest one",
            );
        }
        if !options.shard.is_empty() {
            let rows = selection::lease_edits(name, &shards, &options.shard, &start, client.describe().await?)?;
            crate::edit::apply(&leases, &rows, false).await?;
        }
    }
    let mut stream = KinesisStream::reliable(name).consumer(selection::CONSUMER);
    // A position that names a record leaves the other shards without a start.
    stream = stream.initial_position(KinesisPosition::latest());
    if options.shard.is_empty() {
        stream = stream.start_at(start);
    }
    if let Some(until) = until {
        stream = stream.stop_at(until.position);
    }
    let broker = access.broker().await?.lease_store(leases).connect().await?;
    let records = broker.subscribe(stream).await?.close_on(signal::ctrl_c().map(drop));
    if from.position == PositionArg::latest().position && (options.no_follow || io::stderr().is_terminal()) {
        let status = match options.limit {
            _ if options.no_follow => "this starts and stops at the newest record".to_owned(),
            Some(1) => "waiting for the next record".to_owned(),
            Some(limit) => format!("waiting for the next {limit} records"),
            None => "waiting for records".to_owned(),
        };
        output::print_stderr(&format!("note: {status}; for those that are stored, add --from horizon or --from 1h"));
    }
    let printed = print_all(records, &options, json).await;
    // `--limit` and Ctrl-C end a range early, which is no failure here.
    _ = broker.shutdown().await;
    printed
}

async fn print_all(mut records: Subscription, options: &TailOptions, json: bool) -> Result<()> {
    let lines = BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, io::stdout());
    let mut stdout = BufferedStdout { lines, is_terminal: io::stdout().is_terminal() };
    let mut remaining = options.limit.unwrap_or(usize::MAX);
    let printed = async {
        while remaining > 0 {
            let delivery = match next_or_flush(&mut records, &mut stdout.lines).await? {
                None | Some(Err(KinesisError::Incomplete { .. })) => break,
                Some(Err(error)) => return stdout.lines.flush().map(|()| Err(error)),
                Some(Ok(delivery)) => delivery,
            };
            let (record, acker) = delivery.into_parts();
            acker.ack();
            if let Some((record, content)) = options.select(record, json) {
                options.print(&mut stdout, &record, &content, json)?;
                remaining -= 1;
            }
        }
        stdout.lines.flush().map(Ok)
    };
    let printed = printed.await;
    if printed.is_err() || remaining == 0 {
        log::suppress_unread_warnings();
    }
    Ok(printed??)
}

/// Returns the next item, and flushes `out` before it waits for one.
async fn next_or_flush<S: Stream + Unpin>(items: &mut S, out: &mut impl Write) -> io::Result<Option<S::Item>> {
    poll_fn(|cx| match items.poll_next_unpin(cx) {
        Poll::Ready(item) => Poll::Ready(Ok(item)),
        Poll::Pending => out.flush().map_or_else(|error| Poll::Ready(Err(error)), |()| Poll::Pending),
    })
    .await
}

fn format_time(time: Option<SystemTime>) -> String {
    output::or_placeholder(time.and_then(output::format_system_time).as_deref()).to_owned()
}

fn format_event(event: &LogEvent) -> String {
    let time = format_time(Some(event.timestamp));
    format!("{time}  {}  {}  {}", event.log_group, event.log_stream, event.message.trim_end())
}

fn format_record(record: &Record, content: &DecodedPayload) -> String {
    let key = output::or_placeholder(record.partition_key());
    let mut columns = vec![format_time(record.arrived_at()), record.shard().to_string(), key.to_owned()];
    columns.extend(record.headers().iter().map(|(name, value)| format!("{name}={}", String::from_utf8_lossy(value))));
    if let DecodedPayload::Glue(glue) = content {
        columns.push(format!("schema_version_id={}", glue.schema_version_id));
    }
    columns.extend(content.texts(record.payload()).into_iter().map(|text| String::from_utf8_lossy(text).into_owned()));
    columns.join("  ")
}

/// The JSON for `tail --json`: the stored record, plus its decoded content or the decoding error.
#[derive(Serialize)]
struct DecodedRecord<'a> {
    #[serde(flatten)]
    record: JsonRecord<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema_version_id: Option<String>,
    #[serde(flatten)]
    decoded: Option<BytesField<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decode_error: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    log_events: Option<&'a [LogEvent]>,
}

impl<'a> DecodedRecord<'a> {
    fn new(record: &'a Record, content: &'a DecodedPayload) -> Self {
        let stored = Self {
            record: record.into(),
            schema_version_id: None,
            decoded: None,
            decode_error: None,
            log_events: None,
        };
        match content {
            DecodedPayload::Stored => stored,
            DecodedPayload::Decompressed(bytes) => Self { decoded: Some(BytesField("decoded", bytes)), ..stored },
            DecodedPayload::Events(events) => Self { log_events: Some(events), ..stored },
            DecodedPayload::Glue(glue) => Self {
                schema_version_id: Some(glue.schema_version_id.to_string()),
                decoded: Some(BytesField("decoded", &glue.body)),
                ..stored
            },
            DecodedPayload::Malformed(error) | DecodedPayload::MalformedGlue(error) => {
                Self { decode_error: Some(error), ..stored }
            }
        }
    }
}
