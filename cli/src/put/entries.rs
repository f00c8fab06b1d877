//! Splits text into lines or JSON values, in bounded memory.

use std::{
    cell::Cell,
    fmt,
    io::{self, BufRead, Cursor, Read},
    ops::ControlFlow,
};

use serde::{
    Deserializer as _,
    de::{Error as _, SeqAccess, Visitor},
};
use serde_json::{Deserializer, value::RawValue};

use super::{
    binary, input,
    layout::{self, Layout},
};

/// The maximum size of an entry. A record has at most 10 MiB, but `tail --json` adds Base64 or escapes, and the decoded
/// payload.
pub(super) const MAX_ENTRY_BYTES: u64 = 64 << 20;

pub(super) const TOO_LARGE: &str = "too large: a record has at most 10 MiB";

/// How much of the input is buffered to detect its layout.
const MAX_HEAD_BYTES: usize = 1 << 20;

/// The location of an entry in its input, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputLocation {
    Line(u64),
    /// The number of a value in a sequence of top-level JSON values.
    Value(u64),
    /// The number of an element in the JSON array that makes up the whole input.
    Element(u64),
    /// The number of a record, counted across all record lists in the input, with `--format aws`.
    Record(u64),
}

impl fmt::Display for InputLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line(number) => write!(f, "line {number}"),
            Self::Value(number) | Self::Element(number) => write!(f, "value {number}"),
            Self::Record(number) => write!(f, "record {number}"),
        }
    }
}

/// A callback that receives each entry, or the reason why the entry is invalid. It returns `Break` to stop reading.
pub(super) type Emit<'a> = dyn FnMut(InputLocation, Result<String, String>) -> ControlFlow<()> + 'a;

/// Splits the input of `put` into entries (lines or JSON values, each of which becomes a record), and emits each entry.
/// If `layout` is `None`, it is detected from the start of the text.
///
/// An invalid line is emitted as an `Err`, and reading continues. The function itself fails after an I/O error, and if
/// the input is binary, has no detectable layout, or contains malformed or oversized JSON.
pub(super) fn split(mut text: impl BufRead, layout: Option<Layout>, emit: &mut Emit<'_>) -> io::Result<()> {
    let has_line = |head: &[u8]| head.trim_ascii_start().contains(&b'\n');
    let head = read_head(&mut text, |head| if layout.is_some() { has_line(head) } else { layout::can_detect(head) })?;
    let guess = if layout.is_none() { ". By its beginning, the input was taken for --format json" } else { "" };
    let layout = layout.map_or_else(|| layout::detect(&head), Ok);
    let layout = layout.map_err(|problem| io::Error::new(io::ErrorKind::InvalidData, problem))?;
    let is_array = head.trim_ascii_start().starts_with(b"[");
    let terminator = if !head.contains(&b'\n') && head.trim_ascii_end().contains(&b'\r') { b'\r' } else { b'\n' };
    let text = Cursor::new(head).chain(text);
    match layout {
        Layout::Lines => split_lines(text, terminator, emit),
        Layout::CommentedLines => split_lines(text, terminator, &mut |location, line| match line {
            Ok(line) if layout::is_comment(line.as_bytes()) => {
                emit(location, Err("it is a comment among lines of JSON; --format lines publishes it".to_owned()))
            }
            line => emit(location, line),
        }),
        Layout::Json => {
            split_json(text, is_array, &format!("{guess}; if each line is a record, use --format lines"), emit)
        }
    }
}

/// Emits each top-level JSON value in `text`. An array is emitted as one value.
///
/// Fails after an I/O error, or at the first malformed or oversized value.
pub(super) fn split_top_level_values(text: impl Read, emit: &mut Emit<'_>) -> io::Result<()> {
    split_json(text, false, "; correct it there", emit)
}

/// Reads and returns the start of `text`, stopping when `is_enough` returns true, at [`MAX_HEAD_BYTES`], or at the end
/// of the input. Fails if the bytes look binary. `put` detects the input's layout or CSV separator from these bytes,
/// and then chains them in front of the rest.
pub(super) fn read_head(text: &mut impl BufRead, is_enough: impl Fn(&[u8]) -> bool) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    while head.len() < MAX_HEAD_BYTES && !is_enough(&head) {
        let more = text.fill_buf()?;
        let length = more.len();
        if length == 0 {
            break;
        }
        head.extend_from_slice(more);
        text.consume(length);
    }
    input::fail_if_some(binary::detect_by_content(&head))?;
    Ok(head)
}

