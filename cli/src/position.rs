//! Parses and validates stream positions given on the command line.

use std::{str::FromStr, time::Duration};

use anyhow::Result;
use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::TimeZone};
use kinesis_stream::{Checkpoint, ExtendedSequenceNumber, KinesisPosition, SequenceNumber, ShardId};

use crate::{
    cli_error::CliError,
    lineage::Shard,
    output, shard_name,
    stream_client::{StreamClient, StreamInfo, arrived_at, is_position_rejected},
};

pub(crate) const POSITION_SYNTAX: &str = "horizon, latest, a time such as 2026-02-01T12:00Z or in Unix seconds or \
                                milliseconds, 1h or \"90min ago\", today, yesterday, SHARD:NUMBER for a record, or \
                                \"after SHARD:NUMBER\"";

/// The names that Kinesis and Kafka tools use for the start of a stream. [`LATEST_ALIASES`] has the names for its end.
const HORIZON_ALIASES: [&str; 10] = [
    "horizon",
    "trim_horizon",
    "trim-horizon",
    "trim horizon",
    "earliest",
    "beginning",
    "begin",
    "oldest",
    "smallest",
    "start",
];
const LATEST_ALIASES: [&str; 6] = ["latest", "now", "end", "newest", "largest", "tip"];

/// The prefixes that Kinesis and Kafka tools put before a time or a record, each with its equivalent in this CLI's
/// syntax.
const PREFIX_ALIASES: [(&str, &str); 7] = [
    ("at_timestamp", ""),
    ("at_sequence_number", "at "),
    ("after_sequence_number", "after "),
    ("s@", ""),
    ("e@", ""),
    ("@", ""),
    ("now-", "-"),
];

/// December 2013, when Kinesis was launched.
const KINESIS_LAUNCH: Timestamp = Timestamp::constant(1_385_856_000, 0);

/// A Unix time with more digits is read as milliseconds, because in seconds it would be after the year 5000.
const MAX_SECONDS_DIGITS: usize = 11;

#[derive(Clone, Debug)]
pub(crate) struct PositionArg {
    pub(crate) position: KinesisPosition,
    kind: PositionArgKind,
    /// The parsed time, if it was given without a time zone and so was read as UTC.
    assumed_utc: Option<Timestamp>,
    /// The original argument, if the position is a date or a Unix time.
    input: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum PositionArgKind {
    /// An absolute time in Unix milliseconds. The horizon is 0.
    Time(i64),
    Ago(Duration),
    Record(ShardId, SequenceNumber),
}

#[derive(Debug)]
pub(crate) struct FoundRecord {
    pub(crate) shard: ShardId,
    pub(crate) arrived_at: Option<String>,
    pub(crate) partition_key: Option<String>,
}

impl PositionArg {
    pub(crate) fn horizon() -> Self {
        Self::new(KinesisPosition::horizon(), PositionArgKind::Time(0))
    }

    pub(crate) fn latest() -> Self {
        Self::new(KinesisPosition::latest(), PositionArgKind::Ago(Duration::ZERO))
    }

    fn new(position: KinesisPosition, kind: PositionArgKind) -> Self {
        Self { position, kind, assumed_utc: None, input: None }
    }

    /// Returns this position as the start of a read that shows whatever is left. If it is older than the retention,
    /// which the library would refuse in a bounded read, prints a note and returns the oldest record instead.
    pub(crate) fn start_within_retention(&self, stream: StreamInfo) -> KinesisPosition {
        let now = stream.clock.now_upper_bound();
        let from = self.millis(now).filter(|_| self.position != KinesisPosition::horizon());
        match from.map(|from| from.max(stream.created.unwrap_or(0))).zip(stream.retention_hours) {
            Some((from, hours)) if now - from > i64::from(hours) * 3_600_000 => {
                output::print_stderr(&format!(
                    "note: --from is older than the retention of {hours} h, so its first records have expired"
                ));
                KinesisPosition::horizon()
            }
            _ => self.position.clone(),
        }
    }

