//! Cuts texts that come from outside: a message of the service, an attribute of a row, a cause. An error or a log line
//! that holds one stays short.

use std::borrow::Cow;

/// The longest text from outside, in bytes.
pub(crate) const MAX_EXTERNAL_TEXT_BYTES: usize = 600;

/// The text, or its beginning and its length.
pub(crate) fn truncate(text: &str) -> Cow<'_, str> {
    truncate_to(text, MAX_EXTERNAL_TEXT_BYTES)
}

/// Like [`cut`], at this many bytes.
pub(crate) fn truncate_to(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return text.into();
    }
    format!("{}... ({} bytes)", &text[..text.floor_char_boundary(max_bytes)], text.len()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    // X3
    #[test]
    fn a_long_text_is_cut_between_two_characters() {
        for short in ["", "a", &"a".repeat(MAX_EXTERNAL_TEXT_BYTES), &"ä".repeat(MAX_EXTERNAL_TEXT_BYTES / 2)] {
            assert_eq!(truncate(short), short);
        }
        assert_eq!(
            truncate(&"a".repeat(300_000)),
            format!("{}... (300000 bytes)", "a".repeat(MAX_EXTERNAL_TEXT_BYTES))
        );
        assert_eq!(truncate_to("aäb", 2), "a... (4 bytes)");
        assert_eq!(truncate_to("ä", 0), "... (2 bytes)");
    }
}
