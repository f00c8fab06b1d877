//! `kinesis-stream keys`: finds the partition keys that cause a shard to be throttled.

use std::fmt;

use anyhow::Result;
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use kinesis_stream::ShardId;
use serde_json::json;
use tokio::try_join;

use self::{load::Measure, load_counter::hash_key, scan::ShardScanner};
use crate::{
    access::Access,
    cli_error::CliError,
    lineage::Shard,
    output::{self, Heading::Text},
    position::PositionArg,
    shard_name,
    stream_client::MAX_CONCURRENT_READS,
};

mod heavy_hitters;
mod load;
mod load_counter;
mod scan;
mod view;

pub(crate) const ABOUT: &str = "\
A shard takes 1,000 records and 1 MiB a second, keys included. Writes that were throttled are not in the stream, so all
figures are lower bounds. An aggregate of the Kinesis Producer Library counts as one record, as it does for the limits.

Memory does not grow with the number of keys. Counts are exact for up to 2,048 keys of a shard. Beyond that a count can
be too low by at most 0.1 % of the shard's total; the output states the bound.

This reads every record of the time, with up to three of the five reads a second of each shard, and shares the 2 MiB a
second with the consumers. On a busy stream, narrow it with --from and --shard.";

const IGNORES_KEYS_ERROR: &str = "the stream places records without regard to their keys (its record distribution \
                            strategy is AUTO), so no key has a shard or can fill one";

#[derive(Debug, Args)]
pub(crate) struct KeysOptions {
    /// Count from this time, such as 1h, horizon or 2026-02-01T12:00Z
    #[arg(long, aliases = ["since", "last"], value_name = "TIME", default_value = "5min", allow_hyphen_values = true)]
    #[arg(value_parser = parse_time)]
    from: PositionArg,
    /// Count up to this time
    #[arg(long, value_name = "TIME", default_value = "now", allow_hyphen_values = true, value_parser = parse_time)]
    until: PositionArg,
    /// Read only these shards, given by id or by number, as in 0,1
    #[arg(long, alias = "shards", value_name = "SHARD", value_parser = shard_name::parse, value_delimiter = ',')]
    shard: Vec<ShardId>,
    /// Show the N heaviest keys of each shard
    #[arg(short = 'n', long, alias = "limit", value_name = "N", default_value_t = 5)]
    top: usize,
    /// Name the shard of this partition key, and read no records; may be repeated
    #[arg(long, value_name = "KEY", allow_hyphen_values = true, value_parser = parse_key)]
    #[arg(conflicts_with_all = ["from", "until", "shard", "top"])]
    of: Vec<String>,
}

/// Parses the `--from` or `--until` value of `keys`, which may be any position except a record.
fn parse_time(text: &str) -> Result<PositionArg, String> {
    Some(text.parse::<PositionArg>()?)
        .filter(|it| !it.is_record())
        .ok_or_else(|| "expected a time, not a record".into())
}

fn parse_key(text: &str) -> Result<String, &'static str> {
    (1..=256).contains(&text.chars().count()).then(|| text.to_owned()).ok_or("a partition key has 1 to 256 characters")
}

/// Reads the records in the requested time range, and prints the load on each shard.
pub(crate) async fn run(options: &KeysOptions, access: &Access, json: bool) -> Result<()> {
    let stream = access.stream().await?;
    let (description, mut shards) = try_join!(stream.describe(), stream.shards())?;
    if description.ignores_keys {
        return Err(CliError::Refused(IGNORES_KEYS_ERROR.to_owned()).into());
    }
    if !options.of.is_empty() {
        return print_key_shards(&options.of, &shards, json);
    }
    options.shard.iter().try_for_each(|id| shard_name::find(&shards, id).map(drop))?;
    shards.retain(|shard| options.shard.is_empty() || options.shard.contains(&shard.id));
    let clock = description.clock;
    let (now, now_upper_bound) = (clock.now(), clock.now_upper_bound());
    options.from.check_not_in_future("--from", now_upper_bound)?;
    options.from.check_before(&options.until, now_upper_bound)?;
    [&options.from, &options.until].into_iter().for_each(PositionArg::warn_if_assumed_utc);
    let from = options.from.millis(now).unwrap_or_default().min(now);
    let until = options.until.millis(now_upper_bound).unwrap_or(now_upper_bound).min(now_upper_bound);

    let bar = progress_bar()?;
    let scanner = ShardScanner { stream: &stream, clock, from, until, bar: &bar };
    let reports = stream::iter(&shards).map(async |shard| scanner.count(shard).await.map(|it| it.report(options.top)));
    let reports = reports.buffer_unordered(MAX_CONCURRENT_READS).try_collect::<Vec<_>>().await;
    bar.finish_and_clear();
    let mut reports = reports?;
    reports.retain(|it| !it.closed || it.total.records > 0 || !options.shard.is_empty());
    reports.sort_by(|one, other| other.usage.total_cmp(&one.usage).then_with(|| one.shard.cmp(&other.shard)));
    if json {
        return Ok(reports.iter().try_for_each(output::print_json)?);
    }
    Ok(view::print(&reports, (from, until), !options.shard.is_empty())?)
}

/// Creates a spinner that shows the number of records read. It is drawn on stderr if that is a terminal.
fn progress_bar() -> Result<ProgressBar> {
    let records = |state: &ProgressState, text: &mut dyn fmt::Write| {
        let _ = text.write_str(&view::format_with_unit(state.pos(), Measure::Records));
    };
    let style = ProgressStyle::with_template("{spinner} {records} read")?.with_key("records", records);
    let bar = ProgressBar::no_length().with_style(style);
    output::register_progress_bar(&bar);
    Ok(bar)
}

/// Prints the hash key of each partition key and the open shard that it maps to, for `--of`.
fn print_key_shards(keys: &[String], shards: &[Shard], json: bool) -> Result<()> {
    let mut table = output::table(&[Text("SHARD"), Text("HASH KEY"), Text("KEY")]);
    for key in keys {
        let hash = hash_key(key);
        let contains_hash = |shard: &&Shard| !shard.closed && (shard.hash_keys.0..=shard.hash_keys.1).contains(&hash);
        let problem = || anyhow::anyhow!("no open shard has the key {key}: the stream is changing, so try again");
        let shard = &shards.iter().find(contains_hash).ok_or_else(problem)?.id;
        if json {
            output::print_json(&json!({ "key": key, "shard": shard, "hash_key": hash.to_string() }))?;
        }
        table.add_row([shard.as_str(), &hash.to_string(), key].map(output::text_cell));
    }
    Ok(if json { Ok(()) } else { output::print_table(table) }?)
}
