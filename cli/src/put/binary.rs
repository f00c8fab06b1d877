//! Detects input that is not text. Does no I/O.

const EXPORT_REMEDY: &str = "export it as JSON lines or CSV";
const NO_LINES_REMEDY: &str = "it has no lines to publish";

/// The magic bytes, the description and the remedy for each known binary format.
const SIGNATURES: [(&[u8], &str, &str); 16] = [
    (b"\xff\xfe\0\0", "UTF-32", "convert it to UTF-8"),
    (b"\0\0\xfe\xff", "UTF-32", "convert it to UTF-8"),
    (b"\x1f\x8b", "compressed with gzip too many times", "pipe it through `gzip -dc`"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", "pipe it through `zstd -dc`"),
    (b"\xfd7zX", "compressed with xz", "pipe it through `xz -dc`"),
    (b"\x04\x22\x4d\x18", "compressed with LZ4", "pipe it through `lz4 -dc`"),
    (b"PK\x03\x04", "a ZIP archive", "pipe it through `unzip -p`, or save a spreadsheet as CSV"),
    (b"\xd0\xcf\x11\xe0", "an Office document", "save a spreadsheet as CSV"),
    (b"PAR1\x15", "a Parquet file", EXPORT_REMEDY),
    (b"PAR1\0", "a Parquet file", EXPORT_REMEDY),
    (b"Obj\x01", "an Avro file", EXPORT_REMEDY),
    (b"ARROW1\0", "an Arrow file", EXPORT_REMEDY),
    (b"SQLite format 3\0", "an SQLite database", EXPORT_REMEDY),
    (b"%PDF-", "a PDF document", NO_LINES_REMEDY),
    (b"\x89PNG", "an image", NO_LINES_REMEDY),
    (b"\xff\xd8\xff", "an image", NO_LINES_REMEDY),
];

pub(super) fn detect_by_signature(head: &[u8]) -> Option<String> {
    let (description, remedy) = match head {
        [b'B', b'Z', b'h', b'1'..=b'9', ..] => ("compressed with bzip2", "pipe it through `bzip2 -dc`"),
        _ if head.get(257..262) == Some(b"ustar") && head.contains(&0) => {
            ("a tar archive", "pipe it through `tar -xO`")
        }
        _ => SIGNATURES
            .iter()
            .find(|(start, ..)| head.starts_with(start))
            .map(|(_, description, remedy)| (*description, *remedy))?,
    };
    Some(advice(description, remedy))
}

/// Returns an error message with a remedy if `head` has too many control bytes that do not occur in text.
///
/// The check tolerates a single damaged line, ANSI colours, legacy encodings, and the separator characters of Hive, FIX
/// and ASCII.
pub(super) fn detect_by_content(head: &[u8]) -> Option<String> {
    let control_bytes = head.iter().filter(|byte| matches!(byte, 0 | 4..=6 | 0x0e..=0x19 | 0x7f)).count();
    let is_utf8 = str::from_utf8(head).err().is_none_or(|error| error.error_len().is_none());
    let one_in = if is_utf8 { 100 } else { 1_000 };
    (control_bytes >= 2 && control_bytes * one_in > head.len()).then(|| {
        advice("binary, or text with NUL bytes, such as UTF-16 without a byte order mark", "convert it to UTF-8 text")
    })
}

fn advice(description: &str, remedy: &str) -> String {
    format!("it is {description}: {remedy}. --whole-file publishes a file as one record")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_input_is_told_from_unusual_text() {
        let table: [(&[u8], bool); 10] = [
            (b"PAR1\x15\x04text\n", true),
            (b"%PDF-1.7\ntext\n", true),
            (b"\n\x03Ana\x10\x07\x1a\x05Porto\n\x02Bo\x10\x09", true),
            (b"line\n\x82\xa2id\x05\xa1n\0\n", true),
            (b"PAR1,PAR2\n1,2\n", false),
            (b"8=FIX.4.4\x019=12\x0135=A\x01\n", false),
            (b"\x1b[31mred\x1b[0m\x07\n", false),
            (b"caf\xe9\nna\xefve\n", false),
            (b"one\0\ntwo\n", false),
            (b"", false),
        ];
        for (head, is_binary) in table {
            assert_eq!(detect_by_signature(head).or_else(|| detect_by_content(head)).is_some(), is_binary, "{head:?}");
        }
    }
}
