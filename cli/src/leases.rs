//! `kinesis-stream leases`

use std::{collections::BTreeSet, time::Duration};

use anyhow::Result;
use clap::Args;
use comfy_table::Table;
use kinesis_stream::{Checkpoint, Leases, ShardId};
use tokio::{
    time::{Instant, sleep},
    try_join,
};

use crate::{
    access::Access,
    lineage::{Shard, descendants},
    liveness::LivenessTracker,
    output::{
        self,
        Heading::{Number, Text},
    },
    report::{ConsumerSnapshot, ShardRow, State},
    stream_client::LagSearches,
};

#[derive(Debug, Args)]
pub(crate) struct LeasesOptions {
    /// How long to watch the leases: a live holder renews its lease every 3 s by default
    #[arg(long, value_name = "TIME", value_parser = output::parse_duration, default_value = "4s")]
    watch: Duration,
    /// Show shards that were read to their end, too
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    reads: ReadLimitOptions,
}

#[derive(Debug, Args)]
pub(crate) struct ReadLimitOptions {
    /// The most reads of a quiet shard, three a second. If they find neither a record nor the tip, the lag is shown as
    /// an upper bound
    #[arg(long, value_name = "COUNT", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) reads: u32,
}

pub(crate) async fn run(options: &LeasesOptions, access: &Access, json: bool) -> Result<()> {
    let rows = collect_rows(access, options.watch, options.reads.reads).await?;
    if json {
        return Ok(rows.iter().try_for_each(output::print_json)?);
    }
    let (shown, ended): (Vec<_>, Vec<_>) = rows.iter().partition(|row| options.all || row.state != State::Ended);
    output::print_table(table(&shown))?;
    for row in &shown {
        if let Some(state) = row.crash_loop {
            output::print_line(&format!("{}: {state}", row.shard))?;
        }
        if let Some(error) = &row.error {
            output::print_line(&format!("{}: {error}", row.shard))?;
        }
    }
    match ended.len() {
        0 => {}
        1 => output::print_line("1 more was read to its end (--all shows it)")?,
        count => output::print_line(&format!("{count} more were read to their end (--all shows them)"))?,
    }
    Ok(())
}

/// Builds a report row for each shard of the consumer.
///
/// Reads the leases twice, `watch` apart, to see which holders are alive, and then measures the lag with at most
/// `reads` reads per shard. If `watch` is zero, the leases are read only once.
pub(crate) async fn collect_rows(access: &Access, watch: Duration, reads: u32) -> Result<Vec<ShardRow>> {
    let (stream, consumer) = (access.stream().await?, access.consumer().await?);
    let (description, shards, mut leases) = try_join!(stream.describe(), stream.shards(), consumer.leases_or_hint())?;
    let mut tracker = LivenessTracker::default();
    tracker.observe(&leases.rows, Instant::now());
    if !watch.is_zero() {
        sleep(watch).await;
        leases = consumer.leases().await?;
        tracker.observe(&leases.rows, Instant::now());
    }
    let now = Instant::now();
    let lags = stream
        .measure_lags(shard_checkpoints(&shards, &leases), description.clock, reads, &mut LagSearches::new())
        .await;
    let service_now = description.clock.now();
    let retention = description.retention(access.is_for_kcl());
    let snapshot = ConsumerSnapshot {
        shards: &shards,
        leases: &leases,
        tracker: &tracker,
        lags: &lags,
        now,
        service_now,
        retention,
    };
    let mut rows = snapshot.rows();
    for row in rows.iter_mut().filter(|row| watch.is_zero() && row.state == State::Silent) {
        row.state = State::Held;
    }
    Ok(rows)
}

