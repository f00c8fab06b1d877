//! Defines which values each column type accepts, and converts them to their stored form. Whole numbers and decimals
//! are never rounded. This module does no I/O.

use std::ops::Range;

use aws_smithy_types::{DateTime, date_time::Format};
use parquet::{
    basic::{ConvertedType, LogicalType, TimeUnit, Type as Physical},
    schema::types::Type,
};

const NANOS_PER_DAY: i128 = 86_400_000_000_000;

/// The years 1 to 9999, in nanoseconds since 1970. A single time far outside this range makes readers fail on the whole
/// file.
const VALID_NANOS_RANGE: Range<i128> = -719_162 * NANOS_PER_DAY..2_932_897 * NANOS_PER_DAY;

/// The number of decimal digits that an `f64` always preserves. A number with more digits may already have been
/// rounded.
const MAX_EXACT_F64_DIGITS: usize = 15;

/// The type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeafType {
    Boolean,
    Integer {
        bits: u32,
        is_signed: bool,
    },
    Float,
    Double,
    Text,
    Json,
    Binary,
    /// A time in UTC. Holds the length of the column's unit in nanoseconds.
    Timestamp(i128),
    /// A time without a zone. Holds the length of the column's unit in nanoseconds.
    LocalTime(i128),
    Date,
    /// A decimal number. `bytes` is its width if it is stored as a fixed-length byte array, and `None` if it is stored
    /// as an integer.
    Decimal {
        precision: u32,
        scale: usize,
        bytes: Option<usize>,
    },
}

