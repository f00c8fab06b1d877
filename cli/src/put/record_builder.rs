//! Builds a record from each input entry, and chooses its partition key.

use clap::Args;
use fastrand::Rng;
use kinesis_stream::Outgoing;
use uuid::Uuid;

use super::aws::AwsRecord;
use crate::json_record;

/// How many consecutive records share a random key with `--aggregate`. Only records with the same key can share an
/// aggregate.
const AGGREGATED_RECORDS_PER_KEY: u32 = 500;

#[derive(Clone, Debug, Default, Args)]
#[group(multiple = false)]
pub(super) struct KeyOptions {
    /// Take the partition key from this JSON field or CSV column, such as id or customer.id [default: random keys]
    #[arg(long = "key-field", value_name = "FIELD")]
    field: Option<String>,
    /// Take the partition key from before the first TEXT in each line, and the payload from after it; \t is a tab
    #[arg(long = "key-delimiter", value_name = "TEXT", value_parser = delimiter)]
    delimiter: Option<String>,
    /// Give all records this partition key
    #[arg(long = "key", value_name = "KEY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    fixed: Option<String>,
}

fn delimiter(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("a delimiter cannot be empty") } else { Ok(text.replace("\\t", "\t")) }
}

/// Parses a header given as `NAME=VALUE`, or in HTTP style as `NAME: VALUE`.
pub(super) fn parse_header(text: &str) -> Result<(String, String), &'static str> {
    let as_in_http = text.split_once(": ").filter(|(name, _)| !name.contains('='));
    let parts = as_in_http.or_else(|| text.split_once('=')).or_else(|| text.split_once(':'));
    let (name, value) = parts.filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// A piece of the input that becomes one record.
#[derive(Debug)]
pub(super) enum Entry {
    /// A line or a JSON value.
    Text(String),
    /// A record as `tail --json` printed it.
    TailRecord {
        text: String,
        /// Whether the format was auto-detected instead of set with `--format records`.
        is_guessed: bool,
    },
    Aws(AwsRecord),
    /// A CSV row as JSON, with the value of its key column.
    Row {
        key: Option<String>,
        json: Vec<u8>,
    },
    File(Vec<u8>),
}

impl Entry {
    pub(super) fn has_replacement_character(&self) -> bool {
        let text = match self {
            Self::Text(text) | Self::TailRecord { text, .. } => text,
            Self::Aws(record) => record.key().unwrap_or_default(),
            Self::Row { json, .. } => str::from_utf8(json).unwrap_or_default(),
            Self::File(_) => "",
        };
        text.contains(char::REPLACEMENT_CHARACTER)
    }
}

impl KeyOptions {
    pub(super) fn field(&self) -> Option<&str> {
        self.field.as_deref()
    }

    pub(super) fn has_delimiter(&self) -> bool {
        self.delimiter.is_some()
    }

    pub(super) fn is_given(&self) -> bool {
        self.field.is_some() || self.delimiter.is_some() || self.fixed.is_some()
    }
}

#[derive(Debug)]
pub(super) struct RecordBuilder {
    key: KeyOptions,
    /// The headers from `--header`, which are appended after each record's own headers.
    headers: Vec<(String, String)>,
    records_per_key: u32,
    /// The current random key, and how many more records will use it.
    current_key: (u128, u32),
    /// Seeded once by the operating system, whose own generator costs a system call for each key.
    rng: Rng,
}

impl RecordBuilder {
    /// If `is_aggregated` is set, consecutive records share a random key, because only records with the same key can
    /// share an aggregate.
    pub(super) fn new(key: KeyOptions, headers: Vec<(String, String)>, is_aggregated: bool) -> Self {
        Self {
            key,
            headers,
            records_per_key: if is_aggregated { AGGREGATED_RECORDS_PER_KEY } else { 1 },
            current_key: (0, 0),
            rng: Rng::with_seed(Uuid::new_v4().as_u64_pair().1),
        }
    }

