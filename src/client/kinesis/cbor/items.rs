//! Helpers for reading CBOR maps, lists, strings and timestamps, and for converting between CBOR and JSON.

use std::borrow::Cow;

use minicbor::{
    Decoder, Encoder,
    data::Type,
    decode::Error,
    encode::{self, Write},
};
use serde_json::{Map, Value};

/// The smallest plausible timestamp in Unix milliseconds. It falls in 1973, long before Kinesis existed, so a smaller
/// value must be in seconds, which some emulators send.
const MIN_PLAUSIBLE_MILLIS: i64 = 100_000_000_000;

/// The single-byte encoding of null.
const NULL: u8 = 0xf6;
const UNDEFINED: u8 = 0xf7;
/// The break byte, which ends an indefinite-length map, list or string.
const BREAK: u8 = 0xff;

/// Calls `visit` with the name of each map entry. `visit` must read or skip the entry's value.
pub(super) fn read_map<'b>(
    d: &mut Decoder<'b>,
    mut visit: impl FnMut(&mut Decoder<'b>, &'b [u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut remaining = d.map()?;
    while has_next(d, &mut remaining) {
        let name = read_member_name(d)?;
        visit(d, name)?;
    }
    Ok(())
}

/// Reads a map key as bytes. Keys are only compared, so the fast path skips UTF-8 validation.
fn read_member_name<'b>(d: &mut Decoder<'b>) -> Result<&'b [u8], Error> {
    read_short_text(d).map_or_else(|| d.str().map(str::as_bytes), Ok)
}

/// Reads a definite-length text string of at most 255 bytes, without validating UTF-8. Returns `None`, and consumes
/// nothing, for any other item.
///
/// A page of small records consists mostly of such strings, and the general decoder takes several times longer to read
/// them.
pub(super) fn read_short_text<'b>(d: &mut Decoder<'b>) -> Option<&'b [u8]> {
    let (start, len) = match d.input().get(d.position()..)? {
        [head @ 0x60..=0x77, ..] => (d.position() + 1, usize::from(head - 0x60)),
        [0x78, len, ..] => (d.position() + 2, usize::from(*len)),
        _ => return None,
    };
    let text = d.input().get(start..start + len)?;
    d.set_position(start + len);
    Some(text)
}

/// Calls `visit` for each item of a list. `visit` must read or skip the item.
pub(super) fn read_list<'b>(
    d: &mut Decoder<'b>,
    mut visit: impl FnMut(&mut Decoder<'b>) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut remaining = d.array()?;
    while has_next(d, &mut remaining) {
        visit(d)?;
    }
    Ok(())
}

/// Returns whether a map or list has another entry, and decrements `remaining`. If `remaining` is `None`, the length is
/// indefinite, and the terminating break byte is consumed when it is reached.
fn has_next(d: &mut Decoder<'_>, remaining: &mut Option<u64>) -> bool {
    match remaining {
        Some(0) => false,
        Some(count) => {
            *count -= 1;
            true
        }
        None => !skip_if_one_of(d, &[BREAK]),
    }
}

/// Skips the next byte if it is in `heads`, and returns whether it did.
fn skip_if_one_of(d: &mut Decoder<'_>, heads: &[u8]) -> bool {
    let is_match = d.input().get(d.position()).is_some_and(|head| heads.contains(head));
    d.set_position(d.position() + usize::from(is_match));
    is_match
}

/// Skips the next item if it is null or undefined, and returns whether it did. Callers treat null like an absent value.
pub(super) fn skip_null(d: &mut Decoder<'_>) -> bool {
    skip_if_one_of(d, &[NULL, UNDEFINED])
}

/// Reads a definite-length or indefinite-length text string.
pub(super) fn read_text<'b>(d: &mut Decoder<'b>) -> Result<Cow<'b, str>, Error> {
    match d.datatype()? {
        Type::StringIndef => d.str_iter()?.collect::<Result<String, _>>().map(Cow::Owned),
        _ => d.str().map(Cow::Borrowed),
    }
}

