//! The position of a user record in its shard.

use std::{fmt, num::ParseIntError, str::FromStr};

use crate::types::id::SequenceNumber;

/// The position of a user record in its shard: the sequence number of the Kinesis record that holds it, and its
/// *sub-sequence number*, which is its index in that record. Cheap to clone.
///
/// A plain record contains a single user record, with sub-sequence number 0. A record that the Kinesis Producer Library
/// aggregated contains several user records, numbered 0, 1, 2 and so on. The Kinesis Client Library has a type with the
/// same name and meaning, and stores it in its lease table.
///
/// Positions can be compared for equality, but deliberately not ordered: see [`SequenceNumber`].
///
/// The text form is the sequence number alone, or `number:sub` if the sub-sequence number is not 0. It can be parsed
/// back, so a position can be stored in a single text column:
///
/// ```
/// use kinesis_stream::{ExtendedSequenceNumber, SequenceNumber};
///
/// let number = SequenceNumber::new("4959033827149025660855969253836");
/// let plain = ExtendedSequenceNumber::from(number.clone());
/// assert_eq!(plain.to_string(), "4959033827149025660855969253836");
///
/// let third = ExtendedSequenceNumber::new(number, 2);
/// assert_eq!(third.to_string(), "4959033827149025660855969253836:2");
/// assert_eq!("4959033827149025660855969253836:2".parse(), Ok(third));
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct ExtendedSequenceNumber {
    sequence_number: SequenceNumber,
    sub_sequence_number: u64,
}

impl ExtendedSequenceNumber {
    /// Creates the position of the user record at index `sub_sequence_number` in the given Kinesis record.
    pub fn new(sequence_number: impl Into<SequenceNumber>, sub_sequence_number: u64) -> Self {
        Self { sequence_number: sequence_number.into(), sub_sequence_number }
    }

    /// Returns the sequence number of the Kinesis record.
    #[must_use]
    pub fn sequence_number(&self) -> &SequenceNumber {
        &self.sequence_number
    }

    /// Returns the index of the user record in the Kinesis record, or 0 for a plain record.
    #[must_use]
    pub fn sub_sequence_number(&self) -> u64 {
        self.sub_sequence_number
    }

    pub(crate) fn into_sequence_number(self) -> SequenceNumber {
        self.sequence_number
    }
}

impl From<SequenceNumber> for ExtendedSequenceNumber {
    /// Returns the position of a plain record, or of the first user record in an aggregated record.
    fn from(sequence_number: SequenceNumber) -> Self {
        Self { sequence_number, sub_sequence_number: 0 }
    }
}

impl From<&str> for ExtendedSequenceNumber {
    /// Parses the text form. If [`FromStr`] rejects the text, the whole text becomes the sequence number, without
    /// validation.
    fn from(text: &str) -> Self {
        text.parse().unwrap_or_else(|_| Self::new(text, 0))
    }
}

impl From<String> for ExtendedSequenceNumber {
    /// Parses the text form, in the same way as the conversion from `&str`.
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl FromStr for ExtendedSequenceNumber {
    type Err = ParseIntError;

    /// Parses the text form. As with [`SequenceNumber::new`], the sequence number is not validated.
    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let (number, sub) = text.split_once(':').unwrap_or((text, "0"));
        Ok(Self::new(number, sub.parse()?))
    }
}

impl fmt::Display for ExtendedSequenceNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.sub_sequence_number {
            0 => write!(f, "{}", self.sequence_number),
            sub => write!(f, "{}:{sub}", self.sequence_number),
        }
    }
}

impl fmt::Debug for ExtendedSequenceNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Serializes the number as its text form.
#[cfg(feature = "serde")]
impl serde::Serialize for ExtendedSequenceNumber {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for ExtendedSequenceNumber {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sub_sequence_number_that_is_no_number_is_an_error() {
        for text in ["5:", "5:x", "5:-1", "5:1:2"] {
            assert!(text.parse::<ExtendedSequenceNumber>().is_err(), "{text}");
        }
        assert_eq!("5:0".parse(), Ok(ExtendedSequenceNumber::from(SequenceNumber::new("5"))));
        #[cfg(feature = "serde")]
        {
            let third = ExtendedSequenceNumber::new("5", 2);
            assert_eq!(serde_json::to_string(&third).unwrap(), r#""5:2""#);
            assert_eq!(serde_json::from_str::<ExtendedSequenceNumber>(r#""5:2""#).unwrap(), third);
        }
    }
}
