//! A record to publish, and the service's receipt for it.

use std::fmt;

use bytes::Bytes;

use crate::{
    config::limits,
    engine::dead_letters::dead_letter::DeadLetter,
    error::KinesisError,
    types::{
        id::{SequenceNumber, ShardId},
        record::Record,
    },
    util::redacted::ByteCount,
};

/// A record to publish: a partition key, a payload, and optional headers.
///
/// ```
/// use kinesis_stream::Outgoing;
///
/// let order = Outgoing::new("customer-17", r#"{"order":4711}"#).header("content-type", "application/json");
/// ```
///
/// The `Debug` output shows only lengths and header names, so that keys and payloads do not end up in logs.
#[derive(Clone, PartialEq, Eq)]
#[must_use = "a record does nothing until it is published"]
pub struct Outgoing {
    pub(crate) partition_key: String,
    pub(crate) payload: Bytes,
    pub(crate) headers: Vec<(String, Bytes)>,
    pub(crate) explicit_hash_key: Option<u128>,
    /// The `SequenceNumberForOrdering` parameter of PutRecord.
    ordering_sequence_number: Option<SequenceNumber>,
    /// Set if the record was restored from a dead letter without a payload. Such a record must not be published.
    lacks_payload: bool,
}

impl fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let headers: Vec<_> = self.headers.iter().map(|(name, value)| (name, ByteCount(value.len()))).collect();
        f.debug_struct("Outgoing")
            .field("partition_key", &ByteCount(self.partition_key.len()))
            .field("payload", &ByteCount(self.payload.len()))
            .field("headers", &headers)
            .finish_non_exhaustive()
    }
}

impl Outgoing {
    /// Creates a record without headers. Its payload is sent unchanged, so any consumer can read it. The exception is a
    /// payload that a reader would mistake for a [header](Self::header) envelope or an aggregated record: it is wrapped
    /// in an envelope without headers.
    ///
    /// Records with the same partition key go to the same shard, unless the stream's record distribution strategy is
    /// `AUTO`. The shard orders them by arrival, so publish each record after the previous record was acknowledged. AWS
    /// describes that order as coarse, and guarantees it only with
    /// [`sequence_number_for_ordering`](Self::sequence_number_for_ordering).
    ///
    /// The key must have 1 to 256 Unicode characters, and key and data together must not exceed 10 MiB. Publishing a
    /// record that violates a limit fails before anything is sent.
    pub fn new(partition_key: impl Into<String>, payload: impl Into<Bytes>) -> Self {
        Self {
            partition_key: partition_key.into(),
            payload: payload.into(),
            headers: Vec::new(),
            explicit_hash_key: None,
            ordering_sequence_number: None,
            lacks_payload: false,
        }
    }

    /// Adds a header. A name can occur more than once, and the order of headers is preserved.
    ///
    /// Kinesis has no headers, so they are encoded in a small envelope in front of the payload. The consumer must be
    /// able to decode that envelope.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Sends the record to the shard that owns `hash`, instead of the shard that owns the MD5 hash of the partition
    /// key. Use it to address a specific shard, or to spread one key over several shards. Every 128-bit number is
    /// valid.
    ///
    /// Ordering still follows the partition key: with [`PublishOrder::ByKey`], a sink has one record per *partition
    /// key* in flight, regardless of the hash keys.
    ///
    /// ```
    /// # use kinesis_stream::Outgoing;
    /// // The upper half of all hashes: the second of two even shards.
    /// let order = Outgoing::new("customer-17", r#"{"order":4711}"#).explicit_hash_key(1 << 127);
    /// # drop(order);
    /// ```
    pub fn explicit_hash_key(mut self, hash: u128) -> Self {
        self.explicit_hash_key = Some(hash);
        self
    }