/// Emits each non-blank line. A line longer than [`MAX_ENTRY_BYTES`] is skipped and emitted as an error.
fn split_lines(mut text: impl BufRead, terminator: u8, emit: &mut Emit<'_>) -> io::Result<()> {
    for number in 1.. {
        let mut line = Vec::new();
        let read = text.by_ref().take(MAX_ENTRY_BYTES).read_until(terminator, &mut line);
        let length = read.map_err(|error| io::Error::new(error.kind(), format!("line {number}: {error}")))?;
        let entry = match length as u64 {
            0 => break,
            MAX_ENTRY_BYTES if line.last() != Some(&terminator) => {
                text.skip_until(terminator)?;
                Some(Err(TOO_LARGE.to_owned()))
            }
            _ => decode_line(&line).transpose(),
        };
        if entry.is_some_and(|entry| emit(InputLocation::Line(number), entry).is_break()) {
            break;
        }
    }
    Ok(())
}

/// Decodes a line as UTF-8 and strips its line ending. Returns `None` for a blank line.
fn decode_line(line: &[u8]) -> Result<Option<String>, String> {
    let line = str::from_utf8(line).map_err(|error| {
        format!("byte {} is not UTF-8: convert the file, for example with iconv", error.valid_up_to() + 1)
    })?;
    if line.contains('\0') {
        return Err("it has a NUL byte, so it is binary, or text that is not UTF-8".to_owned());
    }
    // Concatenated files may each start with a byte order mark. DOS ends a file with Ctrl-Z.
    let line = line.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
    Ok((!matches!(line.trim(), "" | "\u{1a}")).then(|| line.to_owned()))
}

/// Emits each element of a single JSON array if `is_array` is set, and otherwise each top-level JSON value. `advice` is
/// appended to the error for malformed JSON.
///
/// Fails after an I/O error, or at the first malformed or oversized value, because parsing cannot resume after it.
fn split_json(text: impl Read, is_array: bool, advice: &str, emit: &mut Emit<'_>) -> io::Result<()> {
    let remaining_bytes = Cell::new(MAX_ENTRY_BYTES);
    let mut json = Deserializer::from_reader(LimitedReader { text, remaining_bytes: &remaining_bytes });
    let mut values = ValueEmitter { emit, remaining_bytes: &remaining_bytes, is_array, count: 0, is_stopped: false };
    let read = if is_array {
        json.deserialize_seq(&mut values).and_then(|()| json.end())
    } else {
        json.into_iter::<Box<RawValue>>()
            .try_for_each(|value| values.emit_value(&value?).map_err(serde_json::Error::custom))
    };
    match read {
        Err(error) if error.is_io() => Err(error.into()),
        Err(error) if !values.is_stopped => {
            let problem = format!("malformed JSON: {error}{advice}");
            Err(io::Error::new(io::ErrorKind::InvalidData, problem))
        }
        _ => Ok(()),
    }
}

/// A reader that fails once the current JSON value has used up `remaining_bytes`. [`ValueEmitter`] resets that budget
/// after each value.
struct LimitedReader<'a, R> {
    text: R,
    remaining_bytes: &'a Cell<u64>,
}

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.text.read(buffer)?;
        let too_large =
            || io::Error::new(io::ErrorKind::InvalidData, "a value is too large: a record has at most 10 MiB");
        self.remaining_bytes.set(self.remaining_bytes.get().checked_sub(length as u64).ok_or_else(too_large)?);
        Ok(length)
    }
}

/// Numbers the parsed JSON values and passes them to `emit`. As a serde visitor, it streams the elements of an array.
struct ValueEmitter<'a, 'b> {
    emit: &'a mut Emit<'b>,
    remaining_bytes: &'a Cell<u64>,
    is_array: bool,
    count: u64,
    is_stopped: bool,
}

impl ValueEmitter<'_, '_> {
    /// Emits one value and resets the size budget. If the callback returns `Break`, sets `is_stopped` and returns an
    /// error, which aborts the parser.
    fn emit_value(&mut self, value: &RawValue) -> Result<(), &'static str> {
        self.count += 1;
        self.remaining_bytes.set(MAX_ENTRY_BYTES);
        let location =
            if self.is_array { InputLocation::Element(self.count) } else { InputLocation::Value(self.count) };
        self.is_stopped = (self.emit)(location, Ok(compact_json(value.get()))).is_break();
        if self.is_stopped { Err("stopped") } else { Ok(()) }
    }
}

impl<'de> Visitor<'de> for &mut ValueEmitter<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    /// Emits each element of the input's JSON array as soon as it is parsed, so that the array is never in memory as a
    /// whole.
    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        while let Some(value) = elements.next_element::<Box<RawValue>>()? {
            self.emit_value(&value).map_err(A::Error::custom)?;
        }
        Ok(())
    }
}

