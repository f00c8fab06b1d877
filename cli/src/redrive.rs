//! `kinesis-stream redrive`

use std::{
    error::Error,
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    pin::pin,
};

use anyhow::{Result, anyhow};
use clap::{Args, parser::ValueSource};
use kinesis_stream::{Action, DeadLetter, ErrorClass, FailureKind, MemoryLeaseStore, prelude::*};
use tokio::{select, signal};

use self::{fetch::Fetcher, publisher::RedrivePublisher, redrive_log::RedriveLog, run::RedriveRun};
use crate::{
    access::Access, cli_error::CliError, log, output, position::PositionArg, rejects::Rejects,
    stream_client::is_listing_denied,
};

mod fetch;
mod publisher;
mod redrive_log;
mod run;
mod stats;
mod transform;

pub(crate) const ABOUT: &str = "\
STREAM is the stream of the dead letters, in any of their formats. Each record returns to the stream that it came from,
with its key and its headers, and in the order of the letters of its key. It arrives after newer records, and reaches
all consumers of that stream. To keep their order, the letters of one key go one at a time, with a round trip for each.
If a record was too large for its letter, it is read from the stream that it came from, until it expires there.

A file on this host notes each record that is published, and each letter that is dismissed. So no later run publishes a
record to the same stream again, whatever its filters, and a record with two dead letters is published once. Runs on
other hosts or by other users need the same file: see --state. If a run is killed, the next one publishes the records
that were in flight again, and says how many.

--transform runs its command in the shell, once for each payload, which is its standard input. Its standard output is
the new payload, byte for byte: `jq -cj` adds no line feed. A letter stays pending if the command fails, prints nothing
or takes over a minute. Without --apply, the command runs for the first five pending letters.";

/// How many partition keys are published concurrently. This is the number of records that fit in one `PutRecords`
/// request.
const MAX_CONCURRENT_KEYS: usize = 500;

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct RedriveOptions {
    #[command(flatten)]
    filter: Filter,
    /// Only letters that were written from this position on, such as 2h or yesterday
    #[arg(long, alias = "since", value_name = "POSITION", default_value = "horizon", allow_hyphen_values = true)]
    from: PositionArg,
    /// Only letters that were written before this position
    #[arg(long, value_name = "POSITION", default_value = "now", allow_hyphen_values = true)]
    until: PositionArg,
    /// Stop after N pending letters
    #[arg(short = 'n', long, value_name = "N")]
    limit: Option<u64>,
    /// Publish to this stream, not to those that the records came from
    #[arg(long, value_name = "STREAM")]
    to: Option<String>,
    /// Repair each payload with this shell command, such as "jq -cj '.items //= []'"
    #[arg(long, value_name = "COMMAND", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    transform: Option<String>,
    /// Dismiss the letters instead of publishing their records, so that they are no longer pending
    #[arg(long, conflicts_with_all = ["to", "transform"])]
    dismiss: bool,
    /// End with exit code 4 if letters are pending, and say when the oldest expires
    #[arg(long, conflicts_with_all = ["apply", "dismiss", "transform", "limit"])]
    check: bool,
    /// Publish the records, or dismiss the letters; without it, this only counts them
    #[arg(long)]
    apply: bool,
    /// Confirm that nobody has redriven these letters, so that --apply may create the state file
    #[arg(long)]
    first_run: bool,
    /// The file that notes what was published or dismissed [default: kinesis-stream/redrive-STREAM.log in
    /// `$XDG_STATE_HOME` or in ~/.local/state]
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    #[command(flatten)]
    rejects: Rejects,
}

#[derive(Debug, Args)]
struct Filter {
    /// Only letters whose reason contains this text; may be repeated
    #[arg(long, value_name = "TEXT")]
    reason: Vec<String>,
    /// Only records that came from this stream; may be repeated
    #[arg(long, value_name = "STREAM")]
    source: Vec<String>,
    /// Only records that this consumer gave up, as with --consumer; may be repeated
    #[arg(long, value_name = "CONSUMER")]
    given_up_by: Vec<String>,
    /// Only records with this partition key; may be repeated
    #[arg(long, value_name = "KEY")]
    key: Vec<String>,
}

