//! Decides which CSV values become JSON numbers, booleans and nulls. Does no I/O.

use clap::Args;
use serde_json::value::RawValue;

/// An `f64` represents every integer with this many digits exactly. A longer integer is treated as an id and stays a
/// string, because a consumer would round it.
const MAX_EXACT_DIGITS: usize = 15;

#[derive(Debug, Default, Args)]
pub(super) struct TypingOptions {
    /// Make numbers, booleans and nulls of the values of CSV that look so; 007, long ids and values in quotes stay text
    #[arg(long, alias = "infer-types")]
    pub(super) typed: bool,
    /// With --typed, keep this column as text; may be repeated
    #[arg(long, value_name = "COLUMN", requires = "typed")]
    pub(super) text_column: Vec<String>,
}

/// The kinds of values seen so far in a typed column.
#[derive(Clone, Copy, Default)]
pub(super) struct ColumnKinds {
    has_typed: bool,
    has_text: bool,
    has_warned: bool,
}

impl ColumnKinds {
    /// Records a value of the column, and returns whether to warn about the column, which is true at most once.
    ///
    /// The warning is due when a consumer with a typed field would reject some values: the column mixes strings with
    /// numbers or booleans, or has numbers with commas.
    pub(super) fn should_warn(&mut self, value: &str, is_quoted: bool) -> bool {
        let literal = json_literal(value).filter(|_| !is_quoted).map(RawValue::get);
        self.has_typed |= literal.is_some_and(|json| json != "null");
        self.has_text |= literal.is_none();
        let is_numeric_char = |ch: char| ch.is_ascii_digit() || "-,. \u{a0}".contains(ch);
        let has_comma = value.contains(',') && value.chars().all(is_numeric_char);
        (self.has_typed && self.has_text || has_comma) && !std::mem::replace(&mut self.has_warned, true)
    }
}

/// Returns the JSON number, boolean or null that `value` represents, or `None` if it stays a string. A number keeps its
/// digits as written.
pub(super) fn json_literal(value: &str) -> Option<&RawValue> {
    let unsigned = value.strip_prefix('-').unwrap_or(value);
    let digits = unsigned.bytes().take_while(u8::is_ascii_digit).count();
    let json = match value {
        "" | "null" | "NULL" | "\\N" => "null",
        "true" | "True" | "TRUE" => "true",
        "false" | "False" | "FALSE" => "false",
        _ if !(1..=MAX_EXACT_DIGITS).contains(&digits) => return None,
        _ if matches!(unsigned.as_bytes().get(digits), None | Some(b'.')) => {
            value.parse::<f64>().ok().filter(|number| number.is_finite()).map(|_| value)?
        }
        _ => return None,
    };
    // Parsing rejects leading zeros, which JSON does not allow, so `007` stays a string.
    serde_json::from_str(json).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_of_mixed_types_or_of_numbers_with_commas_is_a_surprise_once() {
        let table = [(["1", "", "2"], 0), (["a", "", "b, c"], 0), (["12", "007", "n/a"], 1), (["1,5", "2,5", "3"], 1)];
        for (values, surprises) in table {
            let mut kinds = ColumnKinds::default();
            assert_eq!(
                values.into_iter().filter(|value| kinds.should_warn(value, false)).count(),
                surprises,
                "{values:?}"
            );
        }
    }

    #[test]
    fn only_a_value_that_loses_nothing_gets_a_type() {
        for same in ["0", "-7", "1.50", "0.5", "1.5E+3", "999999999999999", "true", "null"] {
            assert_eq!(json_literal(same).map(RawValue::get), Some(same));
        }
        assert_eq!(["", "\\N", "FALSE"].map(|value| json_literal(value).unwrap().get()), ["null", "null", "false"]);
        for text in
            ["007", "-01", "+49", "1.", ".5", "1,5", "12E5", "1.0e999", "1234567890123456", "1.2.3", "Null", "1 "]
        {
            assert!(json_literal(text).is_none(), "{text}");
        }
    }
}
