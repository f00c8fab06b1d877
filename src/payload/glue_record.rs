//! Encodes and decodes the record format of the AWS Glue Schema Registry, without any I/O.
//!
//! ```text
//! 3 | 0 for a plain body, or 5 for zlib | the UUID of the schema version, 16 bytes | body
//! ```

use std::{fmt, io::Read, str::FromStr};

use bytes::Bytes;
use flate2::{Compression, bufread::ZlibEncoder};
use uuid::Uuid;

use super::{compressed::DECOMPRESSION_LIMIT, error::PayloadError, zlib};
use crate::error::KinesisError;

const HEADER_VERSION: u8 = 3;
const COMPRESSION_NONE: u8 = 0;
const COMPRESSION_ZLIB: u8 = 5;
const HEADER_BYTES: usize = 18;

/// The maximum length of a varint that encodes a 32-bit message index.
const MAX_INDEX_VARINT_BYTES: usize = 5;

/// The id of a schema version in the Glue Schema Registry.
///
/// Its text form is a UUID, as in Glue's API. Parsing any other text fails with [`KinesisError::Invalid`].
///
/// ```
/// let id: kinesis_stream::payload::SchemaVersionId = "735680ff-09ea-4944-87a4-8a7346c6bcf9".parse()?;
/// assert_eq!(id.to_string(), "735680ff-09ea-4944-87a4-8a7346c6bcf9");
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SchemaVersionId(Uuid);

impl fmt::Display for SchemaVersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for SchemaVersionId {
    type Err = KinesisError;

    fn from_str(text: &str) -> Result<Self, KinesisError> {
        let problem = "expected the UUID that Glue returns as SchemaVersionId, not a name, an ARN or a version number";
        Uuid::try_parse(text).map(Self).map_err(|_| KinesisError::invalid("schema version id", problem))
    }
}

/// A record in the Glue Schema Registry format. Decode it with [`glue`], and encode it with [`encode`](Self::encode):
///
/// ```
/// use kinesis_stream::payload::{self, GlueRecord};
///
/// let record = GlueRecord::new("735680ff-09ea-4944-87a4-8a7346c6bcf9".parse()?, r#"{"mag": 4.2}"#);
/// assert_eq!(payload::glue(&record.encode())?, record);
/// assert_eq!(payload::glue(&record.encode_compressed())?, record);
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GlueRecord {
    /// The schema version with which the body was written.
    pub schema_version_id: SchemaVersionId,
    /// The uncompressed body: JSON, an Avro datum, or a Protobuf message including its message index, if any. Only the
    /// schema identifies the format.
    pub body: Bytes,
}

/// Decodes a Glue Schema Registry record, and decompresses the body if the header marks it as compressed.
///
/// An uncompressed body shares the payload's memory. This function calls no service: use
/// [`GlueSchemas`](crate::GlueSchemas) to look up the schema.
///
/// ```
/// use kinesis_stream::{payload, prelude::*};
///
/// fn unwrapped(records: Subscription) -> impl Stream<Item = Result<Delivery<payload::GlueRecord>, KinesisError>> {
///     records.decode_each(payload::glue)
/// }
/// ```
///
/// # Errors
///
/// Returns [`PayloadError::Malformed`] if the header is missing, truncated or unknown, or if a compressed body is
/// corrupt. Returns [`PayloadError::TooLarge`] as soon as the body expands beyond [`DECOMPRESSION_LIMIT`]. Use
/// [`glue_at_most`] to set a different limit.
pub fn glue(payload: &Bytes) -> Result<GlueRecord, PayloadError> {
    glue_at_most(payload, DECOMPRESSION_LIMIT)
}

