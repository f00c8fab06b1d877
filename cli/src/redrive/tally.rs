//! The counts of a redrive, and how they are shown.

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
    ending::Ending,
    output::{
        self,
        Heading::{Number, Text},
    },
    rejects::Rejects,
};

/// How many reasons the table shows. A reason may quote its record, so each letter may have its own.
const MOST_SHOWN: usize = 16;

/// How many consumers a note names.
const MOST_NAMED: usize = 20;

#[derive(Debug)]
pub(super) struct LetterTally {
    /// By the stream that the records came from, and the reason.
    selected: BTreeMap<(String, String), Counts>,
    /// The consumers of all letters, whether or not the filters select them.
    consumers: BTreeSet<String>,
    pub(super) not_selected: u64,
    /// Records that are no dead letters.
    pub(super) other_records: u64,
    /// Records that an earlier run may have published.
    pub(super) in_doubt: u64,
    /// Pending letters that only name their record.
    pub(super) without_payload: u64,
    /// Letters that cannot be read, and records that cannot be published.
    pub(super) rejects: Rejects,
}

/// Each letter is in one of the last three.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Counts {
    letters: u64,
    /// By an earlier run, or for another letter of the same record.
    done_before: u64,
    published: u64,
    pending: u64,
}

impl Counts {
    pub(super) fn note_letter(&mut self, is_new: bool) {
        self.letters += 1;
        *(if is_new { &mut self.pending } else { &mut self.done_before }) += 1;
    }

    pub(super) fn note_published(&mut self) {
        self.pending -= 1;
        self.published += 1;
    }
}

/// Adds up the counts of reasons that differ only in ids. A reason that is alone of its kind stays as it is.
fn sum_up(selected: &BTreeMap<(String, String), Counts>) -> BTreeMap<(String, String), Counts> {
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for ((stream, reason), counts) in selected {
        kinds.entry((stream.clone(), without_ids(reason))).or_default().push((reason, counts));
    }
    let sum = |((stream, kind), reasons): ((String, String), Vec<(&String, &Counts)>)| {
        let of = |count: fn(&Counts) -> u64| reasons.iter().map(|(_, counts)| count(counts)).sum();
        let [letters, done_before] = [of(|it| it.letters), of(|it| it.done_before)];
        let counts = Counts { letters, done_before, published: of(|it| it.published), pending: of(|it| it.pending) };
        ((stream, if let [(only, _)] = reasons[..] { only.clone() } else { kind }), counts)
    };
    kinds.into_iter().map(sum).collect()
}

/// A reason with a `*` for each text in double quotes, and for each word with a digit or an `@`.
fn without_ids(reason: &str) -> String {
    let unquoted: String =
        reason.split('"').enumerate().map(|(at, part)| if at % 2 == 1 { "*" } else { part }).collect();
    let is_id = |word: &str| word.contains(|letter: char| letter.is_ascii_digit() || letter == '@');
    unquoted.split(' ').map(|word| if is_id(word) { "*" } else { word }).collect::<Vec<_>>().join(" ")
}

impl LetterTally {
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

    pub(super) fn of(&mut self, letter: &DeadLetter) -> &mut Counts {
        self.selected.entry((letter.record().stream().to_owned(), letter.reason().to_owned())).or_default()
    }

    /// Whether no record was read.
    pub(super) fn is_empty(&self) -> bool {
        self.selected.is_empty() && self.not_selected + self.other_records + self.rejects.count == 0
    }

    pub(super) fn add_consumer(&mut self, letter: &DeadLetter) {
        self.consumers.insert(letter.consumer().to_owned());
    }

