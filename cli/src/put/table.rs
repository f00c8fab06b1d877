//! Converts each CSV row to a JSON object. The header names the fields, and by default every value stays a string.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, Cursor, Read},
    ops::ControlFlow,
};

use csv::{ByteRecord, Reader, ReaderBuilder};
use serde::{Serializer, ser::SerializeMap};

use super::{
    entries::{self, InputLocation, TOO_LARGE},
    record_builder::Entry,
    row_reader::{CsvRowReader, Dialect, MAX_FIELDS},
    typing::{ColumnKinds, TypingOptions, json_literal},
};
use crate::{output, stream_client::MAX_RECORD_BYTES};

/// The candidates for separator detection. In a tie the later candidate wins, so `;` and tab beat the comma, which is
/// the most likely to be part of the text.
const SEPARATORS: [u8; 4] = [b'|', b',', b';', b'\t'];

/// How many rows are sampled to detect the separator, and to check that the first row is the header.
const SAMPLE_ROWS: usize = 100;

/// The maximum size of the header. The record of each row repeats it.
const MAX_HEADER_BYTES: usize = 1 << 20;

const MAX_LISTED_COLUMNS: usize = 30;

pub(super) fn parse_separator(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"\\t" | b"tab" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected one ASCII character, such as ; or \\t"),
    }
}

/// Parses CSV and emits each data row. Detects the separator if it is `None`. Fails before the first row if the header
/// is invalid.
///
/// A single invalid row is emitted as an `Err`, and reading continues. An I/O error or an invalid quote ends the
/// function with an error.
pub(super) fn split(
    mut text: impl BufRead,
    separator: Option<u8>,
    has_quotes: bool,
    (key_field, typing): (Option<&str>, &TypingOptions),
    emit: &mut dyn FnMut(InputLocation, Result<Entry, String>) -> ControlFlow<()>,
) -> io::Result<()> {
    let mut head = entries::read_head(&mut text, |head| head.trim_ascii().contains(&b'\n'))?;
    // Excel may declare the separator in a first line such as `sep=;`. Remove it, leaving a blank line.
    let declared = match head[..] {
        [b's', b'e', b'p', b'=', separator, b'\r' | b'\n', ..] => head.drain(..5).next_back().and(Some(separator)),
        _ => None,
    };
    let separator = separator.or(declared).unwrap_or_else(|| guess_separator(&head));
    let dialect = Dialect { separator, has_quotes };
    let sample = sample_row_widths(&head, dialect);
    let (mut reader, mut row) = (parser(Cursor::new(head).chain(text), dialect), ByteRecord::new());
    if !next_row(&mut reader, &mut row)? {
        return Ok(());
    }
    let line = reader.get_ref().line();
    let header = Columns::new(&row, &sample, key_field, typing);
    let mut header =
        header.map_err(|problem| io::Error::new(io::ErrorKind::InvalidData, format!("line {line}: {problem}")))?;
    while next_row(&mut reader, &mut row)? {
        if emit(InputLocation::Line(reader.get_ref().line()), header.row_entry(&row, reader.get_ref().quoted()))
            .is_break()
        {
            break;
        }
    }
    Ok(())
}

/// Creates the CSV parser for `put`, on top of a reader that validates quotes. It returns the header as an ordinary row
/// and accepts rows of any width, because the caller checks both.
fn parser<R: BufRead>(text: R, dialect: Dialect) -> Reader<CsvRowReader<R>> {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(dialect.separator).quoting(dialect.has_quotes).has_headers(false).flexible(true);
    builder.from_reader(CsvRowReader::new(text, dialect))
}

/// Reads the next non-empty row into `row`. Returns `false` at the end of the input.
fn next_row(reader: &mut Reader<impl Read>, row: &mut ByteRecord) -> io::Result<bool> {
    loop {
        let has_row = reader.read_byte_record(row).map_err(|error| match error.into_kind() {
            csv::ErrorKind::Io(error) => error,
            other => io::Error::other(format!("{other:?}")),
        })?;
        // DOS ends a file with Ctrl-Z. A row that was cut may have had values.
        if !has_row || row.len() > MAX_FIELDS || !matches!(row.as_slice(), b"" | b"\x1a") {
            return Ok(has_row);
        }
    }
}

fn used_width(row: &ByteRecord) -> usize {
    row.len() - row.iter().rev().take_while(|field| field.is_empty()).count()
}

