//! The builder for test records.

use std::time::SystemTime;

use bytes::Bytes;

use crate::{
    client::{kinesis::RawRecord, wire::envelope},
    types::{
        id::{SequenceNumber, ShardId},
        record::{Headers, RetainedRecord},
    },
    util::clock,
};

/// The shard of a record for which the test sets no shard.
const DEFAULT_SHARD: &str = "shardId-000000000000";

/// The partition key of a record for which the test sets no key.
const DEFAULT_PARTITION_KEY: &str = "key";

/// A builder for a test record, created by [`delivery`](super::delivery). Fields that you do not set have plausible
/// defaults.
#[derive(Clone, Debug)]
#[must_use = "it does nothing until it is built or given to a subscription"]
pub struct TestRecord {
    payload: Bytes,
    headers: Vec<(String, Bytes)>,
    partition_key: String,
    pub(super) attempt: u32,
    pub(super) shard: ShardId,
    sequence_number: Option<SequenceNumber>,
    arrived_at: Option<SystemTime>,
}

impl TestRecord {
    /// Creates a test record with `payload`, for its first attempt, with the default shard and partition key.
    pub(super) fn new(payload: Bytes) -> Self {
        Self {
            payload,
            headers: Vec::new(),
            partition_key: DEFAULT_PARTITION_KEY.to_owned(),
            attempt: 1,
            shard: DEFAULT_SHARD.into(),
            sequence_number: None,
            arrived_at: None,
        }
    }

    /// Sets the partition key. The default is `key`.
    pub fn partition_key(self, key: impl Into<String>) -> Self {
        Self { partition_key: key.into(), ..self }
    }

    /// Adds a header. A name may occur more than once, and the order is preserved.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Sets how many times the record has been delivered, including this delivery. The default is 1.
    ///
    /// A [`subscription`](fn@super::subscription) counts the attempts itself, and panics if this is not 1.
    pub fn attempt(self, attempt: u32) -> Self {
        Self { attempt, ..self }
    }

    /// Sets the shard. The default is `shardId-000000000000`.
    pub fn shard(self, shard: impl Into<ShardId>) -> Self {
        Self { shard: shard.into(), ..self }
    }

    /// Sets the sequence number. The default is a 56-digit number that increases with each record.
    pub fn sequence_number(self, number: impl Into<SequenceNumber>) -> Self {
        Self { sequence_number: Some(number.into()), ..self }
    }

    /// Sets the time at which Kinesis received the record. The default is the current time on this host's clock.
    pub fn arrived_at(self, time: SystemTime) -> Self {
        Self { arrived_at: Some(time), ..self }
    }

    /// Returns the explicit sequence number, or else a default that is derived from `index`, the record's position in
    /// the test's list.
    pub(super) fn sequence_number_at(&self, index: usize) -> SequenceNumber {
        self.sequence_number.clone().unwrap_or_else(|| format!("49{index:054}").into())
    }

    /// Converts the record into the form that a delivery retains. `index` determines the default sequence number.
    pub(super) fn into_retained(self, index: usize) -> RetainedRecord {
        RetainedRecord {
            sequence_number: self.sequence_number_at(index),
            arrived_at: Some(self.unix_millis()),
            payload: self.payload,
            headers: Headers::new(self.headers),
            partition_key: Some(self.partition_key.into()),
            aggregated: None,
        }
    }

    /// Converts the record into the form that Kinesis returns, with its headers in an envelope. `index` determines the
    /// default sequence number.
    ///
    /// # Panics
    ///
    /// Panics if the headers exceed a limit of the envelope format.
    pub(super) fn into_raw(self, index: usize) -> RawRecord {
        let (sequence_number, arrived_at) = (self.sequence_number_at(index).to_string(), Some(self.unix_millis()));
        let data = envelope::encode(&self.headers, self.payload);
        let data = data.unwrap_or_else(|refusal| panic!("the record at index {index}: {refusal}"));
        RawRecord { data, partition_key: Some(self.partition_key), sequence_number, arrived_at }
    }

    /// Returns the arrival time in milliseconds since the Unix epoch, or the current time if no arrival time is set.
    fn unix_millis(&self) -> i64 {
        self.arrived_at.map_or_else(clock::unix_millis, clock::to_unix_millis)
    }
}

macro_rules! from_payload {
    ($($payload:ty),*) => {
        $(impl From<$payload> for TestRecord {
            fn from(payload: $payload) -> Self {
                Self::new(payload.into())
            }
        })*
    };
}

from_payload!(Bytes, Vec<u8>, String, &'static [u8], &'static str);
