//! Collects and prints the statistics of a redrive.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    io,
    iter::Sum,
    path::PathBuf,
};

use kinesis_stream::DeadLetter;
use serde::Serialize;
use serde_json::json;

use crate::{
    cli_error::CliError,
    lag_search::elapsed_between,
    output::{
        self,
        Heading::{Number, Text},
    },
    rejects::Rejects,
};

/// The maximum number of reasons in the table. A reason may quote its record, so every dead letter may have a different
/// reason.
const MAX_SHOWN_REASONS: usize = 16;

const MAX_LISTED_CONSUMERS: usize = 20;

#[derive(Debug)]
pub(super) struct RedriveStats {
    /// The counts of the dead letters that match the filters, keyed by source stream and reason.
    selected: BTreeMap<(String, String), LetterCounts>,
    /// The consumers of all dead letters, whether or not they match the filters.
    consumers: BTreeSet<String>,
    pub(super) not_selected: u64,
    /// Records that are not dead letters.
    pub(super) other_records: u64,
    /// Records that an earlier run may have published.
    pub(super) in_doubt: u64,
    /// Pending dead letters that have no payload. Counted only in a dry run.
    pub(super) without_payload: u64,
    /// When the oldest dead letter that was pending at the start was written, in Unix milliseconds.
    pub(super) oldest_pending: Option<i64>,
    /// Dead letters that cannot be parsed, and records that cannot be published.
    pub(super) rejects: Rejects,
}

/// The state in which a run finds a selected dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LetterState {
    DoneBefore,
    Dismissed,
    Pending,
}

/// The counts for one source stream and reason. `letters` is the sum of the other fields.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct LetterCounts {
    letters: u64,
    /// Dead letters whose record an earlier run published, or this run already handled for another dead letter.
    done_before: u64,
    published: u64,
    /// Dead letters that this or an earlier run has dismissed.
    dismissed: u64,
    pending: u64,
}

impl LetterCounts {
    pub(super) fn record_letter(&mut self, state: LetterState) {
        self.letters += 1;
        match state {
            LetterState::DoneBefore => self.done_before += 1,
            LetterState::Dismissed => self.dismissed += 1,
            LetterState::Pending => self.pending += 1,
        }
    }

    pub(super) fn record_published(&mut self) {
        self.pending -= 1;
        self.published += 1;
    }

    pub(super) fn record_dismissed(&mut self) {
        self.pending -= 1;
        self.dismissed += 1;
    }
}

impl<'a> Sum<&'a Self> for LetterCounts {
    fn sum<I: Iterator<Item = &'a Self>>(counts: I) -> Self {
        counts.fold(Self::default(), |sum, it| Self {
            letters: sum.letters + it.letters,
            done_before: sum.done_before + it.done_before,
            published: sum.published + it.published,
            dismissed: sum.dismissed + it.dismissed,
            pending: sum.pending + it.pending,
        })
    }
}

/// Merges the counts of reasons that differ only in ids, under the masked reason. A reason that is similar to no other
/// reason keeps its text. The redrive summary uses this when there are too many distinct reasons for its table.
fn merge_similar_reasons(
    selected: &BTreeMap<(String, String), LetterCounts>,
) -> BTreeMap<(String, String), LetterCounts> {
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for ((stream, reason), counts) in selected {
        kinds.entry((stream.clone(), mask_ids(reason))).or_default().push((reason, counts));
    }
    let sum = |((stream, kind), reasons): ((String, String), Vec<(&String, &LetterCounts)>)| {
        let counts = reasons.iter().map(|(_, counts)| *counts).sum();
        ((stream, if let [(only, _)] = reasons[..] { only.clone() } else { kind }), counts)
    };
    kinds.into_iter().map(sum).collect()
}

/// Replaces the parts of `reason` that look like ids with `*`: text in double quotes, and words with a digit or an `@`.
fn mask_ids(reason: &str) -> String {
    let unquoted: String =
        reason.split('"').enumerate().map(|(index, part)| if index % 2 == 1 { "*" } else { part }).collect();
    let is_id = |word: &str| word.contains(|ch: char| ch.is_ascii_digit() || ch == '@');
    unquoted.split(' ').map(|word| if is_id(word) { "*" } else { word }).collect::<Vec<_>>().join(" ")
}

/// Returns the last line of the summary.
fn conclusion(total: LetterCounts, log_path: Option<&PathBuf>, is_dismissal: bool) -> String {
    let (records, letters) =
        (|count| output::pluralize(count, "record"), |count| output::pluralize(count, "dead letter"));
    match (log_path.map(|path| path.display()), is_dismissal, total.pending) {
        (Some(path), false, _) => format!("Published {}, as noted in {path}.", records(total.published)),
        (Some(path), true, _) => format!("{path} notes {} of these as dismissed.", total.dismissed),
        (None, false, 0) => "There is nothing to publish.".to_owned(),
        (None, true, 0) => "There is nothing to dismiss.".to_owned(),
        (None, false, pending) => {
            format!("Nothing was published. To publish {}, repeat the command with --apply.", records(pending))
        }
        (None, true, pending) => {
            format!("Nothing was dismissed. To dismiss {}, repeat the command with --apply.", letters(pending))
        }
    }
}

impl RedriveStats {
    pub(super) fn new(rejects: Rejects) -> Self {
        Self {
            selected: BTreeMap::new(),
            consumers: BTreeSet::new(),
            not_selected: 0,
            other_records: 0,
            in_doubt: 0,
            without_payload: 0,
            oldest_pending: None,
            rejects,
        }
    }

    pub(super) fn counts_mut(&mut self, letter: &DeadLetter) -> &mut LetterCounts {
        self.selected.entry((letter.record().stream().to_owned(), letter.reason().to_owned())).or_default()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.selected.is_empty() && self.not_selected + self.other_records + self.rejects.count == 0
    }