impl RedriveOptions {
    /// Adds an explicit `--consumer` to the `--given-up-by` filter, which is what a user who passes it means. A
    /// consumer from `KINESIS_STREAM_CONSUMER` is used only if `--given-up-by` is absent.
    pub(crate) fn with_consumer_filter(mut self, access: &Access) -> Self {
        let consumer = &access.consumer;
        match access.consumer_source {
            Some(ValueSource::CommandLine) => self.filter.given_up_by.push(consumer.clone()),
            Some(_) if self.filter.given_up_by.is_empty() => {
                output::print_stderr(&format!(
                    "note: KINESIS_STREAM_CONSUMER selects the letters of {consumer}; --given-up-by selects others"
                ));
                self.filter.given_up_by.push(consumer.clone());
            }
            _ => {}
        }
        self
    }
}

impl Filter {
    /// Returns whether the dead letter passes every filter. A filter passes if it is empty or any of its values
    /// matches.
    fn matches(&self, letter: &DeadLetter) -> bool {
        let allows =
            |wanted: &[String], fits: &dyn Fn(&str) -> bool| wanted.is_empty() || wanted.iter().any(|it| fits(it));
        let record = letter.record();
        allows(&self.reason, &|text| letter.reason().contains(text))
            && allows(&self.source, &|stream| stream_name(stream) == stream_name(record.stream()))
            && allows(&self.given_up_by, &|consumer| consumer == letter.consumer())
            && allows(&self.key, &|key| Some(key) == record.partition_key())
    }
}

fn stream_name(stream: &str) -> &str {
    stream.rsplit('/').next().unwrap_or(stream)
}

/// Counts the selected dead letters and, with `--apply`, publishes their records again or dismisses them.
pub(crate) async fn run(options: &RedriveOptions, access: &Access, json: bool) -> Result<()> {
    let (name, client) = (access.stream_name()?, access.stream().await?);
    if options.to.as_deref().map(stream_name) == Some(stream_name(name)) {
        return Err(CliError::Usage("--to names the stream of the dead letters".to_owned()).into());
    }
    let description = client.describe().await?;
    options.from.check_not_in_future("--from", description.clock.now_upper_bound())?;
    options.from.check_before(&options.until, description.clock.now_upper_bound())?;
    // List the shards here to fail fast, because `subscribe` would wait half a minute if listing is denied.
    let shards = match client.shards().await {
        Err(error) if is_listing_denied(&error) => {
            return Err(error.context(permission_message(Action::ListShards, name)));
        }
        // The subscription retries any other listing failure.
        Err(_) if !options.from.is_record() && !options.until.is_record() => Vec::new(),
        listed => listed?,
    };
    if options.from.is_record() && shards.len() > 1 {
        let problem = "--from names a record, which would leave out the letters of the other shards: give a time";
        return Err(CliError::Usage(problem.to_owned()).into());
    }
    for end in [&options.from, &options.until] {
        end.warn_if_assumed_utc();
        if end.is_record() {
            end.find_record(&client, &shards).await?;
        }
    }
    let path = options.state.clone().map_or_else(|| redrive_log::default_path(stream_name(name)), Ok)?;
    // `RedriveLog` reports a file that cannot be looked at.
    let is_first_run = path.try_exists().is_ok_and(|exists| !exists);
    if options.apply && is_first_run && !options.first_run {
        confirm_first_run(&path)?;
    }
    let publish_log = if options.apply { RedriveLog::open(&path)? } else { RedriveLog::read(&path)? };

    let broker = access.broker().await?.lease_store(MemoryLeaseStore::new()).connect().await?;
    let letters = KinesisStream::reliable(name).consumer("redrive").yield_handled_errors();
    // A position that names a record leaves the other shards without a start.
    let letters = letters.initial_position(KinesisPosition::latest());
    let letters =
        letters.start_at(options.from.start_within_retention(description)).stop_at(options.until.position.clone());
    let publisher = options.apply.then(|| RedrivePublisher::new(broker.publisher()));
    let run = RedriveRun::new(options, description, publish_log, (publisher, Fetcher::new(access)), json);
    let read = process_letters(broker.subscribe(letters).await?, &run).await;
    let (stats, ended) = run.finish();
    // `read` and `ended` say why the read was cut short, if it was.
    _ = broker.shutdown().await;
    stats.warn_if_no_consumer_matches(&options.filter.given_up_by);
    let ended = read.and(ended);
    if ended.is_err() && stats.is_empty() {
        // Skip the summary, which would wrongly say that there is nothing to publish.
        return ended;
    }
    let printed = stats.print(options.apply.then_some(&path), options.dismiss, json);
    ended?;
    if options.check {
        let checked = stats.check_none_pending(description.retention_millis(), description.clock.now());
        if checked.is_err() && is_first_run {
            output::print_stderr(&format!("note: {}", no_earlier_run(&path)));
        }
        checked?;
    }
    if options.apply || options.check {
        stats.check_no_rejects()?;
    }
    Ok(printed?)
}

