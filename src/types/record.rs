//! The plain data types for a record, both as it is delivered and as it is retained for redelivery.

use std::{
    fmt, iter, slice,
    sync::Arc,
    time::{Duration, SystemTime},
    vec,
};

use bytes::Bytes;

use crate::{
    types::{
        extended_sequence_number::ExtendedSequenceNumber,
        id::{SequenceNumber, ShardId},
    },
    util::redacted::{ByteCount, HiddenPayload},
};

/// A record's headers: name-value pairs, in the order in which the producer added them. Cheap to clone.
///
/// Kinesis has no native headers, so they are stored in a small envelope in front of the payload. A name may occur more
/// than once.
///
/// ```text
/// "RSK2" | u32 length of the block | block: { u32 length | name | u32 length | value }* | payload
/// ```
///
/// Numbers are big-endian, and names are UTF-8. Use [`parse`](Self::parse) to decode the envelope of a record that
/// another program has read. A record without headers has no envelope.
///
/// ```
/// use kinesis_stream::Headers;
///
/// let headers: Headers = [("tag", "a"), ("source", "quakes"), ("tag", "b")].into_iter().collect();
/// assert_eq!(headers.get("tag").unwrap(), "a");
/// assert_eq!(headers.get_all("tag").collect::<Vec<_>>(), ["a", "b"]);
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Headers(Option<Arc<[(String, Bytes)]>>);

type HeaderIter<'a> = iter::Map<slice::Iter<'a, (String, Bytes)>, fn(&'a (String, Bytes)) -> (&'a str, &'a Bytes)>;

impl Headers {
    pub(crate) fn new(headers: Vec<(String, Bytes)>) -> Self {
        Self((!headers.is_empty()).then(|| headers.into()))
    }

    /// Returns a deep copy that shares no memory with the page from which the record was read.
    fn detached(&self) -> Self {
        Self::new(self.iter().map(|(name, value)| (name.to_owned(), Bytes::copy_from_slice(value))).collect())
    }

    /// Returns the first value with the given name, if any.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        self.iter().find_map(|(n, value)| (n == name).then_some(value))
    }

    /// Returns all values with the given name, in order.
    pub fn get_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Bytes> {
        self.iter().filter(move |(n, _)| *n == name).map(|(_, value)| value)
    }

    /// Returns an iterator over the names and values, in order.
    #[must_use]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &Bytes)> {
        self.into_iter()
    }

    /// Returns the number of headers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.as_deref().map_or(0, <[_]>::len)
    }

    /// Returns `true` if there are no headers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

impl<N: Into<String>, V: Into<Bytes>> FromIterator<(N, V)> for Headers {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(headers: I) -> Self {
        Self::new(headers.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
    }
}

impl<'a> IntoIterator for &'a Headers {
    type Item = (&'a str, &'a Bytes);
    type IntoIter = HeaderIter<'a>;

    fn into_iter(self) -> HeaderIter<'a> {
        self.0.as_deref().unwrap_or_default().iter().map(|(name, value)| (name.as_str(), value))
    }
}

impl IntoIterator for Headers {
    type Item = (String, Bytes);
    type IntoIter = vec::IntoIter<(String, Bytes)>;

    fn into_iter(self) -> vec::IntoIter<(String, Bytes)> {
        self.0.map(|headers| headers.to_vec()).unwrap_or_default().into_iter()
    }
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter().map(|(name, value)| (name, ByteCount(value.len())))).finish()
    }
}

/// A record and its position in the stream. `T` is the payload type: the raw bytes, or a value decoded from them.
///
/// The `Debug` output omits the payload, the header values and the partition key, so that they do not end up in logs.
/// `{:#?}` shows the start of the payload.
#[derive(Clone, PartialEq, Eq)]
pub struct Record<T = Bytes> {
    pub(crate) payload: T,
    pub(crate) headers: Headers,
    pub(crate) partition_key: Option<Box<str>>,
    pub(crate) stream: Arc<str>,
    pub(crate) shard: ShardId,
    pub(crate) sequence_number: SequenceNumber,
    pub(crate) arrived_at: Option<i64>,
    pub(crate) aggregated: Option<Box<AggregateInfo>>,
}

/// The extra fields of a user record that came from a Kinesis Producer Library aggregated record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AggregateInfo {
    /// The index of the user record in the aggregated record.
    pub(crate) sub_sequence_number: u64,
    /// The hash key that the producer set to override the partition key's hash. A well-behaved producer writes a
    /// decimal number.
    pub(crate) explicit_hash_key: Option<Box<str>>,
}

impl<T> Record<T> {
    /// Returns the payload, without the header envelope.
    pub fn payload(&self) -> &T {
        &self.payload
    }

    /// Consumes the record and returns its payload.
    pub fn into_payload(self) -> T {
        self.payload
    }

    /// Returns the headers, which are empty if the producer set none.
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// Returns the partition key. Returns `None` if the stream itself distributes records over its shards and the
    /// producer set no key.
    pub fn partition_key(&self) -> Option<&str> {
        self.partition_key.as_deref()
    }

    /// Returns the name of the stream.
    pub fn stream(&self) -> &str {
        &self.stream
    }

    /// Returns the id of the shard that the record was read from.
    pub fn shard(&self) -> &ShardId {
        &self.shard
    }

    /// Returns the record's sequence number, which is its position in its shard. All user records in an aggregated
    /// record have the same sequence number.
    pub fn sequence_number(&self) -> &SequenceNumber {
        &self.sequence_number
    }