    pub(super) fn add_consumer(&mut self, letter: &DeadLetter) {
        self.consumers.insert(letter.consumer().to_owned());
    }

    /// Prints the consumers that have dead letters, if none of the `wanted` consumers has any.
    pub(super) fn warn_if_no_consumer_matches(&self, wanted: &[String]) {
        if wanted.is_empty() || self.consumers.is_empty() || wanted.iter().any(|it| self.consumers.contains(it)) {
            return;
        }
        let mut names: Vec<_> = self.consumers.iter().take(MAX_LISTED_CONSUMERS).cloned().collect();
        if self.consumers.len() > MAX_LISTED_CONSUMERS {
            names.push(format!("and {} more", self.consumers.len() - MAX_LISTED_CONSUMERS));
        }
        let (wanted, names) = (wanted.join(" or "), names.join(", "));
        let subject = if self.consumers.len() == 1 { "This consumer has" } else { "These consumers have" };
        output::print_stderr(&format!("note: no letter is from {wanted}. {subject} letters: {names}"));
    }

    /// Fails if any selected dead letter is pending, and says when the oldest expires. Times are in milliseconds.
    pub(super) fn check_none_pending(&self, retention: Option<i64>, now: i64) -> Result<(), CliError> {
        let mut problem = match self.selected.values().sum::<LetterCounts>().pending {
            0 => return Ok(()),
            1 => "1 dead letter is pending".to_owned(),
            pending => format!("{pending} dead letters are pending"),
        };
        if let Some(expiry) = self.oldest_pending.zip(retention).map(|(written, kept)| written.saturating_add(kept)) {
            let left = output::format_duration(elapsed_between(now, expiry));
            problem = format!("{problem}; the oldest expires at {}, in {left}", output::format_time(expiry));
        }
        if self.without_payload > 0 {
            problem.push_str(". The record of a letter without its payload can expire earlier");
        }
        Err(CliError::CheckFailed(problem))
    }

    pub(super) fn check_no_rejects(&self) -> Result<(), CliError> {
        if self.rejects.count == 0 {
            return Ok(());
        }
        let letters = output::pluralize(self.rejects.count, "dead letter");
        Err(CliError::BadInput(format!("{letters} cannot be read or published; the next run tries again")))
    }

    /// Prints the counts by source stream and reason. `log_path` is the path of the redrive log, or `None` in a dry
    /// run. `is_dismissal` says whether the run dismisses letters instead of publishing their records.
    pub(super) fn print(&self, log_path: Option<&PathBuf>, is_dismissal: bool, json: bool) -> io::Result<()> {
        self.print_warnings();
        let merged = (!json && self.selected.len() > MAX_SHOWN_REASONS).then(|| merge_similar_reasons(&self.selected));
        let mut rows: Vec<_> = merged.as_ref().unwrap_or(&self.selected).iter().collect();
        rows.sort_by_key(|(_, counts)| Reverse(counts.letters));
        if json {
            return rows.into_iter().try_for_each(|((stream, reason), counts)| {
                let mut object = json!(counts);
                (object["stream"], object["reason"]) = (json!(stream), json!(reason));
                object["applied"] = log_path.is_some().into();
                output::print_json(&object)
            });
        }
        let total: LetterCounts = self.selected.values().sum();
        let mut headings = vec![Number("LETTERS"), Number("DONE BEFORE"), Number("PUBLISHED")];
        headings.extend((total.dismissed > 0).then_some(Number("DISMISSED")));
        headings.extend([Number("PENDING"), Text("STREAM"), Text("REASON")]);
        let mut table = output::table(&headings);
        for ((stream, reason), it) in rows.iter().take(MAX_SHOWN_REASONS) {
            let dismissed = (total.dismissed > 0).then_some(it.dismissed);
            let numbers = [it.letters, it.done_before, it.published].into_iter().chain(dismissed).chain([it.pending]);
            let numbers = numbers.map(|it| output::number_cell(Some(it.to_string())));
            table.add_row(numbers.chain([output::text_cell(stream), output::text_cell(reason)]));
        }
        output::print_table(table)?;
        if rows.len() > MAX_SHOWN_REASONS {
            let letters = output::pluralize(rows[MAX_SHOWN_REASONS..].iter().map(|(_, it)| it.letters).sum(), "letter");
            output::print_line(&match rows.len() - MAX_SHOWN_REASONS {
                1 => format!("and {letters} with 1 more reason (--json shows it)"),
                count => format!("and {letters} with {count} more reasons (--json shows them)"),
            })?;
        }
        if self.not_selected > 0 {
            output::print_line(&format!(
                "The filters leave out {}.",
                output::pluralize(self.not_selected, "dead letter")
            ))?;
        }
        output::print_line(&conclusion(total, log_path, is_dismissal))
    }

    fn print_warnings(&self) {
        self.rejects.finish();
        if self.other_records > 0 {
            let records = output::pluralize(self.other_records, "record");
            let pronoun = if self.other_records == 1 { "it" } else { "them" };
            output::print_stderr(&format!(
                "note: the stream has {records} other than dead letters; `tail` shows {pronoun}"
            ));
        }
        if self.without_payload > 0 {
            let letters = output::pluralize(self.without_payload, "dead letter");
            output::print_stderr(&format!(
                "note: the payload was too large for {letters}; --apply reads such a record from the stream that it \
                 came from, until it expires there"
            ));
        }
        if self.in_doubt > 0 {
            let records = output::pluralize(self.in_doubt, "record");
            output::print_stderr(&format!(
                "note: an earlier run got no answer for {records}, which may thus arrive twice"
            ));
        }
    }
}
