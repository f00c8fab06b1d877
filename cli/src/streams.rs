//! `kinesis-stream streams`

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, bail};
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    access::Access,
    admin::{Admin, Summary},
    consumer::LeaseGroup,
    ending,
    output::{
        self,
        Heading::{Number, Text},
    },
};

/// An account may describe 20 streams a second, and its consumers need some of that.
const AT_ONCE: usize = 4;
const CALL_LASTS: Duration = Duration::from_millis(300);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Only these streams [default: all of the region]
    #[arg(value_name = "STREAM")]
    streams: Vec<String>,
}

struct Listed {
    name: String,
    summary: Result<Summary, String>,
    /// None without a lease table.
    consumers: Option<Vec<String>>,
}

/// Prints the streams. One that cannot be described has a row, too, and fails the command.
pub(crate) async fn run(options: &Options, access: &Access, json: bool) -> Result<()> {
    let (admin, table) = (Admin::new(access.client().await?), access.lease_table().await?);
    let groups = match &table {
        Some(table) => Some((table.name(), table.groups().await?)),
        None => None,
    };
    let names = if options.streams.is_empty() { admin.names().await? } else { options.streams.clone() };
    let is_paced = names.len() > 3 * AT_ONCE;
    let row = async |name: String| {
        let began = Instant::now();
        let summary = match admin.summary(&name).await {
            Err(error) if options.streams.len() == 1 => return Err(error),
            summary => summary.map_err(|error| ending::text(&error)),
        };
        if is_paced {
            sleep(CALL_LASTS.saturating_sub(began.elapsed())).await;
        }
        let known_as = summary.as_ref().map_or([name.as_str(); 2], |it| [it.stream.as_str(), it.arn.as_str()]);
        let consumers = groups.as_ref().map(|(table, groups)| consumers(table, groups, known_as));
        Ok(Listed { name, summary, consumers })
    };
    let rows: Vec<_> = stream::iter(names).map(row).buffered(AT_ONCE).try_collect().await?;
    if json {
        rows.iter().try_for_each(|row| output::json(&row.object()))?;
    } else if rows.is_empty() {
        output::note("note: this region has no stream: check --region and --profile, or run `kinesis-stream create`");
    } else {
        print(&rows, groups.is_some())?;
    }
    if let Some((table, _)) = groups.filter(|(_, groups)| groups.contains(&LeaseGroup::Kcl)) {
        output::note(&format!(
            "note: {table} has leases of the KCL, which do not name their stream; see them by --kcl"
        ));
    }
    let mut errors = rows.iter().filter_map(|row| row.summary.as_ref().err());
    if let Some(first) = errors.next() {
        let failed = errors.count() + 1;
        let verb = if failed == 1 { "is" } else { "are" };
        bail!("{failed} of {} {verb} not described; {first}", output::count(rows.len() as u64, "stream"));
    }
    Ok(())
}

/// The consumers of the stream with this name and ARN. An application of the KCL has the name of its table.
fn consumers(table: &str, groups: &BTreeSet<LeaseGroup>, known_as: [&str; 2]) -> Vec<String> {
    let name = |group: &LeaseGroup| match group {
        LeaseGroup::Named { consumer, stream } => known_as.contains(&stream.as_str()).then(|| consumer.clone()),
        LeaseGroup::KclStream(stream) => (stream.split(':').nth(1) == Some(known_as[0])).then(|| table.to_owned()),
        LeaseGroup::Kcl => None,
    };
    groups.iter().filter_map(name).collect::<BTreeSet<_>>().into_iter().collect()
}

impl Listed {
    fn object(&self) -> serde_json::Value {
        let mut object = match &self.summary {
            Ok(summary) => json!(summary),
            Err(error) => json!({ "stream": self.name, "error": error }),
        };
        object["consumers"] = json!(self.consumers);
        object
    }
}

fn print(rows: &[Listed], has_consumers: bool) -> Result<()> {
    let headings =
        [Text("STREAM"), Text("STATUS"), Text("MODE"), Number("SHARDS"), Number("RETENTION"), Text("CONSUMERS")];
    let mut table = output::table(&headings[..5 + usize::from(has_consumers)]);
    for Listed { name, summary, consumers } in rows {
        let summary = summary.as_ref().ok();
        let cells = [
            output::text(name),
            output::text(summary.map_or("unknown", |it| &it.status)),
            output::text(output::or_nothing(summary.map(|it| it.mode.as_str()))),
            output::number(summary.map(|it| it.shards.to_string())),
            output::number(summary.map(Summary::retention)),
        ];
        let list = |names: &Vec<String>| (!names.is_empty()).then(|| names.join(", "));
        let consumers = consumers.as_ref().map(|names| output::text(output::or_nothing(list(names).as_deref())));
        table.add_row(cells.into_iter().chain(consumers));
    }
    Ok(output::print(table)?)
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
