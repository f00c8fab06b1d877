//! The leases of one consumer of one stream.

use std::collections::BTreeSet;

use anyhow::Result;
use aws_config::SdkConfig;
use kinesis_stream::{LeaseKey, LeaseStore, Leases, PostgresLeaseStore, ShardId};

use crate::output;

/// How many other consumers a note names.
const MOST_NAMED: usize = 20;

/// A table whose keys name consumer, stream and shard.
#[derive(Debug)]
pub(crate) enum Table {
    DynamoDb { name: String, config: Box<SdkConfig> },
    Postgres { name: String, store: PostgresLeaseStore },
}

impl Table {
    fn name(&self) -> &str {
        let (Self::DynamoDb { name, .. } | Self::Postgres { name, .. }) = self;
        name
    }

    /// The consumers that have rows, each with its stream.
    async fn consumers(&self) -> Result<BTreeSet<String>> {
        match self {
            Self::DynamoDb { name, config } => scan_consumers(name, config).await,
            Self::Postgres { store, .. } => {
                Ok(store.consumers().await?.iter().map(|(consumer, stream)| options(consumer, stream)).collect())
            }
        }
    }
}

async fn scan_consumers(table: &str, config: &SdkConfig) -> Result<BTreeSet<String>> {
    let scan = aws_sdk_dynamodb::Client::new(config).scan().table_name(table);
    let mut rows = scan.projection_expression("leaseKey").into_paginator().items().send();
    let mut consumers = BTreeSet::new();
    while let Some(row) = rows.try_next().await? {
        consumers.extend(row.get("leaseKey").and_then(|key| options_for(key.as_s().ok()?)));
    }
    Ok(consumers)
}

fn options(consumer: &str, stream: &str) -> String {
    format!("--consumer {consumer} --stream {stream}")
}

/// The options that select the row with this key.
fn options_for(key: &str) -> Option<String> {
    let Some((rest, _shard)) = key.rsplit_once('/') else {
        return match key.rsplit_once(':') {
            Some((stream, _shard)) => Some(format!("--kcl-stream {stream}")),
            None => key.starts_with("shardId-").then(|| "--kcl".to_owned()),
        };
    };
    let (consumer, stream) = rest.rsplit_once('/')?;
    Some(options(consumer, &stream.replace(":stream:", ":stream/")))
}

#[derive(Debug)]
pub(crate) struct Consumer {
    store: Box<dyn LeaseStore>,
    /// None for a table of the KCL, which has one consumer.
    table: Option<Table>,
    name: String,
    stream: String,
}

impl Consumer {
    pub(crate) fn new(store: impl LeaseStore, table: Option<Table>, name: &str, stream: &str) -> Self {
        Self { store: Box::new(store), table, name: name.to_owned(), stream: stream.to_owned() }
    }

    pub(crate) fn store(&self) -> &dyn LeaseStore {
        &*self.store
    }

    /// All its rows. An error of the store says what to do.
    pub(crate) async fn leases(&self) -> Result<Leases> {
        Ok(self.store.read_leases(&self.name, &self.stream).await?)
    }

    /// Like [`leases`](Self::leases). If there is no row, it names the consumers that the table has, on stderr.
    pub(crate) async fn leases_or_hint(&self) -> Result<Leases> {
        let leases = self.leases().await?;
        if let Some(table) = self.table.as_ref().filter(|_| leases.rows.is_empty() && leases.unreadable.is_empty()) {
            // The command does not depend on the hint.
            let others = table.consumers().await.unwrap_or_default();
            if !others.is_empty() {
                eprintln!(
                    "note: {} has no lease of the consumer {} on {}. It has:",
                    table.name(),
                    self.name,
                    self.stream
                );
                for other in others.iter().take(MOST_NAMED) {
                    eprintln!("  {}", output::harmless(other));
                }
                if others.len() > MOST_NAMED {
                    eprintln!("  and {} more", others.len() - MOST_NAMED);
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
            assert_eq!(options_for(key).as_deref(), expected);
        }
    }
}
