//! The fields whose names are not those of the schema, and the columns that stay empty for it.

use std::collections::BTreeSet;

use super::schema::Node;
use crate::util::truncate::truncate_to;

/// How many ignored fields, and how many empty columns, the warning names.
const MOST_NAMED: usize = 100;

/// How one file treats the names of fields.
#[derive(Clone, Default)]
pub(super) struct Naming {
    pub(super) ignores_unknown: bool,
    /// The paths that the current item spells in two ways. Only the spelling of the schema fills their columns.
    pub(super) exact_only: Vec<String>,
    ignored: BTreeSet<String>,
}

impl Naming {
    pub(super) fn ignore(&mut self, name: &str) {
        if self.ignored.len() < MOST_NAMED && !self.ignored.contains(name) {
            self.ignored.insert(truncate_to(name, 60).to_string());
        }
    }
}

/// What all files of one schema have shown so far.
#[derive(Default)]
pub(super) struct Usage {
    filled: BTreeSet<usize>,
    has_warned: bool,
}

impl Usage {
    /// Notes which columns of a file have values. Warns once if another one is probably misspelt.
    pub(super) fn note_file(&mut self, root: &Node, naming: &Naming, filled: impl Iterator<Item = usize>) {
        self.filled.extend(filled);
        if self.has_warned || naming.ignored.is_empty() {
            return;
        }
        let empty = root.leaves().into_iter().filter(|leaf| !self.filled.contains(&leaf.columns.start));
        let columns: Vec<_> = empty.map(|leaf| &leaf.path).take(MOST_NAMED).collect();
        if !columns.is_empty() {
            self.has_warned = true;
            tracing::warn!(
                ?columns, ignored = ?naming.ignored,
                "Parquet columns have had no value yet, while fields of the items were ignored: if a column is meant \
                 for one of those, correct its name in the schema"
            );
        }
    }
}
