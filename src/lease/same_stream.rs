//! Compares the creation times of streams, to detect a stream that was recreated under the same name (H7).

/// The tolerance if either creation time is in whole seconds, and so may have been truncated or rounded.
const COARSE_TOLERANCE_MILLIS: u64 = 2_000;

/// The tolerance if both creation times have millisecond precision. It is needed because the times are transmitted as
/// floating-point numbers.
const FINE_TOLERANCE_MILLIS: u64 = 1;

/// Returns whether two creation times, in Unix milliseconds, belong to the same stream, and not to a stream that was
/// deleted and recreated under the same name. Returns `true` if either time is unknown.
///
/// The comparison has a tolerance, because servers report the time in seconds or in milliseconds, depending on the
/// server and its version.
pub(crate) fn is_same_stream(one: Option<i64>, other: Option<i64>) -> bool {
    let Some((one, other)) = one.zip(other) else { return true };
    let in_seconds = one % 1_000 == 0 || other % 1_000 == 0;
    one.abs_diff(other) <= if in_seconds { COARSE_TOLERANCE_MILLIS } else { FINE_TOLERANCE_MILLIS }
}

#[cfg(test)]
mod tests {
    use super::*;

    // H7
    #[test]
    fn a_creation_time_in_another_precision_is_of_the_same_stream() {
        let created = 1_700_000_000_123;
        for (other, is_same) in [
            (created, true),
            (created + 1, true),
            (1_700_000_000_000, true),
            (1_700_000_001_000, true),
            (1_700_000_002_000, true),
            (1_699_999_999_000, true),
            (1_700_000_003_000, false),
            (1_699_999_998_000, false),
            // Both are in milliseconds, so the stream was recreated quickly.
            (created + 200, false),
            (created - 2, false),
            (i64::MIN, false),
        ] {
            assert_eq!(is_same_stream(Some(created), Some(other)), is_same, "{other}");
            assert_eq!(is_same_stream(Some(other), Some(created)), is_same, "{other}");
        }
        assert!(
            is_same_stream(None, Some(created)) && is_same_stream(Some(created), None) && is_same_stream(None, None)
        );
    }
}
