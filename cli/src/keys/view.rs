//! The human-readable output of `keys`.

use std::io::{self, IsTerminal};

use comfy_table::{Cell, Color};
use indicatif::{HumanBytes, HumanCount};

use super::{
    heavy_hitters::HeavyKey,
    load::{FULL_THRESHOLD, Measure, ratio},
    load_counter::{BusiestSecond, ShardLoadReport, SplitAdvice},
};
use crate::output::{
    self,
    Heading::{self, Number, Text},
};

/// The number of shards whose keys are shown. If more shards are full, all full shards are shown.
const MIN_DETAILED_SHARDS: usize = 8;

const BAR_WIDTH: u8 = 20;

/// Prints the reports, which must be sorted by descending usage. `from` and `until` are in Unix milliseconds.
/// `shows_all` prints the details of every shard that has records, instead of only the busiest shards.
pub(super) fn print(reports: &[ShardLoadReport], (from, until): (i64, i64), shows_all: bool) -> io::Result<()> {
    let from = if from == 0 { "the oldest record".to_owned() } else { output::format_time(from) };
    output::print_line(&format!(
        "From {from} to {}. A shard takes 1,000 records and 1 MiB a second.",
        output::format_time(until)
    ))?;
    let headings = [Text("SHARD"), Number("RECORDS"), Number("BYTES"), Number("PEAK REC/S"), Number("PEAK BYTES/S")];
    let mut table = output::table(&[&headings[..], &share_headings("OF LIMIT")].concat());
    for ShardLoadReport { shard, total, peak_per_second: peak, usage, .. } in reports {
        let amounts =
            [total, peak].map(|load| [Measure::Records, Measure::Bytes].map(|it| format_amount(load.get(it), it)));
        let amounts = amounts.into_iter().flatten().map(|amount| output::number_cell(Some(amount)));
        let share = share_cells(*usage, (*usage >= FULL_THRESHOLD).then_some(Color::Red));
        table.add_row([output::text_cell(shard.as_str())].into_iter().chain(amounts).chain(share));
    }
    output::print_table(table)?;
    let busy: Vec<_> = reports.iter().filter_map(|report| Some((report, report.busiest_second.as_ref()?))).collect();
    if busy.is_empty() {
        return output::print_line("No record arrived in this time; --from 1h or --from horizon looks further back.");
    }
    let full = busy.iter().filter(|(report, _)| shows_all || report.usage >= FULL_THRESHOLD).count();
    let (shown, others) = busy.split_at(full.max(MIN_DETAILED_SHARDS).min(busy.len()));
    shown.iter().try_for_each(|(report, busiest)| print_shard(report, busiest))?;
    output::print_line("")?;
    match others.len() {
        0 => {}
        1 => output::print_line("--shard shows the keys of the other shard.")?,
        count => output::print_line(&format!("--shard shows the keys of the other {count} shards."))?,
    }
    output::print_line("Throttled writes are not in the stream, so the producers may have sent more.")
}