/// A scalar value as serialized by a payload, before conversion to the column's type.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scalar<'a> {
    Boolean(bool),
    Integer(i128),
    Float(f64),
    /// The JSON text of a number.
    JsonNumber(&'a str),
    Text(&'a str),
    Bytes(&'a [u8]),
    /// A time in nanoseconds since 1970.
    Time(i128),
}

/// A value in the form that a column stores.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ColumnValue<'a> {
    /// An integer, or the bits of an `f64`.
    Word(u64),
    Bytes(&'a [u8]),
    /// A number, and how many of its low-order bytes to store in big-endian order.
    BigEndian(i128, usize),
}

impl LeafType {
    /// Returns the column type for a primitive schema field, or `None` if the type is not supported.
    pub(super) fn from_field(field: &Type) -> Option<Self> {
        use ConvertedType as C;
        let (info, physical) = (field.get_basic_info(), field.get_physical_type());
        let integer = |bits, is_signed| Self::Integer { bits, is_signed };
        Some(match (info.logical_type_ref(), info.converted_type(), physical) {
            (Some(LogicalType::Timestamp(time)), ..) => {
                let unit = match time.unit {
                    TimeUnit::NANOS => 1,
                    TimeUnit::MICROS => 1_000,
                    TimeUnit::MILLIS => 1_000_000,
                };
                if time.is_adjusted_to_u_t_c { Self::Timestamp(unit) } else { Self::LocalTime(unit) }
            }
            (_, C::TIMESTAMP_MICROS, _) => Self::Timestamp(1_000),
            (_, C::TIMESTAMP_MILLIS, _) => Self::Timestamp(1_000_000),
            (_, C::DATE, _) => Self::Date,
            (_, C::UTF8 | C::ENUM, _) => Self::Text,
            (_, C::JSON, _) => Self::Json,
            (_, C::DECIMAL, _) => {
                let bytes = match field {
                    Type::PrimitiveType { physical_type: Physical::INT32 | Physical::INT64, .. } => None,
                    Type::PrimitiveType { type_length: bytes @ 1..=16, .. } => Some(usize::try_from(*bytes).ok()?),
                    _ => return None,
                };
                Self::Decimal {
                    precision: field.get_precision().try_into().ok()?,
                    scale: field.get_scale().try_into().ok()?,
                    bytes,
                }
            }
            (_, C::INT_8, _) => integer(8, true),
            (_, C::INT_16, _) => integer(16, true),
            (_, C::INT_32, _) | (None, C::NONE, Physical::INT32) => integer(32, true),
            (_, C::INT_64, _) | (None, C::NONE, Physical::INT64) => integer(64, true),
            (_, C::UINT_8, _) => integer(8, false),
            (_, C::UINT_16, _) => integer(16, false),
            (_, C::UINT_32, _) => integer(32, false),
            (_, C::UINT_64, _) => integer(64, false),
            (None, C::NONE, Physical::BOOLEAN) => Self::Boolean,
            (None, C::NONE, Physical::FLOAT) => Self::Float,
            (None, C::NONE, Physical::DOUBLE) => Self::Double,
            (None, C::NONE, Physical::BYTE_ARRAY) => Self::Binary,
            _ => return None,
        })
    }

    /// Describes the values that this type accepts, for use in an error message.
    pub(super) fn describe_expected(self) -> String {
        match self {
            Self::Boolean => "a boolean".into(),
            Self::Integer { bits, is_signed } => {
                format!("a whole number of {bits} bits{}", if is_signed { "" } else { " without a sign" })
            }
            Self::Float => "a number in the range of a float".into(),
            Self::Double => "a number".into(),
            Self::Text | Self::Json => "a string".into(),
            Self::Binary => "bytes or a string".into(),
            Self::Timestamp(_) => {
                "a time in the years 1 to 9999: in the unit of the column, or in RFC 3339 with a zone \
                                   such as Z, because the column is in UTC. For local times, use TIMESTAMP(unit, false)"
                    .into()
            }
            Self::LocalTime(_) => "a time in the years 1 to 9999: in the unit of the column, or in RFC 3339".into(),
            Self::Date => "a day in the years 1 to 9999: a number, or YYYY-MM-DD".into(),
            Self::Decimal { precision, scale, .. } => {
                format!(
                    "a number of {precision} digits, {scale} after the point; beyond {MAX_EXACT_F64_DIGITS} no float"
                )
            }
        }
    }

    /// Converts `value` to this type's stored form. Returns `None` if the value has the wrong type or is out of range.
    #[inline]
    pub(super) fn convert(self, value: Scalar<'_>) -> Option<ColumnValue<'_>> {
        match (self, value) {
            (Self::Text | Self::Json | Self::Binary, Scalar::Text(text)) => Some(ColumnValue::Bytes(text.as_bytes())),
            (Self::Binary, Scalar::Bytes(bytes)) => Some(ColumnValue::Bytes(bytes)),
            (Self::Boolean, Scalar::Boolean(is_true)) => Some(ColumnValue::Word(is_true.into())),
            (Self::Integer { bits, is_signed }, number) => encode_integer(to_integer(number)?, bits, is_signed),
            (Self::Double, number) => Some(ColumnValue::Word(to_float(number)?.to_bits())),
            (Self::Float, number) => {
                let fits = |number: &f64| !number.is_finite() || number.abs() <= f64::from(f32::MAX);
                Some(ColumnValue::Word(to_float(number).filter(fits)?.to_bits()))
            }
            (Self::Timestamp(unit), Scalar::Text(text)) => encode_time(parse_zoned_nanos(text)?, unit),
            (Self::LocalTime(unit), Scalar::Text(text)) => {
                encode_time(parse_rfc3339_nanos(&(split_zone(text)?.0 + "Z"))?, unit)
            }
            (Self::Timestamp(unit) | Self::LocalTime(unit), Scalar::Time(nanos)) => encode_time(nanos, unit),
            (Self::Timestamp(unit) | Self::LocalTime(unit), number) => {
                encode_time(to_integer(number)?.checked_mul(unit)?, unit)
            }
            (Self::Date, Scalar::Text(day)) => {
                encode_time(parse_rfc3339_nanos(&format!("{day}T00:00:00Z"))?, NANOS_PER_DAY)
            }
            (Self::Date, number) => encode_time(to_integer(number)?.checked_mul(NANOS_PER_DAY)?, NANOS_PER_DAY),
            (Self::Decimal { precision, scale, bytes }, number) => {
                let fits = |scaled: &i128| 10_u128.checked_pow(precision).is_none_or(|end| scaled.unsigned_abs() < end);
                let scaled = to_scaled_integer(number, scale).filter(fits)?;
                bytes.map_or_else(
                    || encode_integer(scaled, 64, true),
                    |bytes| Some(ColumnValue::BigEndian(scaled, bytes)),
                )
            }
            _ => None,
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the range is checked, and Parquet keeps the low bits")]
fn encode_integer(number: i128, bits: u32, is_signed: bool) -> Option<ColumnValue<'static>> {
    let range = if is_signed { -(1 << (bits - 1))..1 << (bits - 1) } else { 0..1 << bits };
    range.contains(&number).then_some(ColumnValue::Word(number.cast_unsigned() as u64))
}

/// Converts nanoseconds since 1970 to a count of units of `unit` nanoseconds, rounding down. Returns `None` if the time
/// is outside the years 1 to 9999 or the count does not fit into 64 bits.
fn encode_time(nanos: i128, unit: i128) -> Option<ColumnValue<'static>> {
    encode_integer(VALID_NANOS_RANGE.contains(&nanos).then(|| nanos.div_euclid(unit))?, 64, true)
}

/// Returns `number` as an integer for a Parquet column, or `None` if it is not exactly a whole number.
#[inline]
fn to_integer(number: Scalar<'_>) -> Option<i128> {
    match number {
        Scalar::Integer(number) => Some(number),
        Scalar::Float(_) | Scalar::JsonNumber(_) => to_scaled_integer(number, 0),
        _ => None,
    }
}

/// Returns `number` as an `f64` for a Parquet float column, rounding if necessary. Returns `None` if it is not a
/// number, or is JSON text outside the range of an `f64`.
#[expect(clippy::cast_precision_loss, reason = "the column is of floating point")]
fn to_float(number: Scalar<'_>) -> Option<f64> {
    match number {
        Scalar::Integer(number) => Some(number as f64),
        Scalar::Float(number) => Some(number),
        Scalar::JsonNumber(text) => text.parse().ok().filter(|number: &f64| number.is_finite()),
        _ => None,
    }
}

fn parse_rfc3339_nanos(time: &str) -> Option<i128> {
    DateTime::from_str(time, Format::DateTimeWithOffset).ok().map(|time| time.as_nanos())
}

/// Parses a time with a zone into nanoseconds since 1970. Returns `None` if the time is malformed or has no zone.
fn parse_zoned_nanos(time: &str) -> Option<i128> {
    parse_rfc3339_nanos(time)
        .or_else(|| split_zone(time).and_then(|(local, zone)| parse_rfc3339_nanos(&(local + &zone?))))
}

/// Splits a time as written by databases and `strftime` into its local part and its zone, if any, and normalizes both
/// to RFC 3339. Returns `None` if the format is not recognized.
fn split_zone(time: &str) -> Option<(String, Option<String>)> {
    let (day, rest) = (time.get(..10)?, time.get(10..)?.strip_prefix(['T', 't', ' '])?);
    let (clock, zone) = rest.split_at(rest.find(['Z', 'z', '+', '-', ' ']).unwrap_or(rest.len()));
    let zone = zone.trim_start();
    let is_offset = |digits: &[u8]| digits.iter().all(u8::is_ascii_digit);
    let zone = match *zone.as_bytes() {
        [] => None,
        [b'Z' | b'z'] | [b'U', b'T', b'C'] => Some("Z".into()),
        [b'+' | b'-', tens, ones] if is_offset(&[tens, ones]) => Some(format!("{zone}:00")),
        [b'+' | b'-', a, b, c, d] | [b'+' | b'-', a, b, b':', c, d] if is_offset(&[a, b, c, d]) => {
            Some(format!("{}:{}", &zone[..3], &zone[zone.len() - 2..]))
        }
        _ => return None,
    };
    Some((format!("{day}T{clock}"), zone))
}

/// Returns `number` multiplied by `10^scale`, computed exactly from its decimal digits.
///
/// Returns `None` if the result is not a whole number or overflows, or if `number` is a float with too many digits to
/// be exact.
fn to_scaled_integer(number: Scalar<'_>, scale: usize) -> Option<i128> {
    let (text, max_digits) = match number {
        Scalar::Integer(number) => (number.to_string(), usize::MAX),
        Scalar::Float(number) => (number.to_string(), MAX_EXACT_F64_DIGITS),
        Scalar::JsonNumber(text) | Scalar::Text(text) => (text.to_owned(), usize::MAX),
        _ => return None,
    };
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((&text, "0"));
    let (sign, mantissa) = mantissa.strip_prefix('-').map_or((1, mantissa), |mantissa| (-1, mantissa));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let all_digits = [integer, fraction].concat();
    let (digits, exponent) = (all_digits.trim_end_matches('0'), exponent.parse::<i32>().ok()?);
    if integer.is_empty() || !all_digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    } else if digits.is_empty() {
        return Some(0);
    }
    let zeros = (integer.len() + scale).checked_add_signed(exponent.try_into().ok()?)?.checked_sub(digits.len())?;
    // Count the integer part's trailing zeros as digits too. A large float prints with zeros that the original number
    // may not have had.
    let is_exact = digits.trim_start_matches('0').len().max(integer.len()) <= max_digits;
    let digits = digits.parse::<i128>().ok().filter(|_| is_exact)?;
    (sign * digits).checked_mul(10_i128.checked_pow(zeros.try_into().ok()?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_stored_exactly_or_not_at_all() {
        use Scalar::{Float, Integer, JsonNumber, Text};
        let (byte, unsigned) =
            (LeafType::Integer { bits: 8, is_signed: true }, LeafType::Integer { bits: 64, is_signed: false });
        let (money, millis) =
            (LeafType::Decimal { precision: 5, scale: 2, bytes: None }, LeafType::Timestamp(1_000_000));
        let table = [
            (byte, Integer(-128), Some(-128)),
            (byte, Integer(128), None),
            (byte, Float(3.0), Some(3)),
            (byte, Float(1.5), None),
            (byte, Float(f64::NAN), None),
            (byte, Text("1"), None),
            (unsigned, Integer(u64::MAX.into()), Some(-1)),
            (unsigned, Integer(-1), None),
            (unsigned, Float(1e300), None),
            (unsigned, Float(9_007_199_254_740_994.0), None),
            (unsigned, JsonNumber("9007199254740993.0"), Some(9_007_199_254_740_993)),
            (unsigned, JsonNumber("1.5e3"), Some(1_500)),
            (unsigned, JsonNumber("1e999999999"), None),
            (unsigned, JsonNumber("-0.0"), Some(0)),
            (LeafType::Float, Float(1e39), None),
            (LeafType::Double, JsonNumber("1e999"), None),
            (money, JsonNumber("1200E-4"), Some(12)),
            (money, JsonNumber("123e-4"), None),
            (millis, Integer(1_767_225_600_000_000_000), None),
            (LeafType::Date, Text("0001-01-01"), Some(-719_162)),
            (LeafType::Date, Text("9999-12-31"), Some(2_932_896)),
            (LeafType::Date, Integer(2_932_897), None),
            (LeafType::Text, Integer(1), None),
            (money, Text("-999.990"), Some(-99_999)),
            (money, Text("-0.5"), Some(-50)),
            (money, Float(19.9), Some(1_990)),
            (money, Integer(1_000), None),
            (money, Float(0.001), None),
            (money, Text(""), None),
            (money, Text(".-5"), None),
            (millis, Text("1970-01-01T01:00:01.5+01:00"), Some(1_500)),
            (millis, Text("1969-12-31T23:59:59.9995Z"), Some(-1)),
            (millis, Text("yesterday"), None),
            (millis, Float(1.5), None),
            (LeafType::Timestamp(1), Text("2300-01-01T00:00:00Z"), None),
            (LeafType::Date, Text("1969-12-30"), Some(-2)),
            (LeafType::Date, Text("2026-02-30"), None),
        ];
        for (leaf, value, stored) in table {
            assert_eq!(
                leaf.convert(value),
                stored.map(|word: i64| ColumnValue::Word(word.cast_unsigned())),
                "{leaf:?}, {value:?}"
            );
        }
    }
}
