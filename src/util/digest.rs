//! A short hash for texts that a lease row has no room for.

use md5::{Digest, Md5};

/// Returns the first 48 bits of the MD5 hash of `text`.
pub(crate) fn md5_prefix(text: &str) -> u64 {
    Md5::digest(text).iter().take(6).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}
