//! Recognizes a compressed payload by its first bytes.

#[derive(Clone, Copy, Debug)]
pub(super) enum Codec {
    Gzip,
    Zstd,
}

impl Codec {
    pub(super) fn detect(payload: &[u8]) -> Option<Self> {
        match payload {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            // The second is a skippable frame, which parallel compressors write first.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            _ => None,
        }
    }

    /// The name of the format, and of its feature.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        }
    }
}

/// Whether a payload begins with a zlib header that needs no dictionary (RFC 1950). Text such as `x^2` does, too.
#[cfg(any(feature = "gzip", feature = "json"))]
pub(super) fn has_zlib_header(payload: &[u8]) -> bool {
    let &[method, flags, ..] = payload else { return false };
    let is_deflate = method & 0x8f == 0x08;
    let needs_dictionary = flags & 0x20 != 0;
    is_deflate && !needs_dictionary && u16::from_be_bytes([method, flags]).is_multiple_of(31)
}

/// Skips the zeros and whitespace that may follow a member or frame.
#[cfg(any(feature = "gzip", feature = "zstd"))]
pub(super) fn skip_padding(rest: &[u8]) -> &[u8] {
    &rest[rest.iter().take_while(|byte| **byte == 0 || byte.is_ascii_whitespace()).count()..]
}
