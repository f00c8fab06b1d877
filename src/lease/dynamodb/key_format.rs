//! Encodes and parses a row's hash key, which identifies the consumer, stream and shard.

use std::{
    borrow::Cow,
    sync::{Arc, OnceLock},
};

use super::kcl_stream::KclStream;
use crate::{
    config::stream_arn::is_arn,
    error::service::{StoreError, StoreErrorKind},
    lease::LeaseKey,
    types::id::ShardId,
};

const SEPARATOR: char = '/';

/// The format of the hash keys in a table.
#[derive(Clone, Debug)]
pub(super) enum KeyFormat {
    /// `consumer/stream/shard`. The stream and the shard never contain the separator, so the key is parsed from the
    /// right. In a stream ARN, the separator is replaced by a colon.
    Joined,
    /// Just the shard ID, as in a single-stream KCL table. The first call fixes the consumer and stream that the rows
    /// belong to.
    Bare(Arc<OnceLock<(Arc<str>, Arc<str>)>>),
    /// `account:stream:created:shard`, as in a multi-stream KCL table. The first call fixes the consumer that the rows
    /// belong to.
    Kcl { streams: Arc<[KclStream]>, consumer: Arc<OnceLock<Arc<str>>> },
}

impl KeyFormat {
    /// Returns the format of a single-stream KCL table.
    pub(super) fn bare() -> Self {
        Self::Bare(Arc::default())
    }

    /// Returns the format of a multi-stream KCL table for `streams`.
    pub(super) fn kcl(streams: impl IntoIterator<Item = KclStream>) -> Self {
        Self::Kcl { streams: streams.into_iter().collect(), consumer: Arc::default() }
    }

    /// Returns whether the KCL can read a shard from a row with a key in this format. The KCL would mistake a joined
    /// key for a shard ID.
    pub(super) fn is_kcl_compatible(&self) -> bool {
        !matches!(self, Self::Joined)
    }

    /// Returns the DynamoDB hash key of the lease row for `key`: `consumer/stream/shard`, just the shard ID, or the key
    /// of a multi-stream KCL table, depending on the table's key format.
    pub(super) fn encode(&self, key: &LeaseKey) -> Result<String, StoreError> {
        self.check_exclusive_use(&key.consumer, &key.stream)?;
        let stream = escape_stream(&key.stream);
        if stream.contains(SEPARATOR) || key.shard.as_str().contains(SEPARATOR) {
            return Err(StoreError::new(format!("a stream or shard has no {SEPARATOR:?} in its name: {key}")));
        }
        Ok(match self {
            Self::Joined => format!("{}{SEPARATOR}{stream}{SEPARATOR}{}", key.consumer, key.shard),
            Self::Bare(_) => key.shard.to_string(),
            Self::Kcl { streams, .. } => format!("{}:{}", KclStream::find(streams, &key.stream)?, key.shard),
        })
    }

    /// Returns the stream identifier that a multi-stream KCL table stores in each row in addition to the key, or `None`
    /// for the other formats.
    pub(super) fn kcl_stream(&self, stream: &str) -> Result<Option<&KclStream>, StoreError> {
        match self {
            Self::Joined | Self::Bare(_) => Ok(None),
            Self::Kcl { streams, .. } => KclStream::find(streams, stream).map(Some),
        }
    }

    /// Returns the key prefix of the rows of `consumer` and `stream`, or `None` if all rows in the table belong to
    /// them. A scan filters the table by this prefix.
    pub(super) fn prefix(&self, consumer: &str, stream: &str) -> Result<Option<String>, StoreError> {
        self.check_exclusive_use(consumer, stream)?;
        Ok(match self {
            Self::Joined => Some(format!("{consumer}{SEPARATOR}{}{SEPARATOR}", escape_stream(stream))),
            Self::Bare(_) => None,
            Self::Kcl { streams, .. } => Some(format!("{}:", KclStream::find(streams, stream)?)),
        })
    }