/// Removes the whitespace between the tokens of a multi-line JSON value. Numbers and field order stay as written, and a
/// single-line value is unchanged.
fn compact_json(json: &str) -> String {
    let mut line = json.to_owned();
    if json.contains(['\n', '\r']) {
        let (mut in_string, mut is_escaped) = (false, false);
        line.retain(|ch| {
            in_string ^= ch == '"' && !is_escaped;
            is_escaped = ch == '\\' && !is_escaped;
            in_string || !ch.is_ascii_whitespace()
        });
    }
    line
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const RECORDS: [&str; 2] = [r#"{"b":"é🌋 \" \\","a":1.50}"#, r#"{"c":[2]}"#];

    fn read(bytes: impl Read) -> io::Result<Vec<String>> {
        let mut entries = Vec::new();
        split(input::decode_text(bytes, true)?.reader, None, &mut |place, entry| {
            entries.push(entry.unwrap_or_else(|problem| format!("{place}: {problem}")));
            ControlFlow::Continue(())
        })?;
        Ok(entries)
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    /// A pipe that yields one byte at a time.
    struct Slow<'a>(&'a [u8]);

    impl Read for Slow<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.by_ref().take(1).read(buffer)
        }
    }

    #[test]
    fn every_way_to_save_a_file_gives_the_same_records() {
        let [a, b] = RECORDS;
        let pretty = "{\r\n  \"b\": \"é🌋 \\\" \\\\\",\r\n  \"a\": 1.50\r\n}";
        let texts = [
            format!("{a}\n{b}\n"),
            format!("{a}\r\n{b}\r\n\u{1a}"),
            format!("{a}\r{b}\r"),
            format!("\n \n{a}\n\r\n\t\n{b}"),
            format!("{a}\n\u{feff}{b}\n"),
            format!("[{a}, {b}]"),
            format!("{a}{b}"),
            format!("{a} {b}\n"),
            format!("\n[\n{pretty},\n  {b}\n]\n"),
            format!("{pretty}\n{b}\n"),
        ];
        for text in texts {
            let marked = format!("\u{feff}{text}");
            let utf_16 = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect::<Vec<_>>();
            let utf_8 = [&text, &marked].map(|text| text.clone().into_bytes());
            for bytes in utf_8.into_iter().chain([utf_16(u16::to_le_bytes), utf_16(u16::to_be_bytes)]) {
                let (first, second) = bytes.split_at(9);
                for bytes in [gzip(&bytes), [gzip(first), gzip(second)].concat(), bytes] {
                    assert_eq!(read(&bytes[..]).unwrap(), RECORDS, "{text:?} as {bytes:?}");
                    assert_eq!(read(Slow(&bytes)).unwrap(), RECORDS, "{text:?} as {bytes:?}, slowly");
                }
            }
        }
    }

    #[test]
    fn lines_that_begin_like_json_stay_lines() {
        for text in ["[INFO] up\n[WARN] down", "[1,2]\n[3]", "[{\"a\":1}]\n[{\"a\":2}]", "[]\n[]", "a\n b\rc "] {
            assert_eq!(read(text.as_bytes()).unwrap().join("\n"), text);
        }
    }

    #[test]
    fn a_bad_line_is_named_and_the_next_one_is_read() {
        let long = io::repeat(b'x').take(MAX_ENTRY_BYTES + 5);
        let entries = read(b"ok\n\ncaf\xe9\na\0b\n".chain(long).chain(&b"\nlast"[..])).unwrap();
        let starts = ["ok", "line 3: byte 4 is not UTF-8", "line 4: it has a NUL", "line 5: too large", "last"];
        assert_eq!(entries.len(), starts.len());
        assert!(entries.iter().zip(starts).all(|(entry, start)| entry.starts_with(start)), "{entries:?}");
    }

    #[test]
    fn an_input_that_cannot_be_read_to_its_end_names_the_cause() {
        let whole = gzip(b"first\nsecond\n");
        let table: [(&[u8], &str); 6] = [
            (b"a\0b\0\n\0c\0", "UTF-16 without a byte order mark"),
            (b"[{\"a\":1},\n{\"a\"", "malformed JSON: EOF while parsing an object at line 2"),
            (b"[\n{}\n]\nmore", "malformed JSON: trailing characters at line 4"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"\x28\xb5\x2f\xfd", "zstd"),
            (&whole[..whole.len() - 4], "line 3: unexpected end of file"),
        ];
        for (bytes, cause) in table {
            let error = read(bytes).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