fn no_earlier_run(path: &Path) -> String {
    format!(
        "no earlier run is known, because {} does not exist. If another user or host has redriven these letters, \
         name their file with --state",
        path.display()
    )
}

/// Asks whether to go on without a state file. Refuses if there is no terminal to ask on.
fn confirm_first_run(path: &Path) -> Result<()> {
    let problem = format!("{}, or their records would be published twice", no_earlier_run(path));
    if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
        return Err(CliError::Refused(format!("{problem}. Otherwise add --first-run")).into());
    }
    output::print_stderr(&format!("note: {problem}"));
    output::print_stderr("Is this the first run? [y/N]");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if ["y", "yes"].iter().any(|yes| answer.trim().eq_ignore_ascii_case(yes)) {
        return Ok(());
    }
    Err(CliError::Refused("nothing was changed".to_owned()).into())
}

/// Returns a stream that yields on Ctrl-C, on `SIGTERM` from a supervisor, and on `SIGHUP` from a closed terminal.
#[cfg(unix)]
fn stop_signals() -> io::Result<impl Stream<Item = ()>> {
    use signal::unix::{SignalKind, signal};
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let each = |kind| signal(kind).map(|mut received| stream::poll_fn(move |cx| received.poll_recv(cx)));
    Ok(stream::select_all(kinds.into_iter().map(each).collect::<io::Result<Vec<_>>>()?))
}

#[cfg(windows)]
fn stop_signals() -> io::Result<impl Stream<Item = ()>> {
    signal::windows::ctrl_c().map(|mut received| stream::poll_fn(move |cx| received.poll_recv(cx)))
}

/// Passes each dead letter to `run`, in order within each partition key.
///
/// When the run stops or a signal arrives, waits for the records in flight, so that the redrive log is exact. A second
/// signal returns immediately.
async fn process_letters(letters: Subscription, run: &RedriveRun<'_>) -> Result<()> {
    let mut has_letters = false;
    let mut letters = letters.filter(|item| {
        has_letters |= item.is_ok();
        future::ready(item.as_ref().err().is_none_or(|error| should_abort(error, has_letters)))
    });
    let wanted = letters.by_ref().take_until(run.stopped());
    // A dead letter has the partition key of its original record, so this keeps each key's records in order.
    let handled = wanted.buffer_by_key(MAX_CONCURRENT_KEYS, async |letter| {
        run.handle(&letter).await;
        letter.ack();
        Ok(())
    });
    let (mut handled, mut is_interrupted) = (pin!(handled.try_collect::<()>()), false);
    let mut signals = pin!(stop_signals()?);
    loop {
        select! {
            handled = &mut handled => return handled.map_err(with_permission_hint),
            _ = signals.next() => {}
        }
        log::suppress_unread_warnings();
        if is_interrupted {
            return Err(anyhow!("interrupted; the records that were in flight may be in the stream"));
        }
        is_interrupted = true;
        run.fail(anyhow!("interrupted; the next run goes on from here"));
        output::print_stderr("waiting for the records in flight; Ctrl-C again ends at once");
    }
}

/// Returns whether a subscription error should end the redrive. `has_letters` says whether any record has been read
/// yet.
///
/// Transient and data loss errors are tolerated, except for a denied read before the first record. The library retries
/// a denied read for two minutes, which is worth waiting for only if reading has worked before.
fn should_abort(error: &KinesisError, has_letters: bool) -> bool {
    let is_tolerated = matches!(error.class(), ErrorClass::Transient | ErrorClass::Loss);
    !is_tolerated || !has_letters && denied_action(error).is_some()
}

fn denied_action(error: &KinesisError) -> Option<(Action, &str)> {
    match error {
        KinesisError::Read { stream, source, .. } if source.kind() == FailureKind::Denied => {
            Some((source.action(), stream))
        }
        _ => None,
    }
}

fn with_permission_hint(error: KinesisError) -> anyhow::Error {
    let Some((action, stream)) = denied_action(&error) else { return error.into() };
    let cause = error.source().map(ToString::to_string).unwrap_or_default();
    anyhow!("{}, and kms:Decrypt for a customer key: {cause}", permission_message(action, stream))
}

fn permission_message(action: Action, stream: &str) -> String {
    format!("redrive needs the permission {action} on {stream}")
}
