//! The text form of a [`KinesisPosition`], for configuration files and command lines, and of an [`Origin`], for logs.

use std::{fmt, str::FromStr, time::Duration};

use aws_smithy_types::date_time::{DateTime, Format};

use crate::{
    error::KinesisError,
    position::{KinesisPosition, Origin, Position, RequestedPosition},
    util::truncate::truncate,
};

/// The units of an `ago` duration and their lengths in milliseconds, longest first.
const UNITS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000), ("ms", 1)];

const EXPECTED_FORMATS: &str = "horizon, latest, a time such as 2026-01-01T00:00:00Z or in Unix milliseconds, 90min \
                     ago, at SHARD:NUMBER or after SHARD:NUMBER";

/// Formats the position in the form that [`FromStr`] parses.
impl fmt::Display for KinesisPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            RequestedPosition::Ago(time) => {
                let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
                let (unit, length) = *UNITS.iter().find(|(_, length)| millis % length == 0).unwrap_or(&("ms", 1));
                write!(f, "{}{unit} ago", millis / length)
            }
            RequestedPosition::Fixed(Position::Horizon) => f.write_str("horizon"),
            RequestedPosition::Fixed(Position::Latest) => f.write_str("latest"),
            RequestedPosition::Fixed(Position::Timestamp(millis)) => {
                match DateTime::from_millis(*millis).fmt(Format::DateTime) {
                    Ok(time) => f.write_str(&time),
                    Err(_) => write!(f, "{millis}"),
                }
            }
            RequestedPosition::Fixed(Position::Sequence(shard, number)) => write!(f, "at {shard}:{number}"),
            RequestedPosition::Fixed(Position::After(shard, number)) => write!(f, "after {shard}:{number}"),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Horizon => f.write_str("horizon"),
            Self::Latest => f.write_str("latest"),
            Self::Timestamp(millis) => write!(f, "{}", KinesisPosition::timestamp(*millis)),
            Self::At(from) => match from.sub_sequence_number() {
                0 => write!(f, "at record {}", from.sequence_number()),
                // A plain record counts as one user record, so this is also how a shard opens after a checkpoint.
                1 => write!(f, "after record {} (if aggregated, after its first user record)", from.sequence_number()),
                skipped => write!(f, "after {skipped} user records of record {}", from.sequence_number()),
            },
            Self::After(number) => write!(f, "after record {number}"),
        }
    }
}

/// Parses the text form of a position:
///
/// - `horizon` or `TRIM_HORIZON`
/// - `latest`
/// - a time in RFC 3339 or in Unix milliseconds
/// - a relative time such as `90min ago`, with the unit `d`, `h`, `min`, `s` or `ms`
/// - `at SHARD:NUMBER` or `after SHARD:NUMBER`
///
/// Any other text fails with [`KinesisError::Invalid`].
impl FromStr for KinesisPosition {
    type Err = KinesisError;

    fn from_str(text: &str) -> Result<Self, KinesisError> {
        let text = text.trim();
        let position = match text.split_once(' ') {
            Some(("at", record)) => record.split_once(':').and_then(|(shard, number)| {
                let number = number.parse().ok()?;
                Some(Self::fixed(Position::Sequence(shard.into(), number)))
            }),
            Some(("after", record)) => record.split_once(':').map(|(shard, number)| Self::after(shard, number)),
            _ if ["horizon", "trim_horizon"].iter().any(|name| text.eq_ignore_ascii_case(name)) => {
                Some(Self::horizon())
            }
            _ if text.eq_ignore_ascii_case("latest") => Some(Self::latest()),
            _ => text
                .strip_suffix("ago")
                .and_then(parse_duration)
                .map(Self::ago)
                .or_else(|| parse_timestamp(text).map(Self::timestamp)),
        };
        let invalid_error =
            || KinesisError::invalid("position", format!("expected {EXPECTED_FORMATS}; given: {:?}", truncate(text)));
        position.ok_or_else(invalid_error)
    }
}

