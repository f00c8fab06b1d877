//! Keeps text from controlling a terminal. Pure.

use std::fmt::Write;

/// Whether a terminal would obey this character, reorder the line around it, or hide it. The joiners of scripts and
/// emoji are text.
fn needs_escape(ch: char) -> bool {
    let is_bidi = matches!(ch, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}');
    let is_hidden = matches!(ch, '\u{200b}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}');
    ch.is_control() || is_bidi || is_hidden || matches!(ch, '\u{2028}' | '\u{2029}')
}

fn escape_with(text: &str, escape: impl Fn(&mut String, char)) -> String {
    let mut escaped = String::with_capacity(text.len());
    for ch in text.chars() {
        if needs_escape(ch) { escape(&mut escaped, ch) } else { escaped.push(ch) }
    }
    escaped
}

/// The text on one line, with escapes such as `\n` and `\u{202e}`.
pub(crate) fn line(text: &str) -> String {
    escape_with(text, |escaped, ch| escaped.extend(ch.escape_default()))
}

/// Like [`line`], but line feeds and tabs stay.
pub(crate) fn lines(text: &str) -> String {
    escape_with(text, |escaped, ch| match ch {
        '\n' | '\t' => escaped.push(ch),
        _ => escaped.extend(ch.escape_default()),
    })
}

/// The same compact JSON, with escapes such as `\u202e`.
pub(crate) fn json(json: &str) -> String {
    escape_with(json, |escaped, ch| {
        // A string takes every write.
        let _ = write!(escaped, "\\u{:04x}", u32::from(ch));
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_cannot_control_the_terminal() {
        let table = [
            ("a\u{1b}[2Jb\n", r"a\u{1b}[2Jb\n"),
            ("\u{9b}1m\u{7f}\r\t", r"\u{9b}1m\u{7f}\r\t"),
            ("\u{202e}\u{2066}\u{61c}\u{200f}\u{2028}", r"\u{202e}\u{2066}\u{61c}\u{200f}\u{2028}"),
            ("é \"שלום\" 👩\u{200d}🎨 \\", "é \"שלום\" 👩\u{200d}🎨 \\"),
        ];
        for (text, expected) in table {
            assert_eq!(line(text), expected);
        }
        assert_eq!(lines("a\tb\r\n\u{1b}"), "a\tb\\r\n\\u{1b}");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let all: String = ('\0'..=char::MAX).filter(|letter| needs_escape(*letter)).chain(['\\', '🌋']).collect();
        let escaped = json(&serde_json::to_string(&all).unwrap());
        assert!(!escaped.contains(needs_escape), "{escaped:?}");
        assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), all);
    }
}
