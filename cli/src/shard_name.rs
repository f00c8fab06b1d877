//! Short names for shards on the command line: `3` means `shardId-000000000003`.

use kinesis_stream::ShardId;

use crate::{cli_error::CliError, lineage::Shard};

/// Parses a shard id, or a shard number as its short form.
pub(crate) fn parse(text: &str) -> Result<ShardId, String> {
    let text = text.trim();
    let lower = text.to_ascii_lowercase();
    match lower.strip_prefix("shardid-").unwrap_or(&lower).parse::<u64>() {
        Ok(number) => Ok(format!("shardId-{number:012}").into()),
        Err(_) if text.is_empty() => Err("expected a shard such as 3 or shardId-000000000003".to_owned()),
        Err(_) => Ok(text.into()),
    }
}

/// Returns the number in a shard id without leading zeros, or the whole id if it has no `shardId-` prefix.
pub(crate) fn number(id: &ShardId) -> &str {
    let Some(digits) = id.as_str().strip_prefix("shardId-") else { return id.as_str() };
    Some(digits.trim_start_matches('0')).filter(|number| !number.is_empty()).unwrap_or("0")
}

/// Returns the shard with this id, or a usage error that shows the range of existing shards.
pub(crate) fn find<'a>(shards: &'a [Shard], id: &ShardId) -> Result<&'a Shard, CliError> {
    shards.iter().find(|shard| shard.id == *id).ok_or_else(|| {
        let ids = || shards.iter().map(|shard| &shard.id);
        let known = match (ids().min(), ids().max()) {
            (Some(first), Some(last)) if first != last => format!("{first} to {last}"),
            (first, _) => first.map_or_else(|| "none".to_owned(), ToString::to_string),
        };
        CliError::Usage(format!("the stream has no shard {id}; it has {known} (see `kinesis-stream shards`)"))
    })
}