/// Serializes the position as its text form.
#[cfg(feature = "serde")]
impl serde::Serialize for KinesisPosition {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for KinesisPosition {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Parses an integer followed by a unit from [`UNITS`], such as `90min`.
fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|character: char| !character.is_ascii_digit())?);
    let (_, length) = UNITS.iter().find(|(name, _)| *name == unit.trim())?;
    number.parse::<u64>().ok()?.checked_mul(*length).map(Duration::from_millis)
}

/// Parses a time in Unix milliseconds or in RFC 3339, and returns it in Unix milliseconds.
fn parse_timestamp(text: &str) -> Option<i64> {
    let parse_rfc3339 = || DateTime::from_str(text, Format::DateTimeWithOffset).ok()?.to_millis().ok();
    text.parse().ok().or_else(parse_rfc3339)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::extended_sequence_number::ExtendedSequenceNumber;

    // L5
    #[test]
    fn an_origin_is_logged_in_words() {
        let at = |number: &str| Origin::At(number.parse().unwrap());
        let table = [
            (Origin::Horizon, "horizon"),
            (Origin::Latest, "latest"),
            (Origin::Timestamp(1_767_225_600_123), "2026-01-01T00:00:00.123Z"),
            (at("220"), "at record 220"),
            (at("220:1"), "after record 220 (if aggregated, after its first user record)"),
            (at("220:7"), "after 7 user records of record 220"),
            (Origin::After("220".into()), "after record 220"),
        ];
        for (origin, text) in table {
            assert_eq!(origin.to_string(), text);
        }
    }

    // R3
    #[test]
    fn a_position_is_read_from_its_own_text_and_from_other_spellings() {
        let user_record =
            KinesisPosition::fixed(Position::Sequence("shardId-0".into(), ExtendedSequenceNumber::new("7", 2)));
        let table = [
            (KinesisPosition::horizon(), "horizon", "TRIM_HORIZON"),
            (KinesisPosition::latest(), "latest", " LATEST "),
            (KinesisPosition::timestamp(1_767_225_600_000), "2026-01-01T00:00:00Z", "2026-01-01T01:00:00+01:00"),
            (KinesisPosition::timestamp(1_767_225_600_123), "2026-01-01T00:00:00.123Z", "1767225600123"),
            (KinesisPosition::timestamp(i64::MAX), "9223372036854775807", "9223372036854775807"),
            (KinesisPosition::ago(Duration::from_mins(90)), "90min ago", "5400 s ago"),
            (KinesisPosition::ago(Duration::from_hours(48)), "2d ago", "48h ago"),
            (KinesisPosition::ago(Duration::from_millis(1_500)), "1500ms ago", "1500 ms ago"),
            (KinesisPosition::sequence("shardId-0", "7"), "at shardId-0:7", "at shardId-0:7"),
            (user_record, "at shardId-0:7:2", "at shardId-0:7:2"),
            (KinesisPosition::after("shardId-0", "7"), "after shardId-0:7", "after shardId-0:7"),
        ];
        for (position, text, other) in table {
            assert_eq!(position.to_string(), text);
            for text in [text, other] {
                assert_eq!(text.parse::<KinesisPosition>().unwrap(), position, "{text}");
            }
        }
    }

    #[cfg(feature = "serde")]
    #[test]
    fn a_position_in_a_configuration_file_is_its_text() {
        let position = KinesisPosition::ago(Duration::from_hours(1));
        assert_eq!(serde_json::to_string(&position).unwrap(), r#""1h ago""#);
        assert_eq!(serde_json::from_str::<KinesisPosition>(r#""1h ago""#).unwrap(), position);
        let refused = serde_json::from_str::<KinesisPosition>(r#""newest""#).unwrap_err();
        assert!(refused.to_string().starts_with("invalid position: expected horizon"), "{refused}");
    }

    #[test]
    fn another_text_is_refused_with_the_forms_that_are_known() {
        for text in ["", "newest", "2026-13-01T00:00:00Z", "ago", "h ago", "5y ago", "-5s ago", "at shard", "5.5"] {
            let refused = text.parse::<KinesisPosition>().unwrap_err().to_string();
            assert!(refused.starts_with("invalid position: expected horizon, latest"), "{refused}");
            assert!(refused.ends_with(&format!("given: {text:?}")), "{refused}");
        }
    }
}