/// Returns the starting points for [`StreamClient::measure_lags`](crate::stream_client::StreamClient::measure_lags):
/// the shards with a stored checkpoint, and the [`unleased_ready_shards`], which start at their oldest record.
///
/// Each item has the shard, the checkpoint where reading would resume, and the time until which the lease row marks the
/// shard as empty, in Unix milliseconds.
pub(crate) fn shard_checkpoints<'a>(
    shards: &'a [Shard],
    leases: &'a Leases,
) -> impl Iterator<Item = (&'a ShardId, Checkpoint, Option<i64>)> {
    let started =
        leases.rows.iter().filter_map(|lease| Some((&lease.key.shard, lease.checkpoint.clone()?, lease.quiet_until())));
    started.chain(unleased_ready_shards(shards, leases).map(|shard| (shard, Checkpoint::Since(0), None)))
}

/// Returns the open shards that have no lease row and do not wait for an ancestor, provided that the consumer has any
/// rows.
///
/// No instance reads these shards, so their lag is the age of their oldest record.
fn unleased_ready_shards<'a>(shards: &'a [Shard], leases: &'a Leases) -> impl Iterator<Item = &'a ShardId> {
    let unended = leases.rows.iter().filter(|lease| !lease.is_ended()).map(|lease| &lease.key.shard);
    let unended = unended.chain(leases.unreadable.iter().map(|row| &row.key.shard));
    let closed: BTreeSet<_> = shards.iter().filter(|shard| shard.closed).map(|shard| &shard.id).collect();
    let parents = unended.filter(|shard| closed.contains(shard));
    let waiting: BTreeSet<_> = parents.flat_map(|parent| descendants(shards, parent)).collect();
    let known = leases.rows.iter().map(|lease| &lease.key.shard);
    let known: BTreeSet<_> = known.chain(leases.unreadable.iter().map(|row| &row.key.shard)).collect();
    let open = shards.iter().filter(|shard| !shard.closed).map(|shard| &shard.id);
    open.filter(move |shard| !known.is_empty() && !known.contains(shard) && !waiting.contains(shard))
}

fn table(rows: &[&ShardRow]) -> Table {
    let mut table = output::table(&[
        Text("SHARD"),
        Text("STATE"),
        Text("OWNER"),
        Number("EPOCH"),
        Number("WEIGHT"),
        Number("LAG"),
        Number("AGE"),
        Text("CHECKPOINT"),
    ]);
    for row in rows {
        table.add_row([
            output::text_cell(row.shard.as_str()),
            output::colored_cell(row.state.as_str(), row.state.color()),
            output::text_cell(output::or_placeholder(row.owner.as_deref())),
            output::number_cell(row.epoch.map(|epoch| epoch.to_string())),
            output::number_cell(row.weight.map(output::format_throughput)),
            output::number_cell(row.lag_text()),
            output::number_cell(row.age_text()),
            output::text_cell(output::or_placeholder(
                row.checkpoint.as_ref().map(output::format_checkpoint).as_deref(),
            )),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use kinesis_stream::{Lease, LeaseKey, Seen};

    use super::*;
    use crate::lineage::tests::listing;

    #[test]
    fn a_shard_is_never_read_if_it_is_open_and_waits_for_no_parent() {
        let row = |word: &str| {
            let (shard, ended) = (word.trim_end_matches('!'), word.ends_with('!'));
            let lease = Lease::new(LeaseKey::new("c", "s", shard), Seen::new(1, 1));
            lease.with_checkpoint(Some(if ended { Checkpoint::ShardEnd } else { Checkpoint::Since(1) }))
        };
        // The listing, the rows (ended ones with a `!`), and the shards that nobody reads.
        let table = [
            ("a b", "", ""),
            ("a b c", "a", "bc"),
            ("a! b<a c<a", "a", ""),
            ("a! b<a c<a", "a! b", "c"),
            ("a! b", "b", ""),
        ];
        for (shards, rows, expected) in table {
            let (shards, leases) = (listing(shards), rows.split_whitespace().map(row).collect::<Leases>());
            assert_eq!(
                unleased_ready_shards(&shards, &leases).map(ShardId::as_str).collect::<String>(),
                expected,
                "{rows}"
            );
        }
    }
}
