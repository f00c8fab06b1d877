//! Prints human-readable tables and machine-readable JSON.

use std::{
    io::{self, BufWriter, Write},
    sync::OnceLock,
    time::{Duration, SystemTime},
};

use comfy_table::{Cell, CellAlignment, Color, Table, presets};
use indicatif::{ProgressBar, WeakProgressBar};
use jiff::{SignedDuration, Span, SpanRelativeTo, Timestamp, Unit};
use kinesis_stream::Checkpoint;
use serde::Serialize;

use crate::escape;

const PLACEHOLDER: &str = "-";

/// The progress bar that shares stderr with [`print_stderr`]. A command shows at most one bar.
static PROGRESS_BAR: OnceLock<WeakProgressBar> = OnceLock::new();

/// A column heading, whose variant sets the alignment.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Heading {
    Text(&'static str),
    Number(&'static str),
}

/// Creates a borderless table with these headings. It is not coloured unless the output is a terminal.
pub(crate) fn table(headings: &[Heading]) -> Table {
    let cell = |heading: &Heading| match heading {
        Heading::Text(word) => text_cell(word),
        Heading::Number(word) => number_cell(Some((*word).to_owned())),
    };
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(headings.iter().map(cell));
    table
}

pub(crate) fn print_table(mut table: Table) -> io::Result<()> {
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    writeln!(io::stdout().lock(), "{}", table.trim_fmt())
}

/// Prints an escaped line on stdout. Fails if stdout is a closed pipe.
pub(crate) fn print_line(text: &str) -> io::Result<()> {
    write_line(&mut io::stdout().lock(), text)
}

pub(crate) fn write_line(out: &mut impl Write, text: &str) -> io::Result<()> {
    writeln!(out, "{}", escape::line(text))
}

/// Prints an escaped line on stderr, above the progress bar if a bar is shown. Write errors are ignored, so a closed
/// stderr does not stop the command.
///
/// This locks the progress bar, so calling it inside [`ProgressBar::suspend`] deadlocks.
pub(crate) fn print_stderr(text: &str) {
    let print = || drop(writeln!(io::stderr().lock(), "{}", escape::line(text)));
    match PROGRESS_BAR.get().and_then(WeakProgressBar::upgrade) {
        Some(bar) => bar.suspend(print),
        None => print(),
    }
}

/// Makes [`print_stderr`] erase this bar before each line and redraw it afterwards, so that no stale copy stays on the
/// screen.
pub(crate) fn register_progress_bar(bar: &ProgressBar) {
    if !bar.is_hidden() {
        PROGRESS_BAR.get_or_init(|| bar.downgrade());
    }
}

pub(crate) fn print_json(object: &impl Serialize) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    write_json(&mut out, object)?;
    out.flush()
}

pub(crate) fn write_json(out: &mut impl Write, object: &impl Serialize) -> io::Result<()> {
    object.serialize(&mut serde_json::Serializer::with_formatter(&mut *out, escape::JsonFormatter))?;
    writeln!(out)
}

/// The text is escaped, because it may come from a lease table or a stream.
pub(crate) fn text_cell(text: &str) -> Cell {
    Cell::new(escape::line(text))
}

pub(crate) fn colored_cell(word: &str, color: Option<Color>) -> Cell {
    let cell = text_cell(word);
    if let Some(color) = color { cell.fg(color) } else { cell }
}

pub(crate) fn number_cell(value: Option<String>) -> Cell {
    Cell::new(value.unwrap_or_else(|| PLACEHOLDER.to_owned())).set_alignment(CellAlignment::Right)
}

pub(crate) fn or_placeholder(text: Option<&str>) -> &str {
    text.unwrap_or(PLACEHOLDER)
}

/// Formats a duration for display, such as `0.4s`, `12s`, `3m 5s` or `2h 10m`.
pub(crate) fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs_f64();
    if seconds < 9.95 {
        return format!("{}s", format!("{seconds:.1}").trim_end_matches(".0"));
    }
    let exact = SignedDuration::try_from(duration).unwrap_or(SignedDuration::MAX);
    let unit = if exact.as_hours() == 0 { Unit::Second } else { Unit::Minute };
    format!("{:#}", exact.round(unit).unwrap_or(exact))
}

/// Formats bytes per second for display, such as `950B/s`, `1.2kB/s` or `340kB/s`.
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

/// Formats a time in Unix milliseconds as an RFC 3339 timestamp in UTC.
pub(crate) fn format_time(unix_millis: i64) -> String {
    Timestamp::from_millisecond(unix_millis).map_or_else(|_| format!("{unix_millis} ms"), |time| format!("{time:.3}"))
}

/// Like [`format_time`], for a `SystemTime`. Returns `None` if the time is out of range.
pub(crate) fn format_system_time(time: SystemTime) -> Option<String> {
    Timestamp::try_from(time).ok().map(|time| format!("{time:.3}"))
}

pub(crate) fn pluralize(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

pub(crate) fn format_checkpoint(checkpoint: &Checkpoint) -> String {
    match checkpoint {
        Checkpoint::Since(..=0) => "horizon".to_owned(),
        Checkpoint::Since(millis) => format!("since {}", format_time(*millis)),
        checkpoint => checkpoint.to_string(),
    }
}

/// Parses a duration such as `90s`, `15min`, `1H 30M` or `2 days`. A day counts as 24 hours.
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
