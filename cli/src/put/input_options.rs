//! The options that describe the input format, and the splitting of one input into entries.

use std::{
    cell::Cell,
    io::{self, Read},
    ops::ControlFlow,
};

use clap::{Args, ValueEnum};

use super::{
    aws,
    entries::{self, InputLocation},
    input::{self, Text},
    layout::Layout,
    record_builder::{Entry, KeyOptions},
    table,
    typing::TypingOptions,
};
use crate::{cli_error::CliError, json_record, output, stream_client::MAX_RECORD_BYTES};

const DAMAGED_UTF_16: &str = "its UTF-16 is damaged, or has the replacement character U+FFFD. If that is intended, \
                              convert the file to UTF-8, for example with iconv";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Decide between lines, json and records by the beginning of each input
    Auto,
    /// Each line is a payload
    #[value(aliases = ["ndjson", "jsonl", "text"])]
    Lines,
    /// Each element of a JSON array is a payload, or each of several JSON values
    Json,
    /// The output of `tail --json`
    Records,
    /// The output of `aws kinesis get-records`, the input of `put-records`, or a Lambda event. It expects data in
    /// Base64, as version 2 of the AWS CLI does. Encode input for version 1 first: plain text is rejected, or decoded
    /// if it happens to be valid Base64
    Aws,
    /// Each row becomes a JSON object, whose fields the header names
    Csv,
    /// The same with tabs and without quoting, as databases export it. For a spreadsheet's tabs, use csv
    Tsv,
}

#[derive(Debug, Args)]
pub(super) struct InputOptions {
    /// What the input holds
    #[arg(long, value_enum, ignore_case = true, default_value_t = Format::Auto)]
    format: Format,
    /// What separates the fields of CSV [default: the one of , ; | and \t that fits]
    #[arg(long, alias = "delimiter", value_name = "CHARACTER", value_parser = table::parse_separator)]
    separator: Option<u8>,
    #[command(flatten)]
    typing: TypingOptions,
    /// Pass over the first N lines of each input, such as a title or a comment
    #[arg(long, value_name = "N", default_value_t = 0)]
    skip_lines: u32,
    /// Publish each file as one record, byte for byte; it may be binary
    #[arg(long, conflicts_with_all = ["format", "separator", "skip_lines", "delimiter"])]
    whole_file: bool,
    #[arg(skip)]
    has_warned_of_aws_format: Cell<bool>,
}

impl InputOptions {
    pub(super) fn check(&self, key: &KeyOptions) -> Result<(), CliError> {
        let problem = match self.format {
            Format::Records if key.is_given() => "--format records has its own keys: leave out the key option",
            Format::Aws if key.is_given() => "--format aws has its own keys: leave out the key option",
            Format::Csv | Format::Tsv if key.has_delimiter() => "a table takes its key from a column: use --key-field",
            Format::Csv | Format::Tsv => return Ok(()),
            _ if self.typing.typed => "--typed is for --format csv",
            _ if self.separator.is_some() => "--separator is for --format csv",
            _ => return Ok(()),
        };
        Err(CliError::Usage(problem.to_owned()))
    }

    /// Returns whether the user left the format to auto-detection. In that case a CSV file is published as lines, which
    /// the user may not intend.
    pub(super) fn is_auto_detected(&self) -> bool {
        self.format == Format::Auto && !self.whole_file
    }

    /// Suggests `--format aws`, once per run, if the format is auto-detected and `entry`, the first entry of an input,
    /// looks like AWS CLI or Lambda JSON.
    fn warn_if_aws_format(&self, entry: &str, location: InputLocation) {
        if !self.is_auto_detected() || self.has_warned_of_aws_format.get() {
            return;
        }
        let is_plain_text = aws::has_plain_text_records(entry, location);
        if is_plain_text || aws::has_records(entry) {
            self.has_warned_of_aws_format.set(true);
            let condition = if is_plain_text { ", once you have encoded each Data in Base64" } else { "" };
            output::print_stderr(&format!(
                "note: the input looks like JSON of the AWS CLI or Lambda, and is published as it is; --format aws \
                 publishes the records in it, with their keys{condition}"
            ));
        }
    }

    /// Splits one input according to the format, and emits each entry with its location. The location is `None` with
    /// `--whole-file`.
    ///
    /// A single invalid entry is emitted as an `Err`, and reading continues. The function itself fails if the rest of
    /// the input cannot be read: after an I/O error, or for content such as a binary file, malformed JSON or an invalid
    /// CSV header.
    pub(super) fn split(
        &self,
        bytes: impl Read,
        key: &KeyOptions,
        emit: &mut dyn FnMut(Option<InputLocation>, Result<Entry, String>) -> ControlFlow<()>,
    ) -> io::Result<()> {
        if self.whole_file {
            let mut file = Vec::new();
            let fits = bytes.take(MAX_RECORD_BYTES as u64 + 1).read_to_end(&mut file)? <= MAX_RECORD_BYTES;
            let _ = emit(None, if fits { Ok(Entry::File(file)) } else { Err(entries::TOO_LARGE.to_owned()) });
            return Ok(());
        }
        let Text { reader, is_transcoded } = input::decode_text(bytes, self.format == Format::Auto)?;
        let text = input::blank_first_lines(reader, self.skip_lines)?;
        let mut emit = |location, entry: Result<Entry, String>| match entry {
            Ok(entry) if is_transcoded && entry.has_replacement_character() => {
                emit(Some(location), Err(DAMAGED_UTF_16.to_owned()))
            }
            entry => emit(Some(location), entry),
        };
        let (layout, mut has_tail_records) = match self.format {
            // Skip detection: a key and its payload may both be JSON objects, and the line could be mistaken for JSON.
            Format::Auto if key.has_delimiter() => (Some(Layout::Lines), Some(false)),
            Format::Auto => (None, key.is_given().then_some(false)),
            Format::Lines => (Some(Layout::Lines), Some(false)),
            Format::Json => (Some(Layout::Json), Some(false)),
            Format::Records => (None, Some(true)),
            Format::Aws => {
                let mut record_count = 0;
                let mut emit = |location, record: Result<_, _>| emit(location, record.map(Entry::Aws));
                return entries::split_top_level_values(text, &mut |location, json| match json {
                    Ok(json) => aws::split(&json, location, &mut record_count, &mut emit),
                    Err(problem) => emit(location, Err(problem)),
                });
            }
            Format::Csv | Format::Tsv => {
                let has_quotes = self.format == Format::Csv;
                let separator = self.separator.or((!has_quotes).then_some(b'\t'));
                return table::split(text, separator, has_quotes, (key.field(), &self.typing), &mut emit);
            }
        };
        let mut is_first = true;
        entries::split(text, layout, &mut |location, text| {
            let entry = |text: String| {
                if is_first && !aws::is_empty_page(&text) {
                    self.warn_if_aws_format(&text, location);
                    is_first = false;
                }
                let is_tail_record = *has_tail_records.get_or_insert_with(|| json_record::is_record(&text));
                if is_tail_record {
                    Entry::TailRecord { text, is_guessed: self.format == Format::Auto }
                } else {
                    Entry::Text(text)
                }
            };
            emit(location, text.map(entry))
        })
    }
}
