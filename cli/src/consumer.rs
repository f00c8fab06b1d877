//! Access to the lease rows of one consumer of one stream.

use std::{collections::BTreeSet, fmt};

use anyhow::{Context, Result};
use aws_config::SdkConfig;
use kinesis_stream::{LeaseKey, LeaseStore, Leases, PostgresLeaseStore, ShardId};

use crate::output;

/// The maximum number of other consumers that [`Consumer::leases_or_hint`] lists.
const MAX_LISTED_CONSUMERS: usize = 20;

/// A lease table whose keys consist of consumer, stream and shard.
#[derive(Debug)]
pub(crate) enum LeaseTable {
    DynamoDb { name: String, config: Box<SdkConfig> },
    Postgres { name: String, store: PostgresLeaseStore },
}

impl LeaseTable {
    pub(crate) fn name(&self) -> &str {
        let (Self::DynamoDb { name, .. } | Self::Postgres { name, .. }) = self;
        name
    }

    /// Returns the distinct [`LeaseGroup`]s that have rows in the table.
    pub(crate) async fn groups(&self) -> Result<BTreeSet<LeaseGroup>> {
        let groups = match self {
            Self::DynamoDb { name, config } => scan_groups(name, config).await,
            Self::Postgres { store, .. } => {
                let named = |(consumer, stream)| LeaseGroup::Named { consumer, stream };
                store.consumers().await.map(|pairs| pairs.into_iter().map(named).collect()).map_err(Into::into)
            }
        };
        groups.with_context(|| format!("cannot read the lease table {} (--table)", self.name()))
    }
}

/// Scans all keys of a DynamoDB lease table, and returns the groups (pairs of consumer and stream) that they belong to.
/// The CLI uses them to list or suggest consumers.
async fn scan_groups(table: &str, config: &SdkConfig) -> Result<BTreeSet<LeaseGroup>> {
    let scan = aws_sdk_dynamodb::Client::new(config).scan().table_name(table);
    let mut rows = scan.projection_expression("leaseKey").into_paginator().items().send();
    let mut groups = BTreeSet::new();
    while let Some(row) = rows.try_next().await? {
        groups.extend(row.get("leaseKey").and_then(|key| LeaseGroup::from_key(key.as_s().ok()?)));
    }
    Ok(groups)
}

/// Identifies the lease rows of one consumer of one stream. `Display` prints the options that select these rows.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeaseGroup {
    Named {
        consumer: String,
        stream: String,
    },
    /// A single-stream KCL application.
    Kcl,
    /// One stream of a multi-stream KCL application, with the stream's identifier.
    KclStream(String),
}

impl LeaseGroup {
    /// Parses a `leaseKey`, which is `consumer/stream/shard`, or `stream:shard` or a bare shard id in a KCL table.
    /// Returns `None` for any other key.
    fn from_key(key: &str) -> Option<Self> {
        let Some((rest, _shard)) = key.rsplit_once('/') else {
            return match key.rsplit_once(':') {
                Some((stream, _shard)) => Some(Self::KclStream(stream.to_owned())),
                None => key.starts_with("shardId-").then_some(Self::Kcl),
            };
        };
        let (consumer, stream) = rest.rsplit_once('/')?;
        Some(Self::Named { consumer: consumer.to_owned(), stream: stream.replace(":stream:", ":stream/") })
    }
}

impl fmt::Display for LeaseGroup {
    /// Writes the command-line options that select this consumer's lease rows, for a hint that the user can copy.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named { consumer, stream } => write!(f, "--consumer {consumer} --stream {stream}"),
            Self::Kcl => f.write_str("--kcl"),
            Self::KclStream(stream) => write!(f, "--kcl-stream {stream}"),
        }
    }
}

/// One consumer of one stream, with the store that holds its leases.
#[derive(Debug)]
pub(crate) struct Consumer {
    store: Box<dyn LeaseStore>,
    /// Used to list the other consumers in a hint. `None` for a KCL table, which has only one consumer.
    table: Option<LeaseTable>,
    name: String,
    stream: String,
}

impl Consumer {
    pub(crate) fn new(store: impl LeaseStore, table: Option<LeaseTable>, name: &str, stream: &str) -> Self {
        Self { store: Box::new(store), table, name: name.to_owned(), stream: stream.to_owned() }
    }

    pub(crate) fn store(&self) -> &dyn LeaseStore {
        &*self.store
    }

    /// Reads all lease rows of the consumer. The store's errors already say what to do, so no context is added.
    pub(crate) async fn leases(&self) -> Result<Leases> {
        Ok(self.store.read_leases(&self.name, &self.stream).await?)
    }

    /// Like [`leases`](Self::leases), but if the consumer has no rows, also lists the table's other consumers on
    /// stderr.
    pub(crate) async fn leases_or_hint(&self) -> Result<Leases> {
        let leases = self.leases().await?;
        if let Some(table) = self.table.as_ref().filter(|_| leases.rows.is_empty() && leases.unreadable.is_empty()) {
            // The hint is best effort, so a failure to list the consumers is ignored.
            let others = table.groups().await.unwrap_or_default();
            if !others.is_empty() {
                let (table, Self { name, stream, .. }) = (table.name(), self);
                output::print_stderr(&format!(
                    "note: {table} has no lease of the consumer {name} on {stream}. It has:"
                ));
                for other in others.iter().take(MAX_LISTED_CONSUMERS) {
                    output::print_stderr(&format!("  {other}"));
                }
                if others.len() > MAX_LISTED_CONSUMERS {
                    output::print_stderr(&format!("  and {} more", others.len() - MAX_LISTED_CONSUMERS));
                }
            }
        }
        Ok(leases)
    }

    pub(crate) fn key(&self, shard: &ShardId) -> LeaseKey {
        LeaseKey::new(self.name.as_str(), self.stream.as_str(), shard.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_tells_the_options_that_select_its_row() {
        let table = [
            ("team/billing/orders/shardId-0", Some("--consumer team/billing --stream orders")),
            ("c/arn:aws:kinesis:r:1:stream:s/shardId-0", Some("--consumer c --stream arn:aws:kinesis:r:1:stream/s")),
            ("shardId-000000000000", Some("--kcl")),
            ("1:orders:17:shardId-0", Some("--kcl-stream 1:orders:17")),
            ("Leader", None),
        ];
        for (key, expected) in table {
            assert_eq!(LeaseGroup::from_key(key).map(|group| group.to_string()).as_deref(), expected);
        }
    }
}
