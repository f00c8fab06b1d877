//! The position that a sink stores together with its rows.

use std::{cmp::Ordering, fmt, str::FromStr};

use crate::types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId};

/// The position of the last record from a shard that took effect in a sink. Cheap to clone.
///
/// The sink stores the position in the same transaction that writes the rows, and
/// [`resume_from`](crate::KinesisStream::resume_from) returns it to the library.
///
/// Get a position from [`Delivery::sink_position`](crate::Delivery::sink_position) or
/// [`Batch::sink_positions`](crate::Batch::sink_positions).
///
/// Positions in the same shard are ordered by lease epoch, and within an epoch by delivery order. The library never
/// compares sequence numbers. Positions in different shards are unordered.
///
/// The text form contains only letters, digits, `-`, `_` and `.`, so it can be stored in a column or used in a file or
/// object name:
///
/// ```
/// use kinesis_stream::SinkPosition;
///
/// // Shard, epoch, delivery, sequence number, sub-sequence number.
/// let older: SinkPosition = "shardId-000000000002.7.41.4959033827149025.0".parse()?;
/// let newer: SinkPosition = "shardId-000000000002.8.3.4959033827149031.2".parse()?;
/// assert!(older < newer);
/// assert_eq!(newer.to_string(), "shardId-000000000002.8.3.4959033827149031.2");
/// # Ok::<(), kinesis_stream::ParseSinkPositionError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SinkPosition {
    shard: ShardId,
    epoch: u64,
    /// A counter that increases with each record that the shard delivers within one epoch.
    delivery: u64,
    record: ExtendedSequenceNumber,
}

/// The sort key that orders the positions of one shard. Its text form is `EPOCH.DELIVERY`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PositionOrder {
    pub(crate) epoch: u64,
    pub(crate) delivery: u64,
}

impl PositionOrder {
    /// The order that sorts before every delivery.
    pub(crate) const NONE: Self = Self::first_in_epoch(0);

    pub(crate) const fn first_in_epoch(epoch: u64) -> Self {
        Self { epoch, delivery: 0 }
    }

    /// Parses the text form `EPOCH.DELIVERY`. Returns `None` if `text` is malformed.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (epoch, delivery) = text.split_once('.')?;
        Some(Self { epoch: epoch.parse().ok()?, delivery: delivery.parse().ok()? })
    }
}

impl fmt::Display for PositionOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.delivery)
    }
}

impl SinkPosition {
    /// Creates the position of a record that another program wrote to the sink, and whose lease epoch is therefore
    /// unknown. It sorts before the position of every delivery.
    pub fn new(shard: impl Into<ShardId>, record: impl Into<ExtendedSequenceNumber>) -> Self {
        Self { shard: shard.into(), epoch: 0, delivery: 0, record: record.into() }
    }

    pub(crate) fn for_delivery(shard: ShardId, epoch: u64, delivery: u64, record: ExtendedSequenceNumber) -> Self {
        Self { shard, epoch, delivery, record }
    }

    pub(crate) fn order(&self) -> PositionOrder {
        PositionOrder { epoch: self.epoch, delivery: self.delivery }
    }

    /// Returns a compact value that identifies this position within its shard, for storage in lease rows. A sink's mark
    /// for the end of a shard stores it too, so that the mark is valid only while the sink still has this position.
    ///
    /// This is normally the position's order. Positions with epoch 0 (see [`new`](Self::new)) have no order that
    /// distinguishes them, so their `delivery` is replaced with the FNV-1a hash of the extended sequence number.
    pub(crate) fn fingerprint(&self) -> PositionOrder {
        let hash = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        match self.epoch {
            0 => {
                PositionOrder { epoch: 0, delivery: self.record.to_string().bytes().fold(0xcbf2_9ce4_8422_2325, hash) }
            }
            _ => self.order(),
        }
    }

    /// Returns the id of the shard.
    #[must_use]
    pub fn shard(&self) -> &ShardId {
        &self.shard
    }

    /// Returns the epoch of the lease under which the record was delivered.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the record's sequence number and sub-sequence number.
    #[must_use]
    pub fn extended_sequence_number(&self) -> &ExtendedSequenceNumber {
        &self.record
    }