/// Like [`glue`], but limits the decompressed body to `limit` bytes. The limit does not apply to an uncompressed body.
///
/// The limit applies to each record. To bound a consumer's memory, call this function in the handler: 32 concurrent
/// calls then hold at most 32 bodies. With `decode_each`, records that are waiting for a call also hold their
/// decompressed bodies, but only their compressed size counts towards
/// [`max_buffered_bytes`](crate::KinesisStream::max_buffered_bytes).
///
/// ```
/// use kinesis_stream::payload::{self, GlueRecord, PayloadError};
///
/// let id = "735680ff-09ea-4944-87a4-8a7346c6bcf9".parse()?;
/// let compressed = GlueRecord::new(id, vec![0; 2_000]).encode_compressed();
/// assert_eq!(payload::glue_at_most(&compressed, 2_000)?.body.len(), 2_000);
/// assert!(matches!(payload::glue_at_most(&compressed, 1_999), Err(PayloadError::TooLarge { .. })));
/// # anyhow::Ok(())
/// ```
///
/// # Errors
///
/// Returns the same errors as [`glue`], with `limit` in place of [`DECOMPRESSION_LIMIT`].
pub fn glue_at_most(payload: &Bytes, limit: usize) -> Result<GlueRecord, PayloadError> {
    if let Some(first) = payload.first().filter(|first| **first != HEADER_VERSION) {
        let advice = "does its producer use the registry's serializer?";
        return Err(malformed(format!(
            "it begins with the byte {first}, but the header with {HEADER_VERSION} ({advice})"
        )));
    }
    let Some((&[_, compression, id @ ..], body)) = payload.split_first_chunk::<HEADER_BYTES>() else {
        return Err(malformed(format!("the header ends after {} of its {HEADER_BYTES} bytes", payload.len())));
    };
    let body = match compression {
        COMPRESSION_NONE => payload.slice(HEADER_BYTES..),
        COMPRESSION_ZLIB => match zlib::decompress(body, limit, limit) {
            Some(plain) => plain?.into(),
            None => return Err(malformed("the header announces zlib, but the body is truncated or corrupt")),
        },
        other => {
            return Err(malformed(format!(
                "the compression {other} is neither {COMPRESSION_NONE} (none) nor {COMPRESSION_ZLIB} (zlib)"
            )));
        }
    };
    Ok(GlueRecord::new(SchemaVersionId(Uuid::from_bytes(id)), body))
}

impl GlueRecord {
    /// Creates a record to publish. This does not check that the schema version is registered, or that the body matches
    /// the schema.
    pub fn new(schema_version_id: SchemaVersionId, body: impl Into<Bytes>) -> Self {
        Self { schema_version_id, body: body.into() }
    }

    /// Splits a Protobuf body into its message index and its message, without copying.
    ///
    /// The index is the position of the message's type among all types in the schema, sorted by full name, so it can
    /// differ between schema versions.
    ///
    /// **Check the index before you decode the message,** because a message of another type can decode to wrong values
    /// without an error. See `docs/payloads.md` for a recipe.
    ///
    /// AWS's serializer writes an index, but the Kinesis Producer Library does not add an index. Its presence cannot be
    /// detected from the bytes, so call this method only if your producer writes an index.
    ///
    /// ```
    /// # let id = "735680ff-09ea-4944-87a4-8a7346c6bcf9".parse()?;
    /// let record = kinesis_stream::payload::GlueRecord::new(id, "\x08\x07").with_message_index(1);
    /// assert_eq!(record.split_message_index()?, (1, "\x08\x07".into()));
    /// # anyhow::Ok(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`PayloadError::Malformed`] if the body does not start with a varint of at most 32 bits.
    pub fn split_message_index(&self) -> Result<(u32, Bytes), PayloadError> {
        let missing = || malformed("the body does not begin with a message index (does its producer write one?)");
        let last = self.body.iter().take(MAX_INDEX_VARINT_BYTES).position(|byte| *byte < 0x80).ok_or_else(missing)?;
        let index = self.body[..=last].iter().rev().fold(0, |index, byte| (index << 7) | u64::from(byte & 0x7f));
        Ok((u32::try_from(index).map_err(|_| missing())?, self.body.slice(last + 1..)))
    }

    /// Prepends a [message index](Self::split_message_index) to a Protobuf body. AWS's deserializer requires the index.
    #[must_use]
    pub fn with_message_index(self, mut index: u32) -> Self {
        let mut body = Vec::with_capacity(MAX_INDEX_VARINT_BYTES + self.body.len());
        while index >= 0x80 {
            body.push((index & 0x7f) as u8 | 0x80);
            index >>= 7;
        }
        body.push((index & 0x7f) as u8);
        body.extend_from_slice(&self.body);
        Self::new(self.schema_version_id, body)
    }

    /// Returns the payload to publish: the header, followed by the uncompressed body.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        [&[HEADER_VERSION, COMPRESSION_NONE][..], self.schema_version_id.0.as_bytes(), &self.body].concat().into()
    }

    /// Like [`encode`](Self::encode), but compresses the body with zlib. Compression can make a small record larger.
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "compression in memory cannot fail")]
    pub fn encode_compressed(&self) -> Bytes {
        let mut payload = [&[HEADER_VERSION, COMPRESSION_ZLIB][..], self.schema_version_id.0.as_bytes()].concat();
        ZlibEncoder::new(&self.body[..], Compression::default())
            .read_to_end(&mut payload)
            .expect("a slice is readable");
        payload.into()
    }
}

fn malformed(cause: impl fmt::Display) -> PayloadError {
    PayloadError::malformed("a record of the Glue Schema Registry", cause)
}
