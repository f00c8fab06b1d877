//! Tracks item fields whose names do not match the schema, and warns about columns that stay empty as a result.

use std::collections::BTreeSet;

use super::schema::SchemaNode;
use crate::util::truncate::truncate_to;

/// The maximum number of ignored fields, and of empty columns, that the warning lists.
const MAX_LOGGED_NAMES: usize = 100;

/// The settings and state for matching field names to the schema in one file.
#[derive(Clone, Default)]
pub(super) struct FieldMatcher {
    pub(super) ignores_unknown: bool,
    /// The schema paths that the current item spells in two ways. For these paths, only the schema's exact spelling
    /// matches.
    pub(super) case_sensitive_paths: Vec<String>,
    ignored: BTreeSet<String>,
}

impl FieldMatcher {
    /// Remembers the name of an ignored field for the warning about empty columns, up to `MAX_LOGGED_NAMES` names.
    pub(super) fn record_ignored(&mut self, name: &str) {
        if self.ignored.len() < MAX_LOGGED_NAMES && !self.ignored.contains(name) {
            self.ignored.insert(truncate_to(name, 60).to_string());
        }
    }
}

/// Tracks which columns have had a value in any file of one schema.
#[derive(Default)]
pub(super) struct ColumnUsage {
    filled_columns: BTreeSet<usize>,
    has_warned: bool,
}

impl ColumnUsage {
    /// Records the indexes of the columns that have values in a finished file.
    ///
    /// Logs a warning, once, if the file ignored some fields and a column has never had a value, because the column's
    /// name is then probably misspelled.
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