    /// Extracts the shard ID from the hash key `text`. Returns `None` if the row does not belong to `consumer` and
    /// `stream`.
    pub(super) fn parse_shard(&self, consumer: &str, stream: &str, text: &str) -> Option<ShardId> {
        let shard = match self {
            Self::Joined => {
                let (rest, shard) = text.rsplit_once(SEPARATOR)?;
                (!shard.is_empty() && rest.rsplit_once(SEPARATOR)? == (consumer, &*escape_stream(stream)))
                    .then_some(shard)
            }
            Self::Bare(_) => is_shard_id(text).then_some(text),
            Self::Kcl { streams, .. } => {
                let (stream_id, shard) = text.rsplit_once(':')?;
                (KclStream::find(streams, stream).ok()?.as_str() == stream_id && is_shard_id(shard)).then_some(shard)
            }
        };
        shard.map(ShardId::from)
    }

    /// Fails if this store is already in use for a consumer or stream whose keys would collide with the keys of
    /// `consumer` and `stream`.
    ///
    /// Neither KCL format includes the consumer in its keys, and bare shard IDs do not include the stream either. The
    /// first call records which consumer, and for bare shard IDs which stream, the table is for.
    fn check_exclusive_use(&self, consumer: &str, stream: &str) -> Result<(), StoreError> {
        let owner = match self {
            Self::Joined => return Ok(()),
            Self::Bare(owner) => owner,
            Self::Kcl { consumer: owner, .. } => {
                let owner = owner.get_or_init(|| consumer.into());
                if **owner == *consumer {
                    return Ok(());
                }
                let problem = format!("a table of the KCL is for one consumer: this store has that of {owner:?}, so");
                let problem = format!("{problem} consumer {consumer:?} needs another table");
                return Err(StoreError::new(problem).with_kind(StoreErrorKind::Unusable));
            }
        };
        let (own_consumer, own_stream) = owner.get_or_init(|| (consumer.into(), stream.into()));
        if (&**own_consumer, &**own_stream) == (consumer, stream) {
            return Ok(());
        }
        Err(StoreError::new(format!(
            "a table of bare shard ids is for one consumer and one stream: this store has those of consumer \
             {own_consumer:?} and stream {own_stream:?}, so consumer {consumer:?} needs another table for stream {stream:?}"
        ))
        .with_kind(StoreErrorKind::Unusable))
    }
}

/// Returns `stream` in the form that a joined key uses: in an ARN, the separator is replaced by a colon.
fn escape_stream(stream: &str) -> Cow<'_, str> {
    if is_arn(stream) { stream.replace(SEPARATOR, ":").into() } else { stream.into() }
}