/// Consumes any value. Returns the raw bytes of a text or byte string, and `None` for other types.
///
/// Text is not validated as UTF-8. The general decoder cannot even skip a text string with invalid UTF-8.
pub(super) fn read_unchecked_string(d: &mut Decoder<'_>) -> Result<Option<Vec<u8>>, Error> {
    match d.datatype()? {
        Type::String | Type::Bytes => read_definite_string(d).map(|bytes| Some(bytes.to_vec())),
        Type::StringIndef | Type::BytesIndef => {
            d.set_position(d.position() + 1);
            let mut bytes = Vec::new();
            while !skip_if_one_of(d, &[BREAK]) {
                bytes.extend_from_slice(read_definite_string(d)?);
            }
            Ok(Some(bytes))
        }
        Type::Break => Err(Error::type_mismatch(Type::Break).at(d.position())),
        _ => d.skip().map(|()| None),
    }
}

/// Reads the raw bytes of a definite-length text or byte string, without validating UTF-8.
fn read_definite_string<'b>(d: &mut Decoder<'b>) -> Result<&'b [u8], Error> {
    let (kind, rest) = (d.datatype()?, &d.input()[d.position()..]);
    if !matches!(kind, Type::String | Type::Bytes) {
        return Err(Error::type_mismatch(kind).at(d.position()));
    }
    // With its major type bits cleared, the string's head decodes as an unsigned integer, which is the length.
    let mut head = rest[..rest.len().min(9)].to_vec();
    head[0] &= 0x1f;
    let mut length = Decoder::new(&head);
    let (len, start) = (usize::try_from(length.u64()?).ok(), length.position());
    let bytes = len.and_then(|len| rest[start..].get(..len)).ok_or_else(Error::end_of_input)?;
    d.set_position(d.position() + start + bytes.len());
    Ok(bytes)
}

/// Reads an integer. A floating-point value is accepted too, and rounded.
pub(super) fn read_integer(d: &mut Decoder<'_>) -> Result<i64, Error> {
    #[expect(clippy::cast_possible_truncation, reason = "the cast saturates, and only emulators write fractions")]
    match d.datatype()? {
        Type::F32 => Ok(d.f32()?.round() as i64),
        Type::F64 => Ok(d.f64()?.round() as i64),
        _ => d.i64(),
    }
}

/// A Unix timestamp, in the unit that the server appears to use. Its CBOR tag is optional.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CborTimestamp {
    Millis(i64),
    /// A value too small to be milliseconds, so the server must have sent seconds.
    Seconds(i64),
}

impl CborTimestamp {
    /// Reads a CBOR timestamp, skipping any tags, and infers from its magnitude whether it is in seconds or
    /// milliseconds.
    pub(super) fn read(d: &mut Decoder<'_>) -> Result<Self, Error> {
        while d.datatype()? == Type::Tag {
            d.tag()?;
        }
        read_integer(d).map(Self::from_raw)
    }

    /// Infers the unit of a Unix timestamp from its magnitude, because some emulators send seconds instead of
    /// milliseconds.
    pub(super) fn from_raw(value: i64) -> Self {
        if (1..MIN_PLAUSIBLE_MILLIS).contains(&value) { Self::Seconds(value) } else { Self::Millis(value) }
    }

    pub(super) fn millis(self) -> i64 {
        match self {
            Self::Millis(millis) => millis,
            Self::Seconds(seconds) => seconds.saturating_mul(1_000),
        }
    }
}

/// Encodes a JSON value as CBOR. This library's requests contain only integer numbers.
pub(super) fn write_json<W: Write>(e: &mut Encoder<W>, value: &Value) -> Result<(), encode::Error<W::Error>> {
    match value {
        Value::Null => e.null()?,
        Value::Bool(value) => e.bool(*value)?,
        Value::Number(number) => match (number.as_i64(), number.as_f64()) {
            (Some(whole), _) => e.i64(whole)?,
            (None, fraction) => e.f64(fraction.unwrap_or_default())?,
        },
        Value::String(text) => e.str(text)?,
        Value::Array(items) => {
            e.array(items.len() as u64)?;
            return items.iter().try_for_each(|item| write_json(e, item));
        }
        Value::Object(members) => return write_members(e, members, 0),
    };
    Ok(())
}

