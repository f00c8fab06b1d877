//! `kinesis-stream lag`

use std::{cmp::Reverse, time::Duration};

use anyhow::{Result, bail};
use clap::Args;

use crate::{
    access::Access,
    cli_error::CliError,
    leases,
    output::{
        self,
        Heading::{Number, Text},
    },
    report::{ShardRow, State},
};

#[derive(Debug, Args)]
pub(crate) struct LagOptions {
    /// End with exit code 4 if a shard is further behind than this, such as 15min, or its checkpoint has expired
    #[arg(long, value_name = "TIME", value_parser = output::parse_duration)]
    max: Option<Duration>,
    #[command(flatten)]
    reads: leases::ReadLimitOptions,
}

pub(crate) async fn run(options: &LagOptions, access: &Access, json: bool) -> Result<()> {
    let mut rows = leases::collect_rows(access, Duration::ZERO, options.reads.reads).await?;
    rows.retain(|row| row.checkpoint_expired || row.state != State::Ended && row.closed.is_some());
    rows.sort_by_key(|row| Reverse((row.checkpoint_expired, row.lag)));
    let printed = if json { rows.iter().try_for_each(output::print_json).map_err(Into::into) } else { print(&rows) };
    // Check `--max` before returning a print error, so that a pipe closed by `head` does not change the exit code.
    options.max.map_or(Ok(()), |max| check_max_lag(&rows, max))?;
    printed
}

fn print(rows: &[ShardRow]) -> Result<()> {
    let mut table = output::table(&[Number("LAG"), Text("SHARD"), Text("OWNER")]);
    for row in rows {
        let unknown = row.error.as_ref().map(|_| "unknown".to_owned());
        table.add_row([
            output::number_cell(row.lag_text().or(unknown)),
            output::text_cell(row.shard.as_str()),
            output::text_cell(output::or_placeholder(row.owner.as_deref())),
        ]);
    }
    Ok(output::print_table(table)?)
}

/// Fails if a shard's lag exceeds `max`, or its checkpoint has expired. Also fails if a lag is unknown and might exceed
/// `max`, as when the shard cannot be read.
///
/// `rows` must be sorted by descending lag, so that the error names the shard that is furthest behind.
fn check_max_lag(rows: &[ShardRow], max: Duration) -> Result<()> {
    if let Some(row) = rows.iter().find(|row| row.checkpoint_expired) {
        let problem = format!(
            "the checkpoint of {} has expired, so later records may have expired unread: start the consumer, restore \
             missing records from their source, and raise the retention",
            row.shard
        );
        return Err(CliError::CheckFailed(problem).into());
    }
    if !rows.is_empty() && rows.iter().all(|row| row.lag.is_none() && row.error.is_none()) {
        bail!("no shard has a checkpoint, so the lag is not known: check --consumer, --table and --stream");
    }
    let above = || rows.iter().filter(|row| row.lag.is_some_and(|lag| lag > max));
    if let Some(row) = above().find(|row| !row.lag_is_upper_bound) {
        let (lag, max) = (row.lag_text().unwrap_or_default(), output::format_duration(max));
        return Err(CliError::CheckFailed(format!("{} is {lag} behind, more than {max}", row.shard)).into());
    }
    if let Some((row, error)) = rows.iter().find_map(|row| Some((row, row.error.as_ref()?))) {
        bail!("the lag of {} is not known: {error}", row.shard);
    }
    if let Some(row) = above().next() {
        let lag = row.lag_text().unwrap_or_default();
        bail!("the lag of {} is not known ({lag}): the shard was quiet for long, so raise --reads", row.shard);
    }
    Ok(())
}
