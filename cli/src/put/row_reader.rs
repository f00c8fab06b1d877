//! Validates CSV before it reaches the CSV parser. That parser accepts any input, so an unclosed quote would turn the
//! rest of the file into one field.

use std::{
    io::{self, BufRead, Cursor, Read},
    mem,
};

use memchr::memchr3;

use super::entries::MAX_ENTRY_BYTES;

/// The maximum number of fields in a row. The parser takes several words of memory even for an empty field.
pub(super) const MAX_FIELDS: usize = 100_000;

/// A reader that passes CSV through at most one row per `read` call, so that each row's line number is known. It fails
/// on a misplaced quote, and strips blank lines and the spaces around fields.
pub(super) struct CsvRowReader<R> {
    text: R,
    scanner: Scanner,
    row: Cursor<Vec<u8>>,
    /// The line on which the most recent row started.
    line: u64,
}

#[derive(Clone, Copy)]
pub(super) struct Dialect {
    pub(super) separator: u8,
    /// Whether fields may be quoted. Otherwise quotes are ordinary characters.
    pub(super) has_quotes: bool,
}

/// A byte-wise state machine that finds the field and row boundaries.
struct Scanner {
    dialect: Dialect,
    state: ScanState,
    line: u64,
    previous: u8,
    /// Whether each complete field of the current row was quoted. The CSV parser does not report this.
    quoted: Vec<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanState {
    BeforeField,
    /// Inside a field without quotes.
    Bare,
    Quoted,
    /// Just after a quote inside a quoted field. The quote ends the field, unless a second quote follows.
    AtQuote,
    /// In the spaces between a closing quote and the next separator.
    AfterField,
}

impl<R: BufRead> CsvRowReader<R> {
    pub(super) fn new(text: R, dialect: Dialect) -> Self {
        let scanner = Scanner { dialect, state: ScanState::BeforeField, line: 1, previous: 0, quoted: Vec::new() };
        Self { text, scanner, row: Cursor::default(), line: 1 }
    }

    pub(super) fn line(&self) -> u64 {
        self.line
    }

    /// Returns whether each field of the most recent row was quoted.
    pub(super) fn quoted(&self) -> &[bool] {
        &self.scanner.quoted
    }

    /// Reads the next row, including its line feed. Returns an empty vector at the end of the input.
    ///
    /// A row with too many fields is cut, so that it has just more than [`MAX_FIELDS`].
    fn next_row(&mut self) -> io::Result<Vec<u8>> {
        let mut row = mem::take(self.row.get_mut());
        row.clear();
        let mut length = 0;
        let mut cut_at = None;
        self.scanner.quoted.clear();
        loop {
            let malformed =
                |line, problem| io::Error::new(io::ErrorKind::InvalidData, format!("line {line}: {problem}"));
            let buffer = self.text.fill_buf()?;
            let is_at_end = buffer.is_empty();
            if is_at_end && self.scanner.state == ScanState::Quoted {
                return Err(malformed(self.line, "a quote is not closed"));
            }
            let (mut scanned, mut is_complete) = (0, false);
            let buffer = if is_at_end { b"\n" } else { buffer };
            while let Some(byte) = buffer.get(scanned) {
                if row.is_empty() {
                    self.line = self.scanner.line;
                } else {
                    length += 1;
                }
                if length > MAX_ENTRY_BYTES {
                    return Err(malformed(self.line, "the row is too large, or a quote is not closed"));
                }
                scanned += 1;
                is_complete = self.scanner.scan(*byte, &mut row).map_err(|problem| malformed(self.line, problem))?;
                if is_complete {
                    break;
                }
                if cut_at.is_none() && self.scanner.quoted.len() == MAX_FIELDS {
                    cut_at = Some(row.len());
                }
                let copied = self.scanner.copy_text(&buffer[scanned..], &mut row);
                scanned += copied;
                length += copied as u64;
            }
            if let Some(end) = cut_at {
                self.scanner.quoted.truncate(MAX_FIELDS);
                row.truncate(end);
                row.extend(is_complete.then_some(b'\n'));
            }
            if is_at_end {
                return Ok(row);
            }
            self.text.consume(scanned);
            if is_complete {
                return Ok(row);
            }
        }
    }
}

impl Scanner {
    /// Within a field, appends the leading bytes of `input` that change neither the state nor the line. Returns their
    /// number.
    fn copy_text(&mut self, input: &[u8], row: &mut Vec<u8>) -> usize {
        let field_end = match self.state {
            ScanState::Bare => self.dialect.separator,
            ScanState::Quoted => b'"',
            ScanState::BeforeField | ScanState::AtQuote | ScanState::AfterField => return 0,
        };
        let text = &input[..memchr3(field_end, b'\r', b'\n', input).unwrap_or(input.len())];
        self.previous = text.last().copied().unwrap_or(self.previous);
        row.extend_from_slice(text);
        text.len()
    }

    /// Processes one input byte, and appends it to `row` unless it is stripped. Returns whether the row is complete, or
    /// an error for a misplaced quote.
    fn scan(&mut self, byte: u8, row: &mut Vec<u8>) -> Result<bool, &'static str> {
        self.line += u64::from(byte == b'\r' || byte == b'\n' && self.previous != b'\r');
        self.previous = byte;
        let Dialect { separator, has_quotes } = self.dialect;
        let is_space = |byte: &u8| b" \t".contains(byte) && *byte != separator;
        let ends_row = b"\r\n".contains(&byte);
        let (state, kept) = match self.state {
            ScanState::Quoted if byte == b'"' => (ScanState::AtQuote, Some(byte)),
            ScanState::Quoted => (ScanState::Quoted, Some(byte)),
            ScanState::BeforeField | ScanState::AtQuote if has_quotes && byte == b'"' => {
                (ScanState::Quoted, Some(byte))
            }
            _ if ends_row && row.is_empty() => (ScanState::BeforeField, None),
            _ if ends_row || byte == separator => {
                self.quoted.push(matches!(self.state, ScanState::AtQuote | ScanState::AfterField));
                while row.pop_if(|byte| is_space(byte)).is_some() {}
                (ScanState::BeforeField, Some(if ends_row { b'\n' } else { byte }))
            }
            ScanState::BeforeField if is_space(&byte) => (ScanState::BeforeField, None),
            ScanState::BeforeField | ScanState::Bare => (ScanState::Bare, Some(byte)),
            ScanState::AtQuote | ScanState::AfterField if is_space(&byte) => (ScanState::AfterField, None),
            ScanState::AtQuote | ScanState::AfterField => {
                return Err(
                    "a quote is not closed, or one within quotes is not doubled (\"\"); --format tsv takes quotes as text",
                );
            }
        };
        self.state = state;
        row.extend(kept);
        Ok(ends_row && state == ScanState::BeforeField && !row.is_empty())
    }
}

impl<R: BufRead> Read for CsvRowReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.row.fill_buf()?.is_empty() {
            self.row = Cursor::new(self.next_row()?);
        }
        self.row.read(buffer)
    }
}