/// Returns whether `text` consists only of characters that a shard ID may have. This excludes multi-stream KCL keys and
/// joined keys, which contain `:` or `/`.
fn is_shard_id(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(consumer: &str, stream: &str, shard: &str) -> LeaseKey {
        LeaseKey { consumer: consumer.into(), stream: stream.into(), shard: shard.into() }
    }

    // S4
    #[test]
    fn a_key_is_read_as_it_was_written_for_any_name_of_a_consumer() {
        for consumer in ["default", "", "a/b", "a/", "/", "ä \"'#:", "a/s/x"] {
            let text = KeyFormat::Joined.encode(&key(consumer, "s", "shardId-0")).unwrap();
            assert!(text.starts_with(&KeyFormat::Joined.prefix(consumer, "s").unwrap().unwrap()));
            assert_eq!(KeyFormat::Joined.parse_shard(consumer, "s", &text), Some("shardId-0".into()), "{text}");
            assert_eq!(KeyFormat::Joined.parse_shard("a", "b", &text), None, "{text}");
        }
        // The key of one consumer may begin with the prefix of another.
        assert_eq!(KeyFormat::Joined.parse_shard("a", "s", "a/s/t/shardId-0"), None);
        assert_eq!(KeyFormat::Joined.parse_shard("a", "s", "a/s/"), None);
        assert!(KeyFormat::Joined.encode(&key("a", "b/c", "x")).is_err());
    }

    // S2, S4
    #[test]
    fn the_keys_of_two_accounts_differ_and_that_of_a_name_is_the_same_as_ever() {
        let theirs = "arn:aws:kinesis:us-east-1:210987654321:stream/orders";
        let ours = "arn:aws:kinesis:us-east-1:123456789012:stream/orders";
        let table = [
            ("orders", "app/orders/shardId-0"),
            (ours, "app/arn:aws:kinesis:us-east-1:123456789012:stream:orders/shardId-0"),
            (theirs, "app/arn:aws:kinesis:us-east-1:210987654321:stream:orders/shardId-0"),
        ];
        for (stream, text) in table {
            assert_eq!(KeyFormat::Joined.encode(&key("app", stream, "shardId-0")).unwrap(), text);
            assert!(text.starts_with(&KeyFormat::Joined.prefix("app", stream).unwrap().unwrap()));
            for (other, _) in table {
                assert_eq!(
                    KeyFormat::Joined.parse_shard("app", other, text).is_some(),
                    other == stream,
                    "{other} {text}"
                );
            }
        }
    }

    #[test]
    fn a_key_of_the_kcl_for_several_streams_has_account_name_and_time() {
        let ids = ["123456789012:orders:1700000000", "210987654321:orders:1700000001", "123456789012:returns:1"];
        let keys = KeyFormat::kcl(ids.map(|id| KclStream::parse(id).unwrap()));
        let theirs = "arn:aws:kinesis:us-east-1:210987654321:stream/orders";
        assert_eq!(keys.encode(&key("app", "returns", "shardId-0")).unwrap(), "123456789012:returns:1:shardId-0");
        let row = "210987654321:orders:1700000001:shardId-0";
        assert_eq!(keys.encode(&key("app", theirs, "shardId-0")).unwrap(), row);
        assert!(row.starts_with(&keys.prefix("app", theirs).unwrap().unwrap()));
        assert_eq!(keys.parse_shard("app", theirs, row), Some("shardId-0".into()));
        for other in ["shardId-0", "123456789012:orders:1700000000:shardId-0", "210987654321:orders:1700000001:"] {
            assert_eq!(keys.parse_shard("app", theirs, other), None, "{other}");
        }
        for (consumer, stream, problem) in [
            ("app", "orders", "2 streams of this name"),
            ("app", "refunds", "no stream"),
            ("other", "returns", "is for one consumer"),
        ] {
            let refused = keys.prefix(consumer, stream).unwrap_err().to_string();
            assert!(refused.contains(problem), "{refused}");
        }
    }

    #[test]
    fn a_bare_key_is_the_shard_alone() {
        let keys = KeyFormat::bare();
        assert_eq!(keys.encode(&key("app", "orders", "shardId-0")).unwrap(), "shardId-0");
        assert_eq!(keys.prefix("app", "orders").unwrap(), None);
        assert_eq!(keys.parse_shard("app", "orders", "shardId-0"), Some("shardId-0".into()));
        for other in ["", "app/orders/shardId-0", "123456789012:orders:1700000000:shardId-0"] {
            assert_eq!(keys.parse_shard("app", "orders", other), None, "{other}");
        }
    }

    #[test]
    fn bare_keys_belong_to_the_first_consumer_and_stream() {
        let keys = KeyFormat::bare();
        keys.prefix("app", "orders").unwrap();
        let error = keys.encode(&key("app", "returns", "shardId-0")).unwrap_err().to_string();
        assert!(error.contains(r#"consumer "app" needs another table for stream "returns""#), "{error}");
        keys.encode(&key("app", "orders", "shardId-0")).unwrap();
    }
}
