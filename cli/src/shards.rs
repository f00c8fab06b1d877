//! `kinesis-stream shards`

use anyhow::Result;
use serde_json::json;

use crate::{
    access::Access,
    lineage::tree,
    output::{
        self,
        Heading::{Number, Text},
    },
};

/// Prints the shards as a tree.
pub(crate) async fn run(access: &Access, json: bool) -> Result<()> {
    let shards = access.stream().await?.shards().await?;
    if json {
        for shard in &shards {
            let (first, last) = shard.hash_keys;
            output::print_json(&json!({
                "shard": shard.id,
                "parents": shard.parents,
                "closed": shard.closed,
                // Use strings, because JSON numbers lose precision.
                "hash_keys": [first.to_string(), last.to_string()],
            }))?;
        }
        return Ok(());
    }
    let mut table = output::table(&[Text("SHARD"), Text("STATE"), Number("KEYS"), Text("PARENTS")]);
    for line in tree(&shards) {
        let shard = line.shard;
        let parents: Vec<_> = shard.parents.iter().map(ToString::to_string).collect();
        // The tree already shows one parent, so list the parents only for a merged shard.
        let parents = (parents.len() > 1).then(|| parents.join(" + "));
        table.add_row([
            output::text_cell(&format!("{}{}", line.prefix, shard.id)),
            output::text_cell(if shard.closed { "closed" } else { "open" }),
            output::number_cell(Some(format!("{:.1} %", shard.hash_range_percent()))),
            output::text_cell(parents.as_deref().unwrap_or_default()),
        ]);
    }
    output::print_table(table)?;
    let open = shards.iter().filter(|shard| !shard.closed).count();
    Ok(output::print_line(&format!("{open} open, {} closed", shards.len() - open))?)
}
