//! Truncates text from external sources, such as a service's message, a row's attribute or an error's cause. This keeps
//! errors and log lines short.

use std::borrow::Cow;

/// The maximum number of bytes of external text to keep.
pub(crate) const MAX_EXTERNAL_TEXT_BYTES: usize = 600;

/// Returns `text` unchanged if it has at most [`MAX_EXTERNAL_TEXT_BYTES`]. Otherwise returns its start, followed by its
/// full length.
pub(crate) fn truncate(text: &str) -> Cow<'_, str> {
    truncate_to(text, MAX_EXTERNAL_TEXT_BYTES)
}

/// Like [`truncate`], but keeps at most `max_bytes` of the text, cut at a character boundary.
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