    /// Makes the service assign this record a higher sequence number than `previous`, the sequence number of the
    /// previous record with the same partition key. This is the only ordering that AWS guarantees. Not set by default.
    ///
    /// Only [`Publisher::publish`](crate::Publisher::publish) can send such a record. `PutRecords` has no such field,
    /// so sinks and `publish_all` refuse the record with [`KinesisError::Invalid`].
    ///
    /// ```no_run
    /// # use kinesis_stream::prelude::*;
    /// # async fn example(publisher: Publisher) -> Result<(), KinesisError> {
    /// let placed = publisher.publish("orders", Outgoing::new("customer-17", "placed")).await?;
    /// let paid = Outgoing::new("customer-17", "paid").sequence_number_for_ordering(placed.sequence_number().clone());
    /// publisher.publish("orders", paid).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn sequence_number_for_ordering(mut self, previous: impl Into<SequenceNumber>) -> Self {
        self.ordering_sequence_number = Some(previous.into());
        self
    }

    /// Returns the partition key.
    #[must_use]
    pub fn partition_key(&self) -> &str {
        &self.partition_key
    }

    /// Returns the payload, without the headers.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// Returns the names and values of the headers, in order.
    pub fn headers(&self) -> impl ExactSizeIterator<Item = (&str, &Bytes)> {
        self.headers.iter().map(|(name, value)| (name.as_str(), value))
    }

    /// Returns the [explicit hash key](Self::explicit_hash_key), if it is set.
    #[must_use]
    pub fn hash_key(&self) -> Option<u128> {
        self.explicit_hash_key
    }

    /// Creates a record whose payload is `value` serialized as JSON. Requires the feature `json`.
    ///
    /// ```
    /// # use kinesis_stream::{KinesisError, Outgoing};
    /// #[derive(serde::Serialize)]
    /// struct Order {
    ///     number: u32,
    /// }
    ///
    /// let order = Outgoing::json("customer-17", &Order { number: 4711 })?;
    /// assert_eq!(order.payload(), r#"{"number":4711}"#);
    /// # Ok::<(), KinesisError>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the value cannot be serialized as JSON, such as a map whose keys are not
    /// strings.
    #[cfg(feature = "json")]
    pub fn json<T: serde::Serialize + ?Sized>(
        partition_key: impl Into<String>,
        value: &T,
    ) -> Result<Self, KinesisError> {
        let payload = serde_json::to_vec(value);
        let payload = payload.map_err(|error| KinesisError::invalid("payload", format!("no JSON: {error}")))?;
        Ok(Self::new(partition_key, payload))
    }

    /// Checks that the record is within the service's limits, does not lack its payload, and has no sequence number for
    /// ordering. `data` is the payload in its header envelope. PutRecords cannot send such a sequence number, and the
    /// PutRecord path removes it before this check.
    pub(crate) fn check(&self, data: &Bytes) -> Result<(), KinesisError> {
        if self.ordering_sequence_number.is_some() {
            let problem = "PutRecords has no such field: publish the record with `Publisher::publish`";
            return Err(KinesisError::invalid("sequence_number_for_ordering", problem));
        }
        if self.lacks_payload {
            let problem = "it lacks the payload of its record (see `DeadLetter::has_payload`): read the record from \
                           its stream, as `kinesis-stream redrive` does";
            return Err(KinesisError::invalid("dead letter", problem));
        }
        limits::check_record(&self.partition_key, data.len())
    }

    /// Removes and returns the sequence number for ordering, so that PutRecord can send it separately. Fails unless it
    /// has 1 to 129 digits.
    pub(super) fn take_ordering_sequence_number(&mut self) -> Result<Option<SequenceNumber>, KinesisError> {
        let is_number = |text: &str| (1..=129).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit());
        match self.ordering_sequence_number.take() {
            Some(previous) if !is_number(previous.as_str()) => {
                let problem = format!("1 to 129 digits are needed; given: {:?}", previous.as_str());
                Err(KinesisError::invalid("sequence_number_for_ordering", problem))
            }
            previous => Ok(previous),
        }
    }
}

impl DeadLetter {
    /// Returns the original record, ready to be published again.
    ///
    /// It has the original's partition key, headers and payload, and its explicit hash key if it came in an aggregated
    /// record. A record without a partition key gets its sequence number as its key.
    ///
    /// If the dead letter [lacks the payload](Self::has_payload), publishing the result fails with
    /// [`KinesisError::Invalid`], so that an empty record cannot replace the original.
    pub fn original(&self) -> Outgoing {
        Outgoing { lacks_payload: !self.has_payload(), ..self.record().clone().into() }
    }
}

