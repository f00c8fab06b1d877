//! A record as a test describes it.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;

use crate::{
    kinesis::RawRecord,
    types::{
        id::{SequenceNumber, ShardId},
        record::{Headers, RetainedRecord},
    },
    util::clock,
    wire::envelope,
};

/// The shard of a record that names none.
const DEFAULT_SHARD: &str = "shardId-000000000000";

/// The partition key of a record that names none.
const DEFAULT_PARTITION_KEY: &str = "key";

/// A record that a test makes: see [`delivery`](super::delivery). What is not set has a plausible value.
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

    /// The partition key: `key` by default.
    pub fn partition_key(self, key: impl Into<String>) -> Self {
        Self { partition_key: key.into(), ..self }
    }

    /// Adds a header. A name may occur more than once; the order is kept.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// How often the record was delivered, this delivery included: 1 by default. A
    /// [`subscription`](fn@super::subscription) counts the attempts itself and refuses another number.
    pub fn attempt(self, attempt: u32) -> Self {
        Self { attempt, ..self }
    }

    /// The shard: `shardId-000000000000` by default.
    pub fn shard(self, shard: impl Into<ShardId>) -> Self {
        Self { shard: shard.into(), ..self }
    }

    /// The sequence number. By default a number of 56 digits that grows with each record.
    pub fn sequence_number(self, number: impl Into<SequenceNumber>) -> Self {
        Self { sequence_number: Some(number.into()), ..self }
    }

    /// When Kinesis received the record: now by default, by this host's clock.
    pub fn arrived_at(self, time: SystemTime) -> Self {
        Self { arrived_at: Some(time), ..self }
    }

    /// Its sequence number, if it is the record at this index of a list.
    pub(super) fn sequence_number_at(&self, index: usize) -> SequenceNumber {
        self.sequence_number.clone().unwrap_or_else(|| format!("49{index:054}").into())
    }

    /// The record as a delivery keeps it.
    pub(super) fn into_kept(self, index: usize) -> RetainedRecord {
        RetainedRecord {
            sequence_number: self.sequence_number_at(index),
            arrived_at: Some(self.unix_millis()),
            payload: self.payload,
            headers: Headers::new(self.headers),
            partition_key: Some(self.partition_key.into()),
            aggregated: None,
        }
    }

    /// The record as the service returns it.
    ///
    /// # Panics
    ///
    /// The headers are over a limit.
    pub(super) fn into_raw(self, index: usize) -> RawRecord {
        let (sequence_number, arrived_at) = (self.sequence_number_at(index).to_string(), Some(self.unix_millis()));
        let data = envelope::encode(&self.headers, self.payload);
        let data = data.unwrap_or_else(|refusal| panic!("the record at index {index}: {refusal}"));
        RawRecord { data, partition_key: Some(self.partition_key), sequence_number, arrived_at }
    }

    fn unix_millis(&self) -> i64 {
        let Some(time) = self.arrived_at else { return clock::unix_millis() };
        let millis = |distance: std::time::Duration| i64::try_from(distance.as_millis()).unwrap_or(i64::MAX);
        time.duration_since(UNIX_EPOCH).map_or_else(|before| -millis(before.duration()), millis)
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
