//! Which values a column takes, and what it stores of them: pure. Whole numbers and decimals are never rounded.

use std::ops::Range;

use aws_smithy_types::{DateTime, date_time::Format};
use parquet::{
    basic::{ConvertedType, LogicalType, TimeUnit, Type as Physical},
    schema::types::Type,
};

const NANOS_OF_A_DAY: i128 = 86_400_000_000_000;

/// The years 1 to 9999, in nanoseconds since 1970. Readers fail on a whole file for one time far beyond them.
const YEARS: Range<i128> = -719_162 * NANOS_OF_A_DAY..2_932_897 * NANOS_OF_A_DAY;

/// A `f64` keeps every decimal number with this many digits. One with more may have been rounded on its way here.
const EXACT_DIGITS: usize = 15;

/// The type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leaf {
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
    /// With the nanoseconds of its unit.
    Timestamp(i128),
    /// A time without a zone, with the nanoseconds of its unit.
    LocalTime(i128),
    Date,
    /// With its width, if it is stored as bytes.
    Decimal {
        precision: u32,
        scale: usize,
        bytes: Option<usize>,
    },
}

/// A value as a payload serializes it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scalar<'a> {
    Boolean(bool),
    Whole(i128),
    Real(f64),
    /// A number as JSON writes it.
    Number(&'a str),
    Text(&'a str),
    Bytes(&'a [u8]),
    /// Nanoseconds since 1970.
    Time(i128),
}

/// A value as a column keeps it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Stored<'a> {
    /// A number, or the bits of a `f64`.
    Word(u64),
    Bytes(&'a [u8]),
    /// So many of the last bytes of this number.
    BigEndian(i128, usize),
}

impl Leaf {
    /// None if the type is not supported.
    pub(super) fn of(field: &Type) -> Option<Self> {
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

    /// What it takes, in the words of an error.
    pub(super) fn expects(self) -> String {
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
                format!("a number of {precision} digits, {scale} after the point; beyond {EXACT_DIGITS} no float")
            }
        }
    }

    /// None if the value does not fit.
    #[inline]
    pub(super) fn store(self, value: Scalar<'_>) -> Option<Stored<'_>> {
        match (self, value) {
            (Self::Text | Self::Json | Self::Binary, Scalar::Text(text)) => Some(Stored::Bytes(text.as_bytes())),
            (Self::Binary, Scalar::Bytes(bytes)) => Some(Stored::Bytes(bytes)),
            (Self::Boolean, Scalar::Boolean(is_true)) => Some(Stored::Word(is_true.into())),
            (Self::Integer { bits, is_signed }, number) => within(whole(number)?, bits, is_signed),
            (Self::Double, number) => Some(Stored::Word(real(number)?.to_bits())),
            (Self::Float, number) => {
                let fits = |number: &f64| !number.is_finite() || number.abs() <= f64::from(f32::MAX);
                Some(Stored::Word(real(number).filter(fits)?.to_bits()))
            }
            (Self::Timestamp(unit), Scalar::Text(text)) => time(instant(text)?, unit),
            (Self::LocalTime(unit), Scalar::Text(text)) => time(nanos(&(split_zone(text)?.0 + "Z"))?, unit),
            (Self::Timestamp(unit) | Self::LocalTime(unit), Scalar::Time(nanos)) => time(nanos, unit),
            (Self::Timestamp(unit) | Self::LocalTime(unit), number) => time(whole(number)?.checked_mul(unit)?, unit),
            (Self::Date, Scalar::Text(day)) => time(nanos(&format!("{day}T00:00:00Z"))?, NANOS_OF_A_DAY),
            (Self::Date, number) => time(whole(number)?.checked_mul(NANOS_OF_A_DAY)?, NANOS_OF_A_DAY),
            (Self::Decimal { precision, scale, bytes }, number) => {
                let fits = |scaled: &i128| 10_u128.checked_pow(precision).is_none_or(|end| scaled.unsigned_abs() < end);
                let scaled = scaled(number, scale).filter(fits)?;
                bytes.map_or_else(|| within(scaled, 64, true), |bytes| Some(Stored::BigEndian(scaled, bytes)))
            }
            _ => None,
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the range is checked, and Parquet keeps the low bits")]
fn within(number: i128, bits: u32, is_signed: bool) -> Option<Stored<'static>> {
    let range = if is_signed { -(1 << (bits - 1))..1 << (bits - 1) } else { 0..1 << bits };
    range.contains(&number).then_some(Stored::Word(number.cast_unsigned() as u64))
}

fn time(nanos: i128, unit: i128) -> Option<Stored<'static>> {
    within(YEARS.contains(&nanos).then(|| nanos.div_euclid(unit))?, 64, true)
}

#[inline]
fn whole(number: Scalar<'_>) -> Option<i128> {
    match number {
        Scalar::Whole(number) => Some(number),
        Scalar::Real(_) | Scalar::Number(_) => scaled(number, 0),
        _ => None,
    }
}

#[expect(clippy::cast_precision_loss, reason = "the column is of floating point")]
fn real(number: Scalar<'_>) -> Option<f64> {
    match number {
        Scalar::Whole(number) => Some(number as f64),
        Scalar::Real(number) => Some(number),
        Scalar::Number(text) => text.parse().ok().filter(|number: &f64| number.is_finite()),
        _ => None,
    }
}

fn nanos(time: &str) -> Option<i128> {
    DateTime::from_str(time, Format::DateTimeWithOffset).ok().map(|time| time.as_nanos())
}

/// None for a time without a zone.
fn instant(time: &str) -> Option<i128> {
    nanos(time).or_else(|| split_zone(time).and_then(|(local, zone)| nanos(&(local + &zone?))))
}

/// A time as databases and `strftime` write it, in the form of RFC 3339: its local part, and its zone if it has one.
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

/// The number with its point moved right by `scale` digits. None unless that is a whole number.
fn scaled(number: Scalar<'_>, scale: usize) -> Option<i128> {
    let (text, most_digits) = match number {
        Scalar::Whole(number) => (number.to_string(), usize::MAX),
        Scalar::Real(number) => (number.to_string(), EXACT_DIGITS),
        Scalar::Number(text) | Scalar::Text(text) => (text.to_owned(), usize::MAX),
        _ => return None,
    };
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((&text, "0"));
    let (sign, mantissa) = mantissa.strip_prefix('-').map_or((1, mantissa), |mantissa| (-1, mantissa));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let all = [integer, fraction].concat();
    let (digits, exponent) = (all.trim_end_matches('0'), exponent.parse::<i32>().ok()?);
    if integer.is_empty() || !all.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    } else if digits.is_empty() {
        return Some(0);
    }
    let zeros = (integer.len() + scale).checked_add_signed(exponent.try_into().ok()?)?.checked_sub(digits.len())?;
    // The shortest form of a large float ends with zeros that its source need not have had.
    let is_exact = digits.trim_start_matches('0').len().max(integer.len()) <= most_digits;
    let digits = digits.parse::<i128>().ok().filter(|_| is_exact)?;
    (sign * digits).checked_mul(10_i128.checked_pow(zeros.try_into().ok()?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_stored_exactly_or_not_at_all() {
        use Scalar::{Number, Real, Text, Whole};
        let (byte, unsigned) =
            (Leaf::Integer { bits: 8, is_signed: true }, Leaf::Integer { bits: 64, is_signed: false });
        let (money, millis) = (Leaf::Decimal { precision: 5, scale: 2, bytes: None }, Leaf::Timestamp(1_000_000));
        let table = [
            (byte, Whole(-128), Some(-128)),
            (byte, Whole(128), None),
            (byte, Real(3.0), Some(3)),
            (byte, Real(1.5), None),
            (byte, Real(f64::NAN), None),
            (byte, Text("1"), None),
            (unsigned, Whole(u64::MAX.into()), Some(-1)),
            (unsigned, Whole(-1), None),
            (unsigned, Real(1e300), None),
            (unsigned, Real(9_007_199_254_740_994.0), None),
            (unsigned, Number("9007199254740993.0"), Some(9_007_199_254_740_993)),
            (unsigned, Number("1.5e3"), Some(1_500)),
            (unsigned, Number("1e999999999"), None),
            (unsigned, Number("-0.0"), Some(0)),
            (Leaf::Float, Real(1e39), None),
            (Leaf::Double, Number("1e999"), None),
            (money, Number("1200E-4"), Some(12)),
            (money, Number("123e-4"), None),
            (millis, Whole(1_767_225_600_000_000_000), None),
            (Leaf::Date, Text("0001-01-01"), Some(-719_162)),
            (Leaf::Date, Text("9999-12-31"), Some(2_932_896)),
            (Leaf::Date, Whole(2_932_897), None),
            (Leaf::Text, Whole(1), None),
            (money, Text("-999.990"), Some(-99_999)),
            (money, Text("-0.5"), Some(-50)),
            (money, Real(19.9), Some(1_990)),
            (money, Whole(1_000), None),
            (money, Real(0.001), None),
            (money, Text(""), None),
            (money, Text(".-5"), None),
            (millis, Text("1970-01-01T01:00:01.5+01:00"), Some(1_500)),
            (millis, Text("1969-12-31T23:59:59.9995Z"), Some(-1)),
            (millis, Text("yesterday"), None),
            (millis, Real(1.5), None),
            (Leaf::Timestamp(1), Text("2300-01-01T00:00:00Z"), None),
            (Leaf::Date, Text("1969-12-30"), Some(-2)),
            (Leaf::Date, Text("2026-02-30"), None),
        ];
        for (leaf, value, stored) in table {
            assert_eq!(
                leaf.store(value),
                stored.map(|word: i64| Stored::Word(word.cast_unsigned())),
                "{leaf:?}, {value:?}"
            );
        }
    }
}
