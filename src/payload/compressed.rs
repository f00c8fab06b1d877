//! Decompression with a limit on the output size.

use std::io::{self, Read};

use bytes::Bytes;

use super::{
    error::PayloadError,
    magic::{Codec, skip_padding},
};

/// The maximum size to which [`decompress`] expands a payload: 32 MiB.
pub const DECOMPRESSION_LIMIT: usize = 32 << 20;

/// Decompresses a gzip, zlib or zstd payload, detecting the format from its first bytes.
///
/// Concatenated members or frames are supported, and zeros and whitespace after each are skipped. A payload in none of
/// these formats is returned unchanged, so producers can enable compression one at a time.
///
/// zlib requires the `gzip` feature. Ordinary text can start with a valid zlib header, so truncated or corrupt zlib
/// data is also returned unchanged.
///
/// ```
/// use std::io::Write;
///
/// use flate2::{Compression, write::GzEncoder};
/// use kinesis_stream::payload;
///
/// let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
/// gzip.write_all(b"M 4.2")?;
/// assert_eq!(payload::decompress(&gzip.finish()?)?, "M 4.2");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
///
/// Returns [`PayloadError::TooLarge`] as soon as the output exceeds [`DECOMPRESSION_LIMIT`]. Returns
/// [`PayloadError::Malformed`] if gzip or zstd data is truncated or corrupt, or if the feature for its format is
/// disabled.
pub fn decompress(payload: &(impl AsRef<[u8]> + ?Sized)) -> Result<Bytes, PayloadError> {
    decompress_at_most(payload, DECOMPRESSION_LIMIT)
}

/// Like [`decompress`], but limits the output to `limit` bytes. The limit does not apply to an uncompressed payload.
///
/// # Errors
///
/// Returns the same errors as [`decompress`], with `limit` in place of [`DECOMPRESSION_LIMIT`].
pub fn decompress_at_most(payload: &(impl AsRef<[u8]> + ?Sized), limit: usize) -> Result<Bytes, PayloadError> {
    let mut rest = payload.as_ref();
    #[cfg(feature = "gzip")]
    if let Some(plain) = super::zlib::decompress(rest, limit, DECOMPRESSION_LIMIT) {
        return plain.map(Bytes::from);
    }
    let Some(codec) = Codec::detect(rest) else { return Ok(Bytes::copy_from_slice(rest)) };
    let mut plain = Vec::new();
    while !rest.is_empty() {
        let max_bytes = ((limit - plain.len()) as u64).saturating_add(1);
        decompress_frame(codec, &mut rest, max_bytes, &mut plain)
            .map_err(|cause| PayloadError::malformed(codec.name(), cause))?;
        if plain.len() > limit {
            return Err(PayloadError::TooLarge { limit });
        }
        rest = skip_padding(rest);
    }
    Ok(plain.into())
}

/// Decompresses one gzip member or zstd frame from the start of `rest`, and advances `rest`. Appends at most
/// `max_bytes` of output to `plain`, and returns the number of bytes appended.
fn decompress_frame(codec: Codec, rest: &mut &[u8], max_bytes: u64, plain: &mut Vec<u8>) -> io::Result<usize> {
    match codec {
        #[cfg(feature = "gzip")]
        Codec::Gzip => flate2::bufread::GzDecoder::new(rest).take(max_bytes).read_to_end(plain),
        #[cfg(not(feature = "gzip"))]
        Codec::Gzip => Err(io::Error::other("enable the feature `gzip` of kinesis-stream")),
        #[cfg(feature = "zstd")]
        Codec::Zstd => zstd::Decoder::with_buffer(rest)?.single_frame().take(max_bytes).read_to_end(plain),
        #[cfg(not(feature = "zstd"))]
        Codec::Zstd => Err(io::Error::other("enable the feature `zstd` of kinesis-stream")),
    }
}
