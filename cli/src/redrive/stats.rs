//! Collects and prints the statistics of a redrive.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
};

use kinesis_stream::DeadLetter;
use serde::Serialize;
use serde_json::json;

use crate::{
    cli_error::CliError,
    output::{
        self,
        Heading::{Number, Text},
    },
    rejects::Rejects,
};

/// The maximum number of reasons in the table. A reason may quote its record, so every dead letter may have a different
/// reason.
const MAX_SHOWN_REASONS: usize = 16;

/// The maximum number of consumers that [`RedriveStats::warn_if_no_consumer_matches`] lists.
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
    /// Dead letters that cannot be parsed, and records that cannot be published.
    pub(super) rejects: Rejects,
}

/// The counts for one source stream and reason. `letters` is the sum of the other three fields.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct LetterCounts {
    letters: u64,
    /// Dead letters whose record an earlier run published, or this run already handled for another dead letter.
    done_before: u64,
    published: u64,
    pending: u64,
}

impl LetterCounts {
    /// Counts a selected dead letter: as pending if `is_new` is set, and otherwise as done before.
    pub(super) fn record_letter(&mut self, is_new: bool) {
        self.letters += 1;
        *(if is_new { &mut self.pending } else { &mut self.done_before }) += 1;
    }

    pub(super) fn record_published(&mut self) {
        self.pending -= 1;
        self.published += 1;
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
        let total = |count: fn(&LetterCounts) -> u64| reasons.iter().map(|(_, counts)| count(counts)).sum();
        let [letters, done_before] = [total(|it| it.letters), total(|it| it.done_before)];
        let counts =
            LetterCounts { letters, done_before, published: total(|it| it.published), pending: total(|it| it.pending) };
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

impl RedriveStats {
    /// Creates the empty statistics of a redrive. `rejects` carries the `--show-errors` limit.
    pub(super) fn new(rejects: Rejects) -> Self {
        Self {
            selected: BTreeMap::new(),
            consumers: BTreeSet::new(),
            not_selected: 0,
            other_records: 0,
            in_doubt: 0,
            without_payload: 0,
            rejects,
        }
    }

    pub(super) fn counts_mut(&mut self, letter: &DeadLetter) -> &mut LetterCounts {
        self.selected.entry((letter.record().stream().to_owned(), letter.reason().to_owned())).or_default()
    }

    /// Returns whether no record has been counted.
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

    /// Fails if this run was publishing (`applied`) and any dead letter could not be parsed or published.
    pub(super) fn check_no_rejects(&self, applied: bool) -> Result<(), CliError> {
        if !applied || self.rejects.count == 0 {
            return Ok(());
        }
        let letters = output::pluralize(self.rejects.count, "dead letter");
        Err(CliError::BadInput(format!("{letters} cannot be read or published; the next run tries again")))
    }

    /// Prints the counts by source stream and reason. `log_path` is the path of the redrive log, or `None` in a dry
    /// run.
    pub(super) fn print(&self, log_path: Option<&PathBuf>, json: bool) -> io::Result<()> {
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
        let numbers = [Number("LETTERS"), Number("DONE BEFORE"), Number("PUBLISHED"), Number("PENDING")];
        let mut table = output::table(&[&numbers[..], &[Text("STREAM"), Text("REASON")]].concat());
        for ((stream, reason), it) in rows.iter().take(MAX_SHOWN_REASONS) {
            let numbers = [it.letters, it.done_before, it.published, it.pending]
                .map(|it| output::number_cell(Some(it.to_string())));
            table.add_row(numbers.into_iter().chain([output::text_cell(stream), output::text_cell(reason)]));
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
        let sum = |count: fn(&LetterCounts) -> u64| self.selected.values().map(count).sum::<u64>();
        output::print_line(&match (log_path, sum(|it| it.pending)) {
            (Some(path), _) => {
                format!(
                    "Published {}, as noted in {}.",
                    output::pluralize(sum(|it| it.published), "record"),
                    path.display()
                )
            }
            (None, 0) => "There is nothing to publish.".to_owned(),
            (None, pending) => {
                let records = output::pluralize(pending, "record");
                format!("Nothing was published. To publish {records}, repeat the command with --apply.")
            }
        })
    }

    /// Prints the notes of a redrive on stderr: rejects that were not listed, records that are not dead letters,
    /// letters without payload, and records that an earlier run may already have published.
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