    /// Returns whether a sink at this position already includes the effect of the record at `other`. That is the case
    /// if `other` is in the same shard, and either is the same position or was delivered earlier.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        other <= self
    }
}

impl PartialOrd for SinkPosition {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        if self.shard != other.shard {
            return None;
        }
        match self.order().cmp(&other.order()) {
            Ordering::Equal if self.record != other.record => None,
            order => Some(order),
        }
    }
}

impl fmt::Display for SinkPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, epoch, delivery, record } = self;
        write!(f, "{shard}.{epoch}.{delivery}.{}.{}", record.sequence_number(), record.sub_sequence_number())
    }
}

/// The error returned when a string is not a valid [`SinkPosition`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a position in a sink is SHARD.EPOCH.DELIVERY.NUMBER.SUB; given: {given:?}")]
pub struct ParseSinkPositionError {
    given: Box<str>,
}

impl FromStr for SinkPosition {
    type Err = ParseSinkPositionError;

    /// Parses the text form. The shard id and the sequence number must not be empty. As with
    /// [`SequenceNumber::new`](crate::SequenceNumber::new), they are not validated further.
    fn from_str(text: &str) -> Result<Self, ParseSinkPositionError> {
        // Split from the right, because a shard id may contain dots.
        let mut parts = text.rsplitn(5, '.');
        let mut position = || {
            let sub = parts.next()?.parse().ok()?;
            let number = parts.next().filter(|number| !number.is_empty())?;
            let (delivery, epoch) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
            let shard = parts.next().filter(|shard| !shard.is_empty())?;
            Some(Self::for_delivery(shard.into(), epoch, delivery, ExtendedSequenceNumber::new(number, sub)))
        };
        position().ok_or_else(|| ParseSinkPositionError { given: crate::util::truncate::truncate(text).into() })
    }
}

/// Serializes the position as its text form.
#[cfg(feature = "serde")]
impl serde::Serialize for SinkPosition {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for SinkPosition {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> SinkPosition {
        text.parse().unwrap()
    }

    // S3, Z1
    #[test]
    fn positions_of_a_shard_have_the_order_of_their_deliveries() {
        use Ordering::{Equal, Greater, Less};
        let table = [
            ("a.1.5.900.0", "a.2.0.100.0", Some(Less)),
            ("a.1.5.900.0", "a.1.6.100.0", Some(Less)),
            ("a.1.6.9.1", "a.1.5.9.2", Some(Greater)),
            ("a.1.5.9.0", "a.1.5.9.0", Some(Equal)),
            ("a.1.5.9.0", "a.1.5.9.1", None),
            ("a.1.5.9.0", "b.2.6.9.0", None),
        ];
        for (one, other, order) in table {
            assert_eq!(at(one).partial_cmp(&at(other)), order, "{one} and {other}");
            assert_eq!(at(other).covers(&at(one)), matches!(order, Some(Less | Equal)), "{one} and {other}");
        }
        assert!(SinkPosition::new("a", ExtendedSequenceNumber::new("9", 3)) < at("a.1.0.1.0"));
    }

    // Z1
    #[test]
    fn a_position_is_its_text() {
        let position = at("odd.shard.7.41.4959.2");
        assert_eq!((position.shard().as_str(), position.epoch()), ("odd.shard", 7));
        assert_eq!(position.extended_sequence_number(), &ExtendedSequenceNumber::new("4959", 2));
        assert_eq!(position.to_string(), "odd.shard.7.41.4959.2");
        #[cfg(feature = "serde")]
        {
            let json = serde_json::to_string(&position).unwrap();
            assert_eq!(json, r#""odd.shard.7.41.4959.2""#);
            assert_eq!(serde_json::from_str::<SinkPosition>(&json).unwrap(), position);
        }
    }

    #[test]
    fn another_text_is_refused_and_shown() {
        for text in ["", "a", "a.1.2.3", ".1.2.3.4", "a.1.2..4", "a.x.2.3.4", "a.1.-2.3.4", "a.1.2.3.x"] {
            let refused = text.parse::<SinkPosition>().unwrap_err().to_string();
            let expected = format!("a position in a sink is SHARD.EPOCH.DELIVERY.NUMBER.SUB; given: {text:?}");
            assert_eq!(refused, expected);
        }
    }
}
