//! DynamoDB numbers: decimals of up to 38 digits, which no primitive type can hold.

use std::fmt;

/// The maximum absolute exponent, well beyond DynamoDB's range of 10^±130. This bounds the length of a number that is
/// formatted without an exponent.
const MAX_EXPONENT: i64 = 400;

/// An exact decimal number, `digits` × 10^`exponent`. It is normalized, so equal numbers have equal fields.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Decimal {
    is_negative: bool,
    /// The significant digits, without leading or trailing zeros. Empty for zero.
    digits: String,
    exponent: i64,
}

/// A primitive value that represents a [`Decimal`] without loss.
#[derive(Debug, PartialEq)]
pub(super) enum Primitive {
    Unsigned(u64),
    Signed(i64),
    /// A float that formats as the same decimal number.
    Float(f64),
}

impl Decimal {
    /// Parses the text of a DynamoDB number exactly, with an optional sign, fraction and exponent. Returns `None` if
    /// `text` is not a number, or if the normalized exponent exceeds [`MAX_EXPONENT`] in magnitude.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let unsigned = mantissa.strip_prefix(['-', '+']).unwrap_or(mantissa);
        let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
        let all_digits = [whole, fraction].concat();
        if all_digits.is_empty() || !all_digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let exponent = i64::from(exponent.parse::<i32>().ok()?);
        let digits = all_digits.trim_matches('0').to_owned();
        if digits.is_empty() {
            return Some(Self { is_negative: false, digits, exponent: 0 });
        }
        let zeros = all_digits.len() - all_digits.trim_end_matches('0').len();
        let exponent = exponent + i64::try_from(zeros).ok()? - i64::try_from(fraction.len()).ok()?;
        (exponent.abs() <= MAX_EXPONENT).then(|| Self { is_negative: text.starts_with('-'), digits, exponent })
    }

    /// Converts the number to the first of `u64`, `i64` and `f64` that represents it without loss. Returns `None` if
    /// all three would lose digits. Callers then pass the number on as a string, so that it is never rounded.
    pub(super) fn to_primitive(&self) -> Option<Primitive> {
        let text = self.to_string();
        let whole = text.parse().map(Primitive::Unsigned).or_else(|_| text.parse().map(Primitive::Signed));
        let round_trips = |float: &f64| Self::parse(&format!("{float:e}")).as_ref() == Some(self);
        whole.ok().or_else(|| text.parse().ok().filter(round_trips).map(Primitive::Float))
    }
}

/// Formats the number as a JSON number without an exponent.
impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (sign, digits) = (if self.is_negative { "-" } else { "" }, &self.digits);
        let places = usize::try_from(self.exponent.unsigned_abs()).map_err(|_| fmt::Error)?;
        if self.exponent >= 0 {
            return write!(f, "{sign}{digits:0>1}{:0<places$}", "");
        }
        let (whole, fraction) = digits.split_at(digits.len().saturating_sub(places));
        write!(f, "{sign}{whole:0>1}.{fraction:0>places$}")
    }
}

#[cfg(test)]
mod tests {
    use super::{Primitive::*, *};

    #[test]
    fn a_number_keeps_its_digits_and_has_a_primitive_only_if_that_loses_none() {
        let table = [
            ("-0.00", "0", Some(Unsigned(0))),
            ("+007", "7", Some(Unsigned(7))),
            ("1.5E+3", "1500", Some(Unsigned(1_500))),
            ("-9223372036854775808", "-9223372036854775808", Some(Signed(i64::MIN))),
            ("19.990", "19.99", Some(Float(19.99))),
            ("-.5e-2", "-0.005", Some(Float(-0.005))),
            ("1e20", "100000000000000000000", Some(Float(1e20))),
            ("18446744073709551617", "18446744073709551617", None),
            ("1234567890.123456789", "1234567890.123456789", None),
        ];
        for (text, plain, primitive) in table {
            let number = Decimal::parse(text).unwrap();
            assert_eq!((number.to_string().as_str(), number.to_primitive()), (plain, primitive), "{text}");
        }
        for text in ["", "-", ".", "1e", "--1", "1.2.3", "NaN", "inf", " 1", "1e999999999"] {
            assert_eq!(Decimal::parse(text), None, "{text}");
        }
    }
}
