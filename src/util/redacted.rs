//! Keeps sensitive data out of logs. `Debug` output shows only lengths, or a short preview in the alternate form, and
//! quoted values are removed from error reasons.

use std::fmt::{self, Debug, Write};

/// The number of payload characters that `{:#?}` shows.
const PREVIEW_CHARS: usize = 64;

/// Formats a length as `<n bytes>`, in place of the data itself.
pub(crate) struct ByteCount(pub(crate) usize);

impl Debug for ByteCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} bytes>", self.0)
    }
}

/// Formats a payload as `..` with `{:?}`, and as a short preview with `{:#?}`.
pub(crate) struct HiddenPayload<'a, T>(pub(crate) &'a T);

impl<T: Debug> Debug for HiddenPayload<'_, T> {
    /// Writes `..` in place of the payload, so that it stays out of logs. With `{:#?}`, writes the first
    /// `PREVIEW_CHARS` characters of its `Debug` output.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            return f.write_str("..");
        }
        let mut preview = PreviewWriter { f, remaining: PREVIEW_CHARS };
        if write!(preview, "{:?}", self.0).is_err() {
            f.write_str("..")?;
        }
        Ok(())
    }
}

/// A writer that forwards up to `remaining` characters and then fails, so that the rest of the value is never
/// formatted.
struct PreviewWriter<'a, 'b> {
    f: &'a mut fmt::Formatter<'b>,
    remaining: usize,
}

impl Write for PreviewWriter<'_, '_> {
    /// Forwards `text` until the preview's character limit is reached, and then fails on purpose, so that the rest of
    /// the payload is never formatted.
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars() {
            self.remaining = self.remaining.checked_sub(1).ok_or(fmt::Error)?;
            self.f.write_char(character)?;
        }
        Ok(())
    }
}

/// The text before and after a quoted value in serde and PostgreSQL error messages. An empty prefix matches from the
/// start of the message. SQLSTATE class 22 covers PostgreSQL's data exceptions.
const QUOTED_VALUES: [(&str, &str); 9] = [
    ("invalid type: ", ", expected "),
    ("invalid value: ", ", expected "),
    ("unknown variant ", ", expected "),
    ("", " (SQLSTATE 22"),
    ("invalid input ", " (SQLSTATE "),
    ("out of range: ", " (SQLSTATE "),
    ("tsquery: ", " (SQLSTATE "),
    ("tsvector: ", " (SQLSTATE "),
    ("value \"", " is out of range"),
];
const QUOTES: [char; 2] = ['"', '`'];

/// The text immediately before and after a quoted value in MySQL error messages.
const MYSQL_VALUES: [(&str, &str); 2] = [("Duplicate entry '", "' for key"), (" value: '", "' for column")];

/// Returns `reason` with the payload values that serde, PostgreSQL and MySQL quote in their messages replaced by `..`,
/// so that the values do not end up in errors or logs (X3).
pub(crate) fn redact_values(reason: &str) -> String {
    let mut text = reason.to_owned();
    for (before, after) in MYSQL_VALUES {
        if let Some(start) = text.find(before).map(|index| index + before.len()) {
            text.replace_range(start..text.rfind(after).filter(|end| start <= *end).unwrap_or(text.len()), "..");
        }
    }
    for (before, after) in QUOTED_VALUES {
        let start = if before.is_empty() { text.contains(after).then_some(0) } else { text.find(before) };
        let Some(start) = start else { continue };
        let end = text.rfind(after).filter(|end| start < *end);
        let quoted = &text[start..end.unwrap_or(text.len())];
        if let Some((first, last)) = quoted.find(QUOTES).zip(quoted.rfind(QUOTES)) {
            // A truncated message may end inside the value, so if `after` is missing, redact up to the end.
            text.replace_range(start + first..end.map_or(text.len(), |_| start + last + 1), "..");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_shows_a_payload_in_its_alternate_form_alone_and_only_its_beginning() {
        assert_eq!(format!("{:?} {:?}", ByteCount(5), HiddenPayload(&"secret")), "<5 bytes> ..");
        assert_eq!(format!("{:#?}", HiddenPayload(&"short")), "\"short\"");
        let long = "x".repeat(1_000_000);
        assert_eq!(format!("{:#?}", HiddenPayload(&long)), format!("\"{}..", "x".repeat(PREVIEW_CHARS - 1)));
    }
}
