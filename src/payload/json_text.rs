//! Decodes JSON and JSON Lines. If a payload has another recognizable format, the error names that format.

use serde::de::{DeserializeOwned, Error as _, IgnoredAny};
use serde_json::{Deserializer, Error, error::Category};

use super::{
    error::PayloadError,
    magic::{Codec, has_zlib_header},
};
use crate::util::{escape::escape, surrogates::parse_with_lone_surrogates};

/// Decodes a single JSON value from UTF-8.
///
/// A leading byte order mark is skipped. An escaped unpaired surrogate becomes U+FFFD.
///
/// The last digit of an `f64` can change unless your program enables `serde_json`'s `float_roundtrip` feature.
///
/// ```
/// assert_eq!(kinesis_stream::payload::json("[4, 2]"), Ok([4, 2]));
/// ```
///
/// # Errors
///
/// Returns [`PayloadError::Malformed`] if the payload cannot be decoded. The message points out if the payload is
/// compressed or contains several values. For a payload that is not text, it gives the length and the first four bytes.
pub fn json<T: DeserializeOwned>(payload: &(impl AsRef<[u8]> + ?Sized)) -> Result<T, PayloadError> {
    parse_single_value(payload.as_ref()).map_err(|cause| PayloadError::malformed("JSON", cause))
}

/// Decodes any number of JSON values from UTF-8.
///
/// Accepts LF and CRLF, blank lines, a missing final newline, values that span lines or have no separator, and a
/// leading byte order mark. An empty payload has no values. Strings are decoded in the same way as by [`json`].
///
/// ```
/// assert_eq!(kinesis_stream::payload::json_lines("[1]\r\n\r\n[2][3]"), Ok(vec![[1], [2], [3]]));
/// ```
///
/// # Errors
///
/// Returns [`PayloadError::Malformed`], with the line and column of the first malformed value.
pub fn json_lines<T: DeserializeOwned>(payload: &(impl AsRef<[u8]> + ?Sized)) -> Result<Vec<T>, PayloadError> {
    parse_values(payload.as_ref()).map_err(|cause| PayloadError::malformed("JSON Lines", cause))
}

/// Like [`json_lines`], but returns a `serde_json` error.
pub(super) fn parse_values<T: DeserializeOwned>(payload: &[u8]) -> Result<Vec<T>, Error> {
    let text = without_bom(payload);
    parse_with_lone_surrogates(text, |text| Deserializer::from_slice(text).into_iter().collect())
        .map_err(|error| explain(error, payload, |error| invalid_token_hint(text, error)))
}

/// Like [`json`], but returns a `serde_json` error.
pub(crate) fn parse_single_value<T: DeserializeOwned>(payload: &[u8]) -> Result<T, Error> {
    let text = without_bom(payload);
    parse_with_lone_surrogates(text, |text| serde_json::from_slice(text))
        .map_err(|error| explain(error, payload, |_| multiple_values_hint(text)))
}

fn without_bom(payload: &[u8]) -> &[u8] {
    payload.strip_prefix("\u{feff}".as_bytes()).unwrap_or(payload)
}

/// Prefixes the error's message with what is known about a payload that is not JSON, and escapes the values that the
/// message quotes. `syntax_hint` is the last resort for a syntax error.
///
/// The hint must come first, because `serde_json` recovers the line and column from the end of a custom message.
fn explain(error: Error, payload: &[u8], syntax_hint: impl FnOnce(&Error) -> Option<String>) -> Error {
    let hint = match error.classify() {
        Category::Syntax => {
            encoding_hint(without_bom(payload)).or_else(|| describe_binary(payload)).or_else(|| syntax_hint(&error))
        }
        Category::Eof => describe_binary(payload),
        Category::Data | Category::Io => None,
    };
    let message = error.to_string();
    match (hint, escape(&message)) {
        (Some(hint), escaped) => Error::custom(format_args!("{hint}: {escaped}")),
        (None, escaped) if escaped != message => Error::custom(escaped),
        (None, _) => error,
    }
}

/// Gives the length and the first bytes of a payload, if it has bytes that cannot occur anywhere in JSON.
fn describe_binary(payload: &[u8]) -> Option<String> {
    if str::from_utf8(payload).is_ok() && payload.iter().all(|byte| matches!(byte, b'\t' | b'\n' | b'\r' | b' '..)) {
        return None;
    }
    let start: Vec<_> = payload.iter().take(4).map(|byte| format!("{byte:02x}")).collect();
    Some(format!("the payload is not JSON text ({} bytes, beginning with {})", payload.len(), start.join(" ")))
}

