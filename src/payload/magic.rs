//! Detects a payload's compression format from its magic bytes.

/// A compression format that magic bytes identify reliably. For zlib, see `has_zlib_header`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Codec {
    Gzip,
    Zstd,
}

impl Codec {
    /// Returns the compression format whose magic bytes start `payload`, or `None` if there is no match.
    pub(super) fn detect(payload: &[u8]) -> Option<Self> {
        match payload {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            // The second pattern is a skippable frame, which parallel compressors write first.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Returns the name of the format, which is also the name of its cargo feature.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        }
    }
}

/// Returns whether `payload` starts with a zlib header that needs no preset dictionary (RFC 1950). Some ordinary text,
/// such as `x^2`, also matches.
#[cfg(any(feature = "gzip", feature = "json"))]
pub(super) fn has_zlib_header(payload: &[u8]) -> bool {
    let &[method, flags, ..] = payload else { return false };
    let is_deflate = method & 0x8f == 0x08;
    let needs_dictionary = flags & 0x20 != 0;
    is_deflate && !needs_dictionary && u16::from_be_bytes([method, flags]).is_multiple_of(31)
}

/// Skips the zeros and whitespace that may follow a compressed member or frame.
#[cfg(any(feature = "gzip", feature = "zstd"))]
pub(super) fn skip_padding(rest: &[u8]) -> &[u8] {
    &rest[rest.iter().take_while(|byte| **byte == 0 || byte.is_ascii_whitespace()).count()..]
}
