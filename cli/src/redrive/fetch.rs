//! Reads the record of a dead letter that lacks its payload from the stream that it came from.

use std::{slice, time::Duration};

use anyhow::{Context, Result};
use jiff::Timestamp;
use kinesis_stream::{Checkpoint, ErrorClass, MemoryLeaseStore, Record, prelude::*};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep_until},
};

use crate::{
    access::Access,
    edit, log,
    stream::{Description, READ_PAUSE, Stream, is_missing, is_refused},
    tail::selection,
};

/// What all readers of a shard may read together.
const BYTES_PER_SECOND: u32 = 2 << 20;

/// A fetch fails after this many failed calls, as the SDK's calls do. Throttled reads do not count.
const TRIES: u32 = 3;

/// The record that a letter names, or why it is gone.
pub(super) enum Fetched {
    Record(Outgoing),
    Expired,
    NoStream,
    /// The stream was created after the record had arrived.
    NewerStream,
}

pub(super) struct Fetcher<'a> {
    access: &'a Access,
    /// One record is fetched at a time, with pauses: the consumers of its shard need the quota, too.
    next_read: Mutex<Instant>,
}

impl<'a> Fetcher<'a> {
    pub(super) fn new(access: &'a Access) -> Self {
        Self { access, next_read: Mutex::new(Instant::now()) }
    }

    pub(super) async fn fetch(&self, named: &Record) -> Result<Fetched> {
        let fetched = self.fetch_in_turn(named).await;
        fetched.with_context(|| format!("cannot fetch the record of the letter from {}", named.stream()))
    }

    async fn fetch_in_turn(&self, named: &Record) -> Result<Fetched> {
        let mut next_read = self.next_read.lock().await;
        sleep_until(*next_read).await;
        let fetched = self.fetch_now(named).await?;
        let bytes = if let Fetched::Record(record) = &fetched { record.payload().len() } else { 0 };
        *next_read = Instant::now() + pause_after(bytes);
        Ok(fetched)
    }

    async fn fetch_now(&self, named: &Record) -> Result<Fetched> {
        let calls = Stream::new(self.access.client().await?, named.stream().to_owned());
        let description = match calls.describe().await {
            Err(error) if is_missing(&error) => return Ok(Fetched::NoStream),
            described => described?,
        };
        // A subscription would take a position that the service refuses for a lost checkpoint.
        let record = match calls.open(named.shard(), &Checkpoint::At(named.sequence_number().clone())).await {
            Ok(_) => self.read(&calls, description, named).await?,
            Err(error) if is_refused(&error) => None,
            Err(error) => return Err(error),
        };
        let arrived = named.arrived_at().and_then(|time| Timestamp::try_from(time).ok());
        Ok(match (record, arrived, description.created) {
            (Some(record), ..) => Fetched::Record(record),
            (None, Some(arrived), Some(created)) if arrived.as_millisecond() < created => Fetched::NewerStream,
            _ => Fetched::Expired,
        })
    }

    /// Reads with a subscription, which waits while the shard is throttled, and unpacks headers and user records.
    async fn read(&self, calls: &Stream, description: Description, named: &Record) -> Result<Option<Outgoing>> {
        let (shard, number) = (named.shard(), named.sequence_number());
        let (leases, shards) = (MemoryLeaseStore::new(), calls.shards().await?);
        let rows = selection::rows(named.stream(), &shards, slice::from_ref(shard), &named.position(), description)?;
        edit::apply(&leases, &rows, false).await?;
        let broker = self.access.broker().await?.lease_store(leases).connect().await?;
        let stream = KinesisStream::new(named.stream()).consumer(selection::CONSUMER).ack_on_drop().deaggregate();
        let stream = stream.read_limit(1).stop_at(KinesisPosition::after(shard.clone(), number.clone()));
        log::end_early();
        let record = first_if_named(broker.subscribe(stream).await?, named).await;
        broker.shutdown().await;
        record
    }
}

/// The first record of the subscription, if it is the one that the letter names.
async fn first_if_named(mut records: Subscription, named: &Record) -> Result<Option<Outgoing>> {
    let number = named.sequence_number();
    let mut tries = 1;
    while let Some(item) = records.next().await {
        match item.map(|delivery| delivery.into_parts().0) {
            Ok(record) => return Ok(is_same(&record, named).then(|| record.into())),
            Err(KinesisError::AggregatedRecord { sequence_number, partition_key, data, .. }) => {
                let key = partition_key.as_deref().unwrap_or(number.as_str());
                return Ok((sequence_number == *number).then(|| Outgoing::new(key, data)));
            }
            Err(error) if error.class() == ErrorClass::Loss => break,
            Err(error) if error.class() == ErrorClass::Transient && tries < TRIES => tries += 1,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

/// The pause after a fetch of this many bytes. The shard would throttle an earlier read.
fn pause_after(bytes: usize) -> Duration {
    (Duration::from_secs(bytes as u64) / BYTES_PER_SECOND).max(READ_PAUSE)
}

/// A stream that was created again may give the same number to another record.
fn is_same(record: &Record, named: &Record) -> bool {
    record.extended_sequence_number() == named.extended_sequence_number()
        && record.partition_key() == named.partition_key()
        && named.arrived_at().is_none_or(|time| record.arrived_at() == Some(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fetch_is_followed_by_the_time_that_its_bytes_take_of_the_quota() {
        assert_eq!([0, 1 << 20, 10 << 20].map(|bytes| pause_after(bytes).as_millis()), [334, 500, 5_000]);
    }
}