    pub(crate) fn is_record(&self) -> bool {
        matches!(self.kind, PositionArgKind::Record(..))
    }

    /// Resolves the position to a time, given the current time `now`. Both are in Unix milliseconds. Returns `None` if
    /// the position names a record.
    pub(crate) fn millis(&self, now: i64) -> Option<i64> {
        match self.kind {
            PositionArgKind::Time(millis) => Some(millis),
            PositionArgKind::Ago(time) => {
                Some(now.saturating_sub(time.as_millis().try_into().unwrap_or(i64::MAX)).max(0))
            }
            PositionArgKind::Record(..) => None,
        }
    }

    /// Fails if this start position is later than `now`, in Unix milliseconds. `option` is the option to name in the
    /// error.
    pub(crate) fn check_not_in_future(&self, option: &str, now: i64) -> Result<(), CliError> {
        let Some(typed) = self.input.as_ref().filter(|_| self.millis(now) > Some(now)) else { return Ok(()) };
        Err(CliError::Usage(format!("{option} {typed} is in the future: give a time that has passed")))
    }

    /// Fails unless this `--from` position is earlier than the `--until` position. Positions that name a record are not
    /// checked.
    pub(crate) fn check_before(&self, until: &Self, now: i64) -> Result<(), CliError> {
        match self.millis(now).zip(until.millis(now)) {
            Some((begin, end)) if begin >= end => Err(CliError::Usage(format!(
                "nothing lies between --from ({}) and --until ({}): --from must be the earlier one",
                self.position, until.position
            ))),
            _ => Ok(()),
        }
    }

    pub(crate) fn warn_if_assumed_utc(&self) {
        if let Some(time) = self.assumed_utc {
            output::print_stderr(&format!(
                "note: the time has no zone, so it is UTC: {time}. For another zone, add an offset such as +01:00"
            ));
        }
    }

    /// Looks up the record that this position names. Returns `None` if the position is a time, or is a shard's starting
    /// sequence number that no record has.
    ///
    /// Fails if the record does not exist, because a consumer would replay the whole shard if given a sequence number
    /// that is rejected or too low.
    pub(crate) async fn find_record(&self, stream: &StreamClient, shards: &[Shard]) -> Result<Option<FoundRecord>> {
        let PositionArgKind::Record(shard, number) = &self.kind else { return Ok(None) };
        let starts_at = shard_name::find(shards, shard)?.starting_sequence_number.as_deref().unwrap_or_default();
        let digits = number.as_str();
        let records = if (digits.len(), digits) < (starts_at.len(), starts_at) {
            Vec::new()
        } else {
            match stream.first_records(shard, &Checkpoint::At(number.clone()), 1).await {
                Err(error) if is_position_rejected(&error) => Vec::new(),
                records => records?,
            }
        };
        match records.into_iter().find(|record| record.sequence_number == digits) {
            Some(record) => Ok(Some(FoundRecord {
                shard: shard.clone(),
                arrived_at: arrived_at(&record).map(output::format_time),
                partition_key: record.partition_key,
            })),
            // No record has the shard's starting sequence number, but it is the way to name the start of one shard.
            None if digits == starts_at => Ok(None),
            None => Err(CliError::Refused(format!(
                "{shard} has no record {number}: the number is incomplete or of another shard, or the record has \
                 expired. `tail --json` shows the shard and the number of each record"
            ))
            .into()),
        }
    }
}

impl FromStr for PositionArg {
    type Err = String;

