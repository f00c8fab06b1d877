//! `kinesis-stream reset`

use std::collections::BTreeSet;

use anyhow::Result;
use clap::Args;
use kinesis_stream::{Checkpoint, Lease};
use serde_json::json;
use tokio::try_join;

use self::plan::{CheckpointChange, plan};
use crate::{
    access::Access,
    cli_error::CliError,
    edit::{self, LeaseEdit},
    output::{self, Heading::Text},
    position::{FoundRecord, POSITION_SYNTAX, PositionArg},
    stream_client::{StreamClient, is_position_rejected},
};

mod kcl;
mod plan;

#[derive(Debug, Args)]
pub(crate) struct ResetOptions {
    #[arg(
        long,
        value_name = "POSITION",
        allow_hyphen_values = true,
        help = format!("Where to read from: {POSITION_SYNTAX}")
    )]
    to: PositionArg,
    /// Change the checkpoints; without it, this only shows what would change
    #[arg(long)]
    apply: bool,
    /// Take the leases also from instances that run
    #[arg(long)]
    force: bool,
}

const NO_LEASES_ERROR: &str = "the table has no lease of this consumer and stream, so perhaps nobody reads the new \
                         checkpoints; nothing was changed. Check --consumer, --table and --stream (a name and an ARN are \
                         different), or use --force for a consumer that has not started yet";

const FOREIGN_CHECKPOINTS_ERROR: &str = "the stream does not accept the checkpoints of the table, so they may be of \
                                   another stream, or their records are no longer kept; nothing was changed. Check \
                                   --stream and --table, or use --force";

/// Shows which checkpoints a reset would change and, with `--apply`, changes them.
pub(crate) async fn run(options: &ResetOptions, access: &Access, json: bool) -> Result<()> {
    let (stream, consumer) = (access.stream().await?, access.consumer().await?);
    let (description, shards, leases) = try_join!(stream.describe(), stream.shards(), consumer.leases_or_hint())?;
    let to = &options.to;
    to.warn_if_assumed_utc();
    to.check_not_in_future("--to", description.clock.now_upper_bound())?;
    let record = to.find_record(&stream, &shards).await?;
    let rows = leases.into_rows()?;
    if options.apply && !options.force && rows.is_empty() {
        return Err(CliError::Refused(NO_LEASES_ERROR.to_owned()).into());
    }
    if access.kcl && !options.force {
        ensure_same_stream(&stream, &rows).await?;
    }
    let mut changes = plan(&shards, rows, &to.position, description.clock.now())?;
    if access.is_for_kcl() {
        changes = kcl::translate(&stream, changes).await?;
    }
    if options.apply {
        if !options.force {
            edit::ensure_no_live_holder(
                &consumer,
                &changes.iter().map(|change| &change.shard).collect::<BTreeSet<_>>(),
            )
            .await?;
        }
        let edit = |change: &CheckpointChange| LeaseEdit {
            key: consumer.key(&change.shard),
            seen: change.seen,
            parents: change.parents.clone(),
            stream_created: description.created,
            row_stream_created: change.row_stream_created,
            checkpoint: Some(change.to.clone()),
        };
        edit::apply(consumer.store(), &changes.iter().map(edit).collect::<Vec<_>>(), options.force).await?;
    }
    print(&changes, record.as_ref(), options.apply, json)
}

/// Fails if the stream rejects every sequence number checkpoint in a KCL table, which suggests that the table belongs
/// to another stream. A KCL table does not store its stream's name, and all streams use the same shard ids.
async fn ensure_same_stream(stream: &StreamClient, rows: &[Lease]) -> Result<()> {
    let mut refused = None;
    for row in rows {
        if let Some(checkpoint @ Checkpoint::After(_)) = &row.checkpoint {
            match stream.shard_iterator(&row.key.shard, checkpoint).await {
                Ok(_) => return Ok(()),
                Err(error) if is_position_rejected(&error) => refused = Some(error),
                Err(error) => return Err(error),
            }
        }
    }
    refused.map_or(Ok(()), |error| Err(CliError::Refused(format!("{FOREIGN_CHECKPOINTS_ERROR}: {error:#}")).into()))
}

/// Prints the checkpoint changes that `reset` has made or, if `applied` is false, would make. `record` is the record
/// that `--to` names, if any, which is shown so that the user can verify it.
fn print(changes: &[CheckpointChange], record: Option<&FoundRecord>, applied: bool, json: bool) -> Result<()> {
    if json {
        for change in changes {
            let (from, to) = (change.from.as_ref().map(ToString::to_string), change.to.to_string());
            let mut object = json!({ "shard": change.shard, "from": from, "to": to, "applied": applied });
            if let Some(record) = record.filter(|record| record.shard == change.shard) {
                object["record"] = json!({ "arrived_at": record.arrived_at, "partition_key": record.partition_key });
            }
            output::print_json(&object)?;
        }
        return Ok(());
    }
    let mut table = output::table(&[Text("SHARD"), Text("OWNER"), Text("FROM"), Text("TO")]);
    for change in changes {
        table.add_row([
            output::text_cell(change.shard.as_str()),
            output::text_cell(output::or_placeholder(change.owner.as_deref())),
            output::text_cell(output::or_placeholder(change.from.as_ref().map(output::format_checkpoint).as_deref())),
            output::text_cell(&output::format_checkpoint(&change.to)),
        ]);
    }
    output::print_table(table)?;
    if let Some(FoundRecord { arrived_at, partition_key, .. }) = record {
        let [time, key] = [arrived_at, partition_key].map(|text| output::or_placeholder(text.as_deref()));
        output::print_line(&format!("The record arrived at {time} and has the partition key {key}."))?;
    }
    output::print_line("With remember_acks(), --apply discards the remembered acks, so those records come again.")?;
    Ok(output::print_line(&summary(changes.len(), applied))?)
}

/// Returns the last line of the `reset` output, for `count` checkpoints. `applied` is false in a dry run.
fn summary(count: usize, applied: bool) -> String {
    if applied {
        let subject = if count == 1 { "1 checkpoint was".to_owned() } else { format!("{count} checkpoints were") };
        format!("{subject} changed. A consumer that runs continues there within seconds.")
    } else {
        let object = if count == 1 { "this checkpoint".to_owned() } else { format!("these {count} checkpoints") };
        format!("Nothing was changed. To change {object}, repeat the command with --apply.")
    }
}
