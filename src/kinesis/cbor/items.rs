//! Maps, lists and times in CBOR, and texts from and to JSON.

use std::borrow::Cow;

use minicbor::{
    Decoder, Encoder,
    data::Type,
    decode::Error,
    encode::{self, Write},
};
use serde_json::{Map, Value};

/// A time below this cannot be in milliseconds: Kinesis is younger than 1973. Some emulators send seconds.
const MIN_PLAUSIBLE_MILLIS: i64 = 100_000_000_000;

/// Values of a single byte.
const NULL: u8 = 0xf6;
const UNDEFINED: u8 = 0xf7;
/// The end of a map, a list or a text without a length.
const BREAK: u8 = 0xff;

/// Calls `each` for every entry of a map, which must read or skip the value.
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

/// The name of a member. It is only compared, so nothing checks that it is valid text.
fn read_member_name<'b>(d: &mut Decoder<'b>) -> Result<&'b [u8], Error> {
    read_short_text(d).map_or_else(|| d.str().map(str::as_bytes), Ok)
}

/// The bytes of a text in one piece of at most 255 bytes, unchecked. None, and nothing is read, if it is anything else.
///
/// Most of a page of small records is such texts, and the decoder takes several times longer for one.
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

/// Calls `each` for every item of a list, which must read or skip it.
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

/// Whether a map or list has another entry. Its length is known or ends with a mark, which this skips.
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

/// Skips the next byte if it is one of these.
fn skip_if_one_of(d: &mut Decoder<'_>, heads: &[u8]) -> bool {
    let is_match = d.input().get(d.position()).is_some_and(|head| heads.contains(head));
    d.set_position(d.position() + usize::from(is_match));
    is_match
}

/// Skips a null. An absent value and a null mean the same.
pub(super) fn skip_null(d: &mut Decoder<'_>) -> bool {
    skip_if_one_of(d, &[NULL, UNDEFINED])
}

/// A text in one piece or in several.
pub(super) fn read_text<'b>(d: &mut Decoder<'b>) -> Result<Cow<'b, str>, Error> {
    match d.datatype()? {
        Type::StringIndef => d.str_iter()?.collect::<Result<String, _>>().map(Cow::Owned),
        _ => d.str().map(Cow::Borrowed),
    }
}

/// Reads any value. Returns the bytes of a text or a byte string, unchecked: the decoder cannot even skip a text that
/// is not UTF-8.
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

/// The bytes of a text or a byte string with a length.
fn read_definite_string<'b>(d: &mut Decoder<'b>) -> Result<&'b [u8], Error> {
    let (kind, rest) = (d.datatype()?, &d.input()[d.position()..]);
    if !matches!(kind, Type::String | Type::Bytes) {
        return Err(Error::type_mismatch(kind).at(d.position()));
    }
    // Without its major type, the head is a number: the length.
    let mut head = rest[..rest.len().min(9)].to_vec();
    head[0] &= 0x1f;
    let mut length = Decoder::new(&head);
    let (len, start) = (usize::try_from(length.u64()?).ok(), length.position());
    let bytes = len.and_then(|len| rest[start..].get(..len)).ok_or_else(Error::end_of_input)?;
    d.set_position(d.position() + start + bytes.len());
    Ok(bytes)
}

/// A whole number, also if it is written with a fraction.
pub(super) fn read_integer(d: &mut Decoder<'_>) -> Result<i64, Error> {
    #[expect(clippy::cast_possible_truncation, reason = "the cast saturates, and only emulators write fractions")]
    match d.datatype()? {
        Type::F32 => Ok(d.f32()?.round() as i64),
        Type::F64 => Ok(d.f64()?.round() as i64),
        _ => d.i64(),
    }
}

/// A time in Unix milliseconds, with its tag or without.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CborTimestamp {
    Millis(i64),
    /// The server wrote seconds.
    Seconds(i64),
}

impl CborTimestamp {
    pub(super) fn read(d: &mut Decoder<'_>) -> Result<Self, Error> {
        while d.datatype()? == Type::Tag {
            d.tag()?;
        }
        read_integer(d).map(Self::from_raw)
    }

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

/// Writes a JSON value. In the requests of this library, numbers are whole.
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

/// Writes the beginning of a map: these members. The caller writes as many `more`.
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

/// The texts of a map as a JSON object: all that an error consists of. Empty if the body cannot be read, so that the
/// status and the headers still say what happened.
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
    // The texts before a broken one are true.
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