/// Returns the line number, the field count and the [`used_width`] of each of the first [`SAMPLE_ROWS`] rows. The
/// sample is used to guess the CSV separator, and to check that the first row is the header.
fn sample_row_widths(head: &[u8], dialect: Dialect) -> Vec<(u64, usize, usize)> {
    let (mut reader, mut row, mut widths) = (parser(head, dialect), ByteRecord::new(), Vec::new());
    while widths.len() < SAMPLE_ROWS && next_row(&mut reader, &mut row).unwrap_or(false) {
        widths.push((reader.get_ref().line(), row.len(), used_width(&row)));
    }
    widths
}

/// Returns the separator that gives the most sampled rows the same number of fields, or a comma if no candidate splits
/// any row.
fn guess_separator(head: &[u8]) -> u8 {
    let score = |separator: &u8| {
        let fields: Vec<_> = sample_row_widths(head, Dialect { separator: *separator, has_quotes: true })
            .into_iter()
            .map(|(_, fields, _)| fields)
            .collect();
        let score = |number: &usize| (fields.iter().filter(|it| *it == number).count(), fields[0] == *number);
        fields.iter().filter(|number| **number > 1).map(score).max()
    };
    SEPARATORS.into_iter().filter(|separator| score(separator).is_some()).max_by_key(score).unwrap_or(b',')
}

/// The columns that the CSV header defines, with the state for converting rows to JSON.
struct Columns {
    names: Vec<String>,
    key_column: Option<usize>,
    /// The kinds of values seen in each column. `None` for a column whose values always stay strings.
    kinds: Vec<Option<ColumnKinds>>,
    has_warned_of_quotes: bool,
}

impl Columns {
    /// Builds the columns from the header `row`. `sample` is the result of [`sample_row_widths`].
    ///
    /// Fails if `row` does not seem to be the header, because most sampled rows are wider, or all rows from some line
    /// on. Also fails if a column other than the first has no name, if a name is duplicated, or if an option names an
    /// unknown column.
    fn new(
        row: &ByteRecord,
        sample: &[(u64, usize, usize)],
        key_field: Option<&str>,
        typing: &TypingOptions,
    ) -> Result<Self, String> {
        if row.as_slice().len() > MAX_HEADER_BYTES {
            return Err("the header has over 1 MiB, which each record would repeat: is it the header?".to_owned());
        }
        let mut names: Vec<_> = decode_fields(row)?.into_iter().take(used_width(row)).map(str::to_owned).collect();
        let rows = sample.get(1..).unwrap_or_default();
        let wider: Vec<_> = rows.iter().filter(|(.., width)| *width > names.len()).collect();
        let is_table_below = |line| wider.len() >= 2 && wider.len() == rows.iter().filter(|it| it.0 >= line).count();
        if let Some((line, _, width)) = wider.first().filter(|it| 2 * wider.len() > rows.len() || is_table_below(it.0))
        {
            return Err(format!(
                "the header names {} of the {width} columns that follow. If line {line} is the header, add \
                 --skip-lines {}; else name all columns, or check --separator",
                names.len(),
                line - 1
            ));
        }
        // Data frame libraries write their index as a first column without a name.
        if let Some(first) = names.first_mut().filter(|name| name.is_empty()) {
            "column_1".clone_into(first);
        }
        if let Some(index) = names.iter().position(String::is_empty) {
            return Err(format!(
                "column {} has no name: name it, or add --skip-lines if the header follows",
                index + 1
            ));
        }
        let mut seen = BTreeSet::new();
        if let Some(name) = names.iter().find(|name| !seen.insert(*name)) {
            return Err(format!("two columns have the name {name:?}: rename one; the first row must be the header"));
        }
        let key_column = key_field.map(|field| find_column(&names, field, "--key-field")).transpose()?;
        let mut kinds = vec![typing.typed.then(ColumnKinds::default); names.len()];
        for name in &typing.text_column {
            kinds[find_column(&names, name, "--text-column")?] = None;
        }
        Ok(Self { names, key_column, kinds, has_warned_of_quotes: false })
    }

