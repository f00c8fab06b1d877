//! Prints tables for people and JSON for programs.

use std::{
    io::{self, Write},
    sync::OnceLock,
    time::{Duration, SystemTime},
};

use comfy_table::{Cell, CellAlignment, Color, Table, presets};
use indicatif::{ProgressBar, WeakProgressBar};
use jiff::{SignedDuration, Span, SpanRelativeTo, Timestamp, Unit};
use kinesis_stream::Checkpoint;
use serde::Serialize;

use crate::escape;

/// What a cell without a value shows.
const PLACEHOLDER: &str = "-";

/// The progress bar that shares stderr with the notes. A command shows at most one.
static PROGRESS_BAR: OnceLock<WeakProgressBar> = OnceLock::new();

/// The heading of a column.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Heading {
    Text(&'static str),
    /// Of numbers and durations, which are aligned on the right.
    Number(&'static str),
}

/// A table with these headings. It has no colour if the output is not a terminal.
pub(crate) fn table(headings: &[Heading]) -> Table {
    let cell = |heading: &Heading| match heading {
        Heading::Text(word) => text_cell(word),
        Heading::Number(word) => number_cell(Some((*word).to_owned())),
    };
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(headings.iter().map(cell));
    table
}

/// Prints the table.
pub(crate) fn print_table(mut table: Table) -> io::Result<()> {
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    writeln!(io::stdout().lock(), "{}", table.trim_fmt())
}

/// Prints a line, escaped. It fails if the reader of the output is gone.
pub(crate) fn print_line(text: &str) -> io::Result<()> {
    writeln!(io::stdout().lock(), "{}", escape::line(text))
}

/// Prints a line on stderr, escaped, and above the progress bar if one is shown. The work goes on if nobody reads that.
///
/// This locks the progress bar, so calling it inside [`ProgressBar::suspend`] deadlocks.
pub(crate) fn print_stderr(text: &str) {
    let print = || drop(writeln!(io::stderr().lock(), "{}", escape::line(text)));
    match PROGRESS_BAR.get().and_then(WeakProgressBar::upgrade) {
        Some(bar) => bar.suspend(print),
        None => print(),
    }
}

/// Makes [`note`] erase this bar before each line and redraw it afterwards, so that no stale copy stays on the screen.
pub(crate) fn register_progress_bar(bar: &ProgressBar) {
    if !bar.is_hidden() {
        PROGRESS_BAR.get_or_init(|| bar.downgrade());
    }
}

/// Prints one JSON object on one line.
pub(crate) fn print_json(object: &impl Serialize) -> io::Result<()> {
    writeln!(io::stdout().lock(), "{}", escape::json(&serde_json::to_string(object)?))
}

/// A cell with a text that may come from a table or a stream, so escaped.
pub(crate) fn text_cell(text: &str) -> Cell {
    Cell::new(escape::line(text))
}

pub(crate) fn colored_cell(word: &str, color: Option<Color>) -> Cell {
    let cell = text_cell(word);
    if let Some(color) = color { cell.fg(color) } else { cell }
}

/// A cell with a number or a duration, if there is one.
pub(crate) fn number_cell(value: Option<String>) -> Cell {
    Cell::new(value.unwrap_or_else(|| PLACEHOLDER.to_owned())).set_alignment(CellAlignment::Right)
}

/// The text, or a mark that there is none.
pub(crate) fn or_placeholder(text: Option<&str>) -> &str {
    text.unwrap_or(PLACEHOLDER)
}

/// A duration for people: `0.4s`, `12s`, `3m 5s`, `2h 10m`.
pub(crate) fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs_f64();
    if seconds < 9.95 {
        return format!("{}s", format!("{seconds:.1}").trim_end_matches(".0"));
    }
    let exact = SignedDuration::try_from(duration).unwrap_or(SignedDuration::MAX);
    let unit = if exact.as_hours() == 0 { Unit::Second } else { Unit::Minute };
    format!("{:#}", exact.round(unit).unwrap_or(exact))
}

/// Bytes a second, for people: `950B/s`, `1.2kB/s`, `340kB/s`.
pub(crate) fn format_throughput(bytes: u64) -> String {
    let (unit, size): (_, u64) = match bytes {
        ..1_000 => return format!("{bytes}B/s"),
        1_000..1_000_000 => ("kB/s", 1_000),
        _ => ("MB/s", 1_000_000),
    };
    match (bytes / size, bytes % size * 10 / size) {
        (whole @ ..10, tenths) => format!("{whole}.{tenths}{unit}"),
        (whole, _) => format!("{whole}{unit}"),
    }
}

/// A time in Unix milliseconds, for people.
pub(crate) fn format_time(unix_millis: i64) -> String {
    Timestamp::from_millisecond(unix_millis).map_or_else(|_| format!("{unix_millis} ms"), |time| format!("{time:.3}"))
}

/// The same for a time of the standard library.
pub(crate) fn format_system_time(time: SystemTime) -> Option<String> {
    Timestamp::try_from(time).ok().map(|time| format!("{time:.3}"))
}

/// `1 record`, `2 records`.
pub(crate) fn pluralize(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// A checkpoint for people: with the time as a date.
pub(crate) fn format_checkpoint(checkpoint: &Checkpoint) -> String {
    match checkpoint {
        Checkpoint::Since(..=0) => "horizon".to_owned(),
        Checkpoint::Since(millis) => format!("since {}", format_time(*millis)),
        checkpoint => checkpoint.to_string(),
    }
}

/// Reads a duration such as `90s`, `15min`, `1H 30M` or `2 days`. A day has 24 hours.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let span = text.trim().to_lowercase().parse::<Span>();
    let duration = span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    let duration = duration.map_err(|_| "expected a time such as 90s, 15min or 2h".to_owned())?;
    Duration::try_from(duration).map_err(|_| "a time cannot be negative".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_short_and_can_be_read_again() {
        let table = [
            (0, "0s"),
            (44, "0s"),
            (432, "0.4s"),
            (1_900, "1.9s"),
            (9_960, "10s"),
            (12_400, "12s"),
            (185_000, "3m 5s"),
            (7_805_000, "2h 10m"),
            (180_000_000, "50h"),
        ];
        for (millis, expected) in table {
            assert_eq!(format_duration(Duration::from_millis(millis)), expected);
        }
        for (text, seconds) in
            [("90s", 90), ("15min", 900), ("1h 30m", 5_400), ("2.0s", 2), ("1 Day", 86_400), ("PT1M", 60)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)));
        }
        for text in ["", "15", "soon", "-3s"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_throughput_is_short() {
        let table = [
            (0, "0B/s"),
            (999, "999B/s"),
            (1_000, "1.0kB/s"),
            (9_999, "9.9kB/s"),
            (999_999, "999kB/s"),
            (2_097_152, "2.0MB/s"),
            (120_000_000, "120MB/s"),
        ];
        for (bytes, expected) in table {
            assert_eq!(format_throughput(bytes), expected);
        }
    }
}