/// Returns an error hint if `text` is not plain UTF-8 JSON because it is compressed, Base64-encoded, behind a known
/// binary header, or in another encoding. Returns `None` if none of these is detected.
fn encoding_hint(text: &[u8]) -> Option<String> {
    if let Some(codec) = Codec::detect(text) {
        return Some(format!("the payload is compressed with {} (use `payload::decompress` first)", codec.name()));
    }
    if has_zlib_header(text) && str::from_utf8(text).is_err() {
        let advice = "use `payload::decompress` with the feature `gzip` first; it returns invalid zlib unchanged";
        return Some(format!("the payload is binary and begins like zlib ({advice})"));
    }
    if let Some(wrapping) = wrapped_json_hint(text) {
        return Some(wrapping);
    }
    let encoding = match text {
        [b'H', b'4', b's', b'I', ..] => {
            return Some("the payload is gzip in Base64 (decode it, then use `payload::decompress`)".into());
        }
        // The Glue header: a version byte, a compression byte (0 for none, 5 for zlib), and a 16-byte schema version
        // id.
        [3, 0 | 5, ..] if text.len() > 18 => {
            let advice = "use `payload::glue` with the feature `glue` first";
            return Some(format!("the payload has the header of the Glue Schema Registry ({advice})"));
        }
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => "UTF-32",
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [1..0x80, 0, 1..0x80, 0, ..] | [0, 1..0x80, 0, 1..0x80, ..] => "UTF-16",
        _ => return None,
    };
    Some(format!("the payload is {encoding} (the producer must write UTF-8)"))
}

/// Returns an error hint if `text` is a JSON object or array that is Base64-encoded, or that follows a Spring Cloud
/// Stream or Confluent binary header.
fn wrapped_json_hint(text: &[u8]) -> Option<String> {
    let header_hint = |header: &str, body: &[u8]| {
        let length = text.len() - body.len();
        begins_with_json(body).then(|| format!("the JSON is behind a binary header of {header} (skip {length} bytes)"))
    };
    if let Some(body) = skip_spring_json_headers(text) {
        return header_hint("Spring Cloud Stream", body);
    }
    match text {
        // Confluent's header: a zero byte, followed by a 4-byte schema id.
        [0, _, _, _, _, body @ ..] => header_hint("Confluent's Schema Registry", body),
        [0xff, count, headers @ ..] => {
            header_hint("Spring Cloud Stream", (0..*count).try_fold(headers, |rest, _| skip_spring_header(rest))?)
        }
        _ => begins_with_json(&base64_simd::forgiving_decode_to_vec(text).ok()?)
            .then(|| "the payload is JSON in Base64 (decode it, or have the producer leave Base64 to its SDK)".into()),
    }
}

/// Returns the body of a payload in Spring Cloud Stream's newer framing: a JSON object of headers and then the body,
/// each prefixed with its length. Returns `None` if `bytes` has another format. This is used only to explain why a
/// payload failed to parse as JSON.
fn skip_spring_json_headers(bytes: &[u8]) -> Option<&[u8]> {
    let (headers, rest) = split_length_prefixed(bytes)?;
    let (body, trailing) = split_length_prefixed(rest)?;
    (trailing.is_empty() && headers.starts_with(b"{") && serde_json::from_slice::<IgnoredAny>(headers).is_ok())
        .then_some(body)
}

/// Skips one header in Spring Cloud Stream's older framing: a name and a value, each prefixed with its length. Returns
/// the remaining bytes, or `None` if the header is truncated. This is used only to explain why a payload failed to
/// parse as JSON.
fn skip_spring_header(bytes: &[u8]) -> Option<&[u8]> {
    let (name_length, rest) = bytes.split_first()?;
    let (_value, rest) = split_length_prefixed(rest.get(usize::from(*name_length)..)?)?;
    Some(rest)
}

fn split_length_prefixed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)
}

fn begins_with_json(text: &[u8]) -> bool {
    matches!(text.trim_ascii_start(), [b'{' | b'[', ..])
        && matches!(Deserializer::from_slice(text).into_iter::<IgnoredAny>().next(), Some(Ok(_)))
}

/// Returns an error hint if the token at the error's position is a common extension that JSON does not allow, such as
/// `NaN`, a comment or a single quote. Lenient encoders and people who write JSON by hand produce these.
fn invalid_token_hint(text: &[u8], error: &Error) -> Option<String> {
    let line = text.split(|byte| *byte == b'\n').nth(error.line().checked_sub(1)?)?;
    let token = match line.get(error.column().checked_sub(1)?..)? {
        [b'N', b'a', b'N', ..] | [b'I', b'n', b'f', b'i', b'n', ..] => "NaN or Infinity (write null)",
        [b'#', ..] | [b'/', b'/' | b'*', ..] => "comments",
        [b'`', b'`', b'`', ..] => "Markdown fences",
        [b'\'', ..] => "single quotes",
        _ => return None,
    };
    Some(format!("JSON does not allow {token}"))
}

fn multiple_values_hint(text: &[u8]) -> Option<String> {
    let mut values = Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    matches!((values.next(), values.next()), (Some(Ok(_)), Some(Ok(_))))
        .then(|| "the payload holds several JSON values (use `payload::json_lines`)".into())
}
