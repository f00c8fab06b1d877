//! `kinesis-stream streams`

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, bail};
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    access::Access,
    admin::{Admin, StreamProperties},
    cli_error,
    consumer::LeaseGroup,
    output::{
        self,
        Heading::{Number, Text},
    },
};

/// Together with [`MIN_DESCRIBE_INTERVAL`], limits the rate of `DescribeStreamSummary` calls. An account may make 20
/// such calls per second, and its consumers need some of them.
const MAX_CONCURRENT_DESCRIBES: usize = 4;
const MIN_DESCRIBE_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug, Args)]
pub(crate) struct StreamsOptions {
    /// Only these streams [default: all of the region]
    #[arg(value_name = "STREAM")]
    streams: Vec<String>,
}

struct StreamRow {
    name: String,
    summary: Result<StreamProperties, String>,
    /// The stream's consumers, or `None` if no lease table was given.
    consumers: Option<Vec<String>>,
}

/// Prints the streams. A stream that cannot be described makes the command fail, but still gets a row unless it is the
/// only stream on the command line.
pub(crate) async fn run(options: &StreamsOptions, access: &Access, json: bool) -> Result<()> {
    let (admin, table) = (Admin::new(access.client().await?), access.lease_table().await?);
    let groups = match &table {
        Some(table) => Some((table.name(), table.groups().await?)),
        None => None,
    };
    let names = if options.streams.is_empty() { admin.list_streams().await? } else { options.streams.clone() };
    let is_paced = names.len() > 3 * MAX_CONCURRENT_DESCRIBES;
    let row = async |name: String| {
        let started_at = Instant::now();
        let summary = match admin.describe(&name).await {
            Err(error) if options.streams.len() == 1 => return Err(error),
            summary => summary.map_err(|error| cli_error::format_chain(&error)),
        };
        if is_paced {
            sleep(MIN_DESCRIBE_INTERVAL.saturating_sub(started_at.elapsed())).await;
        }
        let name_and_arn = summary.as_ref().map_or([name.as_str(); 2], |it| [it.stream.as_str(), it.arn.as_str()]);
        let consumers = groups.as_ref().map(|(table, groups)| consumers(table, groups, name_and_arn));
        Ok(StreamRow { name, summary, consumers })
    };
    let rows: Vec<_> = stream::iter(names).map(row).buffered(MAX_CONCURRENT_DESCRIBES).try_collect().await?;
    if json {
        rows.iter().try_for_each(|row| output::print_json(&row.to_json()))?;
    } else if rows.is_empty() {
        output::print_stderr(
            "note: this region has no stream: check --region and --profile, or run `kinesis-stream create`",
        );
    } else {
        print(&rows, groups.is_some())?;
    }
    if let Some((table, _)) = groups.filter(|(_, groups)| groups.contains(&LeaseGroup::Kcl)) {
        output::print_stderr(&format!(
            "note: {table} has leases of the KCL, which do not name their stream; see them by --kcl"
        ));
    }
    let mut errors = rows.iter().filter_map(|row| row.summary.as_ref().err());
    if let Some(first) = errors.next() {
        let failed = errors.count() + 1;
        let verb = if failed == 1 { "is" } else { "are" };
        bail!("{failed} of {} {verb} not described; {first}", output::pluralize(rows.len() as u64, "stream"));
    }
    Ok(())
}

/// Returns the sorted names of the consumers in `groups` that read the stream with this name or ARN. A KCL application
/// is named after its lease table.
fn consumers(table: &str, groups: &BTreeSet<LeaseGroup>, name_and_arn: [&str; 2]) -> Vec<String> {
    let name = |group: &LeaseGroup| match group {
        LeaseGroup::Named { consumer, stream } => name_and_arn.contains(&stream.as_str()).then(|| consumer.clone()),
        LeaseGroup::KclStream(stream) => (stream.split(':').nth(1) == Some(name_and_arn[0])).then(|| table.to_owned()),
        LeaseGroup::Kcl => None,
    };
    groups.iter().filter_map(name).collect::<BTreeSet<_>>().into_iter().collect()
}

impl StreamRow {
    /// Returns the line of `streams --json` for this stream: its summary or the error from describing it, and its
    /// consumers.
    fn to_json(&self) -> serde_json::Value {
        let mut object = match &self.summary {
            Ok(summary) => json!(summary),
            Err(error) => json!({ "stream": self.name, "error": error }),
        };
        object["consumers"] = json!(self.consumers);
        object
    }
}

/// Prints the table of the `streams` command. `has_consumers` adds the `CONSUMERS` column, and is set if a lease table
/// was given.
fn print(rows: &[StreamRow], has_consumers: bool) -> Result<()> {
    let headings =
        [Text("STREAM"), Text("STATUS"), Text("MODE"), Number("SHARDS"), Number("RETENTION"), Text("CONSUMERS")];
    let mut table = output::table(&headings[..5 + usize::from(has_consumers)]);
    for StreamRow { name, summary, consumers } in rows {
        let summary = summary.as_ref().ok();
        let cells = [
            output::text_cell(name),
            output::text_cell(summary.map_or("unknown", |it| &it.status)),
            output::text_cell(output::or_placeholder(summary.map(|it| it.mode.as_str()))),
            output::number_cell(summary.map(|it| it.shards.to_string())),
            output::number_cell(summary.map(StreamProperties::format_retention)),
        ];
        let list = |names: &Vec<String>| (!names.is_empty()).then(|| names.join(", "));
        let consumers =
            consumers.as_ref().map(|names| output::text_cell(output::or_placeholder(list(names).as_deref())));
        table.add_row(cells.into_iter().chain(consumers));
    }
    Ok(output::print_table(table)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_names_its_stream_by_name_by_arn_or_as_the_kcl_does() {
        let named =
            |consumer: &str, stream: &str| LeaseGroup::Named { consumer: consumer.into(), stream: stream.into() };
        let kcl = LeaseGroup::KclStream("1:orders:17".into());
        let groups =
            [named("a", "orders"), named("a", "arn"), named("b", "arn"), named("c", "x"), kcl, LeaseGroup::Kcl];
        assert_eq!(consumers("table", &groups.into(), ["orders", "arn"]), ["a", "b", "table"]);
    }
}
