//! Reads the record of a dead letter that lacks its payload from the stream that it came from.

use std::slice;

use anyhow::{Context, Result};
use kinesis_stream::{Checkpoint, MemoryLeaseStore, Record, prelude::*};
use tokio::sync::Mutex;

use crate::{
    access::Access,
    edit,
    stream::{Stream, is_refused},
    tail::selection,
};

pub(super) struct Fetcher<'a> {
    access: &'a Access,
    /// One record is fetched at a time: the consumers of its shard need the five reads a second.
    turn: Mutex<()>,
}

impl<'a> Fetcher<'a> {
    pub(super) fn new(access: &'a Access) -> Self {
        Self { access, turn: Mutex::new(()) }
    }

    /// The record that a letter names, to be published again. None if its stream no longer has it.
    pub(super) async fn fetch(&self, named: &Record) -> Result<Option<Outgoing>> {
        let _turn = self.turn.lock().await;
        let fetched =
            self.fetch_from(&Stream::new(self.access.client().await?, named.stream().to_owned()), named).await;
        fetched.with_context(|| format!("cannot fetch the record of the letter from {}", named.stream()))
    }

    async fn fetch_from(&self, calls: &Stream, named: &Record) -> Result<Option<Outgoing>> {
        let (shard, number) = (named.shard(), named.sequence_number());
        let first = match calls.first_records(shard, &Checkpoint::At(number.clone()), 1).await {
            Err(error) if is_refused(&error) => Vec::new(),
            records => records?,
        };
        if !first.iter().any(|record| record.sequence_number == number.as_str()) {
            return Ok(None);
        }
        // A subscription unpacks the headers and the user records.
        let (leases, shards, description) = (MemoryLeaseStore::new(), calls.shards().await?, calls.describe().await?);
        let rows = selection::rows(named.stream(), &shards, slice::from_ref(shard), &named.position(), description)?;
        edit::apply(&leases, &rows, false).await?;
        let broker = self.access.broker().await?.lease_store(leases).connect().await?;
        let stream = KinesisStream::new(named.stream()).consumer(selection::CONSUMER).ack_on_drop().deaggregate();
        let mut records = broker.subscribe(stream.read_limit(1).stop_at_tip()).await?.tolerant();
        let first = records.next().await.map(|item| item.map(|delivery| delivery.into_parts().0));
        drop(records);
        broker.shutdown().await;
        match first {
            Some(Ok(record)) if is_same(&record, named) => Ok(Some(record.into())),
            Some(Err(KinesisError::AggregatedRecord { sequence_number, partition_key, data, .. }))
                if sequence_number == *number =>
            {
                Ok(Some(Outgoing::new(partition_key.as_deref().unwrap_or(number.as_str()), data)))
            }
            Some(Ok(_)) | None => Ok(None),
            Some(Err(error)) => Err(error.into()),
        }
    }
}

/// A stream that was created again may give the same number to another record.
fn is_same(record: &Record, named: &Record) -> bool {
    record.extended_sequence_number() == named.extended_sequence_number()
        && record.partition_key() == named.partition_key()
        && named.arrived_at().is_none_or(|time| record.arrived_at() == Some(time))
}
