//! Which values of a table become numbers, booleans and nulls: pure.

use clap::Args;
use serde_json::value::RawValue;

/// A double keeps every whole number with this many digits. A longer one is an id, which a consumer would round.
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

/// What the values of a typed column have been so far.
#[derive(Clone, Copy, Default)]
pub(super) struct ColumnKinds {
    has_typed: bool,
    has_text: bool,
    has_warned: bool,
}

impl ColumnKinds {
    /// Notes a value. True the first time that a consumer with a typed field would refuse some values of the column:
    /// it has text beside numbers or booleans, or numbers with commas.
    pub(super) fn should_warn(&mut self, value: &str, is_quoted: bool) -> bool {
        let literal = json_literal(value).filter(|_| !is_quoted).map(RawValue::get);
        self.has_typed |= literal.is_some_and(|json| json != "null");
        self.has_text |= literal.is_none();
        let is_numeric_char = |ch: char| ch.is_ascii_digit() || "-,. \u{a0}".contains(ch);
        let has_comma = value.contains(',') && value.chars().all(is_numeric_char);
        (self.has_typed && self.has_text || has_comma) && !std::mem::replace(&mut self.has_warned, true)
    }
}

/// The JSON that a value stands for, unless it is text. A number keeps its digits.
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
    // JSON has no leading zeros.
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
