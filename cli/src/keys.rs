//! `kinesis-stream keys`: which partition key makes a shard throttle.

use std::fmt;

use anyhow::Result;
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use kinesis_stream::ShardId;
use serde_json::json;
use tokio::try_join;

use self::{census::hash_key, load::Measure, scan::Scan};
use crate::{
    access::Access,
    ending::Ending,
    lineage::Shard,
    output::{self, Heading::Text},
    position::Position,
    shard_name,
    stream::AT_ONCE,
};

mod census;
mod heavy;
mod load;
mod scan;
mod view;

pub(crate) const ABOUT: &str = "\
A shard takes 1,000 records and 1 MiB a second, keys included. Writes that were throttled are not in the stream, so all
figures are lower bounds. An aggregate of the Kinesis Producer Library counts as one record, as it does for the limits.

Memory does not grow with the number of keys. Counts are exact for up to 2,048 keys of a shard. Beyond that a count can
be too low by at most 0.1 % of the shard's total; the output states the bound.

This reads every record of the time, with up to three of the five reads a second of each shard, and shares the 2 MiB a
second with the consumers. On a busy stream, narrow it with --from and --shard.";

const IGNORES_KEYS: &str = "the stream places records without regard to their keys (its record distribution strategy \
                            is AUTO), so no key has a shard or can fill one";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Count from this time, such as 1h, horizon or 2026-02-01T12:00Z
    #[arg(long, aliases = ["since", "last"], value_name = "TIME", default_value = "5min", allow_hyphen_values = true)]
    #[arg(value_parser = time)]
    from: Position,
    /// Count up to this time
    #[arg(long, value_name = "TIME", default_value = "now", allow_hyphen_values = true, value_parser = time)]
    until: Position,
    /// Read only these shards, given by id or by number, as in 0,1
    #[arg(long, alias = "shards", value_name = "SHARD", value_parser = shard_name::parse, value_delimiter = ',')]
    shard: Vec<ShardId>,
    /// Show the N heaviest keys of each shard
    #[arg(short = 'n', long, alias = "limit", value_name = "N", default_value_t = 5)]
    top: usize,
    /// Name the shard of this partition key, and read no records; may be repeated
    #[arg(long, value_name = "KEY", allow_hyphen_values = true, value_parser = key)]
    #[arg(conflicts_with_all = ["from", "until", "shard", "top"])]
    of: Vec<String>,
}

fn time(text: &str) -> Result<Position, String> {
    Some(text.parse::<Position>()?)
        .filter(|it| !it.names_record())
        .ok_or_else(|| "expected a time, not a record".into())
}

fn key(text: &str) -> Result<String, &'static str> {
    (1..=256).contains(&text.chars().count()).then(|| text.to_owned()).ok_or("a partition key has 1 to 256 characters")
}

/// Reads the time that is asked for, and prints what each shard took.
pub(crate) async fn run(options: &Options, access: &Access, json: bool) -> Result<()> {
    let stream = access.stream().await?;
    let (description, mut shards) = try_join!(stream.describe(), stream.shards())?;
    if description.ignores_keys {
        return Err(Ending::Refused(IGNORES_KEYS.to_owned()).into());
    }
    if !options.of.is_empty() {
        return print_shards_of(&options.of, &shards, json);
    }
    options.shard.iter().try_for_each(|id| shard_name::find(&shards, id).map(drop))?;
    shards.retain(|shard| options.shard.is_empty() || options.shard.contains(&shard.id));
    let clock = description.clock;
    let (now, at_most) = (clock.now(), clock.at_most());
    options.from.check_start("--from", at_most)?;
    options.from.check_before(&options.until, at_most)?;
    [&options.from, &options.until].into_iter().for_each(Position::note_zone);
    let from = options.from.millis(now).unwrap_or_default().min(now);
    let until = options.until.millis(at_most).unwrap_or(at_most).min(at_most);

    let bar = progress_bar()?;
    let scan = Scan { stream: &stream, clock, from, until, bar: &bar };
    let reports = stream::iter(&shards).map(async |shard| scan.count(shard).await.map(|it| it.report(options.top)));
    let reports = reports.buffer_unordered(AT_ONCE).try_collect::<Vec<_>>().await;
    bar.finish_and_clear();
    let mut reports = reports?;
    reports.retain(|it| !it.closed || it.total.records > 0 || !options.shard.is_empty());
    reports.sort_by(|one, other| other.usage.total_cmp(&one.usage).then_with(|| one.shard.cmp(&other.shard)));
    if json {
        return Ok(reports.iter().try_for_each(output::json)?);
    }
    Ok(view::print(&reports, (from, until), !options.shard.is_empty())?)
}

/// A spinner with the number of records read, on stderr if that is a terminal.
fn progress_bar() -> Result<ProgressBar> {
    let records = |state: &ProgressState, text: &mut dyn fmt::Write| {
        let _ = text.write_str(&view::words(state.pos(), Measure::Records));
    };
    let style = ProgressStyle::with_template("{spinner} {records} read")?.with_key("records", records);
    let bar = ProgressBar::no_length().with_style(style);
    output::register_progress_bar(&bar);
    Ok(bar)
}

fn print_shards_of(keys: &[String], shards: &[Shard], json: bool) -> Result<()> {
    let mut table = output::table(&[Text("SHARD"), Text("HASH KEY"), Text("KEY")]);
    for key in keys {
        let hash = hash_key(key);
        let has_it = |shard: &&Shard| !shard.closed && (shard.hash_keys.0..=shard.hash_keys.1).contains(&hash);
        let problem = || anyhow::anyhow!("no open shard has the key {key}: the stream is changing, so try again");
        let shard = &shards.iter().find(has_it).ok_or_else(problem)?.id;
        if json {
            output::json(&json!({ "key": key, "shard": shard, "hash_key": hash.to_string() }))?;
        }
        table.add_row([shard.as_str(), &hash.to_string(), key].map(output::text));
    }
    Ok(if json { Ok(()) } else { output::print(table) }?)
}