    /// Converts a data row to an entry. `quoted` says which fields were quoted. Fails if the row has the wrong number
    /// of fields, is not UTF-8, or repeats the header.
    fn row_entry(&mut self, row: &ByteRecord, quoted: &[bool]) -> Result<Entry, String> {
        let (values, columns) = (decode_fields(row)?, self.names.len());
        if values.len() < columns || used_width(row) > columns {
            let fields = output::pluralize(columns as u64, "field");
            return Err(format!("the header has {fields}, and this row {}", values.len()));
        }
        if columns > 1
            && self.names.iter().zip(&values).all(|(name, value)| name == value.trim_start_matches('\u{feff}'))
        {
            return Err("it repeats the header".to_owned());
        }
        self.warn_if_all_quoted(&values, quoted);
        let json = self.encode_row(&values, quoted).map_err(|error| error.to_string())?;
        Ok(Entry::Row { key: self.key_column.map(|column| values[column].to_owned()), json })
    }

    /// Warns once if `--typed` has no effect on a row because all its values are quoted. Some programs quote every
    /// value.
    fn warn_if_all_quoted(&mut self, values: &[&str], quoted: &[bool]) {
        let mut typed = self.kinds.iter().zip(values).filter(|(kinds, value)| kinds.is_some() && !value.is_empty());
        if !self.has_warned_of_quotes
            && !quoted.contains(&false)
            && typed.any(|(_, value)| json_literal(value).is_some())
        {
            self.has_warned_of_quotes = true;
            output::print_stderr(
                "note: a row has all its values in quotes, so --typed leaves them as text: export bare numbers",
            );
        }
    }

    /// Serializes a row as a JSON object. With `--typed`, unquoted values that look like numbers, booleans or nulls get
    /// that type, and a column with mixed types causes one warning.
    fn encode_row(&mut self, values: &[&str], quoted: &[bool]) -> serde_json::Result<Vec<u8>> {
        // Four quotes, a colon and a comma surround each name and value.
        let size: usize = self.names.iter().zip(values).map(|(name, value)| name.len() + value.len() + 6).sum();
        let mut json = serde_json::Serializer::new(Vec::with_capacity(size + 1));
        let mut object = json.serialize_map(None)?;
        for (index, ((name, kinds), value)) in self.names.iter().zip(&mut self.kinds).zip(values).enumerate() {
            let is_quoted = quoted.get(index) == Some(&true);
            if kinds.as_mut().is_some_and(|kinds| kinds.should_warn(value, is_quoted)) {
                output::print_stderr(&format!(
                    "note: --typed leaves some values of the column {name:?} as text: write numbers as in -1234.5 and \
                     without quotes, or keep all as text with --text-column"
                ));
            }
            match kinds.filter(|_| !is_quoted).and_then(|_| json_literal(value)) {
                Some(literal) => object.serialize_entry(name, literal)?,
                None => object.serialize_entry(name, value)?,
            }
        }
        object.end()?;
        Ok(json.into_inner())
    }
}

fn decode_fields(row: &ByteRecord) -> Result<Vec<&str>, String> {
    if row.len() > MAX_FIELDS {
        return Err(format!("it has more than {MAX_FIELDS} fields: check --separator, or remove the empty columns"));
    }
    if row.as_slice().len() > MAX_RECORD_BYTES {
        return Err(TOO_LARGE.to_owned());
    }
    let problem = |index: usize| format!("field {} is not UTF-8: convert the file, for example with iconv", index + 1);
    row.iter().enumerate().map(|(index, field)| str::from_utf8(field).map_err(|_| problem(index))).collect()
}