/// Writes a map header and `members`. The header also counts `extra_members` further entries, which the caller must
/// write afterwards.
pub(super) fn write_members<W: Write>(
    e: &mut Encoder<W>,
    members: &Map<String, Value>,
    extra_members: u64,
) -> Result<(), encode::Error<W::Error>> {
    e.map(members.len() as u64 + extra_members)?;
    members.iter().try_for_each(|(name, member)| {
        e.str(name)?;
        write_json(e, member)
    })
}

/// Converts the text members of a CBOR map to a JSON object. An error body has no other members.
///
/// Never fails: an unreadable body yields an empty or partial object, so that the error can still be classified by its
/// status and headers.
pub(super) fn texts_as_json(body: &[u8]) -> Value {
    let mut texts = Map::new();
    let read = read_map(&mut Decoder::new(body), |d, name| {
        match d.datatype()? {
            Type::String | Type::StringIndef => {
                drop(texts.insert(String::from_utf8_lossy(name).into_owned(), read_text(d)?.into()));
            }
            _ => d.skip()?,
        }
        Ok(())
    });
    // Ignore a decoding error, because the members read before it are still valid.
    drop(read);
    texts.into()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn written(value: &Value) -> Vec<u8> {
        let mut e = Encoder::new(Vec::new());
        write_json(&mut e, value).unwrap();
        e.into_writer()
    }

    #[test]
    fn a_request_is_written_with_the_types_of_its_json() {
        let value = json!({ "A": "i", "B": 1000, "C": [true, null, -1], "D": 1.5 });
        let bytes = b"\xa4\x61A\x61i\x61B\x19\x03\xe8\x61C\x83\xf5\xf6\x20\x61D\xfb\x3f\xf8\0\0\0\0\0\0";
        assert_eq!(written(&value), bytes);
    }

    #[test]
    fn an_error_is_its_texts_and_a_broken_one_those_before_the_break() {
        let error = json!({ "__type": "ExpiredIteratorException", "message": "old" });
        assert_eq!(texts_as_json(&written(&error)), error);
        let more = json!({ "A": { "B": [1] }, "message": "old" });
        assert_eq!(texts_as_json(&written(&more)), json!({ "message": "old" }));
        let indefinite = b"\xbf\x67message\x7f\x62ol\x61d\xff\xff";
        assert_eq!(texts_as_json(indefinite), json!({ "message": "old" }));
        assert_eq!(texts_as_json(b"\xa2\x61A\x61b\x61C"), json!({ "A": "b" }));
        assert_eq!(texts_as_json(b"<html>"), json!({}));
    }

    #[test]
    fn a_time_has_a_tag_or_none_and_is_in_milliseconds_unless_it_would_be_before_1973() {
        let table: [(&[u8], CborTimestamp); 6] = [
            // Captured between the AWS SDK for Java and a server.
            (b"\xc1\x1b\x00\x00\x01\xa0\x13\xac\xcc\x38", CborTimestamp::Millis(1_787_036_486_712)),
            (b"\x1b\x00\x00\x01\xa0\x13\xac\xcc\x38", CborTimestamp::Millis(1_787_036_486_712)),
            (b"\xfb\x42\x7a\x01\x3a\xcc\xc3\x80\x00", CborTimestamp::Millis(1_787_036_486_712)),
            (b"\x1a\x6a\x84\x22\x06", CborTimestamp::Seconds(1_787_044_358)),
            (b"\x00", CborTimestamp::Millis(0)),
            (b"\x20", CborTimestamp::Millis(-1)),
        ];
        for (bytes, time) in table {
            assert_eq!(CborTimestamp::read(&mut Decoder::new(bytes)).unwrap(), time, "{bytes:x?}");
        }
        assert_eq!(CborTimestamp::Seconds(1_787_044_358).millis(), 1_787_044_358_000);
        assert!(CborTimestamp::read(&mut Decoder::new(b"\x61x")).is_err());
    }
}
