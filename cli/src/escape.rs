//! Escapes text so that it cannot control the terminal. Does no I/O.

use std::{borrow::Cow, fmt::Write, io};

use serde_json::ser::Formatter;

/// Returns whether a terminal would interpret `ch` as a control character, reorder the line around it, or hide it. The
/// zero-width joiners that scripts and emoji use count as ordinary text.
fn needs_escape(ch: char) -> bool {
    let is_bidi = matches!(ch, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}');
    let is_hidden = matches!(ch, '\u{200b}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}');
    ch.is_control() || is_bidi || is_hidden || matches!(ch, '\u{2028}' | '\u{2029}')
}

fn escape_with(text: &str, escape: impl Fn(&mut String, char)) -> Cow<'_, str> {
    let mut escaped = String::new();
    let (mut copied, mut checked) = (0, 0);
    // Decoding only the other characters makes this several times as fast for most text.
    while let Some(printable_ascii) = text.as_bytes()[checked..].iter().position(|byte| !matches!(byte, b' '..=b'~'))
        && let start = checked + printable_ascii
        && let Some(ch) = text[start..].chars().next()
    {
        checked = start + ch.len_utf8();
        if needs_escape(ch) {
            escaped.push_str(&text[copied..start]);
            escape(&mut escaped, ch);
            copied = checked;
        }
    }
    if copied == 0 { Cow::Borrowed(text) } else { Cow::Owned(escaped + &text[copied..]) }
}

/// Escapes `text` for output on a single line, with sequences such as `\n` and `\u{202e}`.
pub(crate) fn line(text: &str) -> String {
    escape_with(text, |escaped, ch| escaped.extend(ch.escape_default())).into_owned()
}

/// Like [`line`], but keeps line feeds and tabs.
pub(crate) fn lines(text: &str) -> String {
    escape_with(text, |escaped, ch| match ch {
        '\n' | '\t' => escaped.push(ch),
        _ => escaped.extend(ch.escape_default()),
    })
    .into_owned()
}

/// Formats compact JSON, and escapes its strings with sequences such as `\u202e`, without changing their values.
pub(crate) struct JsonFormatter;

impl Formatter for JsonFormatter {
    fn write_string_fragment<W: io::Write + ?Sized>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()> {
        let escaped = escape_with(fragment, |escaped, ch| {
            // Writing to a `String` cannot fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(ch));
        });
        writer.write_all(escaped.as_bytes())
    }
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
            ("", ""),
            ("é\0é~\u{7f} é", r"é\u{0}é~\u{7f} é"),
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
        let mut json = serde_json::Serializer::with_formatter(Vec::new(), JsonFormatter);
        serde::Serialize::serialize(&all, &mut json).unwrap();
        let escaped = String::from_utf8(json.into_inner()).unwrap();
        assert!(!escaped.contains(needs_escape), "{escaped:?}");
        assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), all);
    }
}
