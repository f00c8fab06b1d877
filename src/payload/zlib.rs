//! Decompresses zlib.
//!
//! **A two-byte header is too short to identify zlib,** so a payload counts as zlib only if all of it decodes and its
//! checksums match. Output beyond a small `limit` is therefore still decoded, and then discarded. To bound that work, a
//! payload that is still valid after `max_validated_bytes` of output counts as zlib.

use flate2::{Decompress, FlushDecompress, Status};

use super::{
    error::PayloadError,
    magic::{has_zlib_header, skip_padding},
};

/// Decompresses one or more concatenated zlib streams.
///
/// Returns `None` if the payload is not valid zlib, and a `TooLarge` error if the output exceeds `limit`. To
/// distinguish the two cases, decoding continues past `limit`, until the output also exceeds `max_validated_bytes`.
pub(super) fn decompress(
    mut rest: &[u8],
    limit: usize,
    max_validated_bytes: usize,
) -> Option<Result<Vec<u8>, PayloadError>> {
    if !has_zlib_header(rest) {
        return None;
    }
    let mut decoder = Decompress::new(true);
    let mut chunk = [0; 8 << 10];
    let mut plain = Vec::new();
    let mut length = 0;
    while length <= limit.max(max_validated_bytes) {
        let read_before = decoder.total_in();
        let written_before = decoder.total_out();
        let status = decoder.decompress(rest, &mut chunk, FlushDecompress::None).ok()?;
        let read = usize::try_from(decoder.total_in() - read_before).ok()?;
        let written = usize::try_from(decoder.total_out() - written_before).ok()?;
        rest = &rest[read..];
        length += written;
        if length <= limit {
            plain.extend_from_slice(&chunk[..written]);
        }
        if status == Status::StreamEnd {
            rest = skip_padding(rest);
            if rest.is_empty() {
                break;
            }
            decoder.reset(true);
        } else if read == 0 && written == 0 {
            // No progress: the payload is truncated before the end of its checksum.
            return None;
        }
    }
    Some(if length <= limit { Ok(plain) } else { Err(PayloadError::TooLarge { limit }) })
}