/// Returns the index of the column named `field`, falling back to a unique case-insensitive match. `option` is the
/// option to name in the error.
fn find_column(names: &[String], field: &str, option: &str) -> Result<usize, String> {
    let alike: Vec<_> = (0..names.len()).filter(|index| names[*index].to_lowercase() == field.to_lowercase()).collect();
    let found = names.iter().position(|name| name == field).or_else(|| (alike.len() == 1).then(|| alike[0]));
    found.ok_or_else(|| {
        let names = &names[..names.len().min(MAX_LISTED_COLUMNS)];
        format!("the header has no column {field:?} for {option}; it has {names:?}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The payloads and the problems, and why the reading stopped.
    fn read(text: &[u8]) -> Vec<String> {
        let mut entries = Vec::new();
        let read = split(text, None, true, (Some("id"), &TypingOptions::default()), &mut |place, entry| {
            entries.push(match entry {
                Ok(Entry::Row { key, json }) => format!("{} {}", key.unwrap(), String::from_utf8(json).unwrap()),
                Ok(other) => panic!("{other:?}"),
                Err(problem) => format!("{place}: {problem}"),
            });
            ControlFlow::Continue(())
        });
        entries.extend(read.err().map(|error| format!("stopped: {error}")));
        entries
    }

    #[test]
    fn every_way_to_save_a_table_gives_the_same_records() {
        let expected = [r#"007 {"id":"007","name":" a,;\t\"b\"\nc"}"#, r#"2 {"id":"2","name":"5\" é"}"#];
        let texts = [
            "id,name~007,@~2,5\" é~",
            "id,name~007,@~2,5\" é",
            "\"id\",\"name\"~\"007\",@~\"2\",\"5\"\" é\"~\u{1a}",
            "~id , name ~ 007, @ ~~  ~2, 5\" é ~,~,~",
            "id,name,~007,@,~2,5\" é,~",
            "sep=,~id,name~007,@~2,5\" é~",
        ];
        for (text, separator) in texts.iter().flat_map(|text| [",", ";", "\t", "|"].map(|it| (text, it))) {
            for end in ["\n", "\r\n", "\r"] {
                let text = text.replace(',', separator).replace('~', end).replace('@', "\" a,;\t\"\"b\"\"\nc\"");
                assert_eq!(read(text.as_bytes()), expected, "{text:?}");
            }
        }
    }

    #[test]
    fn without_quoting_a_quote_is_text() {
        let mut rows = Vec::new();
        let text = b"id\ttitle\n1\t\"open\n2\t\"a\" b, c\n3\t5\"\n";
        split(&text[..], Some(b'\t'), false, (None, &TypingOptions::default()), &mut |_, entry| {
            let Ok(Entry::Row { json, .. }) = entry else { panic!("{entry:?}") };
            rows.push(serde_json::from_slice::<serde_json::Value>(&json).unwrap()["title"].take());
            ControlFlow::Continue(())
        })
        .unwrap();
        assert_eq!(rows, ["\"open", "\"a\" b, c", "5\""]);
    }

    #[test]
    fn what_is_no_table_is_named_with_its_line() {
        let table: [(&[u8], &[&str]); 13] = [
            (b"id;a, net, EUR\n1;2,5,0\n", &[r#"1 {"id":"1","a, net, EUR":"2,5,0"}"#]),
            (b"", &[]),
            (b"ID\n1\n", &[r#"1 {"ID":"1"}"#]),
            (b",id\n0,a\n", &[r#"a {"column_1":"0","id":"a"}"#]),
            (b"id;sum, EUR\n1;2,5\n2;3\n", &[r#"1 {"id":"1","sum, EUR":"2,5"}"#, "2 "]),
            (
                b"id,a\r\n\r\n1,\"x\r\ny\"\r\n2\r\n3,b,c\r\n4,\xe9\r\nid,a\r\n5,\r\n",
                &[
                    "1 ",
                    "line 5: the header has 2 fields, and this row 1",
                    "line 6: the",
                    "line 7: field 2",
                    "line 8: it",
                    "5 ",
                ],
            ),
            (b"id,a\n1,b\n2,\"c\n3,d\n", &["1 ", "stopped: line 3: a quote is not closed"]),
            (b"id,a\n1,\"b\n2,\"c\"\n", &["stopped: line 2: a quote is not closed"]),
            (
                b"Orders,,\n\nid,a,b\n1,2,3\n",
                &["stopped: line 1: the header names 1 of the 3 columns that follow. If line 3"],
            ),
            (b"id,7\nby,me\non,day\nid,a,b\n1,2,3\n", &["stopped: line 1: the header names 2 of the 3"]),
            (b"id,,b\n1,2,3\n", &["stopped: line 1: column 2 has no name"]),
            (b"id,a,a\n1,2,3\n", &["stopped: line 1: two columns have the name \"a\""]),
            (
                b"key,a\n1,2\n",
                &["stopped: line 1: the header has no column \"id\" for --key-field; it has [\"key\", \"a\"]"],
            ),
        ];
        for (text, starts) in table {
            let entries = read(text);
            let is_same =
                entries.len() == starts.len() && entries.iter().zip(starts).all(|(it, start)| it.starts_with(start));
            assert!(is_same, "{entries:?} is not {starts:?}");
        }
    }
}