    pub(super) fn build(&mut self, entry: Entry) -> Result<Outgoing, String> {
        let record = match entry {
            Entry::Text(text) => match &self.key.delimiter {
                Some(delimiter) => {
                    let (key, payload) =
                        text.split_once(delimiter).ok_or_else(|| format!("it has no delimiter {delimiter:?}"))?;
                    Outgoing::new(key, payload.to_owned())
                }
                None => self.build_from_payload(text.into_bytes())?,
            },
            Entry::TailRecord { text, is_guessed } => json_record::read(&text, || self.random_key()).map_err(|problem| {
                let guess = "; by its first line, the input was taken for --format records. To publish each line as \
                             it is, use --format lines";
                problem + if is_guessed { guess } else { "" }
            })?,
            Entry::Aws(stored) => stored.into_outgoing(|| self.random_key()),
            Entry::Row { key: Some(key), json } => Outgoing::new(key, json),
            Entry::Row { key: None, json: payload } | Entry::File(payload) => self.build_from_payload(payload)?,
        };
        Ok(self.headers.iter().fold(record, |record, (name, value)| record.header(name, value.clone())))
    }

    fn build_from_payload(&mut self, payload: Vec<u8>) -> Result<Outgoing, String> {
        let key = match (&self.key.field, &self.key.fixed) {
            (Some(name), _) => {
                let json = str::from_utf8(&payload).map_err(|_| "not a JSON object: it is not UTF-8")?;
                field(json.trim_start_matches('\u{feff}'), name)?
            }
            (None, Some(key)) => key.clone(),
            (None, None) => self.random_key(),
        };
        Ok(Outgoing::new(key, payload))
    }

    /// Returns a random partition key, which is reused for `records_per_key` consecutive calls. `put` uses it for a
    /// record that has no key, and the reuse lets `--aggregate` pack such records together.
    fn random_key(&mut self) -> String {
        let (key, remaining) =
            if self.current_key.1 == 0 { (self.rng.u128(..), self.records_per_key) } else { self.current_key };
        self.current_key = (key, remaining - 1);
        format!("{key:032x}")
    }
}

/// Returns the value at `path` in a JSON object, which `--key-field` uses as the partition key: the content of a
/// string, or a number or boolean exactly as written.
///
/// A dot in `path` descends into a nested object, unless a field name itself contains that dot.
fn field(json: &str, path: &str) -> Result<String, String> {
    let (mut object, mut rest) = (json, path);
    let value = loop {
        let (name, inner_path) = rest.split_once('.').unwrap_or((rest, ""));
        match json_record::find_fields(object, [rest, name]) {
            Ok([Some(value), _]) => break value.get(),
            Ok([None, Some(inner)]) => (object, rest) = (inner.get(), inner_path),
            Err(error) if rest == path => {
                return Err(format!("not a JSON object: {}", json_record::format_error(&error)));
            }
            _ => return Err(format!("it has no field {path:?}")),
        }
    };
    match value.as_bytes() {
        [b'"', ..] => {
            serde_json::from_str(value).map_err(|error| format!("{path:?}: {}", json_record::format_error(&error)))
        }
        [b'{' | b'[' | b'n', ..] => Err(format!("the field {path:?} is not a string or a number")),
        _ => Ok(value.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_the_string_or_the_number_in_a_field() {
        let json = r#"{"id": "\u00e9", "n": 123456789012345678901234, "a": {"b": 1.50}, "a.c": "dotted", "no": null}"#;
        let table = [
            ("id", Ok("é")),
            ("n", Ok("123456789012345678901234")),
            ("a.b", Ok("1.50")),
            ("a.c", Ok("dotted")),
            ("id.x", Err(r#"it has no field "id.x""#)),
            ("no", Err(r#"the field "no" is not a string or a number"#)),
        ];
        for (path, expected) in table {
            assert_eq!(field(json, path).as_deref().map_err(String::as_str), expected);
        }
    }
}