/// Prints the details of one shard: its busiest second, its heaviest keys and the split advice.
fn print_shard(report: &ShardLoadReport, busiest: &BusiestSecond) -> io::Result<()> {
    let BusiestSecond { at, load, limit, heaviest_key } = busiest;
    let (records, bytes) =
        (format_with_unit(load.records, Measure::Records), format_with_unit(load.bytes, Measure::Bytes));
    output::print_line("")?;
    output::print_line(&format!("{}: the busiest second, {at}, had {records} and {bytes}.", report.shard))?;
    if let Some(HeavyKey { key, count, at_most }) = heaviest_key {
        let bound = if count == at_most { "" } else { "at least " };
        output::print_line(&format!("Its heaviest key was {key}, with {bound}{}.", format_with_unit(*count, *limit)))?;
    }
    print_keys(report, &report.keys_by_records, Measure::Records)?;
    print_keys(report, &report.keys_by_bytes, Measure::Bytes)?;
    if report.aggregates > 0 {
        let aggregates = output::pluralize(report.aggregates, "aggregate");
        let subject = if report.aggregates == 1 { "it" } else { "each" };
        output::print_line(&format!(
            "It has {aggregates}: {subject} counts as one record, and may hold records of other keys."
        ))?;
    }
    let state = if report.usage >= FULL_THRESHOLD { "It is at its limit." } else { "It is within its limits." };
    output::print_line(&match &report.split {
        None => "It is closed, and takes no more records.".to_owned(),
        Some(SplitAdvice::Helps { hash_key, lower_share }) => {
            let (lower, upper) = (percent(*lower_share), percent(1.0 - lower_share));
            format!("{state} A split at the hash key {hash_key} would divide its load {lower} to {upper}.")
        }
        Some(SplitAdvice::OneKey { key }) => {
            let remedy = if report.usage >= FULL_THRESHOLD { " Spread its records over more keys." } else { "" };
            format!("{state} A split would not help: the key {key} would stay in one shard.{remedy}")
        }
        Some(SplitAdvice::Unknown) => {
            format!(
                "{state} Explicit hash keys placed its records, so their partition keys do not tell where to split."
            )
        }
    })
}

/// Prints a table of a shard's heaviest keys by `measure`, and the error bound if the counts are approximate.
fn print_keys(report: &ShardLoadReport, keys: &[HeavyKey], measure: Measure) -> io::Result<()> {
    let error = report.error_bound.get(measure);
    if keys.is_empty() {
        let upper_bound = format_with_unit(2 * error, measure);
        return if error == 0 {
            Ok(())
        } else {
            output::print_line(&format!("No key stands out: none has more than {upper_bound}."))
        };
    }
    let heading = Number(if measure == Measure::Records { "RECORDS" } else { "BYTES" });
    let mut table = output::table(&[&[heading], &share_headings("SHARE")[..], &[Text("KEY")]].concat());
    for HeavyKey { key, count, .. } in keys {
        let share = share_cells(ratio(*count, report.total.get(measure)), None);
        table.add_row(
            [output::number_cell(Some(format_amount(*count, measure)))]
                .into_iter()
                .chain(share)
                .chain([output::text_cell(key)]),
        );
    }
    output::print_table(table)?;
    if error > 0 {
        output::print_line(&format!(
            "There are many keys, so a count can be up to {} too low.",
            format_with_unit(error, measure)
        ))?;
    }
    Ok(())
}

fn format_amount(amount: u64, measure: Measure) -> String {
    if measure == Measure::Records { HumanCount(amount).to_string() } else { HumanBytes(amount).to_string() }
}

/// Formats an amount with its unit, such as `3 records` or `1.50 KiB`.
pub(super) fn format_with_unit(number: u64, measure: Measure) -> String {
    let unit = match measure {
        Measure::Records if number == 1 => " record",
        Measure::Records => " records",
        Measure::Bytes => "",
    };
    format_amount(number, measure) + unit
}

fn percent(share: f64) -> String {
    format!("{:.1} %", 100.0 * share)
}

/// Returns the headings for a share: a percentage column and, on a terminal, an untitled column for a bar.
fn share_headings(name: &'static str) -> Vec<Heading> {
    [Number(name)].into_iter().chain(io::stdout().is_terminal().then_some(Text(""))).collect()
}

/// Returns the cells for a share, where 1 is 100 %: the percentage and, on a terminal, a bar.
fn share_cells(share: f64, color: Option<Color>) -> impl Iterator<Item = Cell> {
    let is_filled = |index: u8| (f64::from(index) + 0.5) / f64::from(BAR_WIDTH) <= share;
    let bar: String = (0..BAR_WIDTH).map(|index| if is_filled(index) { '█' } else { '·' }).collect();
    let bar = io::stdout().is_terminal().then(|| output::colored_cell(&bar, color));
    [output::number_cell(Some(percent(share)))].into_iter().chain(bar)
}
