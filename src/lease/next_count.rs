//! Increments a row's epoch or counter. These numbers must never decrease, so a write that would exceed the store's
//! maximum fails.

use std::fmt::Display;

use crate::error::service::{StoreError, StoreErrorKind};

/// Returns `number + 1`, or an error that names `row` and `column` if the result would exceed `max`.
pub(super) fn next_count(row: impl Display, column: &str, number: u64, max: u64) -> Result<u64, StoreError> {
    match number.checked_add(1).filter(|next| *next <= max) {
        Some(next) => Ok(next),
        None => Err(overflow_error(row, column, number)),
    }
}

/// Builds the error for a row that cannot be written, because `column` (its epoch or counter) has reached the maximum.
pub(super) fn overflow_error(row: impl Display, column: &str, number: u64) -> StoreError {
    let message = format!("{row}: {column} is {number}, the largest number, so the row cannot be written");
    StoreError::new(format!("{message}; fix the row")).with_kind(StoreErrorKind::UnreadableRow)
}

#[cfg(test)]
mod tests {
    use super::*;

    // E2
    #[test]
    fn a_number_grows_up_to_the_largest_one_and_no_further() {
        assert_eq!(next_count("row", "epoch", 0, 9).unwrap(), 1);
        assert_eq!(next_count("row", "epoch", 8, 9).unwrap(), 9);
        for (number, most) in [(9, 9), (10, 9), (u64::MAX, u64::MAX)] {
            let error = next_count("row \"a\"", "epoch", number, most).unwrap_err();
            let text =
                format!("row \"a\": epoch is {number}, the largest number, so the row cannot be written; fix the row");
            assert_eq!((error.to_string(), error.kind()), (text, StoreErrorKind::UnreadableRow));
        }
    }
}
