//! A record to publish, and the service's receipt for it.

use std::fmt;

use bytes::Bytes;

use crate::{
    config::limits,
    dead_letters::dead_letter::DeadLetter,
    error::KinesisError,
    types::{
        id::{SequenceNumber, ShardId},
        record::Record,
    },
    util::redacted::ByteCount,
};

/// A record to publish: a partition key, a payload, and headers if any.
///
/// ```
/// use kinesis_stream::Outgoing;
///
/// let order = Outgoing::new("customer-17", r#"{"order":4711}"#).header("content-type", "application/json");
/// ```
///
/// `Debug` shows lengths and the names of headers, so that keys and payloads do not end up in logs.
#[derive(Clone, PartialEq, Eq)]
#[must_use = "a record does nothing until it is published"]
pub struct Outgoing {
    pub(crate) partition_key: String,
    pub(crate) payload: Bytes,
    pub(crate) headers: Vec<(String, Bytes)>,
    pub(crate) explicit_hash_key: Option<u128>,
    /// `SequenceNumberForOrdering`.
    ordering_sequence_number: Option<SequenceNumber>,
    /// The record stands for one whose dead letter has no payload, so it must not be published.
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
    /// A record without headers. Its payload goes out as it is, so any consumer can read it.
    ///
    /// Records of one partition key go to one shard, unless the record distribution strategy of the stream is `AUTO`.
    /// The shard orders them by arrival, so publish each after the previous one was acknowledged. AWS calls that order
    /// coarse, and guarantees it only with [`sequence_number_for_ordering`](Self::sequence_number_for_ordering).
    ///
    /// The key has 1 to 256 Unicode characters; key and data together have at most 10 MiB. Publishing refuses a record
    /// that breaks a limit before it sends anything.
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

    /// Adds a header. Kinesis has no headers, so they travel in a small envelope in front of the payload. The consumer
    /// must know that envelope. A name can occur more than once; the order is kept.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Sends the record to the shard that owns this hash, and not to the shard that owns the MD5 of the partition key.
    /// Use it to address one shard, or to spread one key over shards. Every 128-bit number is valid.
    ///
    /// Order still follows the partition key: a sink in [`PublishOrder::ByKey`] has one record of a *partition key* in
    /// flight, with any hash keys.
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

    /// Has the service give the record a higher sequence number than this one, that of the previous record of its
    /// partition key. This is the only order that AWS guarantees. Not set by default.
    ///
    /// Only [`Publisher::publish`](crate::Publisher::publish) can send it. `PutRecords` has no such field, so sinks and
    /// `publish_all` refuse the record with [`KinesisError::Invalid`].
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

    /// The partition key.
    #[must_use]
    pub fn partition_key(&self) -> &str {
        &self.partition_key
    }

    /// The payload, without the headers.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// The names and values of the headers, in order.
    pub fn headers(&self) -> impl ExactSizeIterator<Item = (&str, &Bytes)> {
        self.headers.iter().map(|(name, value)| (name.as_str(), value))
    }

    /// The [explicit hash key](Self::explicit_hash_key), if one is set.
    #[must_use]
    pub fn hash_key(&self) -> Option<u128> {
        self.explicit_hash_key
    }

    /// A record with this value as JSON, with the feature `json`.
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
    /// [`KinesisError::Invalid`] if the value has no JSON, for example a map whose keys are no strings.
    #[cfg(feature = "json")]
    pub fn json<T: serde::Serialize + ?Sized>(
        partition_key: impl Into<String>,
        value: &T,
    ) -> Result<Self, KinesisError> {
        let payload = serde_json::to_vec(value);
        let payload = payload.map_err(|error| KinesisError::invalid("payload", format!("no JSON: {error}")))?;
        Ok(Self::new(partition_key, payload))
    }

    /// Checks the limits of the service. `data` is the payload in the envelope of its headers.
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

    /// Takes the sequence number for ordering out, for a call that can send it.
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
    /// The original record, to be published again: its partition key, headers and payload, and the explicit hash key if
    /// it came in an aggregated record. A record without a partition key gets its sequence number as its key.
    ///
    /// If the letter [lacks the payload](Self::has_payload), publishing the result fails with
    /// [`KinesisError::Invalid`], so that no empty record takes the place of the original.
    pub fn original(&self) -> Outgoing {
        Outgoing { lacks_payload: !self.has_payload(), ..self.record().clone().into() }
    }
}

/// A copy of a record that was read: its partition key, headers and payload, and the explicit hash key if it came in an
/// aggregated record. A record without a partition key gets its sequence number as its key.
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
        Self {
            partition_key: partition_key.map_or_else(|| sequence_number.to_string(), String::from),
            payload,
            headers: headers.into_iter().collect(),
            explicit_hash_key,
            ordering_sequence_number: None,
            lacks_payload: false,
        }
    }
}

/// How a [`PublishSink`](crate::PublishSink) orders records.
///
/// `PutRecords` promises no order, and a failed record is resent after others of its request were stored. Order has a
/// cost: only one record of a key can be in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PublishOrder {
    /// The records of a partition key are stored in the order in which the sink accepted them. A request holds at most
    /// one record of a key, and the next one waits until that one is stored or has failed. Different keys do not wait
    /// for each other.
    ///
    /// The rate that follows is about one record per key and round trip: at 20 ms, 50 a second of each key. Many keys
    /// make up for it, and so does aggregation (feature `kpl`), where everything that waits of a key goes out as one
    /// entry. A sink warns once if this has limited a key for 3 s.
    ///
    /// A request whose answer was lost is sent again, so a record may be stored twice, and after a timeout its second
    /// copy may come after later ones: the *first* copies are in order.
    ///
    /// The order holds within one sink, its clones included: two sinks do not know of each other. The order rests on
    /// the service numbering a record after those that it has acknowledged, which AWS does not guarantee for
    /// `PutRecords`, and on a stream whose record distribution strategy is not `AUTO`.
    #[default]
    ByKey,
    /// Records go out as soon as there is room, any number of a key at a time. No order is promised, not even inside a
    /// request.
    Relaxed,
}

/// Where a published record stands: the service stored it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    pub(crate) shard: ShardId,
    pub(crate) sequence_number: SequenceNumber,
    pub(crate) sub_sequence_number: Option<u64>,
}

impl Published {
    /// The shard that the partition key picked.
    #[must_use]
    pub fn shard(&self) -> &ShardId {
        &self.shard
    }

    /// The place of the record in its shard.
    #[must_use]
    pub fn sequence_number(&self) -> &SequenceNumber {
        &self.sequence_number
    }

    /// The place inside its aggregate, from 0, of a record that was aggregated: those of one aggregate share a sequence
    /// number. None for any other record.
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
