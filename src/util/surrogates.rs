//! Repairs unpaired UTF-16 surrogates in JSON. Java and JavaScript producers write them when they truncate a string in
//! the middle of a surrogate pair, and Rust's parsers reject them.

/// Parses `json` with `parse`. If that fails and the input contains unpaired surrogates, [replaces
/// them](replace_lone_surrogates) and parses again.
#[cfg(feature = "json")]
#[inline]
pub(crate) fn parse_with_lone_surrogates<T, E>(json: &[u8], parse: impl Fn(&[u8]) -> Result<T, E>) -> Result<T, E> {
    parse(json).or_else(|error| replace_lone_surrogates(json).map_or(Err(error), |repaired| parse(&repaired)))
}

/// Returns a copy of `json` in which each escaped unpaired surrogate is replaced with `\ufffd`, the replacement
/// character. Both escapes have the same length. Returns `None` if there is no unpaired surrogate.
pub(crate) fn replace_lone_surrogates(json: &[u8]) -> Option<Vec<u8>> {
    let unit = |index: usize| {
        let digits = json.get(index..index + 6)?.strip_prefix(br"\u")?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    };
    let (mut repaired, mut index) = (None, 0);
    while let Some(skipped) = json.get(index..).and_then(|rest| rest.iter().position(|byte| *byte == b'\\')) {
        index += skipped;
        index += match (unit(index), unit(index + 6)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => 12,
            (Some(0xd800..=0xdfff), _) => {
                repaired.get_or_insert_with(|| json.to_vec())[index..index + 6].copy_from_slice(br"\ufffd");
                6
            }
            _ => 2,
        };
    }
    repaired
}

#[cfg(test)]
mod tests {
    use super::*;

    // R1
    #[test]
    fn only_half_a_pair_is_replaced() {
        let table = [
            (r"a\ud83d", Some(r"a\ufffd")),
            (r"\ude00\uD83Db", Some(r"\ufffd\ufffdb")),
            (r"\ud83d\ud83d\ude00", Some(r"\ufffd\ud83d\ude00")),
            (r"\\ud83d\n\u00e4\ud8\", None),
        ];
        for (json, mended) in table {
            assert_eq!(replace_lone_surrogates(json.as_bytes()).as_deref(), mended.map(str::as_bytes), "{json}");
        }
    }
}
