//! Decompression with a limit.

use std::io::{self, Read};

use bytes::Bytes;

use super::{
    error::PayloadError,
    magic::{Codec, skip_padding},
};

/// The most bytes to which [`decompress`] expands a payload: 32 MiB.
pub const DECOMPRESSION_LIMIT: usize = 32 << 20;

/// Decompresses gzip, zlib or zstd, recognized by the first bytes, including concatenated members or frames. Zeros and
/// whitespace after each are skipped. Any other payload is returned unchanged, so producers can turn compression on one
/// at a time.
///
/// zlib needs the feature `gzip`. Ordinary text can begin with a zlib header, so truncated or corrupt zlib is returned
/// unchanged, too.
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
/// [`PayloadError::TooLarge`] as soon as the output exceeds [`DECOMPRESSION_LIMIT`]. [`PayloadError::Malformed`] if
/// gzip or zstd data is truncated or corrupt, or if the feature for its format is off.
pub fn decompress(payload: &(impl AsRef<[u8]> + ?Sized)) -> Result<Bytes, PayloadError> {
    decompress_at_most(payload, DECOMPRESSION_LIMIT)
}

/// Like [`decompress`], with a limit of `limit` bytes. The limit does not apply to an uncompressed payload.
///
/// # Errors
///
/// This function fails as [`decompress`] does, with `limit` in place of [`DECOMPRESSION_LIMIT`].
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

/// Takes one member or frame off the front, and appends at most so many bytes of its content.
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