/// Converts a record that was read into a record to publish. It keeps the partition key, headers and payload, and the
/// explicit hash key if the record came in an aggregated record. A record without a partition key gets its sequence
/// number as its key.
///
/// ```
/// use kinesis_stream::prelude::*;
///
/// /// For a sink that settles the delivery once the copy is stored.
/// fn copied(quake: Delivery) -> (Outgoing, Acker) {
///     let (record, acker) = quake.into_parts();
///     (record.into(), acker)
/// }
/// ```
impl From<Record> for Outgoing {
    fn from(record: Record) -> Self {
        let explicit_hash_key = record.explicit_hash_key().and_then(|key| key.parse().ok());
        let Record { payload, headers, partition_key, sequence_number, .. } = record;
        let partition_key = partition_key.map_or_else(|| sequence_number.to_string(), String::from);
        Self { headers: headers.into_iter().collect(), explicit_hash_key, ..Self::new(partition_key, payload) }
    }
}

/// How a [`PublishSink`](crate::PublishSink) orders records.
///
/// `PutRecords` promises no order, and a failed record is resent after other records of its request were stored.
/// Keeping the order therefore has a cost: only one record per key can be in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PublishOrder {
    /// The records of each partition key are stored in the order in which the sink accepted them. A request holds at
    /// most one record per key, and the key's next record waits until the previous record is stored or has failed.
    /// Different keys do not wait for each other.
    ///
    /// This limits each key to about one record per round trip: 50 records per second at 20 ms. To raise the
    /// throughput, use many keys, or aggregation (feature `kpl`), which sends all waiting records of a key as one
    /// entry. A sink logs one warning if ordering has limited a key for 3 s.
    ///
    /// A request whose response was lost is sent again, so a record may be stored twice. After a timeout, its second
    /// copy may come after later records: only the *first* copies are in order.
    ///
    /// The order holds within one sink and its clones, but separate sinks do not coordinate. It relies on the service
    /// giving a record a higher sequence number than the records that it has already acknowledged, which AWS does not
    /// guarantee for `PutRecords`. It also requires that the stream's record distribution strategy is not `AUTO`.
    #[default]
    ByKey,
    /// Records are sent as soon as there is capacity, with any number of records per key in flight. No order is
    /// guaranteed, not even within a request.
    Relaxed,
}

/// The receipt for a record that the service has stored: its position in the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    pub(crate) shard: ShardId,
    pub(crate) sequence_number: SequenceNumber,
    pub(crate) sub_sequence_number: Option<u64>,
}

impl Published {
    /// Returns the shard that stored the record.
    #[must_use]
    pub fn shard(&self) -> &ShardId {
        &self.shard
    }

    /// Returns the record's sequence number, which is its position in the shard.
    #[must_use]
    pub fn sequence_number(&self) -> &SequenceNumber {
        &self.sequence_number
    }

    /// Returns the record's zero-based index within its aggregate, or `None` if the record was not aggregated. All
    /// records of an aggregate share one sequence number.
    #[must_use]
    pub fn sub_sequence_number(&self) -> Option<u64> {
        self.sub_sequence_number
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::publishing::error::PublishError;

    // X1
    #[test]
    fn debug_shows_no_payload_key_or_header_value() {
        let record = Outgoing::new("secret", "secret").header("name", "secret");
        let error = PublishError::new(record.clone(), 1, KinesisError::NotConnected);
        for shown in [format!("{record:?}"), format!("{error:?}"), error.to_string()] {
            assert!(!shown.contains("secret"), "{shown}");
        }
    }

    // P2
    #[test]
    fn headers_keep_their_order_and_may_repeat() {
        let record = Outgoing::new("key", "payload").header("b", "1").header("a", "2").header("b", "3");
        let names: Vec<_> = record.headers().map(|(name, _)| name).collect();
        assert_eq!(names, ["b", "a", "b"]);
    }

    // S2
    #[test]
    fn the_size_that_counts_is_that_of_the_enveloped_data() {
        let record = Outgoing::new("k", Bytes::new());
        record.check(&Bytes::from(vec![0; (10 << 20) - 1])).unwrap();
        assert!(record.check(&Bytes::from(vec![0; 10 << 20])).is_err());
        assert!(Outgoing::new("", "payload").check(&Bytes::from_static(b"payload")).is_err());
    }
}