    /// Parses a stream position from the command line: a name for the oldest or newest record, `SHARD:NUMBER`, a
    /// duration ago, or an absolute time. A time without a zone is read as UTC, and a time before the launch of Kinesis
    /// is refused.
    fn from_str(input: &str) -> Result<Self, String> {
        let text = normalize_prefix(input.split_whitespace().collect::<Vec<_>>().join(" ").to_lowercase());
        if HORIZON_ALIASES.contains(&text.as_str()) {
            return Ok(Self::horizon());
        }
        if LATEST_ALIASES.contains(&text.as_str()) {
            return Ok(Self::latest());
        }
        if let Some(position) = parse_record_position(&text).or_else(|| parse_ago(&text)) {
            return Ok(position);
        }
        let text = expand_relative_day(text, Timestamp::now());
        let with_zone = parse_unix_time(&text).or_else(|| parse_zoned_time(&text));
        let time = with_zone
            .or_else(|| parse_utc_time(&text))
            .ok_or_else(|| format!("invalid position: expected {POSITION_SYNTAX}"))?;
        if time < KINESIS_LAUNCH {
            return Err(format!("this is {time}, before Kinesis began; the oldest record is at `horizon`"));
        }
        let assumed_utc = with_zone.is_none().then_some(time);
        let millis = time.as_millisecond();
        let input = Some(input.to_owned());
        Ok(Self { assumed_utc, input, ..Self::new(KinesisPosition::timestamp(millis), PositionArgKind::Time(millis)) })
    }
}

fn normalize_prefix(text: String) -> String {
    let rest = PREFIX_ALIASES.iter().find_map(|(alias, replacement)| Some((replacement, text.strip_prefix(alias)?)));
    rest.map(|(replacement, rest)| format!("{replacement}{}", rest.trim_start_matches([' ', ':', '=']))).unwrap_or(text)
}

/// Replaces a leading `today` or `yesterday` with that date in UTC. Without a time of day, the result means midnight.
fn expand_relative_day(text: String, now: Timestamp) -> String {
    let today = TimeZone::UTC.to_datetime(now).date();
    let days = [("today", today), ("yesterday", today.yesterday().unwrap_or(today))];
    days.iter().find_map(|(word, date)| Some(format!("{date}{}", text.strip_prefix(word)?))).unwrap_or(text)
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses `SHARD:NUMBER`, optionally preceded by `at` or `after`. A trailing `:INDEX` selects a user record within an
/// aggregate.
fn parse_record_position(text: &str) -> Option<PositionArg> {
    let (word, record) = text.split_once(' ').unwrap_or(("at", text));
    let (shard, number) = record.split_once(':')?;
    let extended: ExtendedSequenceNumber = number.parse().ok()?;
    let sequence = extended.sequence_number().clone();
    // Do not mistake a time of day such as `10:30` for a shard and a sequence number.
    let is_shard = shard.starts_with("shardid-") || is_number(shard) && sequence.as_str().len() > 2;
    let shard = shard_name::parse(shard).ok().filter(|_| is_shard && is_number(sequence.as_str()))?;
    let at = |index: u64| format!("at {shard}:{sequence}:{index}").parse().ok();
    let position = match word {
        "at" => at(extended.sub_sequence_number())?,
        "after" if number.contains(':') => at(extended.sub_sequence_number().checked_add(1)?)?,
        "after" => KinesisPosition::after(shard.clone(), sequence.clone()),
        _ => return None,
    };
    Some(PositionArg::new(position, PositionArgKind::Record(shard, sequence)))
}

/// Parses a time in the past, written as `1h ago`, `-1h` or `1h`.
fn parse_ago(text: &str) -> Option<PositionArg> {
    // Reject `10:30:00`, which is a time of day, and `+1h`, which is in the future.
    let bare = || Some(text).filter(|text| !text.contains([':', '+']));
    let time =
        output::parse_duration(text.strip_suffix("ago").or_else(|| text.strip_prefix('-')).or_else(bare)?).ok()?;
    Some(PositionArg::new(KinesisPosition::ago(time), PositionArgKind::Ago(time)))
}

/// Parses a Unix time in milliseconds or in seconds, which may have a fraction. The number of digits decides the unit.
fn parse_unix_time(text: &str) -> Option<Timestamp> {
    let whole = Some(text.split_once('.').map_or(text, |(whole, _)| whole)).filter(|whole| is_number(whole))?;
    let unit = if whole.len() > MAX_SECONDS_DIGITS { "ms" } else { "s" };
    Timestamp::from_duration(format!("{text}{unit}").parse::<SignedDuration>().ok()?).ok()
}

/// Parses a lowercase timestamp that ends in `z`, in a space and `utc`, or in an offset, which may follow a space.
fn parse_zoned_time(text: &str) -> Option<Timestamp> {
    text.replace(" utc", "z").replace(" +", "+").replace(" -", "-").parse().ok()
}

fn parse_utc_time(text: &str) -> Option<Timestamp> {
    // Reject a time zone in brackets, which the parser would silently ignore.
    let time: DateTime = text.parse().ok().filter(|_| !text.contains('['))?;
    TimeZone::UTC.to_timestamp(time).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_read_as_people_type_it() {
        // What is typed, what it means, and whether the zone was assumed.
        let table = [
            ("TRIM_HORIZON", "horizon", false),
            ("Earliest", "horizon", false),
            ("now", "latest", false),
            ("newest", "latest", false),
            ("1h", "1h ago", false),
            ("PT90M", "90min ago", false),
            ("now-15m", "15min ago", false),
            ("AT_TIMESTAMP:2026-12-25T08:00Z", "2026-12-25T08:00:00Z", false),
            ("s@1767225600123", "2026-01-01T00:00:00.123Z", false),
            ("AFTER_SEQUENCE_NUMBER 3:4959", "after shardId-000000000003:4959", false),
            ("2026-12-25 10:00", "2026-12-25T10:00:00Z", true),
            ("2026-12-25", "2026-12-25T00:00:00Z", true),
            ("2026-12-25T08:00Z", "2026-12-25T08:00:00Z", false),
            ("2026-12-25 08:00:01.5 UTC", "2026-12-25T08:00:01.5Z", false),
            ("2026-12-25 10:00 +0100", "2026-12-25T09:00:00Z", false),
            ("2026-12-25T10:00:00-08:00", "2026-12-25T18:00:00Z", false),
            ("15m ago", "15min ago", false),
            ("1h30m ago", "90min ago", false),
            ("1 hour ago", "1h ago", false),
            ("1H AGO", "1h ago", false),
            ("-1h", "1h ago", false),
            ("2d ago", "2d ago", false),
            ("5400 s ago", "90min ago", false),
            ("1500msago", "1500ms ago", false),
            ("1767225600", "2026-01-01T00:00:00Z", false),
            ("1767225600.123", "2026-01-01T00:00:00.123Z", false),
            ("1767225600123", "2026-01-01T00:00:00.123Z", false),
            ("shardId-000000000003:7", "at shardId-000000000003:7", false),
            ("at 3:4959:2", "at shardId-000000000003:4959:2", false),
            ("after 3:4959", "after shardId-000000000003:4959", false),
            ("after 3:4959:2", "at shardId-000000000003:4959:3", false),
        ];
        for (typed, meant, is_utc) in table {
            let position: PositionArg = typed.parse().unwrap_or_else(|error| panic!("{typed}: {error}"));
            assert_eq!((position.position.to_string().as_str(), position.assumed_utc.is_some()), (meant, is_utc));
        }
    }

    #[test]
    fn today_and_yesterday_are_dates_in_utc() {
        let now = "2026-03-01T00:30Z".parse().unwrap();
        for (typed, meant) in [("today", "2026-03-01"), ("yesterday 14:00 +01:00", "2026-02-28 14:00 +01:00")] {
            assert_eq!(expand_relative_day(typed.to_owned(), now), meant);
        }
    }

    #[test]
    fn a_text_that_is_no_position_or_may_mean_another_is_refused() {
        let zoned = ["2026-12-25 10:00 CET", "2026-12-25T10:00[Europe/Berlin]"];
        for typed in ["", "soon", "10:30", "10:30:00", "+1h", "01/02/2026", "1 month ago", "-1h ago", "3:49x9"]
            .iter()
            .chain(&zoned)
        {
            assert!(typed.parse::<PositionArg>().unwrap_err().starts_with("invalid position"), "{typed}");
        }
        assert!("20261225".parse::<PositionArg>().unwrap_err().starts_with("this is 1970-08-23"));
    }
}
