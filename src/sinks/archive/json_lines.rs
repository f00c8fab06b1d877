//! Files with one line of JSON for each item.

use std::{collections::BTreeMap, fmt, io, mem};

use bytes::Bytes;
use object_store::PutPayload;
use serde::{
    Serialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::Value;

use super::encoder::{EncodeError, Encoder};
use crate::delivery::Delivery;

/// The capacity of the buffer for new lines. Once the buffer is three quarters full, its lines are copied to a block of
/// their exact size.
const BUFFER_CAPACITY: usize = 16 << 10;

/// Blocks of encoded JSON. Each block holds only complete lines.
type LineBlocks = Vec<Box<[u8]>>;

type CompressFn = fn(LineBlocks) -> io::Result<Vec<u8>>;

/// Encodes each payload as one line of JSON. Pass a constructor to [`Files::new`](super::Files::new).
///
/// To keep a payload's JSON unchanged, decode it to `Box<serde_json::value::RawValue>`. Any line breaks in that JSON
/// are replaced with spaces.
pub struct JsonLines {
    extension: &'static str,
    blocks: LineBlocks,
    buffer: Vec<u8>,
    /// Compresses the lines in `finish`. They are not compressed as they are added, because a compressor's tables are
    /// larger than most files, and compression would block the runtime.
    compress: Option<CompressFn>,
}

impl JsonLines {
    /// Creates an encoder for an uncompressed `.jsonl` file.
    #[must_use]
    pub fn plain() -> Self {
        Self { extension: "jsonl", blocks: Vec::new(), buffer: Vec::new(), compress: None }
    }

    /// Creates an encoder for a `.jsonl.gz` file, with compression level 6. Needs the feature `gzip`.
    #[cfg(feature = "gzip")]
    #[must_use]
    pub fn gzip() -> Self {
        use flate2::{Compression, write::GzEncoder};
        Self::compressed("jsonl.gz", |blocks| {
            write_blocks(GzEncoder::new(Vec::new(), Compression::new(6)), blocks)?.finish()
        })
    }

    /// Creates an encoder for a `.jsonl.zst` file, with compression level 3. Needs the feature `zstd`.
    #[cfg(feature = "zstd")]
    #[must_use]
    pub fn zstd() -> Self {
        Self::compressed("jsonl.zst", |blocks| {
            let mut encoder = zstd::Encoder::new(Vec::new(), 3)?;
            // Passing the size up front lets zstd allocate small tables for a small file.
            encoder.set_pledged_src_size(Some(total_len(&blocks) as u64))?;
            write_blocks(encoder, blocks)?.finish()
        })
    }

    /// Parses the file's first line as a JSON object. Returns an empty map if there is no line or it is not an object.
    /// The archive uses the first line's fields to warn if a folder name hides a field.
    fn parse_first_line<V: DeserializeOwned>(&self) -> BTreeMap<String, V> {
        let lines = serde_json::Deserializer::from_slice(self.blocks.first().map_or(&self.buffer[..], |block| block));
        lines.into_iter().next().and_then(Result::ok).unwrap_or_default()
    }

    #[cfg(any(feature = "gzip", feature = "zstd"))]
    fn compressed(extension: &'static str, compress: CompressFn) -> Self {
        Self { extension, compress: Some(compress), ..Self::plain() }
    }

    /// Takes the content of an uncompressed file without copying it. Returns `None` if the file is compressed.
    ///
    /// A copy would be allocated on the blocking pool, and glibc's allocator keeps freed memory for the thread that
    /// allocated it. The process would then need `max_total_bytes` twice: once for the lines and once for the files.
    pub(super) fn take_uncompressed(&mut self) -> Option<PutPayload> {
        if self.compress.is_some() {
            return None;
        }
        Some(self.take_blocks().into_iter().map(Bytes::from).collect())
    }

    /// Takes all lines of the file, including the lines that are still in the buffer.
    fn take_blocks(&mut self) -> LineBlocks {
        if !self.buffer.is_empty() {
            self.blocks.push(mem::take(&mut self.buffer).into());
        }
        mem::take(&mut self.blocks)
    }
}

fn total_len(blocks: &LineBlocks) -> usize {
    blocks.iter().map(|block| block.len()).sum()
}

fn write_blocks<W: io::Write>(mut output: W, blocks: LineBlocks) -> io::Result<W> {
    blocks.into_iter().try_for_each(|block| output.write_all(&block))?;
    Ok(output)
}

impl<T: Serialize> Encoder<T> for JsonLines {
    fn extension(&self) -> &'static str {
        self.extension
    }

    /// Appends the payload as one line of JSON, and returns the line's length in bytes. If serialization fails, the
    /// file is unchanged.
    fn add(&mut self, item: &Delivery<T>) -> Result<usize, EncodeError> {
        let start = self.buffer.len();
        if let Err(cause) = serde_json::to_writer(&mut self.buffer, item.payload()) {
            self.buffer.truncate(start);
            self.buffer.shrink_to(BUFFER_CAPACITY);
            return Err(format!("cannot encode the item as JSON: {cause}").into());
        }
        // Keep the item on one line. Only a `RawValue` can contain line breaks, and only between tokens.
        for byte in &mut self.buffer[start..] {
            *byte = if matches!(*byte, b'\n' | b'\r') { b' ' } else { *byte };
        }
        self.buffer.push(b'\n');
        let added = self.buffer.len() - start;
        if self.buffer.len() >= BUFFER_CAPACITY / 4 * 3 {
            self.blocks.push(self.buffer.as_slice().into());
            self.buffer.clear();
            self.buffer.shrink_to(BUFFER_CAPACITY);
        }
        Ok(added)
    }

    /// Returns the field names of the first line.
    fn fields(&self) -> Vec<String> {
        self.parse_first_line::<IgnoredAny>().into_keys().collect()
    }

    /// Returns the value of `field` in the file's first line, formatted like a partition value. A null becomes the
    /// empty string.
    fn first_value(&self, field: &str) -> Option<String> {
        Some(match self.parse_first_line().remove(field)? {
            Value::String(text) => text,
            Value::Null => String::new(),
            other => other.to_string(),
        })
    }

    fn finish(mut self) -> Result<Vec<u8>, EncodeError> {
        let blocks = self.take_blocks();
        match self.compress {
            Some(compress) => Ok(compress(blocks)?),
            None => Ok(write_blocks(Vec::with_capacity(total_len(&blocks)), blocks)?),
        }
    }
}

impl fmt::Debug for JsonLines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JsonLines").field("extension", &self.extension).finish_non_exhaustive()
    }
}
