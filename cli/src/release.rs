//! `kinesis-stream release`

use std::collections::BTreeSet;

use anyhow::Result;
use clap::Args;
use kinesis_stream::{Lease, ShardId};
use serde_json::json;

use crate::{
    access::Access,
    cli_error::CliError,
    edit::{self, LeaseEdit},
    output::{self, Heading::Text},
    shard_name,
};

#[derive(Debug, Args)]
pub(crate) struct ReleaseOptions {
    /// The shards whose leases to free, by id or by number
    #[arg(value_name = "SHARD", required_unless_present = "owner", value_parser = shard_name::parse)]
    #[arg(value_delimiter = ',')]
    shards: Vec<ShardId>,
    /// Free the leases of this instance
    #[arg(long, value_name = "NAME")]
    owner: Option<String>,
    /// Free the leases; without it, this only shows which ones
    #[arg(long)]
    apply: bool,
    /// Free leases also of instances that run
    #[arg(long)]
    force: bool,
}

impl ReleaseOptions {
    /// Adds a hint to `error` if the user may have meant the first positional argument as the stream, as in other
    /// commands.
    fn with_stream_hint(&self, error: CliError, access: &Access) -> CliError {
        match self.shards.first().filter(|first| !access.is_stream_typed && !first.as_str().starts_with("shardId-")) {
            Some(name) => CliError::Usage(format!(
                "{error}. {name} was read as a shard. If that is the stream, put -s before {name}"
            )),
            None => error,
        }
    }

    /// Returns whether `lease` has a holder and matches the shard and `--owner` filters.
    fn selects(&self, lease: &Lease) -> bool {
        let Some(holder) = lease.owner.as_deref() else { return false };
        (self.shards.is_empty() || self.shards.contains(&lease.key.shard))
            && self.owner.as_deref().is_none_or(|owner| owner == holder)
    }
}

/// Shows which leases would be released and, with `--apply`, releases them.
pub(crate) async fn run(options: &ReleaseOptions, access: &Access, json: bool) -> Result<()> {
    let with_hint = |error| options.with_stream_hint(error, access);
    access.stream_name().map_err(with_hint)?;
    let consumer = access.consumer().await?;
    let mut leases = consumer.leases_or_hint().await?.rows;
    // A lease row can outlive its shard, so check only the shards without a row against the listing.
    let mut without_row = options.shards.clone();
    without_row.retain(|shard| leases.iter().all(|lease| lease.key.shard != *shard));
    if !without_row.is_empty() {
        let listed = access.stream().await?.shards().await?;
        without_row.iter().try_for_each(|shard| shard_name::find(&listed, shard).map(drop)).map_err(with_hint)?;
    }
    leases.retain(|lease| options.selects(lease));
    if leases.is_empty() {
        return Err(CliError::Refused("nobody holds such a lease, so there is nothing to free".to_owned()).into());
    }
    if options.apply {
        if !options.force {
            edit::ensure_no_live_holder(
                &consumer,
                &leases.iter().map(|lease| &lease.key.shard).collect::<BTreeSet<_>>(),
            )
            .await?;
        }
        let edits: Vec<_> = leases.iter().map(release_edit).collect();
        edit::apply(consumer.store(), &edits, options.force).await?;
    }
    print(&leases, options.apply, json)
}

/// Returns an edit that takes and releases `lease` without changing its checkpoint. Taking the lease fences its current
/// holder, so the edit frees the shard for any instance.
fn release_edit(lease: &Lease) -> LeaseEdit {
    LeaseEdit {
        key: lease.key.clone(),
        seen: Some(lease.seen()),
        parents: lease.parents.clone(),
        stream_created: lease.stream_created,
        row_stream_created: lease.stream_created,
        checkpoint: None,
    }
}

/// Prints the leases that `release` has freed or, if `applied` is false, would free.
fn print(leases: &[Lease], applied: bool, json: bool) -> Result<()> {
    if json {
        for lease in leases {
            let owner = lease.owner.as_deref();
            output::print_json(&json!({ "shard": lease.key.shard, "owner": owner, "applied": applied }))?;
        }
        return Ok(());
    }
    let mut table = output::table(&[Text("SHARD"), Text("OWNER")]);
    for lease in leases {
        let owner = output::or_placeholder(lease.owner.as_deref());
        table.add_row([output::text_cell(lease.key.shard.as_str()), output::text_cell(owner)]);
    }
    output::print_table(table)?;
    output::print_line("With remember_acks(), --apply discards the remembered acks, so those records come again.")?;
    Ok(output::print_line(&summary(leases.len(), applied))?)
}

/// Returns the last line of the `release` output, for `count` leases. `applied` is false in a dry run.
fn summary(count: usize, applied: bool) -> String {
    match (count, applied) {
        (1, true) => "1 lease is free. Any instance takes it within seconds.".to_owned(),
        (_, true) => format!("{count} leases are free. Any instance takes them within seconds."),
        (1, false) => "Nothing was changed. To free this lease, repeat the command with --apply.".to_owned(),
        (_, false) => format!("Nothing was changed. To free these {count} leases, repeat the command with --apply."),
    }
}
