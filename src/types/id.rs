//! The identifiers that Kinesis assigns: shard ids and sequence numbers.

use std::{convert::Infallible, fmt, str::FromStr, sync::Arc};

macro_rules! name {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        pub struct $name(Arc<str>);

        impl $name {
            /// Wraps the text unchanged. It is not validated, because only the service can determine which values are
            /// valid.
            pub fn new(text: impl Into<Arc<str>>) -> Self {
                Self(text.into())
            }

            /// Returns the text in the form that Kinesis uses.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0.escape_debug())
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = Infallible;

            fn from_str(text: &str) -> Result<Self, Infallible> {
                Ok(Self::new(text))
            }
        }

        /// Serializes the value as its text form.
        #[cfg(feature = "serde")]
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        #[cfg(feature = "serde")]
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer).map(Self::from)
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                Self::new(text)
            }
        }

        impl From<String> for $name {
            fn from(text: String) -> Self {
                Self::new(text)
            }
        }
    };
}

name! {
    /// A shard's id, such as `shardId-000000000000`. Cheap to clone.
    ///
    /// Ids are ordered as text, so that a map of shards has the same order on every run.
    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
    ShardId
}

name! {
    /// The position of a record in its shard: a decimal number of up to 128 digits. Cheap to clone.
    ///
    /// Sequence numbers can be compared for equality, but are deliberately not ordered. A shard's order is the order in
    /// which it delivered its records. The ending sequence number of a closed shard, and the sequence numbers from some
    /// servers, do not sort in that order.
    ///
    /// ```
    /// use kinesis_stream::SequenceNumber;
    ///
    /// let place = SequenceNumber::new("49590338271490256608559692538361571095921575989136588898");
    /// assert_eq!(place, place.clone());
    /// assert!(place.as_str().starts_with("4959"));
    /// ```
    #[derive(Clone, PartialEq, Eq, Hash)]
    SequenceNumber
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_its_text() {
        let Ok(shard) = "shardId-000000000000".parse::<ShardId>();
        assert_eq!(shard.as_ref() as &str, "shardId-000000000000");
        #[cfg(feature = "serde")]
        {
            let json = serde_json::to_string(&(&shard, SequenceNumber::new("4959"))).unwrap();
            assert_eq!(json, r#"["shardId-000000000000","4959"]"#);
            assert_eq!(serde_json::from_str::<(ShardId, SequenceNumber)>(&json).unwrap(), (shard, "4959".into()));
        }
    }
}
