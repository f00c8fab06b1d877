//! The fields whose names are not those of the schema, and the columns that stay empty for it.

use std::collections::BTreeSet;

use super::schema::SchemaNode;
use crate::util::truncate::truncate_to;

/// How many ignored fields, and how many empty columns, the warning names.
const MAX_LOGGED_NAMES: usize = 100;

/// How one file treats the names of fields.
#[derive(Clone, Default)]
pub(super) struct FieldMatcher {
    pub(super) ignores_unknown: bool,
    /// The paths that the current item spells in two ways. Only the spelling of the schema fills their columns.
    pub(super) case_sensitive_paths: Vec<String>,
    ignored: BTreeSet<String>,
}

impl FieldMatcher {
    pub(super) fn record_ignored(&mut self, name: &str) {
        if self.ignored.len() < MAX_LOGGED_NAMES && !self.ignored.contains(name) {
            self.ignored.insert(truncate_to(name, 60).to_string());
        }
    }
}

/// What all files of one schema have shown so far.
#[derive(Default)]
pub(super) struct ColumnUsage {
    filled_columns: BTreeSet<usize>,
    has_warned: bool,
}

impl ColumnUsage {
    /// Notes which columns of a file have values. Warns once if another one is probably misspelt.
    pub(super) fn record_file(
        &mut self,
        root: &SchemaNode,
        matcher: &FieldMatcher,
        filled: impl Iterator<Item = usize>,
    ) {
        self.filled_columns.extend(filled);
        if self.has_warned || matcher.ignored.is_empty() {
            return;
        }
        let empty = root.leaves().into_iter().filter(|leaf| !self.filled_columns.contains(&leaf.columns.start));
        let columns: Vec<_> = empty.map(|leaf| &leaf.path).take(MAX_LOGGED_NAMES).collect();
        if !columns.is_empty() {
            self.has_warned = true;
            tracing::warn!(
                ?columns, ignored = ?matcher.ignored,
                "Parquet columns have had no value yet, while fields of the items were ignored: if a column is meant \
                 for one of those, correct its name in the schema"
            );
        }
    }
}
