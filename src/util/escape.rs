//! Escapes text from external sources, so that an error that quotes it cannot control a terminal or forge a log line.

/// Replaces control characters and other unprintable ones with sequences such as `\n` and `\u{1b}`.
///
/// Quotes and backslashes stay as they are, so escaping a text again changes nothing.
pub(crate) fn escape(text: &str) -> String {
    const KEPT: [char; 3] = ['"', '\'', '\\'];
    let mut escaped = String::with_capacity(text.len());
    for piece in text.split_inclusive(KEPT) {
        let body = piece.strip_suffix(KEPT).unwrap_or(piece);
        escaped.extend(body.escape_debug());
        escaped.push_str(&piece[body.len()..]);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    // X3
    #[test]
    fn only_unprintable_characters_are_escaped() {
        let table = [
            ("a\u{1b}[2J\r\n\t\0", r"a\u{1b}[2J\r\n\t\0"),
            ("\u{9b}\u{7f}\u{202e}\u{2028}", r"\u{9b}\u{7f}\u{202e}\u{2028}"),
            (r#"'é' "हिन्दी" \ 🌋"#, r#"'é' "हिन्दी" \ 🌋"#),
        ];
        for (text, escaped) in table {
            assert_eq!([escape(text), escape(escaped)], [escaped; 2]);
        }
    }
}
