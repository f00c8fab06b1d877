//! `kinesis-stream create`

use std::{str::FromStr, time::Duration};

use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;

use crate::{access::Access, admin::Admin, cli_error::CliError, output};

#[derive(Debug, Args)]
pub(crate) struct CreateOptions {
    /// Provision this many shards; STREAM:N does the same
    #[arg(long, alias = "shard-count", value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    shards: Option<i32>,
    /// Let the service add and remove shards [default]
    #[arg(long, conflicts_with = "shards")]
    on_demand: bool,
    /// How long records are kept, from 24h to 365d [default: 24h]
    #[arg(long, value_name = "TIME", value_parser = parse_retention_hours)]
    retention: Option<i32>,
    /// Do not encrypt the stream [default: encrypt it with the AWS managed key aws/kinesis]
    #[arg(long)]
    no_encryption: bool,
    /// Succeed if the stream exists, and leave it as it is
    #[arg(long, alias = "if-not-exists")]
    if_missing: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NewStream {
    pub(crate) name: String,
    pub(crate) shards: Option<i32>,
}

impl FromStr for NewStream {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, shards) = text.split_once(':').map_or((text, None), |(name, shards)| (name, Some(shards)));
        let number = |text: &str| text.parse().ok().filter(|shards| *shards > 0);
        let shards = shards.map(|text| number(text).ok_or("expected a name and a number of shards, as in orders:2"));
        let shards = shards.transpose()?;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        if !(1..=128).contains(&name.len()) || !name.bytes().all(is_allowed) {
            return Err("the name of a stream has 1 to 128 letters, digits, '_', '.' and '-'");
        }
        Ok(Self { name: name.to_owned(), shards })
    }
}

fn parse_retention_hours(text: &str) -> Result<i32, &'static str> {
    let time = output::parse_duration(text).ok().filter(|time| *time == Duration::from_hours(time.as_secs() / 3_600));
    let hours = time.and_then(|time| i32::try_from(time.as_secs() / 3_600).ok());
    hours.filter(|hours| (24..=8_760).contains(hours)).ok_or("expected whole hours from 24h to 365d, such as 48h or 7d")
}

pub(crate) async fn run(options: &CreateOptions, access: &Access, json: bool) -> Result<()> {
    let given = access.stream_name()?;
    let NewStream { name, shards } =
        given.parse().map_err(|problem| CliError::Usage(format!("cannot create {given}: {problem}")))?;
    if shards.is_some() && (options.on_demand || options.shards.is_some_and(|other| Some(other) != shards)) {
        return Err(CliError::Usage(format!("{given} names its shards: leave out --shards and --on-demand")).into());
    }
    let admin = Admin::new(access.client().await?);
    let is_new = admin.create(&name, shards.or(options.shards)).await?;
    if !is_new && !options.if_missing {
        let problem = format!("the stream {name} exists, and nothing was changed; --if-missing accepts that");
        return Err(CliError::Refused(problem).into());
    }
    if is_new && !options.no_encryption {
        admin.encrypt(&name).await.with_context(|| {
            format!(
                "{name} was created, but is not encrypted; delete it, and create it again with \
                 kinesis:StartStreamEncryption and kinesis:DescribeStreamSummary allowed, or with --no-encryption"
            )
        })?;
    }
    let mut stream = admin.wait_until_active(&name).await?;
    if let Some(hours) = options.retention.filter(|hours| is_new && *hours > stream.retention_hours) {
        admin.raise_retention(&name, hours).await?;
        stream = admin.wait_until_active(&name).await?;
    }
    if json {
        let mut object = json!(stream);
        object["created"] = is_new.into();
        return Ok(output::print_json(&object)?);
    }
    let outcome = if is_new { format!("created the stream {name}") } else { format!("the stream {name} exists") };
    let shards = output::pluralize(stream.shards.unsigned_abs().into(), "shard");
    let encryption = if stream.encrypted { "encrypted" } else { "not encrypted" };
    Ok(output::print_line(&format!(
        "{outcome}: {}, {shards}, keeps records for {}, {encryption}",
        stream.mode,
        stream.format_retention()
    ))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retention_is_whole_hours_that_the_service_allows() {
        let table = [("24h", Some(24)), ("7 days", Some(168)), ("365d", Some(8_760)), ("366d", None), ("23h", None)];
        for (text, expected) in table.into_iter().chain([("24h 30m", None), ("48", None)]) {
            assert_eq!(parse_retention_hours(text).ok(), expected, "{text}");
        }
    }
}
