//! Fetches the original record from its source stream, for a dead letter that has no payload.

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
    stream_client::{READ_INTERVAL, StreamClient, StreamInfo, is_position_rejected, is_stream_not_found},
    tail::selection,
};

/// The read throughput limit of a shard, which all its readers share.
const SHARD_READ_BYTES_PER_SECOND: u32 = 2 << 20;

/// A fetch fails after this many failed calls, like an SDK call. Throttled reads do not count.
const MAX_ATTEMPTS: u32 = 3;

pub(super) enum FetchOutcome {
    Record(Outgoing),
    /// The stream exists, but no longer has the record.
    Expired,
    /// The source stream does not exist in this account and region.
    NoStream,
    /// The stream was created after the record arrived, so the record was in another stream of the same name.
    StreamNewerThanRecord,
}

pub(super) struct Fetcher<'a> {
    access: &'a Access,
    /// The earliest time for the next fetch. The lock allows one fetch at a time, and fetches are spaced out because
    /// the shard's consumers need the read quota too.
    next_read: Mutex<Instant>,
}

impl<'a> Fetcher<'a> {
    pub(super) fn new(access: &'a Access) -> Self {
        Self { access, next_read: Mutex::new(Instant::now()) }
    }

    pub(super) async fn fetch(&self, wanted: &Record) -> Result<FetchOutcome> {
        let fetched = self.fetch_rate_limited(wanted).await;
        fetched.with_context(|| format!("cannot fetch the record of the letter from {}", wanted.stream()))
    }

    async fn fetch_rate_limited(&self, wanted: &Record) -> Result<FetchOutcome> {
        let mut next_read = self.next_read.lock().await;
        sleep_until(*next_read).await;
        let fetched = self.fetch_now(wanted).await?;
        let bytes = if let FetchOutcome::Record(record) = &fetched { record.payload().len() } else { 0 };
        *next_read = Instant::now() + delay_after_fetch(bytes);
        Ok(fetched)
    }

    async fn fetch_now(&self, wanted: &Record) -> Result<FetchOutcome> {
        let client = StreamClient::new(self.access.client().await?, wanted.stream().to_owned());
        let description = match client.describe().await {
            Err(error) if is_stream_not_found(&error) => return Ok(FetchOutcome::NoStream),
            described => described?,
        };
        // Check the position first, because a subscription would treat a rejected position as a lost checkpoint.
        let record =
            match client.shard_iterator(wanted.shard(), &Checkpoint::At(wanted.sequence_number().clone())).await {
                Ok(_) => self.read(&client, description, wanted).await?,
                Err(error) if is_position_rejected(&error) => None,
                Err(error) => return Err(error),
            };
        let arrived = wanted.arrived_at().and_then(|time| Timestamp::try_from(time).ok());
        Ok(match (record, arrived, description.created) {
            (Some(record), ..) => FetchOutcome::Record(record),
            (None, Some(arrived), Some(created)) if arrived.as_millisecond() < created => {
                FetchOutcome::StreamNewerThanRecord
            }
            _ => FetchOutcome::Expired,
        })
    }

    /// Reads the record `wanted`, or returns `None` if it is no longer in its shard.
    ///
    /// Uses a temporary subscription, which waits while the shard is throttled, and unpacks headers and aggregates.
    async fn read(&self, client: &StreamClient, description: StreamInfo, wanted: &Record) -> Result<Option<Outgoing>> {
        let (shard, number) = (wanted.shard(), wanted.sequence_number());
        let (leases, shards) = (MemoryLeaseStore::new(), client.shards().await?);
        let rows =
            selection::lease_edits(wanted.stream(), &shards, slice::from_ref(shard), &wanted.position(), description)?;
        edit::apply(&leases, &rows, false).await?;
        let broker = self.access.broker().await?.lease_store(leases).connect().await?;
        let stream = KinesisStream::reliable(wanted.stream()).consumer(selection::CONSUMER);
        let stream = stream.initial_position(KinesisPosition::latest()).yield_handled_errors();
        let stream = stream.read_limit(1).stop_at(KinesisPosition::after(shard.clone(), number.clone()));
        log::suppress_unread_warnings();
        let record = first_if_matching(broker.subscribe(stream).await?, wanted).await;
        // The read is dropped at its first record, and so counts as incomplete.
        _ = broker.shutdown().await;
        record
    }
}

/// Returns the subscription's first record if it is the record `wanted`, and `None` otherwise. An aggregate that cannot
/// be unpacked is returned whole.
async fn first_if_matching(mut records: Subscription, wanted: &Record) -> Result<Option<Outgoing>> {
    let number = wanted.sequence_number();
    let mut attempts = 1;
    while let Some(item) = records.next().await {
        match item.map(Delivery::into_parts) {
            Ok((record, acker)) => {
                acker.ack();
                return Ok(is_same_record(&record, wanted).then(|| record.into()));
            }
            Err(KinesisError::AggregatedRecord { sequence_number, partition_key, data, .. }) => {
                let key = partition_key.as_deref().unwrap_or(number.as_str());
                return Ok((sequence_number == *number).then(|| Outgoing::new(key, data)));
            }
            Err(error) if error.class() == ErrorClass::Loss => break,
            Err(error) if error.class() == ErrorClass::Transient && attempts < MAX_ATTEMPTS => attempts += 1,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

/// Returns the delay after a fetch of `bytes` bytes. The shard would throttle an earlier read.
fn delay_after_fetch(bytes: usize) -> Duration {
    (Duration::from_secs(bytes as u64) / SHARD_READ_BYTES_PER_SECOND).max(READ_INTERVAL)
}

/// Returns whether `record` is the record that a dead letter refers to. The sequence number alone is not enough,
/// because a recreated stream may reuse it for another record.
fn is_same_record(record: &Record, wanted: &Record) -> bool {
    record.extended_sequence_number() == wanted.extended_sequence_number()
        && record.partition_key() == wanted.partition_key()
        && wanted.arrived_at().is_none_or(|time| record.arrived_at() == Some(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fetch_is_followed_by_the_time_that_its_bytes_take_of_the_quota() {
        assert_eq!([0, 1 << 20, 10 << 20].map(|bytes| delay_after_fetch(bytes).as_millis()), [334, 500, 5_000]);
    }
}