    /// Returns the record's zero-based index in its aggregated record, or `None` for a plain record.
    pub fn sub_sequence_number(&self) -> Option<u64> {
        Some(self.aggregated.as_ref()?.sub_sequence_number)
    }

    /// Returns the sequence number and the sub-sequence number, which together form the user record's unique position.
    pub fn extended_sequence_number(&self) -> ExtendedSequenceNumber {
        extended(&self.sequence_number, self.aggregated.as_deref())
    }

    /// Returns the explicit hash key that the producer set for this user record in an aggregated record, as a 128-bit
    /// decimal number. Kinesis does not return the explicit hash key of a plain record.
    pub fn explicit_hash_key(&self) -> Option<&str> {
        self.aggregated.as_ref()?.explicit_hash_key.as_deref()
    }

    /// Returns whether the record came from an aggregated record.
    pub fn is_aggregated(&self) -> bool {
        self.aggregated.is_some()
    }

    /// Returns the approximate time at which the service received the record.
    ///
    /// The time has millisecond precision at best, and is not guaranteed to be accurate or in order. See
    /// [`ApproximateArrivalTimestamp`](https://docs.aws.amazon.com/kinesis/latest/APIReference/API_Record.html).
    pub fn arrived_at(&self) -> Option<SystemTime> {
        system_time(self.arrived_at?)
    }
}

impl<T: fmt::Debug> fmt::Debug for Record<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field("stream", &self.stream)
            .field("shard", &self.shard)
            .field("sequence_number", &self.extended_sequence_number())
            .field("arrived_at", &self.arrived_at)
            .field("partition_key", &self.partition_key.as_ref().map(|key| ByteCount(key.len())))
            .field("headers", &self.headers)
            .field("payload", &HiddenPayload(&self.payload))
            .finish_non_exhaustive()
    }
}

/// The part of a record that is retained for as long as the record may be redelivered. It omits the stream name and the
/// shard id, which are available from the shard's state.
#[derive(Clone)]
pub(crate) struct RetainedRecord {
    pub(crate) payload: Bytes,
    pub(crate) headers: Headers,
    /// The partition key, which is valid UTF-8. Like the payload, it is a slice of the page.
    pub(crate) partition_key: Option<Bytes>,
    pub(crate) sequence_number: SequenceNumber,
    pub(crate) arrived_at: Option<i64>,
    /// Set for a user record from an aggregated record. Boxed, so that it costs a plain record only one null pointer.
    pub(crate) aggregated: Option<Box<AggregateInfo>>,
}

impl fmt::Debug for RetainedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = ByteCount(self.payload.len());
        f.debug_struct("RetainedRecord")
            .field("sequence_number", &self.extended_sequence_number())
            .field("payload", &bytes)
            .finish_non_exhaustive()
    }
}

impl RetainedRecord {
    pub(crate) fn partition_key(&self) -> Option<&str> {
        str::from_utf8(self.partition_key.as_ref()?).ok()
    }

    /// Returns the total size in bytes of the record's payload, partition key and headers. A record that waits in
    /// memory counts for this many bytes, plus a fixed overhead, towards `max_buffered_bytes`.
    pub(crate) fn bytes(&self) -> usize {
        let key = self.partition_key.as_ref().map_or(0, Bytes::len);
        let headers: usize = self.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.payload.len() + key + headers
    }

    pub(crate) fn extended_sequence_number(&self) -> ExtendedSequenceNumber {
        extended(&self.sequence_number, self.aggregated.as_deref())
    }

    /// Returns a copy that shares no memory with its page, for a record that may wait for a long time. A delivery's
    /// payload is a slice of its page, and so keeps the whole page in memory.
    pub(crate) fn detached(&self) -> Self {
        Self {
            payload: Bytes::copy_from_slice(&self.payload),
            headers: self.headers.detached(),
            partition_key: self.partition_key.as_deref().map(Bytes::copy_from_slice),
            ..self.clone()
        }
    }

    pub(crate) fn into_record(self, stream: Arc<str>, shard: ShardId) -> Record {
        let partition_key = self.partition_key().map(Box::from);
        let Self { payload, headers, sequence_number, arrived_at, aggregated, .. } = self;
        Record { payload, headers, partition_key, stream, shard, sequence_number, arrived_at, aggregated }
    }
}

fn extended(number: &SequenceNumber, aggregated: Option<&AggregateInfo>) -> ExtendedSequenceNumber {
    ExtendedSequenceNumber::new(number.clone(), aggregated.map_or(0, |aggregated| aggregated.sub_sequence_number))
}

/// Converts milliseconds since the Unix epoch to a `SystemTime`. Returns `None` if the platform cannot represent the
/// time.
pub(crate) fn system_time(unix_millis: i64) -> Option<SystemTime> {
    let distance = Duration::from_millis(unix_millis.unsigned_abs());
    if unix_millis < 0 {
        SystemTime::UNIX_EPOCH.checked_sub(distance)
    } else {
        SystemTime::UNIX_EPOCH.checked_add(distance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // A5
    #[test]
    fn a_detached_record_holds_no_slice_of_its_page() {
        let page = Bytes::from(b"keydatavalue".to_vec());
        let kept = RetainedRecord {
            payload: page.slice(3..7),
            headers: Headers::from_iter([("name", page.slice(7..))]),
            partition_key: Some(page.slice(..3)),
            sequence_number: "1".into(),
            arrived_at: None,
            aggregated: None,
        };
        let detached = kept.detached();
        drop(kept);
        assert!(page.is_unique());
        assert_eq!((detached.partition_key(), &detached.payload[..]), (Some("key"), &b"data"[..]));
    }
}
