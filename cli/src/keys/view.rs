//! The reports of `keys` for people.

use std::io::{self, IsTerminal};

use comfy_table::{Cell, Color};
use indicatif::{HumanBytes, HumanCount};

use super::{
    census::{Report, Second, Split},
    heavy::HeavyKey,
    load::{FULL, Measure, part},
};
use crate::output::{
    self,
    Heading::{self, Number, Text},
};

/// Of how many shards the keys are shown, unless more are full.
const DETAILED: usize = 8;

const BAR: u8 = 20;

/// Prints the reports, which are sorted by usage. The time is in Unix milliseconds.
pub(super) fn print(reports: &[Report], (from, until): (i64, i64), shows_all: bool) -> io::Result<()> {
    let from = if from == 0 { "the oldest record".to_owned() } else { output::time(from) };
    output::line(&format!("From {from} to {}. A shard takes 1,000 records and 1 MiB a second.", output::time(until)))?;
    let headings = [Text("SHARD"), Number("RECORDS"), Number("BYTES"), Number("PEAK REC/S"), Number("PEAK BYTES/S")];
    let mut table = output::table(&[&headings[..], &share_headings("OF LIMIT")].concat());
    for Report { shard, total, peak_per_second: peak, usage, .. } in reports {
        let amounts = [total, peak].map(|load| [Measure::Records, Measure::Bytes].map(|it| amount(load.of(it), it)));
        let amounts = amounts.into_iter().flatten().map(|amount| output::number(Some(amount)));
        let share = share_cells(*usage, (*usage >= FULL).then_some(Color::Red));
        table.add_row([output::text(shard.as_str())].into_iter().chain(amounts).chain(share));
    }
    output::print(table)?;
    let busy: Vec<_> = reports.iter().filter_map(|report| Some((report, report.busiest_second.as_ref()?))).collect();
    if busy.is_empty() {
        return output::line("No record arrived in this time; --from 1h or --from horizon looks further back.");
    }
    let full = busy.iter().filter(|(report, _)| shows_all || report.usage >= FULL).count();
    let (shown, others) = busy.split_at(full.max(DETAILED).min(busy.len()));
    shown.iter().try_for_each(|(report, busiest)| print_shard(report, busiest))?;
    output::line("")?;
    match others.len() {
        0 => {}
        1 => output::line("--shard shows the keys of the other shard.")?,
        count => output::line(&format!("--shard shows the keys of the other {count} shards."))?,
    }
    output::line("Throttled writes are not in the stream, so the producers may have sent more.")
}

fn print_shard(report: &Report, busiest: &Second) -> io::Result<()> {
    let Second { at, load, limit, heaviest_key } = busiest;
    let (records, bytes) = (words(load.records, Measure::Records), words(load.bytes, Measure::Bytes));
    output::line("")?;
    output::line(&format!("{}: the busiest second, {at}, had {records} and {bytes}.", report.shard))?;
    if let Some(HeavyKey { key, count, at_most }) = heaviest_key {
        let bound = if count == at_most { "" } else { "at least " };
        output::line(&format!("Its heaviest key was {key}, with {bound}{}.", words(*count, *limit)))?;
    }
    print_keys(report, &report.keys_by_records, Measure::Records)?;
    print_keys(report, &report.keys_by_bytes, Measure::Bytes)?;
    if report.aggregates > 0 {
        let aggregates = output::count(report.aggregates, "aggregate");
        let subject = if report.aggregates == 1 { "it" } else { "each" };
        output::line(&format!(
            "It has {aggregates}: {subject} counts as one record, and may hold records of other keys."
        ))?;
    }
    let state = if report.usage >= FULL { "It is at its limit." } else { "It is within its limits." };
    output::line(&match &report.split {
        None => "It is closed, and takes no more records.".to_owned(),
        Some(Split::Helps { hash_key, lower_share }) => {
            let (lower, upper) = (percent(*lower_share), percent(1.0 - lower_share));
            format!("{state} A split at the hash key {hash_key} would divide its load {lower} to {upper}.")
        }
        Some(Split::OneKey { key }) => {
            let remedy = if report.usage >= FULL { " Spread its records over more keys." } else { "" };
            format!("{state} A split would not help: the key {key} would stay in one shard.{remedy}")
        }
        Some(Split::Unknown) => {
            format!(
                "{state} Explicit hash keys placed its records, so their partition keys do not tell where to split."
            )
        }
    })
}

fn print_keys(report: &Report, keys: &[HeavyKey], measure: Measure) -> io::Result<()> {
    let error = report.error_bound.of(measure);
    if keys.is_empty() {
        let most = words(2 * error, measure);
        return if error == 0 {
            Ok(())
        } else {
            output::line(&format!("No key stands out: none has more than {most}."))
        };
    }
    let heading = Number(if measure == Measure::Records { "RECORDS" } else { "BYTES" });
    let mut table = output::table(&[&[heading], &share_headings("SHARE")[..], &[Text("KEY")]].concat());
    for HeavyKey { key, count, .. } in keys {
        let share = share_cells(part(*count, report.total.of(measure)), None);
        table.add_row(
            [output::number(Some(amount(*count, measure)))].into_iter().chain(share).chain([output::text(key)]),
        );
    }
    output::print(table)?;
    if error > 0 {
        output::line(&format!("There are many keys, so a count can be up to {} too low.", words(error, measure)))?;
    }
    Ok(())
}

fn amount(amount: u64, measure: Measure) -> String {
    if measure == Measure::Records { HumanCount(amount).to_string() } else { HumanBytes(amount).to_string() }
}

/// The amount with its unit.
pub(super) fn words(number: u64, measure: Measure) -> String {
    let unit = match measure {
        Measure::Records if number == 1 => " record",
        Measure::Records => " records",
        Measure::Bytes => "",
    };
    amount(number, measure) + unit
}

fn percent(share: f64) -> String {
    format!("{:.1} %", 100.0 * share)
}

/// A share is a percentage, and on a terminal also a bar.
fn share_headings(name: &'static str) -> Vec<Heading> {
    [Number(name)].into_iter().chain(io::stdout().is_terminal().then_some(Text(""))).collect()
}

fn share_cells(share: f64, color: Option<Color>) -> impl Iterator<Item = Cell> {
    let is_filled = |index: u8| (f64::from(index) + 0.5) / f64::from(BAR) <= share;
    let bar: String = (0..BAR).map(|index| if is_filled(index) { '█' } else { '·' }).collect();
    let bar = io::stdout().is_terminal().then(|| output::colored(&bar, color));
    [output::number(Some(percent(share)))].into_iter().chain(bar)
}