    /// Names the consumers that have letters, if none of the wanted ones has any.
    pub(super) fn note_other_consumers(&self, wanted: &[String]) {
        if wanted.is_empty() || self.consumers.is_empty() || wanted.iter().any(|it| self.consumers.contains(it)) {
            return;
        }
        let mut names: Vec<_> = self.consumers.iter().take(MOST_NAMED).cloned().collect();
        if self.consumers.len() > MOST_NAMED {
            names.push(format!("and {} more", self.consumers.len() - MOST_NAMED));
        }
        let (wanted, names) = (wanted.join(" or "), names.join(", "));
        let subject = if self.consumers.len() == 1 { "This consumer has" } else { "These consumers have" };
        output::note(&format!("note: no letter is from {wanted}. {subject} letters: {names}"));
    }

    /// Fails if a run that publishes has left out what it was asked for.
    pub(super) fn check(&self, applied: bool) -> Result<(), Ending> {
        if !applied || self.rejects.count == 0 {
            return Ok(());
        }
        let letters = output::count(self.rejects.count, "dead letter");
        Err(Ending::BadInput(format!("{letters} cannot be read or published; the next run tries again")))
    }

    /// `journal` is the file of a run that publishes.
    pub(super) fn print(&self, journal: Option<&PathBuf>, json: bool) -> io::Result<()> {
        self.print_notes();
        let summed_up = (!json && self.selected.len() > MOST_SHOWN).then(|| sum_up(&self.selected));
        let mut rows: Vec<_> = summed_up.as_ref().unwrap_or(&self.selected).iter().collect();
        rows.sort_by_key(|(_, counts)| Reverse(counts.letters));
        if json {
            return rows.into_iter().try_for_each(|((stream, reason), counts)| {
                let mut object = json!(counts);
                (object["stream"], object["reason"]) = (json!(stream), json!(reason));
                object["applied"] = journal.is_some().into();
                output::json(&object)
            });
        }
        let numbers = [Number("LETTERS"), Number("DONE BEFORE"), Number("PUBLISHED"), Number("PENDING")];
        let mut table = output::table(&[&numbers[..], &[Text("STREAM"), Text("REASON")]].concat());
        for ((stream, reason), it) in rows.iter().take(MOST_SHOWN) {
            let numbers =
                [it.letters, it.done_before, it.published, it.pending].map(|it| output::number(Some(it.to_string())));
            table.add_row(numbers.into_iter().chain([output::text(stream), output::text(reason)]));
        }
        output::print(table)?;
        if rows.len() > MOST_SHOWN {
            let letters = output::count(rows[MOST_SHOWN..].iter().map(|(_, it)| it.letters).sum(), "letter");
            output::line(&match rows.len() - MOST_SHOWN {
                1 => format!("and {letters} with 1 more reason (--json shows it)"),
                count => format!("and {letters} with {count} more reasons (--json shows them)"),
            })?;
        }
        if self.not_selected > 0 {
            output::line(&format!("The filters leave out {}.", output::count(self.not_selected, "dead letter")))?;
        }
        let sum = |count: fn(&Counts) -> u64| self.selected.values().map(count).sum::<u64>();
        output::line(&match (journal, sum(|it| it.pending)) {
            (Some(path), _) => {
                format!(
                    "Published {}, as noted in {}.",
                    output::count(sum(|it| it.published), "record"),
                    path.display()
                )
            }
            (None, 0) => "There is nothing to publish.".to_owned(),
            (None, pending) => {
                let records = output::count(pending, "record");
                format!("Nothing was published. To publish {records}, repeat the command with --apply.")
            }
        })
    }

    fn print_notes(&self) {
        self.rejects.finish();
        if self.other_records > 0 {
            let records = output::count(self.other_records, "record");
            let pronoun = if self.other_records == 1 { "it" } else { "them" };
            output::note(&format!("note: the stream has {records} other than dead letters; `tail` shows {pronoun}"));
        }
        if self.without_payload > 0 {
            let letters = output::count(self.without_payload, "dead letter");
            output::note(&format!(
                "note: the payload was too large for {letters}; --apply reads such a record from the stream that it \
                 came from, until it expires there"
            ));
        }
        if self.in_doubt > 0 {
            let records = output::count(self.in_doubt, "record");
            output::note(&format!("note: an earlier run got no answer for {records}, which may thus arrive twice"));
        }
    }
}
